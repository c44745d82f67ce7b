//! The scenario that a seed generates: the group's [`Settings`] and the schedule of faults.

use std::time::Duration;

use election_core::backend::SessionOptionsExt;
use election_core::{ElectionName, SessionOptions};
use election_paxos::MAX_TTL;
use election_raft::{Join, Profile};
use rand::RngExt;
use rand::rngs::StdRng;

use crate::net::{MILLI, address_of};

/// How long faults go on.
pub(crate) const FAULTS_UNTIL: u64 = 4_000 * MILLI;
/// When faults may begin. The group may still be forming then.
const FAULTS_FROM: u64 = 150 * MILLI;
/// Spare machines for members that join later.
const SPARE_MACHINES: usize = 3;

/// The engine that a run simulates.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Backend {
    /// Raft, with simulated disks
    Raft,
    /// Diskless Paxos
    Paxos,
}

impl Backend {
    /// Its name on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Self::Raft => "raft",
            Self::Paxos => "paxos",
        }
    }
}

/// The configuration of a client, from which each process derives its own.
#[derive(Clone)]
pub(crate) enum Engine {
    Raft { config: election_raft::Config, snapshot_every: u64 },
    Paxos(election_paxos::Config),
}

/// What a process does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    /// A member of the group.
    Member {
        /// Whether it is also a candidate.
        campaigns: bool,
        /// How it joins the group.
        join: Join,
    },
    /// A client that campaigns.
    Candidate,
    /// A client that observes.
    Observer,
    /// A client that changes the membership and deletes records.
    Administrator,
}

impl Role {
    pub(crate) fn name(self, machine: usize) -> String {
        let what = match self {
            Self::Member { .. } => "member",
            Self::Candidate => "candidate",
            Self::Observer => "observer",
            Self::Administrator => "admin",
        };
        format!("{what}-{}", machine + 1)
    }

    pub(crate) fn is_member(self) -> bool {
        matches!(self, Self::Member { .. })
    }

    /// Whether it is started on demand rather than at the beginning of the run.
    pub(crate) fn starts_on_demand(self) -> bool {
        matches!(self, Self::Administrator | Self::Member { join: Join::Request | Join::Replace(_), .. })
    }

    pub(crate) fn campaigns(self) -> bool {
        matches!(self, Self::Candidate | Self::Member { campaigns: true, .. })
    }
}

/// The settings that are fixed for a whole run.
pub(crate) struct Settings {
    pub(crate) engine: Engine,
    pub(crate) session: SessionOptions,
    pub(crate) initial_members: usize,
    pub(crate) elections: Vec<ElectionName>,
    pub(crate) roles: Vec<Role>,
    /// The speed of each machine's clock. No two differ by more than the drift bound.
    pub(crate) rates: Vec<f64>,
}

impl Settings {
    pub(crate) fn draw(backend: Backend, rng: &mut StdRng) -> Self {
        let members = if rng.random_bool(0.2) { 5 } else { 3 };
        let member = |_| Role::Member { campaigns: rng.random_bool(0.4), join: Join::Bootstrap };
        let mut roles: Vec<Role> = (0..members).map(member).collect();
        roles.extend([Role::Candidate; 2]);
        if rng.random_bool(0.5) {
            roles.push(Role::Candidate);
        }
        roles.extend([Role::Observer, Role::Administrator]);
        if backend == Backend::Raft {
            roles.extend([Role::Member { campaigns: false, join: Join::Request }; SPARE_MACHINES]);
        }
        let drift = if rng.random_bool(0.5) { 0.01 } else { 0.1 };
        // Each rate is within 1 ± drift/2, so the slowest divided by the fastest is above 1 − drift, as required.
        let rates = roles.iter().map(|_| draw_clock_rate(rng, drift / 2.0)).collect();
        let ttl = Duration::from_millis(rng.random_range(100..=300));
        let names: &[&str] = if rng.random_bool(0.3) { &["a", "b"] } else { &["a"] };
        let elections = names.iter().filter_map(|name| ElectionName::new(*name).ok()).collect();
        let servers = (0..members).map(address_of).collect();
        let mut session = SessionOptions::new(ttl, Duration::from_secs(2));
        (session.drift, session.lock_dir) = (drift, None);
        let engine = match backend {
            Backend::Raft => {
                let mut config = election_raft::Config::default();
                config.servers = servers;
                config.plaintext = true;
                config.raft = Profile::Lan.raft();
                config.session = session.clone();
                let snapshot_every = if rng.random_bool(0.5) { rng.random_range(10..60) } else { 10_000 };
                Engine::Raft { config, snapshot_every }
            }
            Backend::Paxos => {
                // Only with the longest TTL does a founding that is a little early give two leaders.
                session.ttl = if rng.random_bool(0.1) { MAX_TTL } else { ttl };
                session.accept_data_loss = true;
                let mut config = election_paxos::Config::default();
                config.servers = servers;
                config.plaintext = true;
                config.heartbeat = Duration::from_millis(rng.random_range(10..=30));
                config.session = session.clone();
                Engine::Paxos(config)
            }
        };
        Self { engine, session, initial_members: members, elections, roles, rates }
    }

