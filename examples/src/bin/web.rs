//! A web service in which only the leader handles requests, and the others forward them. See `docs/guide/routing.md`.

use std::time::Duration;

use anyhow::Context;
use axum::extract::State;
use axum::routing::{get, post};
use axum::{Extension, Router};
use election::axum::{LeaderLayer, NotLeader};
use election::{Candidate, LeadershipGuard};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let mut args = std::env::args().skip(1);
    let (Some(url), Some(address)) = (args.next(), args.next()) else {
        anyhow::bail!("usage: web URL ADDRESS");
    };
    let listener = tokio::net::TcpListener::bind(&address).await.context("cannot listen")?;

    let coordinator = election::connect(&url).await?;
    // The other processes forward requests to the address in the leader's value.
    let me = Candidate::default().with_value(address.clone())?;
    // `LeaderLayer` delays resigning until requests finish, so turn off the worker's own delay.
    let worker = coordinator.worker("web").candidate(me).flag_pause(Duration::ZERO).spawn_flag()?;
    let on_the_leader = LeaderLayer::new(&worker, NotLeader::Forward);
    let app = Router::new()
        .route("/refresh", post(refresh).route_layer(on_the_leader))
        .route("/health", get(async || "ok\n"))
        .with_state(address);
    tokio::select! {
        served = axum::serve(listener, app).with_graceful_shutdown(worker.stopping_on_signal()) => served?,
        // axum would wait forever for a client that never finishes its request.
        () = async { worker.stopping().await; tokio::time::sleep(Duration::from_secs(10)).await } => {}
    }
    worker.shutdown().await?;
    if let Err(error) = coordinator.close().await {
        eprintln!("warning: {error}"); // harmless: the session expires by itself
    }
    Ok(())
}

/// Runs only on the leader. A client repeats its request after a failover, so the handler must be idempotent.
async fn refresh(State(address): State<String>, Extension(leadership): Extension<LeadershipGuard>) -> String {
    format!("refreshed at {address} under token {}\n", leadership.token())
}
