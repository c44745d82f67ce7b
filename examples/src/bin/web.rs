//! A web service in which only the leader handles requests. The other processes forward them to it.
//!
//!     cargo run -p examples --features web --bin web -- 'raft://127.0.0.1:7001?node=1&data=/tmp/election' 127.0.0.1:8081
//!     cargo run -p examples --features web --bin web -- raft://127.0.0.1:7001 127.0.0.1:8082
//!     curl -X POST http://127.0.0.1:8081/charge http://127.0.0.1:8082/charge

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
    let me = Candidate::new(format!("web-{}", std::process::id()))?.with_value(address.clone())?;
    // Request handlers do all the work.
    let worker = elector.lead_until(shutdown_signal(), me, async |leadership: LeadershipHandle| {
        leadership.lost().await;
        anyhow::Ok(())
    });
    let on_the_leader = LeaderLayer::new(elector.clone(), NotLeader::Forward);
    let app = Router::new()
        .route("/charge", post(charge).route_layer(on_the_leader))
        .route("/health", get(async || "ok\n"))
        .with_state(address);
    let server = axum::serve(listener, app).with_graceful_shutdown(shutdown_signal());
    let server = tokio::spawn(server.into_future());

    worker.await?;
    server.await??;
    // An unconfirmed close is harmless: the session expires with its TTL.
    coordinator.close().await.unwrap_or_else(|error| tracing::warn!("{error}"));
    Ok(())
}

/// Send the token with every write: see `election::fencing`.
async fn charge(State(address): State<String>, Extension(leadership): Extension<LeadershipGuard>) -> String {
    format!("charged at {address} under token {}\n", leadership.token())
}
