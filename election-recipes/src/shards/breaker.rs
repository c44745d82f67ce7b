//! [`Breaker`]: a circuit breaker for a member whose work fails, and the pauses before a shard's work starts again.
//!
//! The fault may be the member's, the shard's or everyone's, and only in the first case does it help to move shards:
//!
//! - A shard that fails on two members, on one of which others work, is *poisoned*. It does not count until it has worked.
//! - A member on which more shards fail than work is *suspect*. If the failure is everyone's, every member is suspect.
//! - A member on which shards fail is *suspended*, provided that a member in good standing has room. It gives up those
//!   shards, and keeps the rest.
//! - After a time that doubles, it is on *probation* with one more shard, until that works.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use election_core::Backoff;
use election_core::recipe::{MAX_BACKOFF, WORK_BACKOFF};
use tokio::time::Instant;

use super::announcement::Standing;
use super::roster::Roster;

/// After this many failures in a row, a shard is failing.
const FAILURES: u32 = 3;

/// Work that has run for this long works, unless it has taken more than half of that to fail.
const MIN_PROOF: Duration = Duration::from_secs(10);

/// Work that has run for this long has worked. It exceeds Linux's timeout for a TCP connection, 127 s.
const MAX_PROOF: Duration = Duration::from_secs(180);

/// How long the other members have to report the same failure, besides the time that their work takes to fail.
const PATIENCE: Duration = Duration::from_secs(5);

const MIN_SUSPENSION: Duration = Duration::from_secs(30);
pub(super) const MAX_SUSPENSION: Duration = Duration::from_secs(600);

/// A suspension that ended this long ago does not lengthen the next.
pub(super) const FORGOTTEN_AFTER: Duration = Duration::from_secs(3600);

/// The runs of one shard's work since this member has had it.
struct Runs {
    /// The start of the present run, or of the next.
    start: Instant,
    backoff: Backoff,
    has_succeeded: bool,
    /// The failures in a row.
    failures: u32,
    last_run: Duration,
    /// The longest time that two of those runs in a row have lasted. A single long one may have worked.
    time_to_fail: Duration,
    has_failed_elsewhere: bool,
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
            last_run: Duration::ZERO,
            has_failed_elsewhere: false,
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
    /// How many shards it keeps during a suspension, and had at the start of a probation.
    keeps: u32,
    /// The shards that it has given up, and that have neither worked here since nor turned out to be poisoned.
    avoids: BTreeSet<u32>,
    /// The longest among the shards that have been failing since the member was last in good standing.
    time_to_fail: Duration,
    /// Whether work has failed since the last review.
    has_failed: bool,
    /// Since when its shards fail while another member could take some. A shard that arrives does not reset it.
    replaceable_since: Option<Instant>,
    /// The start and the length of the latest suspension.
    suspension: Option<(Instant, Duration)>,
    /// The shards that were failing anywhere in the group during it.
    known_failures: BTreeSet<u32>,
}

impl Breaker {
    pub(super) fn contains(&self, shard: u32) -> bool {
        self.shards.contains_key(&shard)
    }

    pub(super) fn len(&self) -> usize {
        self.shards.len()
    }

