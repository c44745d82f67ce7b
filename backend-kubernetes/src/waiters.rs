//! Removes waiting candidates whose process has died. Otherwise each would delay the election by a TTL when its
//! turn comes.
//!
//! Every candidate monitors all waiting candidates in its election. It cannot rely on another candidate to do so,
//! because that candidate could leave or die first. The timers belong to the [`Election`], so they outlive a
//! campaign, and one read serves all elections of a process.
//!
//! Removing a live candidate by mistake does not affect safety: a candidate leads only after its own write, which
//! fails once its record is gone.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use election_core::backend::{ErrorExt, should_log};
use election_core::clock::RawInstant;
use election_core::{Error, Result};
use tokio::time::sleep;

use crate::clock::sleep_until;
use crate::election::Election;
use crate::lease::{ElectionLease, Record};
use crate::session_leases;
use crate::shared::Kubernetes;
use crate::timers::waiting;

/// Checks the waiting candidates of other sessions twice per TTL, and removes those that have expired.
pub(crate) async fn remove_dead(backend: &Kubernetes, election: &Election, own: &Record) -> ! {
    let interval = own.ttl() / 2;
    loop {
        let lease = election.view().lease;
        if waiting(&lease).all(|record| record.session == own.session) {
            sleep(interval).await;
            continue;
        }
        let next = read_if_due(backend, interval).await;
        if let Err(error) = remove_expired(backend, election, own).await {
            warn(&error);
        }
        sleep_until(next).await;
    }
}

/// Returns `queue` without the candidates whose session has not been renewed for its TTL. This does not modify the
/// Lease, because an observer may have only read permissions.
pub(crate) async fn alive<'a>(
    backend: &Kubernetes,
    election: &Arc<Election>,
    queue: &'a [Record],
) -> Result<Vec<&'a Record>> {
    read(backend, std::slice::from_ref(election)).await?;
    let timers = election.waiters.lock();
    Ok(queue.iter().filter(|record| !timers.has_expired(record)).collect())
}

/// Updates all timers, unless another candidate of this process has done so within `interval`. Returns when the
/// next update is due.
async fn read_if_due(backend: &Kubernetes, interval: Duration) -> RawInstant {
    let mut due = backend.waiters_due.lock().await;
    if RawInstant::now() >= *due {
        // Include the elections in which this process has no candidate. A member of a shard group joins a
        // shard's queue only after another member has died, and its timers for that queue should already be
        // running by then.
        let elections = backend.elections.all();
        if let Err(error) = read(backend, &elections).await {
            warn(&error);
        }
        // Count from the response, as the expiry timers do. `interval` is half a TTL, so a timer that this
        // read has started runs out just before the read after next, which then detects the expiry.
        *due = RawInstant::now() + interval;
    }
    *due
}

/// Updates the timers of these elections with one request. If the request fails, the timers keep running.
async fn read(backend: &Kubernetes, elections: &[Arc<Election>]) -> Result<()> {
    let mut sessions = BTreeSet::new();
    for election in elections {
        sessions.extend(waiting(&election.view().lease).map(|record| record.session.clone()));
    }
    let sent = RawInstant::now();
    let versions = backend.retried(|| session_leases::versions(&backend.api, &sessions)).await?;
    for election in elections {
        let lease = election.view().lease;
        let mut timers = election.waiters.lock();
        timers.retain(&lease);
        for record in waiting(&lease).filter(|record| sessions.contains(&record.session)) {
            timers.note(record, versions.get(&record.session), sent);
        }
    }
    Ok(())
}

/// Removes all expired records of other sessions in one write.
async fn remove_expired(backend: &Kubernetes, election: &Election, own: &Record) -> Result<()> {
    let expired = |lease: &ElectionLease| -> Vec<Record> {
        let timers = election.waiters.lock();
        waiting(lease).filter(|one| one.session != own.session && timers.has_expired(one)).cloned().collect()
    };
    if expired(&election.view().lease).is_empty() {
        return Ok(());
    }
    let removal = election.update(|lease, _| {
        let dead = expired(lease);
        let found = lease.remove(|one| dead.iter().any(|record| record.is(one)));
        Ok(found.then_some(dead))
    });
    let Some((dead, _)) = removal.await? else { return Ok(()) };
    let mut sessions = BTreeSet::new();
    for record in &dead {
        tracing::info!(lease = election.name, id = record.id, "removed a dead candidate from the queue");
        if sessions.insert(&record.session) {
            // The session has already gone a TTL without renewing, so there is no need to wait again.
            session_leases::delete_if_dead(&backend.api, &record.session, Duration::ZERO);
        }
    }
    Ok(())
}

fn warn(error: &Error) {
    if should_log(&error.reason()) {
        tracing::warn!(%error, "cannot check whether the waiting candidates are still alive");
    }
}
