//! A job that runs once per tick, however many machines run this program. See `docs/guide/scheduled-job.md`.

use std::time::Duration;

use election::schedule::{Job, Run};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [url, schedule] = &args[..] else { anyhow::bail!("usage: scheduler URL SCHEDULE") };

    let coordinator = election::connect(url).await?;
    let job = Job::new(&coordinator, "scheduler", schedule.parse()?)?.timeout(Duration::from_secs(60));
    let worker = job.spawn(report)?;
    worker.stopping_on_signal().await; // Ctrl-C, SIGTERM or a fatal error
    worker.shutdown().await?;
    if let Err(error) = coordinator.close().await {
        eprintln!("warning: {error}"); // harmless: the session expires by itself
    }
    Ok(())
}

/// Runs for each tick, in one of the processes.
async fn report(run: Run) -> anyhow::Result<()> {
    // A tick can run twice. If you send the report, pass `run.key()` as the idempotency key.
    println!("attempt {} at the report of {}", run.attempt(), run.tick());
    Ok(())
}
