//! [`Breaker`]: a circuit breaker for a member whose work fails. It also sets the delay before a shard's work
//! is restarted.
//!
//! The cause of a failure may be the member, the shard, or something that all members share. Moving shards
//! helps only in the first case, so the breaker distinguishes these states:
//!
//! - A shard is *poisoned* if it fails on two members, and one of them runs other shards successfully. A
//!   poisoned shard does not count against its owner until the shard has worked again.
//! - A member is *suspect* if more of its shards fail than work. If all members share the failure, every
//!   member is suspect.
//! - A member with failing shards is *suspended*, provided that a member in good standing has room. The
//!   suspended member gives up the failing shards, and keeps the rest.
//! - After a suspension, the member is on *probation* with one more shard, until that shard works. The length
//!   of the suspension doubles each time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use election_core::Backoff;
use election_core::recipe::{MAX_BACKOFF, WORK_BACKOFF};
use tokio::time::Instant;

use super::announcement::Standing;
use super::roster::Roster;

/// After this many failures in a row, a shard is failing.
const FAILURES: u32 = 3;

/// Work counts as working once it has run for this long without failing. Work that has failed before must also
/// run for twice as long as it took to fail.
const MIN_PROOF: Duration = Duration::from_secs(10);

/// Work that has run for this long always counts as working. This exceeds Linux's TCP connect timeout of
/// 127 s.
const MAX_PROOF: Duration = Duration::from_secs(180);

/// How long a member waits for other members to report the same failure before it suspends itself. The time
/// that the work needs to fail `FAILURES` times is added to this.
const PATIENCE: Duration = Duration::from_secs(5);

const MIN_SUSPENSION: Duration = Duration::from_secs(30);
pub(super) const MAX_SUSPENSION: Duration = Duration::from_secs(600);

/// A suspension that ended this long ago no longer lengthens the next suspension.
pub(super) const FORGOTTEN_AFTER: Duration = Duration::from_hours(1);

/// The history of one shard's work since this member acquired the shard.
struct Runs {
    /// The start time of the current run, or of the next run while the work is backing off.
    start: Instant,
    backoff: Backoff,
    has_succeeded: bool,
    /// The number of consecutive failures.
    failures: u32,
    last_run: Duration,
    /// An estimate of how long the work takes to fail: the longest time that two consecutive failed runs have
    /// both lasted. A single long run is ignored, because the work may have been healthy for most of it.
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
    /// The shards whose work this member is running or is about to restart.
    shards: BTreeMap<u32, Runs>,
    standing: Standing,
    /// The number of shards that the member keeps while suspended, and so has at the start of its probation.
    keeps: u32,
    /// The shards that the member has given up because they failed here. A shard is removed once it works here
    /// again, or turns out to be at fault itself (poisoned).
    avoids: BTreeSet<u32>,
    /// The longest time that a failing shard's work has taken to fail since the circuit breaker was last in
    /// the state `Good`.
    time_to_fail: Duration,
    /// Whether work has failed since the last review.
    has_failed: bool,
    /// When it became true that this member has failing shards and another member has room for them. `None`
    /// while either condition is false. Winning a new shard does not reset this time.
    replaceable_since: Option<Instant>,
    /// The start and the length of the latest suspension.
    suspension: Option<(Instant, Duration)>,
    /// The shards that were failing on any member of the group during the latest suspension.
    known_failures: BTreeSet<u32>,
}

impl Breaker {
    pub(super) fn contains(&self, shard: u32) -> bool {
        self.shards.contains_key(&shard)
    }

    pub(super) fn len(&self) -> usize {
        self.shards.len()
    }

    /// Registers a shard that the member has won, and returns the time at which its work may start. If the
    /// shard was failing on its previous owner, `failed_on` is the state of that owner's circuit breaker.
    pub(super) fn start(&mut self, shard: u32, failed_on: Option<Standing>) -> Instant {
        let runs = self.shards.entry(shard).or_insert_with(|| Runs {
            has_failed_elsewhere: failed_on.is_some(),
            is_poisoned: failed_on == Some(Standing::Good),
            ..Runs::new()
        });
        runs.start = runs.start.max(Instant::now());
        runs.start
    }

