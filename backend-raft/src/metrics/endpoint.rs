//! The HTTP endpoint for Prometheus.
//!
//! The endpoint is unauthenticated, and shares the member's file descriptor limit. We do not use the
//! exporter's built-in listener because it limits neither connections nor threads: idle connections could use
//! up all file descriptors, and the member could no longer open its files.

use std::collections::VecDeque;
use std::future::ready;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use election_core::backend::is_trusted_host;
use hyper::header::{CONTENT_TYPE, HOST, HeaderValue};
use hyper::http::uri::Authority;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use metrics_exporter_prometheus::PrometheusHandle;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio::time::{interval, sleep};

/// The maximum number of open connections. At this limit, a new connection evicts the oldest one, so idle
/// connections cannot lock out a scrape. A scrape takes only milliseconds, so it is unlikely to be evicted
/// itself.
const MAX_CONNECTIONS: usize = 32;
/// Maximum size of the request line and headers, in bytes.
const MAX_HEAD: usize = 16 * 1024;
/// How often buffered histogram samples are drained into their buckets, which frees their memory.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);
/// Delay after a failed `accept`. The likely cause is that the process has run out of file descriptors.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

pub(super) fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    Handle::try_current().map_err(io::Error::other)?;
    let listener = std::net::TcpListener::bind(address)?;
    listener.set_nonblocking(true)?;
    TcpListener::from_std(listener)
}

/// Answers requests for any path with the metrics. Never returns.
pub(super) async fn serve(listener: TcpListener, metrics: PrometheusHandle) {
    let mut connections = VecDeque::<JoinHandle<()>>::new();
    let is_loopback = listener.local_addr().is_ok_and(|own| own.ip().to_canonical().is_loopback());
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
            // Wait for the aborted task, because its file descriptor is released only when the task ends.
            oldest.await.ok();
        }
        connections.push_back(election_embedded::spawn(answer(stream, metrics.clone(), is_loopback)));
    }
}

async fn answer(stream: TcpStream, metrics: PrometheusHandle, is_loopback: bool) {
    let render = |request: Request<_>| {
        let response = Response::builder().header(CONTENT_TYPE, "text/plain");
        ready(if is_loopback && !request.headers().get_all(HOST).iter().all(is_trusted) {
            response
                .status(StatusCode::FORBIDDEN)
                .body("on loopback, use `localhost` or an IP address\n".into())
        } else {
            response.body(metrics.render())
        })
    };
    let mut http = http1::Builder::new();
    http.keep_alive(false).max_buf_size(MAX_HEAD);
    // Do not log errors: they are caused by the peer, and an untrusted peer must not be able to flood the
    // log.
    http.serve_connection(TokioIo::new(stream), service_fn(render)).await.ok();
}

fn is_trusted(header: &HeaderValue) -> bool {
    Authority::try_from(header.as_bytes()).is_ok_and(|it| is_trusted_host(it.host(), &[]))
}
