//! Detects that a server's address now leads to another cluster, while the old cluster keeps confirming renewals.
//!
//! The cluster id is not enough, because a copy of a cluster can have the same id. A copy can even know the session's
//! lease. But only the session's own cluster receives its renewals, so the lease runs out in the copy.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use election_core::backend::{ProbeResult, until_address_moves};
use election_core::clock::Instant;
use election_core::{ErrorKind, Operation, Result};
use etcd_client::{Client, GetOptions, LeaseTimeToLiveResponse};

use crate::endpoint::Endpoint;
use crate::servers::{Servers, Timeouts, header};
use crate::session::Session;

const OPERATION: Operation = Operation::Connect;

/// Returns when an address has moved, after replacing all connections. Each probe asks the next server.
pub(crate) async fn until_moved(servers: &Servers, session: &Session, timeouts: Timeouts) {
    if servers.probes.is_empty() {
        return pending().await;
    }
    let turn = AtomicUsize::new(0);
    let next = || &servers.probes[turn.fetch_add(1, Ordering::Relaxed) % servers.probes.len()];
    let probe_any = || async {
        let mut probed = probe(servers, next(), session, timeouts).await;
        for _ in 1..servers.probes.len() {
            if probed.is_err() {
                probed = probe(servers, next(), session, timeouts).await;
            }
        }
        probed
    };
    let identity = format!("cluster {:x}", servers.cluster.get());
    // Connections outlive sessions, so the address may have moved since the previous session.
    let is_new = !servers.had_session.swap(true, Ordering::Relaxed);
    until_address_moves(&identity, session.state.timing().ttl, is_new, probe_any).await;
    servers.reconnect();
}

async fn probe(
    servers: &Servers,
    new: &Arc<Endpoint>,
    session: &Session,
    timeouts: Timeouts,
) -> Result<ProbeResult> {
    let deadline = session.state.valid().map_err(|loss| loss.during(OPERATION))?;
    // This lease lasts until the deadline, and holding it keeps a renewal from revoking it.
    let lease = session.lease();
    let look_up = |client: &Client| {
        let (mut client, id) = (client.lease_client(), lease.id);
        async move { client.time_to_live(id, None).await }
    };
    // etcd rounds the remaining TTL down to seconds, and reports -1 for an unknown lease.
    let lasts = |response: LeaseTimeToLiveResponse| {
        u64::try_from(response.ttl())
            .is_ok_and(|ttl| Instant::now() + Duration::from_secs(ttl + 1) > deadline)
    };
    if lasts(new.call(OPERATION, timeouts.attempt, look_up).await?) {
        return Ok(ProbeResult::Same);
    }
    // A deposed etcd leader, or one that lags, answers from its own memory. A read waits until the server has caught up,
    // even if the server then denies it.
    let read = |client: &Client| {
        let mut client = client.kv_client();
        async move { client.get("/", Some(GetOptions::new().with_count_only())).await }
    };
    if let Err(error) = new.call(OPERATION, timeouts.attempt, read).await
        && error.kind() != ErrorKind::PermissionDenied
    {
        return Err(error);
    }
    // Ask again, and then make sure that the lease has not simply expired.
    let response = new.call(OPERATION, timeouts.attempt, look_up).await?;
    let cluster = header(response.header(), OPERATION)?.cluster_id();
    if lasts(response) || !lasts(servers.call(OPERATION, timeouts, look_up).await?) {
        return Ok(ProbeResult::Same);
    }
    Ok(ProbeResult::New(format!("cluster {cluster:x} at {}", new.name)))
}
