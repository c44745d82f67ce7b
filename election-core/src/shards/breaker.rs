//! [`Breaker`]: a circuit breaker for a member whose work fails, and the pauses before a shard's work starts again.
//!
//! The fault may be the member's, the shard's or everyone's, and only in the first case does it help to move shards:
//!
//! - A shard that keeps failing beside one that works is *poisoned*, and counts against no owner until it has worked.
//! - A member with any other failing shard is *suspect*. In a failure that all share, all are.
//! - A suspect member whose shards all fail is *suspended*, if one in good standing has room.
//! - After a time that doubles, it is on *probation* with one shard, until that works.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use super::announcement::Standing;
use super::roster::Roster;
use crate::backoff::Backoff;
use crate::elector_ext::{MAX_BACKOFF, WORK_BACKOFF};

/// After this many failures in a row, a shard is failing.
const FAILURES: u32 = 3;

/// Work that has run for this long works, unless it has taken more than half of that to fail.
const MIN_PROOF: Duration = Duration::from_secs(10);

/// Work that has run for this long has worked. It exceeds Linux's timeout for a TCP connection, 127 s.
const MAX_PROOF: Duration = Duration::from_secs(180);

/// How long a shard fails beside one that works before it is poisoned. This must be known before a probation begins.
const POISONED_AFTER: Duration = Duration::from_secs(15);

/// How long the other members have to report the same failure, besides the time that their work takes to fail.
const PATIENCE: Duration = Duration::from_secs(5);

const MIN_SUSPENSION: Duration = Duration::from_secs(30);
const MAX_SUSPENSION: Duration = Duration::from_secs(600);

/// A suspension that ended this long ago does not lengthen the next.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(3600);

/// The runs of one shard's work since this member has had it.
struct Runs {
    /// The start of the present run, or of the next.
    start: Instant,
    backoff: Backoff,
    has_succeeded: bool,
    /// The failures in a row.
    failures: u32,
    /// The longest of those runs, without the first, which may have worked for a while.
    time_to_fail: Duration,
    /// Since when it has been failing while another shard works.
    fails_alone_since: Option<Instant>,
    is_poisoned: bool,
}

impl Runs {
    fn new() -> Self {
        Self {
            start: Instant::now(),
            backoff: WORK_BACKOFF,
            has_succeeded: false,
            failures: 0,
            time_to_fail: Duration::ZERO,
            fails_alone_since: None,
            is_poisoned: false,
        }
    }

    fn works(&self, time_to_fail: Duration) -> bool {
        self.has_succeeded || self.start.elapsed() >= (time_to_fail * 2).clamp(MIN_PROOF, MAX_PROOF)
    }

    fn is_failing(&self) -> bool {
        self.failures >= FAILURES && !self.works(self.time_to_fail)
    }
}

#[derive(Default)]
pub(super) struct Breaker {
    /// The shards that the member works on, or is about to start again.
    shards: BTreeMap<u32, Runs>,
    standing: Standing,
    /// The longest among the shards that have been failing since the member was last in good standing.
    time_to_fail: Duration,
    /// Whether work has failed since the last review.
    has_failed: bool,
    /// Since when no shard works while another member could take some. A shard that arrives does not reset it.
    replaceable_since: Option<Instant>,
    /// The start and the length of the latest suspension.
    suspension: Option<(Instant, Duration)>,
}

impl Breaker {
    pub(super) fn contains(&self, shard: u32) -> bool {
        self.shards.contains_key(&shard)
    }

    pub(super) fn len(&self) -> usize {
        self.shards.len()
    }

    /// Returns when the work on a shard that was won may start.
    pub(super) fn start(&mut self, shard: u32, is_poisoned: bool) -> Instant {
        let runs = self.shards.entry(shard).or_insert_with(|| Runs { is_poisoned, ..Runs::new() });
        runs.start = runs.start.max(Instant::now());
        runs.start
    }

