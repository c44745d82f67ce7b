//! Reads and removes the checkpoint, which is an annotation of the election's Lease, and paces its saves.
//!
//! A save is a compare-and-swap on a version of the Lease in which the saving leader is the holder. A
//! takeover or a later save replaces that version, so a save that arrives late fails and changes nothing.
//!
//! If the Lease is deleted or replaced, each process that had seen the checkpoint restores it with its next write,
//! flagged as possibly stale.

use std::collections::HashMap;
use std::time::Duration;

use election_core::backend::Mutex;
use election_core::clock::Instant;
use election_core::{Checkpoint, ElectionName, Error, ErrorKind, Operation, Result};
use tokio::time::sleep;

use crate::election::{MAX_BACKOFF_AFTER_SAVE, View};
use crate::lease::ElectionLease;
use crate::observe::{confirm_leader, read};
use crate::shared::Kubernetes;

/// How long a leader may save continuously before it must pause, so that other processes can write to the
/// Lease.
const BURST: Duration = Duration::from_millis(2500);
/// The shortest pause between two bursts of checkpoint saves. It allows for the round trips of a process that
/// is further from the server than the leader is.
const GAP: Duration = Duration::from_millis(200);

/// Makes a leader's saves pause regularly, to make room for the writes of other processes.
///
/// The leader learns of each new version first, so saves in a tight loop would win every compare-and-swap,
/// and no candidate could join, leave or send a request. The leader cannot detect that another process is
/// trying to write, so it pauses even if no process is waiting. The leader's own renewals need no such pause,
/// because a save waits for any renewal in progress.
#[derive(Default)]
pub(crate) struct Pacer(Mutex<Option<Burst>>);

#[derive(Clone, Copy)]
struct Burst {
    began: Instant,
    /// The burst ends at this instant, unless another save follows before then.
    ends: Instant,
}

impl Pacer {
    /// Waits until the next save may be sent. Returns the start time of the burst to which the save belongs.
    pub(crate) async fn admit(&self) -> Instant {
        let burst = self.0.lock().filter(|burst| Instant::now() < burst.ends);
        match burst {
            Some(burst) if Instant::now() < burst.began + BURST => return burst.began,
            Some(burst) => sleep(burst.ends.saturating_duration_since(Instant::now())).await,
            None => {}
        }
        Instant::now()
    }

    /// Records a save that was sent at `sent` and has just committed. `began` is the result of [`admit`](Self::admit).
    pub(crate) fn saved(&self, began: Instant, sent: Instant) {
        let now = Instant::now();
        // During the pause between bursts, another process must learn of this write, back off, and complete
        // its own write.
        let gap = GAP.max(MAX_BACKOFF_AFTER_SAVE + now.saturating_duration_since(sent) * 2);
        *self.0.lock() = Some(Burst { began, ends: now + gap });
    }
}

pub(crate) async fn get(backend: &Kubernetes, name: &ElectionName) -> Result<Checkpoint> {
    let election = backend.elections.peek(name);
    read(backend, &election).await?;
    election.view().checkpoint()
}

/// Like [`get`], for many elections. Leaves out the checkpoints that cannot be read.
pub(crate) async fn get_many(
    backend: &Kubernetes,
    names: &[ElectionName],
) -> Result<HashMap<ElectionName, Checkpoint>> {
    let _all = backend.retried(|| backend.elections.read_all()).await?;
    let get =
        |name: &ElectionName| Some((name.clone(), backend.elections.peek(name).view().checkpoint().ok()?));
    Ok(names.iter().filter_map(get).collect())
}

pub(crate) async fn names(backend: &Kubernetes) -> Result<Vec<ElectionName>> {
    let elections = backend.retried(|| backend.elections.read_all()).await?;
    let leases = elections.iter().map(|election| election.view().lease);
    Ok(leases.filter(|lease| lease.has_checkpoint()).filter_map(|lease| lease.election()).collect())
}

pub(crate) async fn remove(backend: &Kubernetes, name: &ElectionName) -> Result<bool> {
    let election = backend.elections.peek(name);
    read(backend, &election).await?;
    election.forget_lost_checkpoint();
    let lease = election.view().lease;
    // A record without a token is a waiting candidate. The Lease does not show whether such a candidate has crashed.
    if lease.records().any(|record| record.token.is_none()) {
        let why = format!(
            "the election still has candidates, which would start without a checkpoint: stop them first. If they have all \
             crashed, remove their records and the checkpoint with `kubectl annotate lease {} election/queue- election/checkpoint-`",
            election.name
        );
        return Err(Error::new(ErrorKind::Refused, Operation::Checkpoint).with_message(why));
    }
    // A crashed leader remains the holder if no candidate replaces it, so check whether the holder still
    // renews.
    if lease.holder.is_some() && confirm_leader(backend, name).await? {
        return Ok(false);
    }
    // Look the election up again, to get the timers that `confirm_leader` has started.
    let election = backend.elections.peek(name);
    let is_retired = |view: &View| view.is_free() && view.lease.queue.is_empty();
    let remove = |current: &mut ElectionLease, view: &View| {
        // Compare the checkpoints, because since the first read a new leader may have won the election, saved
        // a checkpoint and resigned.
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