    pub(crate) fn backend(&self) -> Backend {
        match self.engine {
            Engine::Raft { .. } => Backend::Raft,
            Engine::Paxos(_) => Backend::Paxos,
        }
    }
}

/// A clock rate within the bound, usually near one of its ends.
pub(crate) fn draw_clock_rate(rng: &mut StdRng, bound: f64) -> f64 {
    let within = rng.random_range(0.7..=1.0) * bound;
    match rng.random_range(0..3) {
        0 => 1.0 - within,
        1 => 1.0 + within,
        _ => 1.0 + rng.random_range(-bound..=bound),
    }
}

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    PowerLoss,
    PowerLossInWrite,
    Kill,
    Drain,
    Pause,
    Suspend,
    Isolate,
    OneWay,
    Bridge,
    Slow,
    Loss,
    SlowDisk,
    FullDisk,
    ClockRate,
    LateAnswers,
    Mute,
    AddMember,
    ReplaceMember,
    RemoveMember,
    DeleteRecord,
    EndSession,
    KillMajority,
    RollingRestart,
    LongPartition,
    WallClockStep,
    /// Not injected: the time in which no Paxos group has a majority, and until the clients have noticed the new one.
    NoMajority,
}

impl Kind {
    const RAFT: [Self; 21] = [
        Self::PowerLoss,
        Self::PowerLossInWrite,
        Self::Kill,
        Self::Drain,
        Self::Pause,
        Self::Suspend,
        Self::Isolate,
        Self::OneWay,
        Self::Bridge,
        Self::Slow,
        Self::Loss,
        Self::SlowDisk,
        Self::FullDisk,
        Self::ClockRate,
        Self::LateAnswers,
        Self::Mute,
        Self::AddMember,
        Self::ReplaceMember,
        Self::RemoveMember,
        Self::DeleteRecord,
        Self::EndSession,
    ];

    const PAXOS: [Self; 19] = [
        Self::PowerLoss,
        Self::Kill,
        Self::Drain,
        Self::Pause,
        Self::Suspend,
        Self::Isolate,
        Self::OneWay,
        Self::Bridge,
        Self::Slow,
        Self::Loss,
        Self::ClockRate,
        Self::LateAnswers,
        Self::Mute,
        Self::DeleteRecord,
        Self::EndSession,
        Self::KillMajority,
        Self::RollingRestart,
        Self::LongPartition,
        Self::WallClockStep,
    ];

