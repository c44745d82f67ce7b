//! The HTTP endpoint for Prometheus.
//!
//! It is open to strangers, and shares the member's file descriptors. The exporter's own listener limits neither its
//! connections nor its threads, so idle connections to it would leave the member unable to open a file.

use std::collections::VecDeque;
use std::future::ready;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use hyper::Response;
use hyper::header::CONTENT_TYPE;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use metrics_exporter_prometheus::PrometheusHandle;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio::time::{interval, sleep};

/// A further connection closes the oldest. A scrape takes milliseconds, so idle connections cannot keep it out.
const MAX_CONNECTIONS: usize = 32;
/// The longest head of a request, in bytes.
const MAX_HEAD: usize = 16 * 1024;
/// How often the samples of histograms are counted into their buckets. Until then they take memory.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);
/// The pause after an error, which most likely means that there is no free file descriptor.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

pub(super) fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    Handle::try_current().map_err(io::Error::other)?;
    let listener = std::net::TcpListener::bind(address)?;
    listener.set_nonblocking(true)?;
    TcpListener::from_std(listener)
}

/// Answers every request with the metrics. Never returns.
pub(super) async fn serve(listener: TcpListener, metrics: PrometheusHandle) {
    let mut connections = VecDeque::<JoinHandle<()>>::new();
    let mut upkeep = interval(UPKEEP_INTERVAL);
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            _ = upkeep.tick() => {
                metrics.run_upkeep();
                continue;
            }
        };
        let Ok((stream, _)) = accepted else {
            sleep(RETRY_INTERVAL).await;
            continue;
        };
        connections.retain(|connection| !connection.is_finished());
        if connections.len() == MAX_CONNECTIONS
            && let Some(oldest) = connections.pop_front()
        {
            oldest.abort();
            // Its file descriptor is free only when the task has ended.
            oldest.await.ok();
        }
        connections.push_back(election_embedded::spawn(answer(stream, metrics.clone())));
    }
}

async fn answer(stream: TcpStream, metrics: PrometheusHandle) {
    let render = |_| ready(Response::builder().header(CONTENT_TYPE, "text/plain").body(metrics.render()));
    let mut http = http1::Builder::new();
    http.keep_alive(false).max_buf_size(MAX_HEAD);
    // Errors are the peer's, and a stranger must not fill the log.
    http.serve_connection(TokioIo::new(stream), service_fn(render)).await.ok();
}
