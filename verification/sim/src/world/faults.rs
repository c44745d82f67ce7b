//! Injecting and healing faults.

use election_embedded::testing::disk::Faults;
use history::{Effect, Fault, Phase};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::World;
use crate::machine::End;
use crate::net::{LinkState, MILLI, machine_of_id};
use crate::scenario::{Kind, PlannedFault, Target, draw_clock_rate};

/// The shortest and longest write to a healthy disk.
const DISK: (u64, u64) = (MILLI / 10, MILLI);

/// A fault that has not healed yet.
pub(super) struct Active {
    until: u64,
    fault: Fault,
    pub(super) kind: Kind,
    machine: usize,
    /// Its effect on links: the sender, the receiver and the change.
    links: Vec<(usize, usize, Change)>,
}

#[derive(Clone, Copy)]
enum Change {
    Cut,
    Delay(u64, u64),
    Loss(f64),
}

impl Change {
    fn make(self, links: &mut LinkState) {
        match self {
            Self::Cut => links.cut = true,
            Self::Delay(shortest, longest) => links.delay = (shortest, longest),
            Self::Loss(loss) => links.loss = loss,
        }
    }
}

impl World {
    /// When the next fault heals.
    pub(super) fn due(&self) -> u64 {
        self.active.iter().map(|active| active.until).min().unwrap_or(u64::MAX)
    }

    /// The machine that the fault hits, if there is one.
    fn target(&self, fault: &PlannedFault) -> Option<usize> {
        let fits = |index: &usize| {
            let machine = &self.machines[*index];
            (machine.role.is_member() || !fault.kind.hits_members_only())
                && machine.pid().is_some()
                && !machine.is_paused()
        };
        let found = match fault.target {
            Target::GroupLeader => self.shared.group().leader().map(machine_of_id),
            Target::ElectionLeader => {
                let pid = self.shared.journal.last_leader_check().map(|event| event.pid);
                self.machines.iter().position(|machine| pid.is_some() && machine.pid() == pid)
            }
            Target::Any(some) => {
                let all: Vec<usize> = (0..self.machines.len()).filter(fits).collect();
                all.get(some % all.len().max(1)).copied()
            }
        };
        found.filter(fits)
    }

    pub(super) fn inject(&mut self, fault: &PlannedFault) {
        if fault.kind.is_administrative() {
            return self.inject_administrative(fault);
        }
        let Some(index) = self.target(fault) else { return };
        let mut rng = StdRng::seed_from_u64(fault.seed);
        if !self.admits(fault.kind, index, &mut rng) {
            return;
        }
        let until = match fault.kind {
            Kind::LongPartition => self.begin_long_partition(&mut rng),
            _ => (self.now + fault.lasts).min(self.faults_until()).max(self.now),
        };
        match fault.kind {
            Kind::KillMajority => self.kill_majority(index, until, &mut rng),
            Kind::RollingRestart => self.begin_rolling_restart(&mut rng),
            Kind::PowerLoss => self.crash(index, End::PowerLoss, fault.kind.name(), until),
            Kind::Kill => self.crash(index, End::Kill, fault.kind.name(), until),
            kind => {
                let links = self.links(index, kind, &mut rng);
                let effect = match kind {
                    Kind::Pause | Kind::Suspend => Effect::Pauses,
                    _ => Effect::Disturbs,
                };
                let fault = self.begin(index, kind.name(), effect);
                self.active.push(Active { until, fault, kind, machine: index, links });
                self.affect(index, kind, until, &mut rng);
            }
        }
    }

    /// Applies a fault to a machine.
    fn affect(&mut self, index: usize, kind: Kind, until: u64, rng: &mut StdRng) {
        let machine = &mut self.machines[index];
        match kind {
            Kind::Pause => machine.pause(until, false),
            Kind::Suspend => machine.pause(until, true),
            Kind::Drain => self.signal_stop(|stop| stop.drain = Some(index)),
            Kind::PowerLossInWrite => {
                machine
                    .disk()
                    .with(Faults { power_loss_at: Some(rng.random_range(1..40)), ..Faults::default() });
            }
            Kind::SlowDisk => machine.set_disk_latency((5 * MILLI, rng.random_range(10..150) * MILLI)),
            Kind::FullDisk => {
                machine.disk().with(Faults { full_at: Some(0), ..Faults::default() });
            }
            Kind::ClockRate => {
                machine.set_rate(draw_clock_rate(rng, self.shared.settings.session.drift / 2.0))
            }
            Kind::WallClockStep => self.step_wall_clock(index, rng),
            _ => self.update_links(),
        }
    }

