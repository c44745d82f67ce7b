//! A web service in which only the leader handles requests, and the others forward them. See `docs/guide/routing.md`.

use std::future::pending;
use std::time::Duration;

use anyhow::Context;
use axum::extract::State;
use axum::routing::{get, post};
use axum::{Extension, Router};
use election::axum::{LeaderLayer, NotLeader};
use election::{Candidate, ElectorExt, LeadershipGuard, LeadershipHandle, shutdown_signal};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let mut args = std::env::args().skip(1);
    let (Some(url), Some(address)) = (args.next(), args.next()) else {
        anyhow::bail!("usage: web URL ADDRESS");
    };
    let listener = tokio::net::TcpListener::bind(&address).await.context("cannot listen")?;

    let coordinator = election::connect(&url).await?;
    let elector = coordinator.elector("web")?;
    // The value tells the other processes where to forward to.
    let me = Candidate::new(format!("web-{}", std::process::id()))?.with_value(address.clone())?;
    let worker = elector.lead_until(shutdown_signal(), me, hold);
    let on_the_leader = LeaderLayer::new(elector.clone(), NotLeader::Forward);
    let app = Router::new()
        .route("/charge", post(charge).route_layer(on_the_leader))
        .route("/health", get(async || "ok\n"))
        .with_state(address);
    let server = axum::serve(listener, app).with_graceful_shutdown(shutdown_signal());
    let server = tokio::spawn(server.into_future());

    worker.await?;
    // A client that never finishes its request must not keep the process from exiting.
    if let Ok(served) = tokio::time::timeout(Duration::from_secs(10), server).await {
        served??;
    }
    coordinator.close().await.ok(); // if this fails, the session expires by itself
    Ok(())
}

/// Only holds the leadership, because the request handlers do all the work.
async fn hold(leadership: LeadershipHandle) -> anyhow::Result<()> {
    leadership.restart_watchdog(Duration::from_secs(30));
    leadership.idle(pending::<()>()).await.ok(); // returns when the process has to stop leading
    Ok(())
}

/// Runs only on the leader, which does not resign before this has returned, unless the watchdog fires.
async fn charge(State(address): State<String>, Extension(leadership): Extension<LeadershipGuard>) -> String {
    format!("charged at {address} under token {}\n", leadership.token())
}
