//! The parts of a run that are specific to Paxos: faults that make a group lose its state, and the wait until
//! the members bootstrap a new group (a "founding").
//!
//! That wait is longer than the whole fault schedule. So the schedule pauses for most of the wait, and
//! resumes just before the members may bootstrap. The next faults then hit the bootstrap itself.

use election_paxos::MAX_TTL;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;

use super::{SAMPLE_INTERVAL, World};
use crate::machine::End;
use crate::net::{MILLI, id_of};
use crate::scenario::{Backend, Kind};

/// How long a member must be silent before it takes part in a founding.
pub(super) const SILENCE: u64 = MAX_TTL.as_nanos() as u64;
/// How long a group may lack a majority after the last fault: the silence on the slowest clock, and a second.
const FOUNDING_WITHIN: u64 = SILENCE + SILENCE / 19 + 1_000 * MILLI;
/// After so long an outage, a client may pause this long before it opens a session: `Backoff::default`.
const CLIENT_BACKOFF: u64 = 1_000 * MILLI;
/// No fault that brings a long wait is injected after this many, the first founding included.
const MAX_WAITS: u32 = 3;
const HOUR: i64 = 3_600_000 * MILLI as i64;

/// The harness's state in a Paxos run.
#[derive(Default)]
pub(super) struct Paxos {
    /// While no group has a majority: until when the schedule stands still for that.
    founding: Option<u64>,
    /// Until when it stands still for a long partition.
    partition: u64,
    waits: u32,
    /// When the majority was lost, or a fault was last active.
    pub(super) disturbed: u64,
    /// The machines that a rolling restart has yet to restart.
    rolling: Vec<usize>,
}

impl World {
    fn initial_members(&self) -> std::ops::Range<usize> {
        0..self.shared.settings.initial_members
    }

    /// Whether a fault that can bring a long wait is injected. A single kill rarely gets to end the majority, or most
    /// runs would do little but wait.
    pub(super) fn admits(&self, kind: Kind, index: usize, rng: &mut StdRng) -> bool {
        let may_wait = self.paxos.waits < MAX_WAITS;
        match kind {
            _ if self.shared.settings.backend() == Backend::Raft => true,
            Kind::KillMajority | Kind::LongPartition => may_wait,
            Kind::Kill | Kind::PowerLoss | Kind::Drain if self.machines[index].role.is_member() => {
                self.shared.paxos.has_majority(Some(id_of(index))) || may_wait && rng.random_bool(0.3)
            }
            _ => true,
        }
    }

    /// Kills the member on this machine and enough others, sometimes all.
    pub(super) fn kill_majority(&mut self, index: usize, until: u64, rng: &mut StdRng) {
        if self.paxos.founding.is_some() {
            self.wait_for_founding();
        }
        let mut others: Vec<usize> = self.initial_members().filter(|other| *other != index).collect();
        others.shuffle(rng);
        others.truncate(rng.random_range(others.len() / 2..=others.len()));
        for index in others.into_iter().chain([index]) {
            if self.machines[index].pid().is_some() {
                let how = if rng.random() { End::Kill } else { End::PowerLoss };
                self.crash(index, how, Kind::KillMajority.name(), rng.random_range(self.now..=until));
            }
        }
    }

    pub(super) fn begin_rolling_restart(&mut self, rng: &mut StdRng) {
        self.paxos.rolling = self.initial_members().collect();
        self.paxos.rolling.shuffle(rng);
    }

    /// Returns when the partition ends: about when its members may found, so that a takeover and a founding compete.
    pub(super) fn begin_long_partition(&mut self, rng: &mut StdRng) -> u64 {
        let until = self.now + SILENCE - 300 * MILLI + rng.random_range(0..900 * MILLI);
        self.paxos.partition = until - rng.random_range(0..300 * MILLI);
        self.paxos.waits += 1;
        until
    }

    /// Sets a wall clock up to a second off, or an hour back. Only a minority is ever an hour back: tokens need one
    /// founder whose clock is not behind that of the last founding.
    pub(super) fn step_wall_clock(&mut self, index: usize, rng: &mut StdRng) {
        let members = self.initial_members();
        let back = members.clone().filter(|member| self.machines[*member].wall_clock_offset() == -HOUR);
        let second = 1_000 * MILLI as i64;
        let far = back.count() < members.len() / 2 && rng.random();
        self.machines[index].set_wall_clock_offset(if far {
            -HOUR
        } else {
            rng.random_range(-second..second)
        });
    }

    /// Runs at each sample.
    pub(super) fn watch_paxos(&mut self) {
        if self.stop.borrow().candidates {
            return;
        }
        self.watch_majority();
        let is_whole = self.initial_members().all(|member| self.shared.paxos.is_seated(id_of(member)));
        if is_whole
            && self.now + 60 * MILLI < self.faults_until()
            && let Some(index) = self.paxos.rolling.pop()
        {
            let until = self.now + self.rng.random_range(MILLI..60 * MILLI);
            self.crash(index, End::Kill, Kind::RollingRestart.name(), until);
        }
        let waits = self.now < self.paxos.partition.max(self.paxos.founding.unwrap_or(0));
        let is_over = self.now + SAMPLE_INTERVAL >= self.faults_until();
        let is_late = self.now > self.paxos.disturbed + FOUNDING_WITHIN;
        if waits
            || is_over
                && !is_late
                && (self.is_active(Kind::NoMajority) || self.is_active(Kind::LongPartition))
        {
            self.postponed += SAMPLE_INTERVAL;
        }
    }

    fn wait_for_founding(&mut self) {
        self.paxos.founding = Some(self.now + SILENCE - self.rng.random_range(0..600 * MILLI));
        (self.paxos.disturbed, self.paxos.waits) = (self.now, self.paxos.waits + 1);
    }

    /// Records the time without a majority as a fault, because no leader is owed then, and checks that it ends.
    fn watch_majority(&mut self) {
        if self.active.iter().any(|active| active.kind != Kind::NoMajority) {
            self.paxos.disturbed = self.now;
        }
        match (self.shared.paxos.has_majority(None), self.paxos.founding) {
            (true, None) => {}
            (true, Some(_)) => {
                self.paxos.founding = None;
                self.heal_at(Kind::NoMajority, self.now + CLIENT_BACKOFF);
            }
            (false, None) => {
                self.wait_for_founding();
                self.disturb(0, Kind::NoMajority, u64::MAX);
            }
            (false, Some(_)) => {
                let due = self.paxos.disturbed + FOUNDING_WITHIN;
                if (due..due + SAMPLE_INTERVAL).contains(&self.now) {
                    let message =
                        format!("no group was founded {} ms after the last fault", FOUNDING_WITHIN / MILLI);
                    self.shared.journal.violation(self.now, message);
                }
            }
        }
    }
}
