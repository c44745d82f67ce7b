//! One replica of a service that charges each invoice once. `cargo demo` runs three. See `docs/guide/payments.md`.

mod billing;
pub(crate) mod database;
mod provider;
mod status;

use anyhow::{Context, Result};
use database::{Database, Postgres};
use election::Candidate;
use provider::Provider;

#[tokio::main]
async fn main() -> Result<()> {
    run::<Postgres, _>(election::shutdown_signal).await // Ctrl-C or SIGTERM
}

pub(crate) async fn run<D: Database, S: Future + Send + 'static>(shutdown: fn() -> S) -> Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let candidate = Candidate::new(setting("REPLICA_NAME")?)?.with_value("starting")?;
    let database_url = setting("DATABASE_URL")?;
    let provider = Provider::new(&setting("PROVIDER_URL")?).context("PROVIDER_URL is invalid")?;
    let listener = tokio::net::TcpListener::bind(setting("STATUS_ADDRESS")?).await;
    let listener = listener.context("cannot listen on STATUS_ADDRESS")?;

    let coordinator = election::connect(&setting("ELECTION_URL")?).await?;
    tokio::spawn(axum::serve(listener, status::router(coordinator.elector("billing")?)).into_future());

    // `run` returns when the work has stopped and this replica has resigned.
    let work = |leadership| billing::charge_invoices::<D>(leadership, &database_url, &provider);
    coordinator.worker("billing").candidate(candidate).stop_on(shutdown()).run(work).await?;
    if let Err(error) = coordinator.close().await {
        tracing::warn!(%error, "the session will expire by itself");
    }
    Ok(())
}

fn setting(name: &str) -> Result<String> {
    std::env::var(name).with_context(|| format!("set {name}"))
}
