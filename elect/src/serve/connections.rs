//! Accepts connections for `elect serve`. Limits their number, so that untrusted clients can neither exhaust
//! the file descriptors that the session needs nor lock out other clients.

use std::{collections::VecDeque, time::Duration};

use axum::{Router, serve::Listener};
use election_core::backend::should_log;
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

/// Maximum buffer size per connection, in each direction.
const MAX_BUFFER: usize = 64 * 1024;

/// A connection is closed if it takes this long to send its next request.
const REQUEST_WITHIN: Duration = Duration::from_secs(30);

/// Serves `routes`. At the connection limit, a new connection replaces the oldest. Refusing new connections
/// instead would let idle clients block health probes.
pub(super) async fn serve(mut listener: TcpListener, routes: Router) -> ! {
    // Use at most a quarter of the descriptors, because an embedded Raft or Paxos member uses up to half.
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
            if should_log("too many HTTP connections") {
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
        // Let the new connection be served before a flood of later connections evicts it.
        yield_now().await;
    }
}
