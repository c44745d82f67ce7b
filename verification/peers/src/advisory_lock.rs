//! A candidate that holds sqlx's `PgAdvisoryLock` on a dedicated connection. It needs PostgreSQL 14 or later.
//!
//! The server closes the connection, and so releases the lock, once the client's host has been silent for one
//! TTL. The leader pings the server with a timeout, so that it stops leading within three quarters of the
//! TTL.

use std::time::Duration;

use anyhow::Result;
use sqlx::{
    Connection, PgConnection,
    postgres::{PgAdvisoryLock, PgAdvisoryLockGuard, PgConnectOptions},
};
use tokio::time::{sleep, timeout};

use crate::candidate::Candidate;

type Guard = PgAdvisoryLockGuard<PgConnection>;

pub async fn run(candidate: &Candidate, url: &str, election: &str, ttl: Duration) -> Result<()> {
    let options = url.parse::<PgConnectOptions>()?.application_name(&candidate.identity).options([
        ("tcp_keepalives_idle", 1),
        ("tcp_keepalives_interval", 1),
        // On Linux this takes the place of `tcp_keepalives_count`, and also covers data that is not acknowledged.
        ("tcp_user_timeout", ttl.as_millis()),
        // A candidate that dies while it waits leaves the queue.
        ("client_connection_check_interval", 1000),
    ]);
    let lock = PgAdvisoryLock::new(election);
    let mut connection = PgConnection::connect_with(&options).await?;
    let mut held: Option<Guard> = None;

    let campaign = async {
        loop {
            let Err(error) = lead(candidate, &lock, connection, &mut held, ttl).await;
            candidate.set_leading(false);
            held = None;
            eprintln!("{error:#}");
            connection = reconnect(&options, ttl).await;
        }
    };
    candidate.run(campaign).await?;
    if let Some(guard) = held {
        guard.release_now().await?.close().await?;
    }
    Ok(())
}

/// Waits for the lock, and leads until a ping fails.
async fn lead(
    candidate: &Candidate,
    lock: &PgAdvisoryLock,
    connection: PgConnection,
    held: &mut Option<Guard>,
    ttl: Duration,
) -> Result<!> {
    let connection: &mut PgConnection = held.insert(lock.acquire(connection).await?).as_mut();
    candidate.set_leading(true);
    loop {
        sleep(ttl / 4).await;
        timeout(ttl / 2, connection.ping()).await??;
    }
}

async fn reconnect(options: &PgConnectOptions, ttl: Duration) -> PgConnection {
    loop {
        // A restart of the server breaks all connections at once. After this pause the old leader's ping has found that out.
        sleep(ttl / 4).await;
        if let Ok(Ok(connection)) = timeout(ttl, PgConnection::connect_with(options)).await {
            return connection;
        }
    }
}
