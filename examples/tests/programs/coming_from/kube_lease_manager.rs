//! A task in the Lease of kube-lease-manager. See `docs/guide/from-kube.md`.

use std::time::Duration;

use election::kubernetes::Config;
use election::{Coordinator, LeadershipHandle};

#[tokio::main]
pub(crate) async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let cluster = kube::Config::infer().await?;
    let namespace = cluster.default_namespace.clone(); // must be your Lease's namespace
    let open = move || kube::Client::try_from(cluster.clone());
    let config = Config::default()
        .with_client(&namespace, open, async |client, request| client.send(request.map(Into::into)).await);
    let coordinator = Coordinator::connect(config).await?;
    let worker = coordinator.spawn("report", report)?; // the name of your Lease
    worker.stopping_on_signal().await; // Ctrl-C, SIGTERM or a fatal error
    worker.shutdown().await?;
    if let Err(error) = coordinator.close().await {
        eprintln!("warning: {error}"); // harmless: the session expires by itself
    }
    Ok(())
}

/// The leader's work.
async fn report(leadership: LeadershipHandle) -> anyhow::Result<()> {
    loop {
        leadership.restart_watchdog(Duration::from_secs(30));
        println!("reporting with token {}", leadership.check()?);
        leadership.sleep(Duration::from_millis(100)).await?; // fails when the work has to stop
    }
}
