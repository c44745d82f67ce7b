//! What the processes of a run do.

pub(crate) mod administrator;
mod candidate;
mod observer;

use std::collections::BTreeSet;
use std::time::Duration;

use election_core::{Coordinator, Error, Kind};
use election_raft::{Join, NodeConfig, RaftConfig, RaftCoordinator};
use futures::future::{join, join_all};
use history::{Event, Op, Phase};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::journal::Recorder;
use crate::machine::Shared;
use crate::net::{address_of, id_of, machine_of_id};

/// How long a coordinator may take to close before its process ends all the same.
const CLOSE_WITHIN: Duration = Duration::from_secs(3);

/// What a process is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    /// A member of the group; perhaps it also campaigns.
    Member {
        /// Whether it does.
        campaigns: bool,
        /// How it comes into the group.
        join: Join,
    },
    /// A client that campaigns.
    Candidate,
    /// A client that observes.
    Observer,
    /// Who changes the members and removes records.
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

    /// Whether it is not there from the beginning.
    pub(crate) fn comes_later(self) -> bool {
        matches!(self, Self::Administrator | Self::Member { join: Join::Ask | Join::Replace(_), .. })
    }

    pub(crate) fn campaigns(self) -> bool {
        matches!(self, Self::Candidate | Self::Member { campaigns: true, .. })
    }
}

/// Who is to end by now.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Orders {
    /// Whoever campaigns is to resign and, if it is not a member, to end.
    pub(crate) candidates: bool,
    /// Everybody else.
    pub(crate) all: bool,
    /// That machine's process alone is to end in good order.
    pub(crate) drain: Option<usize>,
}

/// How a process has ended by itself.
#[derive(Clone, Debug)]
pub(crate) enum Exit {
    /// In good order.
    Done,
    /// It could not go on.
    Failed(String),
}

/// One process's life.
pub(crate) async fn live(
    role: Role,
    machine: usize,
    shared: Shared,
    recorder: Recorder,
    mut rng: StdRng,
) -> Exit {
    for election in &shared.settings.elections {
        recorder.record(election.as_str(), Event::new(Op::Run, Phase::Invoke));
    }
    let config = config(role, machine, &shared);
    let mut orders = shared.stop.clone();
    if role == Role::Administrator {
        return match administrator::run(&config, machine, &shared, &recorder, rng).await {
            Ok(()) => end(&shared, &recorder, true),
            Err(error) => fail(&shared, &recorder, &error),
        };
    }
    let Some(coordinator) = connect(&config, role, machine, &orders, &recorder, &mut rng).await else {
        return end(&shared, &recorder, true);
    };
    let coordinator = match coordinator {
        Ok(coordinator) => coordinator,
        Err(error) => return fail(&shared, &recorder, &error),
    };
    let works = async {
        let works = shared.settings.elections.iter().map(|election| {
            let rng = StdRng::seed_from_u64(rng.random());
            let (shared, recorder, coordinator) = (shared.clone(), recorder.clone(), coordinator.clone());
            async move {
                let Ok(elector) = coordinator.elector(election.as_str()) else { return };
                if role == Role::Observer {
                    observer::run(&*elector, election.as_str(), machine, &shared, &recorder, rng).await;
                } else if role.campaigns() {
                    let participant =
                        candidate::Participant::new(election, machine, shared, recorder.clone(), rng);
                    participant.run(&*elector).await.expect("a journal in memory takes every event");
                    recorder.record(election.as_str(), Event::new(Op::Run, Phase::Ok));
                }
            }
        });
        let works: Vec<_> = works.collect();
        let rest = async {
            if role.is_member() {
                told(&mut orders, |orders| orders.all || orders.drain == Some(machine)).await;
            }
        };
        join(join_all(works), rest).await;
    };
    let failure = tokio::select! {
        () = works => None,
        error = coordinator.member_failed() => Some(error),
    };
    // Without its member it has nobody to wait for: it ends at once.
    let patience = if failure.is_none() { CLOSE_WITHIN } else { Duration::ZERO };
    close(&coordinator, patience, &shared, &recorder).await;
    match failure {
        None => end(&shared, &recorder, !role.campaigns()),
        Some(error) => fail(&shared, &recorder, &error),
    }
}

