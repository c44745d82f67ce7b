//! A template for a worker: waits until elected, works while it leads, and hands over on Ctrl-C or SIGTERM.
//!
//!     cargo run -p examples --bin leader_worker
//!     cargo run -p examples --features etcd --bin leader_worker -- etcd://127.0.0.1:2379

use std::io::{IsTerminal, Write, stderr};
use std::time::Duration;

use election::{Candidate, ElectorExt, FencingToken, LeadershipHandle};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Layer, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;

/// The maximum time for a unit of work. Without a watchdog, a leader whose work hangs would lead forever.
const WATCHDOG_TIMEOUT: Duration = Duration::from_secs(20);

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    // The backends' client libraries are verbose, so log only their errors.
    let default = concat!("error,election=info,", env!("CARGO_CRATE_NAME"), "=info");
    let filter: Targets = std::env::var("RUST_LOG").as_deref().unwrap_or(default).parse()?;
    // Drop log lines that cannot be written (on a full disk, say), because reporting the error would panic.
    let log = tracing_subscriber::fmt::layer().with_writer(stderr).log_internal_errors(false);
    tracing_subscriber::registry().with(log.with_ansi(stderr().is_terminal()).with_filter(filter)).init();
    let data = tempfile::tempdir()?;
    // The default is a single-node Raft group, for trying this out. In production, use three nodes or a cluster's URL.
    let alone = format!("raft://127.0.0.1:7001?node=1&data={}", data.path().display());
    let url = std::env::args().nth(1).unwrap_or(alone);

    let coordinator = election::connect(&url).await?;
    let elector = coordinator.elector("example-worker")?;
    // Observers see the value, so use the address at which this process can be reached.
    let me = Candidate::new(format!("worker-{}", std::process::id()))?.with_value("127.0.0.1:8080")?;
    elector.lead_until(election::shutdown_signal(), me, work).await?;
    // An unconfirmed close is harmless: the session expires with its TTL.
    coordinator.close().await.unwrap_or_else(|error| tracing::warn!("{error}"));
    Ok(())
}

/// The leader's work. Returns when the leadership ends or the process shuts down.
async fn work(leadership: LeadershipHandle) -> anyhow::Result<()> {
    // Check before every unit of work, as late as possible.
    while let Ok(token) = leadership.check() {
        leadership.restart_watchdog(WATCHDOG_TIMEOUT);
        unit_of_work(token).await?;
        // Pauses the watchdog, and returns early at a shutdown.
        leadership.sleep(Duration::from_secs(1)).await?;
    }
    Ok(())
}

/// Send the token with every write, so that the resource can reject former leaders (see `election::fencing`).
async fn unit_of_work(token: FencingToken) -> anyhow::Result<()> {
    writeln!(std::io::stdout(), "working under token {token}").ok();
    Ok(())
}
