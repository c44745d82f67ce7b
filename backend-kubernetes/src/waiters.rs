//! Removes waiting candidates whose process has died, so that each does not cost a TTL when its turn comes.
//!
//! Every waiting candidate checks the one ahead of it, and the leader checks the last. A mistake here is not unsafe: a
//! candidate leads only through a write of its own, which fails once its record is gone.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use election_core::Result;
use election_core::backend::log_due;
use election_core::clock::Instant;
use tokio::time::sleep;

use crate::backend::Kubernetes;
use crate::election::{Election, Seen};
use crate::lease::{ElectionLease, Position, Record};
use crate::session_leases;

/// Checks the candidates that `own` is responsible for, twice in each TTL.
pub(crate) async fn remove_dead(backend: &Kubernetes, election: &Arc<Election>, own: &Record) -> Infallible {
    let mut seen = Seen::new();
    loop {
        sleep(own.ttl() / 2).await;
        if let Err(error) = check(backend, election, own, &mut seen).await
            && log_due(&error.reason())
        {
            tracing::warn!(%error, "cannot check the waiting candidates");
        }
    }
}

async fn check(backend: &Kubernetes, election: &Arc<Election>, own: &Record, seen: &mut Seen) -> Result<()> {
    let lease = election.view().lease;
    let mut checked = Seen::new();
    // Normally one read. Once a session has missed a renewal, check all: processes often die together.
    let mut is_suspicious = false;
    for record in responsible_for(&lease, own) {
        if !is_suspicious && (!checked.is_empty() || record.session == own.session) {
            break;
        }
        if record.session == own.session || checked.contains_key(&record.identity()) {
            continue;
        }
        let read =
            async { Ok((Instant::now(), session_leases::version(&backend.api, &record.session).await?)) };
        let (sent, version) = backend.limited(read).await?;
        let since = unchanged_since(seen, record, version.as_deref());
        is_suspicious |= sent >= since + record.ttl() / 2;
        if sent >= since + record.ttl() {
            // Never a holder with a token: only its Lease tells when its claim ends.
            let is_dead = |one: &Record| one.session == record.session && one.token.is_none();
            if election.update(|lease, _| Ok(lease.remove(is_dead).then_some(()))).await?.is_some() {
                tracing::info!(
                    lease = election.name,
                    id = record.id,
                    "removed a candidate that stopped renewing"
                );
                // Its session has already been silent for a TTL.
                session_leases::delete_if_dead(&backend.api, &record.session, Duration::ZERO);
            }
        }
        checked.insert(record.identity(), (version, since));
    }
    *seen = checked;
    Ok(())
}

/// Returns the `waiting` candidates, without those whose session earlier calls have seen silent for its TTL. It removes
/// nothing, because an observer may only read.
pub(crate) async fn alive<'a>(
    backend: &Kubernetes,
    election: &Election,
    waiting: &'a [Record],
) -> Result<Vec<&'a Record>> {
    let sent = Instant::now();
    let versions = backend.retried(|| session_leases::versions(&backend.api)).await?;
    let mut seen = election.listed.lock();
    let before = std::mem::take(&mut *seen);
    let mut alive = Vec::new();
    for record in waiting {
        let version = versions.get(&record.session).cloned();
        let since = unchanged_since(&before, record, version.as_deref());
        if sent < since + record.ttl() {
            alive.push(record);
        }
        seen.insert(record.identity(), (version, since));
    }
    Ok(alive)
}

/// Returns when we first saw this version of the Lease of a record's session.
fn unchanged_since(seen: &Seen, record: &Record, version: Option<&str>) -> Instant {
    // Keyed by record, not by session: a session renews its Lease only while it waits, so time observed for an earlier
    // record must not count against a new one.
    let unchanged = seen.get(&record.identity()).filter(|(before, _)| before.as_deref() == version);
    unchanged.map_or_else(Instant::now, |(_, since)| *since)
}

/// Returns the records without a token that are ahead of `own`, nearest first. For the holder: the queue from its end.
fn responsible_for<'a>(lease: &'a ElectionLease, own: &Record) -> Vec<&'a Record> {
    let named = lease.holder_record().filter(|holder| holder.token.is_none());
    match lease.position(own) {
        Some(Position::Holder) => lease.queue.iter().rev().collect(),
        Some(Position::Waiting(index)) => lease.queue[..index].iter().rev().chain(named).collect(),
        None => Vec::new(),
    }
}