/// Closes the coordinator; what was led through it has been dropped, or is given up with it.
async fn close(coordinator: &RaftCoordinator, patience: Duration, shared: &Shared, recorder: &Recorder) {
    let say = |phase| {
        let elections = shared.settings.elections.iter();
        elections.for_each(|election| recorder.record(election.as_str(), Event::new(Op::Close, phase)));
    };
    say(Phase::Invoke);
    let closed = timeout(patience, coordinator.close()).await;
    say(if matches!(closed, Ok(Ok(()))) { Phase::Ok } else { Phase::Fail });
}

/// What a process is told. Those who form the group have the same list all their lives; others know who the members
/// were when they were started.
fn config(role: Role, machine: usize, shared: &Shared) -> RaftConfig {
    let (mut config, own) = (shared.settings.config.clone(), id_of(machine));
    let known = shared.ledger.members();
    let forms = matches!(role, Role::Member { join: Join::Form, .. });
    if !forms && !known.is_empty() {
        let own = role.is_member().then_some(own);
        let ids: BTreeSet<u64> = known.into_iter().chain(own).collect();
        config.members =
            ids.into_iter().map(|id| format!("{id}@{}", address_of(machine_of_id(id)))).collect();
    }
    if let Role::Member { join, .. } = role {
        config = config.with_node(NodeConfig {
            snapshot_every: shared.settings.snapshot_every,
            keep_entries: shared.settings.snapshot_every / 2,
            listen: Some(address_of(machine)),
            join,
            ..NodeConfig::new(own, "/simulated")
        });
    }
    config
}

fn fail(shared: &Shared, recorder: &Recorder, error: &Error) -> Exit {
    for election in &shared.settings.elections {
        let note = Some(error.to_string());
        recorder.record(election.as_str(), Event { note, ..Event::new(Op::Run, Phase::Fail) });
    }
    Exit::Failed(error.to_string())
}

/// Ends in good order. Who contended has said so already, when it was done with it: a member goes on as one.
fn end(shared: &Shared, recorder: &Recorder, say: bool) -> Exit {
    for election in shared.settings.elections.iter().filter(|_| say) {
        recorder.record(election.as_str(), Event::new(Op::Run, Phase::Ok));
    }
    Exit::Done
}

/// Connects, however long the group is away; `None` if the process is to end before.
async fn connect(
    config: &RaftConfig,
    role: Role,
    machine: usize,
    orders: &watch::Receiver<Orders>,
    recorder: &Recorder,
    rng: &mut StdRng,
) -> Option<Result<RaftCoordinator, Error>> {
    let mut orders = orders.clone();
    loop {
        let connected = tokio::select! {
            connected = RaftCoordinator::connect(config.clone()) => connected,
            () = told(&mut orders, |orders| is_over(role, machine, orders)) => return None,
        };
        match connected {
            Err(error) if !role.is_member() && error.kind() != Kind::InvalidConfig => {
                recorder.note(&format!("cannot connect: {error}"));
                sleep(Duration::from_millis(rng.random_range(5..50))).await;
            }
            other => return Some(other),
        }
    }
}

/// Waits for orders.
async fn told(orders: &mut watch::Receiver<Orders>, which: impl Fn(&Orders) -> bool) {
    // The sender outlives every process.
    orders.wait_for(|orders| which(orders)).await.ok();
}

/// Whether whoever campaigns or observes there is to end.
fn is_over(role: Role, machine: usize, orders: &Orders) -> bool {
    orders.all || orders.drain == Some(machine) || role.campaigns() && orders.candidates
}