    /// The links that a fault affects, and how.
    fn links(&self, index: usize, kind: Kind, rng: &mut StdRng) -> Vec<(usize, usize, Change)> {
        let all = self.machines.len();
        let members: Vec<usize> = (0..all).filter(|index| self.machines[*index].role.is_member()).collect();
        let peers: Vec<usize> = match kind {
            // The harder case: a member that is partitioned from its peers but not from its clients.
            Kind::Isolate | Kind::OneWay if members.contains(&index) && rng.random_bool(0.5) => {
                members.clone()
            }
            _ => (0..all).collect(),
        };
        let around = |change: Change| {
            let peers = peers.iter().filter(|peer| **peer != index);
            peers.flat_map(|peer| [(index, *peer, change), (*peer, index, change)]).collect::<Vec<_>>()
        };
        let everywhere = |change: Change| {
            (0..all).flat_map(|from| (0..all).map(move |to| (from, to, change))).collect::<Vec<_>>()
        };
        match kind {
            Kind::Isolate => around(Change::Cut),
            Kind::OneWay => {
                let outgoing: bool = rng.random();
                around(Change::Cut).into_iter().filter(|(from, ..)| (*from == index) == outgoing).collect()
            }
            Kind::Mute => around(Change::Cut).into_iter().filter(|(from, ..)| *from == index).collect(),
            Kind::LateAnswers => {
                let longest = rng.random_range(10..80) * MILLI;
                let late = around(Change::Delay(longest / 2, longest));
                late.into_iter().filter(|(from, ..)| *from != index).collect()
            }
            Kind::Bridge => {
                let side: Vec<bool> = (0..all).map(|_| rng.random()).collect();
                let others = members.iter().copied().filter(|member| *member != index);
                let pairs = others.clone().flat_map(|from| others.clone().map(move |to| (from, to)));
                let three = self.shared.group().size() == 3;
                let cut = pairs.filter(|(from, to)| three && from != to || side[*from] != side[*to]);
                cut.map(|(from, to)| (from, to, Change::Cut)).collect()
            }
            // Two or three sides. Clients take a side too, or reach everyone.
            Kind::LongPartition => {
                let (sides, with_clients) = (rng.random_range(2..=3), rng.random_bool(0.5));
                let shift = rng.random_range(0..members.len());
                let side = |at: usize| {
                    (with_clients || members.contains(&at)).then_some((at + shift) % members.len() % sides)
                };
                let is_cut = |from, to| side(from).zip(side(to)).is_some_and(|(from, to)| from != to);
                everywhere(Change::Cut).into_iter().filter(|(from, to, _)| is_cut(*from, *to)).collect()
            }
            Kind::Slow | Kind::Loss => {
                let change = if kind == Kind::Slow {
                    let longest = rng.random_range(4..120) * MILLI;
                    Change::Delay(longest / 4, longest)
                } else {
                    Change::Loss(rng.random_range(0.02..0.4))
                };
                if rng.random_bool(0.4) { everywhere(change) } else { around(change) }
            }
            _ => Vec::new(),
        }
    }

    /// Recomputes the state of every link from the active faults.
    fn update_links(&self) {
        let (all, net) = (self.machines.len(), &self.shared.net);
        (0..all * all).for_each(|link| net.links(link / all, link % all, |it| *it = LinkState::default()));
        for (from, to, change) in self.active.iter().flat_map(|active| &active.links) {
            net.links(*from, *to, |links| change.make(links));
        }
    }

    fn begin(&mut self, index: usize, kind: &str, effect: Effect) -> Fault {
        let fault = Fault {
            number: self.shared.journal.next_fault_number(),
            kind: kind.to_owned(),
            target: self.machines[index].name.clone(),
            pid: self.machines[index].pid(),
            effect,
            ..Fault::default()
        };
        self.shared.journal.fault(self.now, &fault, Phase::Invoke);
        self.shared.journal.fault(self.now, &fault, Phase::Info);
        fault
    }

    /// Records a disturbance of the machine that lasts until `until`.
    pub(super) fn disturb(&mut self, index: usize, kind: Kind, until: u64) {
        let fault = self.begin(index, kind.name(), Effect::Disturbs);
        self.active.push(Active { until, fault, kind, machine: index, links: Vec::new() });
    }

    /// Kills a process and schedules its restart for `until`.
    pub(super) fn crash(&mut self, index: usize, how: End, kind: &str, until: u64) {
        let fault = self.begin(index, kind, Effect::Kills);
        self.machines[index].end(how, self.now);
        self.shared.journal.fault(self.now, &fault, Phase::Ok);
        self.starts.push((until, index));
        // The kill is instantaneous, but the downtime disturbs the others.
        let fault = self.begin(index, "down", Effect::Disturbs);
        self.active.push(Active { until, fault, kind: Kind::Kill, machine: index, links: Vec::new() });
    }

    /// Completes a power loss that was scheduled for the middle of a write.
    pub(super) fn complete_power_loss(&mut self, index: usize) {
        let is_its = |active: &mut Active| active.kind == Kind::PowerLossInWrite && active.machine == index;
        let mut until = self.now;
        for active in self.active.extract_if(.., is_its) {
            self.shared.journal.fault(self.now, &active.fault, Phase::Ok);
            until = active.until;
        }
        self.crash(index, End::PowerLoss, "power-loss", until);
    }

    /// Heals the faults whose time is up.
    pub(super) fn heal_due(&mut self) {
        let now = self.now;
        let due: Vec<Active> = self.active.extract_if(.., |active| active.until <= now).collect();
        self.paxos.disturbed = now;
        for active in due {
            self.shared.journal.fault(now, &active.fault, Phase::Info);
            match active.kind {
                Kind::SlowDisk => self.machines[active.machine].set_disk_latency(DISK),
                Kind::FullDisk | Kind::PowerLossInWrite => {
                    self.machines[active.machine].disk().with(Faults::default());
                }
                _ => self.update_links(),
            }
            self.shared.journal.fault(now, &active.fault, Phase::Ok);
        }
    }

    pub(super) fn is_active(&self, kind: Kind) -> bool {
        self.active.iter().any(|active| active.kind == kind)
    }

    /// Lets the faults of this kind heal at `until`.
    pub(super) fn heal_at(&mut self, kind: Kind, until: u64) {
        self.active.iter_mut().filter(|active| active.kind == kind).for_each(|active| active.until = until);
    }

    /// Whether a start is already scheduled for the machine.
    pub(super) fn is_down(&self, index: usize) -> bool {
        self.starts.iter().any(|(_, machine)| *machine == index)
    }
}
