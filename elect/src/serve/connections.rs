//! Accepts the connections of `elect serve`, so that strangers can neither use up the descriptors that the session needs,
//! nor keep other clients out.

use std::{collections::VecDeque, convert::Infallible, time::Duration};

use axum::{Router, serve::Listener};
use election_core::backend::log_due;
use hyper::server::conn::http1;
use hyper_util::{
    rt::{TokioIo, TokioTimer},
    service::TowerToHyperService,
};
use tokio::{
    net::TcpListener,
    task::{JoinHandle, yield_now},
};

use crate::limits;

const MAX_CONNECTIONS: usize = 512;

/// The most that is buffered for a connection, in each direction.
const MAX_BUFFER: usize = 64 * 1024;

/// A connection is closed if it takes this long to send its next request.
const REQUEST_WITHIN: Duration = Duration::from_secs(30);

/// At the limit, a new connection closes the oldest one. Refusing the new one would let idle clients block the probes.
pub(super) async fn serve(mut listener: TcpListener, routes: Router) -> Infallible {
    // A member of an embedded group uses up to half of the descriptors.
    let limit = MAX_CONNECTIONS.min(limits::open_files() / 4);
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(REQUEST_WITHIN).max_buf_size(MAX_BUFFER);
    let mut open = VecDeque::<JoinHandle<_>>::new();
    loop {
        // axum's `accept` retries after an error.
        let (socket, _) = Listener::accept(&mut listener).await;
        open.retain(|connection| !connection.is_finished());
        if open.len() >= limit
            && let Some(oldest) = open.pop_front()
        {
            if log_due("too many HTTP connections") {
                tracing::warn!(
                    limit,
                    "too many HTTP connections: closing the oldest. The limit is a quarter of `ulimit -n`, and at \
                     most {MAX_CONNECTIONS}"
                );
            }
            oldest.abort();
            let _ = oldest.await;
        }
        let service = TowerToHyperService::new(routes.clone());
        open.push_back(tokio::spawn(http.serve_connection(TokioIo::new(socket), service)));
        // Lets it be answered before a flood pushes it out.
        yield_now().await;
    }
}
