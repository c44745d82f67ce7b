//! A distributed scheduler: a job runs once per tick, however many machines run this program.
//!
//!     cargo run -p examples --features schedule,etcd --bin scheduler -- etcd://127.0.0.1:2379 '@every 10s'
//!     cargo run -p examples --features schedule,etcd --bin scheduler -- etcd://127.0.0.1:2379 'CRON_TZ=Europe/Berlin 0 3 * * *'
//!
//! The election's checkpoint records each tick, so a tick that has finished never runs again, even if a machine crashes
//! or is paused. One that was interrupted is repeated. If yours must not be, use `Job::at_most_once`.

use std::io::Write;
use std::time::Duration;

use election::schedule::{Job, Run};
use election::{Candidate, shutdown_signal};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [url, schedule] = &args[..] else { anyhow::bail!("usage: scheduler URL SCHEDULE") };
    let job = Job::new(schedule.parse()?).with_timeout(Duration::from_secs(60));

    let coordinator = election::connect(url).await?;
    let elector = coordinator.elector("scheduler")?;
    let me = Candidate::new(format!("scheduler-{}", std::process::id()))?;
    job.run_until(&*elector, shutdown_signal(), me, report).await?;
    // An unconfirmed close is harmless: the session expires with its TTL.
    coordinator.close().await.unwrap_or_else(|error| tracing::warn!("{error}"));
    Ok(())
}

/// The job. The tick can serve as an idempotency key for requests to other services.
async fn report(run: Run) -> anyhow::Result<()> {
    writeln!(std::io::stdout(), "attempt {} at the report of {}", run.attempt(), run.tick())?;
    // Otherwise it would be repeated if a shutdown has begun meanwhile.
    run.complete();
    Ok(())
}