    /// Records that the work has ended by itself, or hung.
    pub(super) fn record(&mut self, shard: u32, has_succeeded: bool) {
        let Some(runs) = self.shards.get_mut(&shard) else { return };
        let ran = runs.start.elapsed();
        if has_succeeded || ran >= MAX_PROOF {
            *runs = Runs::new();
        } else if ran > MAX_BACKOFF {
            runs.backoff.reset();
        }
        if runs.failures > 0 {
            runs.time_to_fail = runs.time_to_fail.max(ran);
        }
        runs.has_succeeded = has_succeeded;
        runs.failures += u32::from(!has_succeeded);
        runs.start = Instant::now() + runs.backoff.next_delay();
        self.has_failed |= !has_succeeded;
    }

    pub(super) fn remove(&mut self, shard: u32) {
        self.shards.remove(&shard);
    }

    pub(super) fn retain(&mut self, is_kept: impl Fn(u32) -> bool) {
        self.shards.retain(|shard, _| is_kept(*shard));
    }

    pub(super) fn failing(&self) -> BTreeSet<u32> {
        self.shards.iter().filter(|(_, runs)| runs.is_failing()).map(|(shard, _)| *shard).collect()
    }

    /// Returns the length of the latest suspension.
    pub(super) fn suspension(&self) -> Duration {
        self.suspension.map_or(Duration::ZERO, |(_, length)| length)
    }

    /// Decides the standing of the member `id`.
    pub(super) fn review(&mut self, roster: &Roster, id: &str) -> Standing {
        let failing = self.shards.values().filter(|runs| runs.is_failing());
        let known = if self.standing == Standing::Good { Duration::ZERO } else { self.time_to_fail };
        self.time_to_fail = failing.map(|runs| runs.time_to_fail).fold(known, Duration::max);
        let any_works = self.shards.values().any(|runs| runs.works(self.time_to_fail));
        for runs in self.shards.values_mut() {
            let fails_alone = runs.is_failing() && any_works;
            runs.is_poisoned &= !runs.works(self.time_to_fail);
            runs.is_poisoned |= has_held(&mut runs.fails_alone_since, fails_alone, POISONED_AFTER);
        }
        let is_suspect = self.shards.values().any(|runs| runs.is_failing() && !runs.is_poisoned);
        let is_replaceable = is_suspect && !any_works && roster.has_room_beside(id);
        let patience = match self.standing {
            Standing::Probation => Duration::ZERO,
            _ => PATIENCE + self.time_to_fail * FAILURES,
        };
        let is_due = has_held(&mut self.replaceable_since, is_replaceable, patience);
        // Only right after a failure: when one that all share has ended, a member may just not have tried again yet.
        let gives_up = std::mem::take(&mut self.has_failed)
            && is_due
            && self.shards.values().all(|runs| runs.failures > 0);
        let has_served = self.suspension.is_none_or(|(start, length)| start.elapsed() >= length);
        self.standing = match self.standing {
            Standing::Suspended if !any_works && !has_served => Standing::Suspended,
            Standing::Suspended if !any_works => Standing::Probation,
            _ if gives_up => self.suspend(),
            Standing::Probation if !any_works && !roster.acquits(id) => Standing::Probation,
            _ if is_suspect => Standing::Suspect,
            _ => Standing::Good,
        };
        self.standing
    }

    fn suspend(&mut self) -> Standing {
        let recent = self.suspension.filter(|(start, length)| start.elapsed() < *length + FORGOTTEN_AFTER);
        let length = recent.map_or(MIN_SUSPENSION, |(_, length)| (length * 2).min(MAX_SUSPENSION));
        self.suspension = Some((Instant::now(), length));
        Standing::Suspended
    }
}

/// Returns whether `condition` has been true in all calls for `duration`.
fn has_held(since: &mut Option<Instant>, condition: bool, duration: Duration) -> bool {
    *since = condition.then(|| since.unwrap_or_else(Instant::now));
    since.is_some_and(|since| since.elapsed() >= duration)
}
