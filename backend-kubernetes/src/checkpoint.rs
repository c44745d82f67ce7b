//! The checkpoint, an annotation of the election's Lease: reading and removing it, and the pace of saves.
//!
//! A save is a compare-and-swap on a version whose holder is the saving candidacy. The successor's claim and each later
//! save replace that version, so a request that arrives late changes nothing.

use std::time::Duration;

use election_core::backend::{ErrorExt, Mutex};
use election_core::clock::Instant;
use election_core::{Checkpoint, ElectionName, Error, ErrorKind, Operation, Result};

use crate::backend::Kubernetes;
use crate::clock::sleep_until;
use crate::election::{MAX_BACKOFF_AFTER_SAVE, View};
use crate::lease::ElectionLease;
use crate::observe::{confirm_leader, read};

/// How long saves may follow each other without a gap.
const BURST: Duration = Duration::from_millis(2500);
/// The shortest gap. It leaves room for the round trips of a process that is further from the server than the leader.
const GAP: Duration = Duration::from_millis(200);

/// Makes a leader's saves leave gaps for the writes of other processes.
///
/// The leader knows each new version first, so saves in a tight loop would win every compare-and-swap, and no candidate
/// could join, leave or send a request. It cannot see that one is trying. Renewals need no gap: saves wait for them.
#[derive(Default)]
pub(crate) struct Pacer(Mutex<Option<Burst>>);

#[derive(Clone, Copy)]
struct Burst {
    began: Instant,
    /// When the time since the last save counts as a gap.
    ends: Instant,
}

impl Pacer {
    /// Waits until the next save may be sent. Returns when its burst began.
    pub(crate) async fn admit(&self) -> Instant {
        let burst = self.0.lock().filter(|burst| Instant::now() < burst.ends);
        match burst {
            Some(burst) if Instant::now() < burst.began + BURST => return burst.began,
            Some(burst) => sleep_until(burst.ends).await,
            None => {}
        }
        Instant::now()
    }

    /// Notes a save that was sent at `sent` and has just committed, in the burst that [`admit`](Self::admit) returned.
    pub(crate) fn saved(&self, began: Instant, sent: Instant) {
        let now = Instant::now();
        // The other process has to hear of this write, back off, and then make its own.
        let gap = GAP.max(MAX_BACKOFF_AFTER_SAVE + now.saturating_duration_since(sent) * 2);
        *self.0.lock() = Some(Burst { began, ends: now + gap });
    }
}

pub(crate) async fn get(backend: &Kubernetes, name: &ElectionName) -> Result<Checkpoint> {
    let election = backend.elections.peek(name);
    read(backend, &election).await?;
    election.view().lease.checkpoint()
}

pub(crate) async fn names(backend: &Kubernetes) -> Result<Vec<ElectionName>> {
    let elections = backend.retried(|| backend.elections.read_all()).await?;
    let leases = elections.iter().map(|election| election.view().lease);
    Ok(leases.filter(|lease| lease.has_checkpoint()).filter_map(|lease| lease.election()).collect())
}

pub(crate) async fn remove(backend: &Kubernetes, name: &ElectionName) -> Result<bool> {
    let election = backend.elections.peek(name);
    read(backend, &election).await?;
    let lease = election.view().lease;
    // No write shows that these have crashed.
    if lease.records().any(|record| record.token.is_none()) {
        let why = format!(
            "the election has candidates, whose leaders would start afresh: stop them first. If all have crashed, \
             remove their records and the checkpoint with `kubectl delete lease {}`",
            election.name
        );
        return Err(Error::new(ErrorKind::Refused, Operation::Checkpoint).with_message(why));
    }
    // The last leader of a retired election may have crashed. It stays the holder, so see whether it renews.
    if lease.holder.is_some() && confirm_leader(backend, name).await? {
        return Ok(false);
    }
    // Now with the timers of that check.
    let election = backend.elections.peek(name);
    let is_retired = |view: &View| view.is_free() && view.lease.queue.is_empty();
    let remove = |current: &mut ElectionLease, view: &View| {
        // A leader may have come, saved and gone since the first read.
        Ok(if is_retired(view) && current.has_same_checkpoint(&lease) {
            current.remove_checkpoint()
        } else {
            None
        })
    };
    let removed = backend.retried(|| election.update(remove)).await?;
    let view = election.view();
    Ok(removed.is_some() || is_retired(&view) && !view.lease.has_checkpoint())
}