    /// The faults that this engine gets.
    pub(crate) fn of(backend: Backend) -> &'static [Self] {
        match backend {
            Backend::Raft => &Self::RAFT,
            Backend::Paxos => &Self::PAXOS,
        }
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::PowerLoss => "power-loss",
            Self::PowerLossInWrite => "power-loss-in-write",
            Self::Kill => "kill",
            Self::Drain => "drain",
            Self::Pause => "pause",
            Self::Suspend => "suspend",
            Self::Isolate => "isolate",
            Self::OneWay => "one-way",
            Self::Bridge => "bridge",
            Self::Slow => "slow",
            Self::Loss => "loss",
            Self::SlowDisk => "slow-disk",
            Self::FullDisk => "full-disk",
            Self::ClockRate => "clock-rate",
            Self::LateAnswers => "late-answers",
            Self::Mute => "mute",
            Self::AddMember => "add-member",
            Self::ReplaceMember => "replace-member",
            Self::RemoveMember => "remove-member",
            Self::DeleteRecord => "delete-record",
            Self::EndSession => "end-session",
            Self::KillMajority => "kill-majority",
            Self::RollingRestart => "rolling-restart",
            Self::LongPartition => "long-partition",
            Self::WallClockStep => "wall-clock-step",
            Self::NoMajority => "no-majority",
        }
    }

    /// Whether it is an administrator's action rather than a failure.
    pub(crate) fn is_administrative(self) -> bool {
        matches!(
            self,
            Self::AddMember
                | Self::ReplaceMember
                | Self::RemoveMember
                | Self::DeleteRecord
                | Self::EndSession
        )
    }

    /// Whether it only applies to members.
    pub(crate) fn hits_members_only(self) -> bool {
        matches!(
            self,
            Self::PowerLossInWrite
                | Self::Bridge
                | Self::SlowDisk
                | Self::FullDisk
                | Self::KillMajority
                | Self::LongPartition
                | Self::WallClockStep
        )
    }
}

/// How a fault's target is chosen when the fault begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Target {
    /// The member that leads the group.
    GroupLeader,
    /// The process that leads an election.
    ElectionLeader,
    /// The eligible machine with this index, modulo their number.
    Any(usize),
}

/// A fault and when it begins.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PlannedFault {
    pub(crate) at: u64,
    pub(crate) lasts: u64,
    pub(crate) kind: Kind,
    pub(crate) target: Target,
    pub(crate) seed: u64,
}

/// Draws the faults of a run, sorted by start time.
pub(crate) fn draw_faults(backend: Backend, rng: &mut StdRng) -> Vec<PlannedFault> {
    let (mut faults, all) = (Vec::new(), Kind::of(backend));
    // Half of the runs mix all kinds; the others focus on a few.
    let kinds: Vec<Kind> = if rng.random_bool(0.5) {
        all.to_vec()
    } else {
        (0..rng.random_range(1..4)).map(|_| all[rng.random_range(0..all.len())]).collect()
    };
    let calm = rng.random_range(60..500) * MILLI;
    let mut at = FAULTS_FROM + rng.random_range(0..600 * MILLI);
    while at < FAULTS_UNTIL {
        let target = match rng.random_range(0..10) {
            0..5 => Target::GroupLeader,
            5..7 => Target::ElectionLeader,
            _ => Target::Any(rng.random_range(0..64)),
        };
        let kind = kinds[rng.random_range(0..kinds.len())];
        let fault =
            PlannedFault { at, lasts: rng.random_range(5..600) * MILLI, kind, target, seed: rng.random() };
        faults.push(fault);
        // Sometimes also mute the machine while its responses are delayed, so that the last renewal it gets confirmed
        // is a late one. A leader that counted its deadline from the response, not the request, would lead too long.
        if kind == Kind::LateAnswers && rng.random() {
            let at = at + rng.random_range(MILLI..=fault.lasts);
            faults.push(PlannedFault { at, kind: Kind::Mute, seed: rng.random(), ..fault });
        }
        // The schedule stands still until the founding is near, so that is when this step comes.
        if kind == Kind::KillMajority && rng.random() {
            let (at, target) =
                (at + rng.random_range(100..400) * MILLI, Target::Any(rng.random_range(0..64)));
            let step = PlannedFault { at, kind: Kind::WallClockStep, target, seed: rng.random(), ..fault };
            faults.extend((at < FAULTS_UNTIL).then_some(step));
        }
        at += rng.random_range(MILLI..=2 * calm);
    }
    faults.sort_by_key(|fault| fault.at);
    faults
}
