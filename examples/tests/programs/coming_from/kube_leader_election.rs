//! A flag in the Lease of kube-leader-election. See `docs/guide/from-kube.md`.

use std::time::Duration;

use election::kubernetes::Config;
use election::{Coordinator, LeaderStatus};

#[tokio::main]
pub(crate) async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let cluster = kube::Config::infer().await?;
    let namespace = cluster.default_namespace.clone(); // must be your Lease's namespace
    let open = move || kube::Client::try_from(cluster.clone());
    let config = Config::default()
        .with_client(&namespace, open, async |client, request| client.send(request.map(Into::into)).await);
    let coordinator = Coordinator::connect(config).await?;
    let worker = coordinator.worker("report").spawn_flag()?; // your `lease_name`
    tokio::spawn(report(worker.status()));
    worker.stopping_on_signal().await; // Ctrl-C, SIGTERM or a fatal error
    worker.shutdown().await?;
    if let Err(error) = coordinator.close().await {
        eprintln!("warning: {error}"); // harmless: the session expires by itself
    }
    Ok(())
}

/// Runs in every process. `status` replaces the `AtomicBool` of your old renewal loop.
async fn report(status: LeaderStatus) {
    loop {
        if let Some(guard) = status.leadership() {
            println!("reporting with token {}", guard.token()); // a shutdown waits for the guard
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
