//! A TCP proxy to the current leader: forwards connections to the address in the leader's value.
//!
//!     cargo run -p examples --features etcd --bin observer -- etcd://127.0.0.1:2379 example-worker 127.0.0.1:9000
//!
//! The leader must listen on the address that it announces. For an embedded Raft group, list the members and omit
//! `node`, so that the observer connects as a client.

use std::io::{IsTerminal, stdout};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use election::{Elector, Leader, LeaderEvent};
use futures::StreamExt;
use tokio::io::{Interest, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep, timeout};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Layer, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;

/// How long a connection waits for a leader.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The delay before a retry.
const RETRY: Duration = Duration::from_millis(100);

/// How long connections to a former leader stay open, so that its last responses arrive.
const GRACE: Duration = Duration::from_secs(1);

/// Each connection takes two file descriptors, and the usual limit is 1,024.
const MAX_CONNECTIONS: usize = 400;

const USAGE: &str = "usage: observer URL ELECTION [LISTEN]  (omit LISTEN to only log leader changes)";

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let default = concat!("error,election=info,", env!("CARGO_CRATE_NAME"), "=info");
    let filter: Targets = std::env::var("RUST_LOG").as_deref().unwrap_or(default).parse()?;
    // Drop log lines that cannot be written (on a full disk, say), because reporting the error would panic.
    let log = tracing_subscriber::fmt::layer().with_ansi(stdout().is_terminal()).log_internal_errors(false);
    tracing_subscriber::registry().with(log.with_filter(filter)).init();
    let mut args = std::env::args().skip(1);
    let url = args.next().context(USAGE)?;
    let name = args.next().context(USAGE)?;
    let listen: Option<SocketAddr> = args.next().map(|listen| listen.parse()).transpose().context(USAGE)?;

    let coordinator = election::connect(&url).await?;
    let elector = coordinator.elector(&name)?;
    let (route, routes) = watch::channel(None);
    tokio::select! {
        biased;
        () = election::shutdown_signal() => {}
        followed = follow(&*elector, route) => followed?,
        served = serve(listen, routes) => served?,
    }
    // A failure to close is harmless, because the session expires after its TTL.
    coordinator.close().await.unwrap_or_else(|error| tracing::warn!("{error}"));
    Ok(())
}

/// Keeps the route up to date until observing fails with a non-retryable error.
async fn follow(elector: &dyn Elector, route: watch::Sender<Option<Leader>>) -> anyhow::Result<()> {
    loop {
        let mut events = elector.observe();
        while let Some(event) = events.next().await {
            match event {
                Ok(LeaderEvent::Elected(leader)) => {
                    route.send_replace(Some(leader.clone()));
                    let address = String::from_utf8_lossy(&leader.value);
                    tracing::info!("{} leads with token {}, at {address:?}", leader.id, leader.token);
                }
                Ok(LeaderEvent::Vacant) => {
                    route.send_replace(None);
                    tracing::info!("no leader: new connections wait for an election");
                }
                // Keep forwarding, because the last known leader may still lead. If it does not, its own
                // checks and fences reject the requests.
                Ok(LeaderEvent::Disconnected { .. }) => {
                    tracing::warn!("the coordination service is unreachable: keeping the last known leader")
                }
                // An error ends the stream. The next stream starts with the current leader.
                Err(error) if error.is_retryable() => {
                    tracing::warn!("{error}");
                    sleep(RETRY).await;
                }
                Err(error) => return Err(error.into()),
            }
        }
    }
}

/// Forwards each connection to the leader, waiting for one if necessary.
async fn serve(listen: Option<SocketAddr>, routes: watch::Receiver<Option<Leader>>) -> anyhow::Result<()> {
    let Some(listen) = listen else { return std::future::pending().await };
    let listener = TcpListener::bind(listen).await.with_context(|| format!("cannot listen on {listen}"))?;
    tracing::info!("forwarding {} to the leader", listener.local_addr()?);
    let permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    loop {
        // Further connections wait in the listener's backlog.
        let permit = permits.clone().acquire_owned().await?;
        let client = match listener.accept().await {
            Ok((client, _)) => client,
            // Most likely too many open files. Existing connections are unaffected.
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection");
                sleep(RETRY).await;
                continue;
            }
        };
        let routes = routes.clone();
        tokio::spawn(async move {
            let _permit = permit;
            if let Err(error) = forward(client, routes).await {
                tracing::warn!("cannot forward a connection: {error:#}");
            }
        });
    }
}

async fn forward(mut client: TcpStream, mut routes: watch::Receiver<Option<Leader>>) -> anyhow::Result<()> {
    let accepted = Instant::now();
    let reached = timeout(TIMEOUT, connect_to_leader(&mut routes)).await;
    let (leader, mut upstream) =
        reached.with_context(|| format!("cannot reach a leader within {TIMEOUT:?}"))??;
    // A client that disconnected while waiting may have retried elsewhere. Forwarding its buffered request
    // could then execute the request twice.
    if accepted.elapsed() > GRACE
        && client.ready(Interest::READABLE | Interest::WRITABLE).await?.is_read_closed()
    {
        return Ok(());
    }
    let moved = async {
        drop(routes.wait_for(|now| now.as_ref().is_some_and(|now| now.token > leader.token)).await);
        sleep(GRACE).await;
    };
    tokio::select! {
        done = copy_bidirectional(&mut client, &mut upstream) => done.map(drop)?,
        // The leader has changed: close the connection, so that the client reconnects to the new one.
        () = moved => {}
    }
    Ok(())
}

/// Connects to the leader. A leader that has just died remains the route until its session expires, so this retries
/// until it succeeds or the route changes.
async fn connect_to_leader(
    routes: &mut watch::Receiver<Option<Leader>>,
) -> anyhow::Result<(Leader, TcpStream)> {
    let mut logged = false;
    loop {
        let leader = routes.wait_for(Option::is_some).await?.clone().context("no leader")?;
        let address = std::str::from_utf8(&leader.value).context("the leader's value is not an address")?;
        tokio::select! {
            upstream = TcpStream::connect(address) => match upstream {
                Ok(upstream) => return Ok((leader, upstream)),
                Err(error) if !logged => {
                    tracing::warn!("cannot reach the leader at {address:?}: {error}");
                    logged = true;
                }
                Err(_) => {}
            },
            // Connecting to a host that is down can hang.
            _ = routes.changed() => continue,
        }
        sleep(RETRY).await;
    }
}
