//! [`Shared`]: the state that the harness shares with all simulated processes.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use election_core::ElectionName;
use tokio::sync::watch;

use crate::group::Group;
use crate::journal::Journal;
use crate::net::Net;
use crate::paxos_checker::PaxosChecker;
use crate::raft_checker::RaftChecker;
use crate::scenario::{Backend, Role, Settings};
use crate::sink::Sink;

/// What all machines of a run share.
#[derive(Clone)]
pub(crate) struct Shared {
    pub(crate) net: Net,
    pub(crate) journal: Journal,
    pub(crate) raft: Arc<RaftChecker>,
    pub(crate) paxos: Arc<PaxosChecker>,
    pub(crate) sink: Sink,
    pub(crate) settings: Arc<Settings>,
    pub(crate) tasks: Tasks,
    /// Tells processes when to stop.
    pub(crate) stop: watch::Receiver<StopSignal>,
}

impl Shared {
    /// The checker of the engine that runs.
    pub(crate) fn group(&self) -> &dyn Group {
        match self.settings.backend() {
            Backend::Raft => &*self.raft,
            Backend::Paxos => &*self.paxos,
        }
    }
}

/// Which processes must stop.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct StopSignal {
    /// Candidates resign, and exit unless they are members.
    pub(crate) candidates: bool,
    /// All processes exit.
    pub(crate) all: bool,
    /// The process on this machine exits gracefully.
    pub(crate) drain: Option<usize>,
}

/// Waits until the stop signal satisfies `which`.
pub(crate) async fn wait_for_stop(
    stop: &mut watch::Receiver<StopSignal>,
    which: impl Fn(&StopSignal) -> bool,
) {
    // The sender outlives every process.
    stop.wait_for(|stop| which(stop)).await.ok();
}

/// Whether the candidate or observer on this machine must stop.
pub(crate) fn must_stop(role: Role, machine: usize, stop: &StopSignal) -> bool {
    stop.all || stop.drain == Some(machine) || role.campaigns() && stop.candidates
}

/// A task for the administrator.
#[derive(Clone, Debug)]
pub(crate) enum Task {
    /// Remove the member with this id.
    Remove(u64),
    /// Delete the record of this election's leader.
    Delete(ElectionName),
    /// End the session of this election's leader.
    EndSession(ElectionName),
}

/// The administrator's task queue. It survives restarts of the administrator's process.
#[derive(Clone)]
pub(crate) struct Tasks {
    all: watch::Sender<Vec<Task>>,
    done: Arc<AtomicUsize>,
}

impl Tasks {
    pub(crate) fn new() -> Self {
        Self { all: watch::Sender::new(vec![]), done: Arc::default() }
    }

    pub(crate) fn finish(&self) {
        self.done.fetch_add(1, Ordering::SeqCst);
    }

    pub(crate) fn add(&self, task: Task) {
        self.all.send_modify(|all| all.push(task));
    }

    /// Waits for the first unfinished task.
    pub(crate) async fn next(&self) -> Task {
        let (mut all, done) = (self.all.subscribe(), self.done.load(Ordering::SeqCst));
        let next = all.wait_for(|all| all.len() > done).await;
        match next.ok().and_then(|all| all.get(done).cloned()) {
            Some(task) => task,
            // Unreachable: `self` holds the sender.
            None => std::future::pending().await,
        }
    }
}