    /// Records that a shard's work has returned without being told to stop, or has hung.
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

    /// Forgets the shards that the member no longer owns. A member resigns a shard whenever its work ends, so
    /// a shard is kept for a short time while the member campaigns for it again. Without that time limit, a
    /// shard would count as working merely because time has passed, although its work is not running.
    pub(super) fn retain(&mut self, is_owned: impl Fn(u32) -> bool, is_awaited: impl Fn(u32) -> bool) {
        self.shards.retain(|shard, runs| {
            is_owned(*shard) || (is_awaited(*shard) && runs.start.elapsed() < MIN_PROOF)
        });
    }

    pub(super) fn failing(&self) -> BTreeSet<u32> {
        self.shards.iter().filter(|(_, runs)| runs.is_failing()).map(|(shard, _)| *shard).collect()
    }

    /// Returns whether the circuit breaker is in any state but `Good`, or most of the member's shards have just
    /// failed. One failure per shard is enough, because the process may be restarted before slow work has
    /// failed three times.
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

    /// Updates and returns the state of the circuit breaker. `id` is this member's id.
    pub(super) fn review(&mut self, roster: &Roster, id: &str) -> Standing {
        let Tally { working, failing, unproven } = self.tally();
        let is_suspect = failing > working;
        let is_replaceable = failing > 0 && roster.has_room_beside(id);
        self.replaceable_since = is_replaceable.then(|| self.replaceable_since.unwrap_or_else(Instant::now));
        let patience = match self.standing {
            Standing::Probation => Duration::ZERO,
            _ => PATIENCE + self.time_to_fail * FAILURES,
        };
        // Give up shards only immediately after a failure. After an outage that hit all members, shards may
        // still count as failing merely because their next attempts have not started.
        let gives_up = std::mem::take(&mut self.has_failed)
            && self.replaceable_since.is_some_and(|since| since.elapsed() >= patience);
        let count = self.shards.len() as u32;
        if gives_up {
            // A suspended member may own more shards than `keeps` if no other member has room. Those extra
            // shards must not increase `keeps`.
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

    /// Counts the member's shards that work, that are failing, and that have not run long enough to tell
    /// (`unproven`). Also marks the shards that are poisoned, that is, at fault themselves.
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

    /// After a suspension, a member normally proves its recovery by running one extra shard (probation).
    /// Returns whether the member may skip this trial, because its quota leaves it no extra shard.
    ///
    /// Returns `false` if some shards are failing, and all of them were already failing during the suspension.
    /// Those shards are probably at fault themselves, and idle members that skipped the trial would take
    /// turns at failing on them for ever.
    fn may_stand_by(&self, roster: &Roster, id: &str) -> bool {
        let is_announced = roster.member(id).is_some_and(|own| own.announced.standing == Standing::Probation);
        let failing = roster.failing();
        is_announced
            && roster.quota(id) <= self.keeps
            && (failing.is_empty() || !failing.is_subset(&self.known_failures))
    }

    fn suspend(&mut self, roster: &Roster) -> Standing {
        // The more members are suspended, the longer a suspension may last. Each suspension ends with a trial on
        // one shard. With a fixed maximum and many members whose work is slow to fail, some trial would always
        // be in progress, and so some shard would always be with a broken member.
        let others = roster.members.iter().filter(|it| it.announced.standing == Standing::Suspended).count();
        let longest = MAX_SUSPENSION.max((MIN_SUSPENSION + self.time_to_fail * 10) * others as u32);
        let recent = self.suspension.filter(|(start, length)| start.elapsed() < *length + FORGOTTEN_AFTER);
        let length = recent.map_or(MIN_SUSPENSION, |(_, length)| length * 2);
        // If the shards themselves are at fault, they will fail on their next owners too. Make the suspension
        // long enough for that to show.
        let length = length.max(self.time_to_fail * (FAILURES + 1)).min(longest);
        self.suspension = Some((Instant::now(), length));
        self.known_failures.clear();
        Standing::Suspended
    }
}

/// The number of a member's shards in each state. Poisoned shards that are failing are not counted.
#[derive(Default)]
struct Tally {
    working: u32,
    failing: u32,
    unproven: u32,
}