    /// Returns when the work on a shard that was won may start. `failed_on` is the standing of its previous owner, if it
    /// was failing there.
    pub(super) fn start(&mut self, shard: u32, failed_on: Option<Standing>) -> Instant {
        let runs = self.shards.entry(shard).or_insert_with(|| Runs {
            has_failed_elsewhere: failed_on.is_some(),
            is_poisoned: failed_on == Some(Standing::Good),
            ..Runs::new()
        });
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
            runs.time_to_fail = runs.time_to_fail.max(ran.min(runs.last_run));
            runs.last_run = ran;
        }
        runs.has_succeeded = has_succeeded;
        runs.failures += u32::from(!has_succeeded);
        runs.start = Instant::now() + runs.backoff.next_delay();
        self.has_failed |= !has_succeeded;
    }

    pub(super) fn remove(&mut self, shard: u32) {
        self.shards.remove(&shard);
    }

    /// Forgets the shards that were not won again in time, so that none seems to work without running.
    pub(super) fn retain(&mut self, is_owned: impl Fn(u32) -> bool, is_awaited: impl Fn(u32) -> bool) {
        self.shards.retain(|shard, runs| {
            is_owned(*shard) || (is_awaited(*shard) && runs.start.elapsed() < MIN_PROOF)
        });
    }

    pub(super) fn failing(&self) -> BTreeSet<u32> {
        self.shards.iter().filter(|(_, runs)| runs.is_failing()).map(|(shard, _)| *shard).collect()
    }

    /// Whether the member is not in good standing, or most of its shards have just failed. One failure of each is
    /// enough, because the process may be restarted before slow work has failed three times.
    pub(super) fn is_unhealthy(&self) -> bool {
        let has_failed =
            |runs: &&Runs| runs.failures > 0 && !runs.is_poisoned && !runs.works(runs.time_to_fail);
        self.standing != Standing::Good || self.shards.values().filter(has_failed).count() * 2 > self.len()
    }

    pub(super) fn avoids(&self) -> BTreeSet<u32> {
        self.avoids.clone()
    }

    pub(super) fn keeps(&self) -> u32 {
        self.keeps
    }

    /// Returns the length of the latest suspension.
    pub(super) fn suspension(&self) -> Duration {
        self.suspension.map_or(Duration::ZERO, |(_, length)| length)
    }

    /// Decides the standing of the member `id`.
    pub(super) fn review(&mut self, roster: &Roster, id: &str) -> Standing {
        let Tally { working, failing, unproven } = self.tally();
        let is_suspect = failing > working;
        let is_replaceable = failing > 0 && roster.has_room_beside(id);
        self.replaceable_since = is_replaceable.then(|| self.replaceable_since.unwrap_or_else(Instant::now));
        let patience = match self.standing {
            Standing::Probation => Duration::ZERO,
            _ => PATIENCE + self.time_to_fail * FAILURES,
        };
        // It gives up only right after a failure. After an outage that hit all members, its shards may count as failing
        // merely because their next attempts have not begun.
        let gives_up = std::mem::take(&mut self.has_failed)
            && self.replaceable_since.is_some_and(|since| since.elapsed() >= patience);
        let count = self.shards.len() as u32;
        if gives_up {
            // During a suspension it may hold more than it keeps, because no other member has room.
            let most = if self.standing == Standing::Suspended { self.keeps } else { count };
            self.keeps = most.min(count - failing);
            self.avoids.extend(self.failing());
        }
        let is_cleared = |runs: &Runs| runs.is_poisoned || runs.works(self.time_to_fail);
        self.avoids.retain(|shard| !self.shards.get(shard).is_some_and(is_cleared));
        self.standing = match self.standing {
            Standing::Suspended => {
                self.known_failures.extend(roster.failing());
                let lasts = self.suspension.is_some_and(|(start, length)| start.elapsed() < length);
                if lasts { Standing::Suspended } else { Standing::Probation }
            }
            _ if gives_up => self.suspend(roster),
            Standing::Probation if count <= self.keeps && !self.may_stand_by(roster, id) => {
                Standing::Probation
            }
            Standing::Probation if unproven > 0 && count - unproven <= self.keeps => Standing::Probation,
            Standing::Probation if failing + unproven > working => Standing::Probation,
            _ if is_suspect => Standing::Suspect,
            _ => Standing::Good,
        };
        if matches!(self.standing, Standing::Good | Standing::Suspect) {
            self.keeps = 0;
        }
        self.standing
    }

    /// Also updates which shards are poisoned.
    fn tally(&mut self) -> Tally {
        let failing = self.shards.values().filter(|runs| runs.is_failing());
        let known = if self.standing == Standing::Good { Duration::ZERO } else { self.time_to_fail };
        self.time_to_fail = failing.map(|runs| runs.time_to_fail).fold(known, Duration::max);
        let any_works = self.shards.values().any(|runs| runs.works(self.time_to_fail));
        let mut tally = Tally::default();
        for runs in self.shards.values_mut() {
            if runs.is_failing() {
                runs.is_poisoned |= runs.has_failed_elsewhere && any_works;
                tally.failing += u32::from(!runs.is_poisoned);
            } else if runs.works(self.time_to_fail) {
                tally.working += 1;
            } else {
                tally.unproven += 1;
            }
        }
        tally
    }

    /// Whether a probation ends because there is no shard to try. It lasts while the same shards fail, or they would go round
    /// the idle members for ever.
    fn may_stand_by(&self, roster: &Roster, id: &str) -> bool {
        let is_announced = roster.member(id).is_some_and(|own| own.announced.standing == Standing::Probation);
        let failing = roster.failing();
        is_announced
            && roster.quota(id) <= self.keeps
            && (failing.is_empty() || !failing.is_subset(&self.known_failures))
    }

    fn suspend(&mut self, roster: &Roster) -> Standing {
        // Many members whose work is slow to fail must not keep a shard on probation all the time.
        let others = roster.members.iter().filter(|it| it.announced.standing == Standing::Suspended).count();
        let longest = MAX_SUSPENSION.max((MIN_SUSPENSION + self.time_to_fail * 10) * others as u32);
        let recent = self.suspension.filter(|(start, length)| start.elapsed() < *length + FORGOTTEN_AFTER);
        let length = recent.map_or(MIN_SUSPENSION, |(_, length)| length * 2);
        // Its shards must have had the time to fail on their next owners.
        let length = length.max(self.time_to_fail * (FAILURES + 1)).min(longest);
        self.suspension = Some((Instant::now(), length));
        self.known_failures.clear();
        Standing::Suspended
    }
}

/// A member's numbers of shards, without those that are poisoned and failing.
#[derive(Default)]
struct Tally {
    working: u32,
    failing: u32,
    unproven: u32,
}
