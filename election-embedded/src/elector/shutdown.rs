//! [`GracefulShutdown`]: keeps a closing member running while other stopping members need it for their
//! quorum.
//!
//! Members poll each other directly rather than through the log, because the last members to stop have no
//! quorum. Each member sets its own [`Lifecycle`] before it reads the others', so two members that close at
//! the same time never both rely on the other to keep running.

use std::sync::Arc;
use std::time::Duration;

use election_core::backend::Shutdowns;
use election_core::clock::Instant;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::network::{Answer, ClusterClient, Lifecycle, LocalNode, Request, Response};
use crate::state_machine::NodeId;

/// The longest that a member delays its shutdown for other members. This exceeds the default time that a
/// scheduled job gets to finish at shutdown, and is less than the 30 s after which Kubernetes kills a pod.
const MAX_STAY: Duration = Duration::from_secs(20);
/// The longest expected delay between the shutdown signals of members that are stopped together.
const SIGNAL_SKEW: Duration = Duration::from_millis(500);
/// If a process has shut down its workers but does not start to close its coordinator within this time, its
/// member reports `Running` again.
const CLOSE_WITHIN: Duration = Duration::from_secs(1);
/// The minimum timeout for polling another member. A longer election timeout takes precedence. A member that
/// does not answer in time counts as dead.
const MIN_POLL_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(25);

pub(super) struct GracefulShutdown {
    id: NodeId,
    node: Arc<dyn LocalNode>,
    pub(super) shutdowns: watch::Sender<Shutdowns>,
    announcing: AbortOnDropHandle<()>,
}

impl GracefulShutdown {
    pub(super) fn new(id: NodeId, node: Arc<dyn LocalNode>) -> Self {
        let (shutdowns, changes) = watch::channel(Shutdowns::default());
        let announcing = AbortOnDropHandle::new(crate::spawn(announce(node.clone(), changes)));
        Self { id, node, shutdowns, announcing }
    }

    /// Marks the member as `Stopping` when the coordinator starts to close, because closing the session also
    /// needs a quorum.
    pub(super) fn closing(&self) {
        self.announcing.abort();
        self.node.set_lifecycle(Lifecycle::Stopping);
    }

    /// Waits until the member may stop. Call this after the session is closed.
    pub(super) async fn stay(&self, group: &ClusterClient, election_timeout: Duration) {
        self.node.set_lifecycle(Lifecycle::Closed);
        let within = election_timeout.max(MIN_POLL_TIMEOUT);
        let Some(others) = self.other_voters(group, within).await else { return };
        let began = self.shutdowns.borrow().began;
        let deadline = Instant::now() + MAX_STAY;
        let mut logged = None;
        let peers = loop {
            let now = Instant::now();
            let peers = Peers::poll(group, &others, within).await;
            let Some((why, nodes)) = peers.awaited(began.is_some_and(|began| now < began + SIGNAL_SKEW))
            else {
                break peers;
            };
            if Instant::now() >= deadline {
                tracing::warn!(
                    ?nodes,
                    "this member waited {MAX_STAY:?} for other members to stop, and now stops although they still need it for a quorum: \
                     make those processes shut down faster, or stop one member at a time"
                );
                break peers;
            }
            let awaited = Some((why, nodes.to_vec()));
            if logged != awaited {
                tracing::info!(?nodes, at_most = ?MAX_STAY, "delaying shutdown to keep a quorum for members that {why}");
                logged = awaited;
            }
            sleep(POLL_INTERVAL).await;
        };
        if peers.running.len() + peers.stopping.len() < peers.quorum {
            self.node.set_lifecycle(Lifecycle::LeavesNoQuorum);
        }
    }

    /// Returns the ids of the other voters, or `None` if this member is not a voter or its status is
    /// unavailable.
    async fn other_voters(&self, group: &ClusterClient, within: Duration) -> Option<Vec<NodeId>> {
        let answer = timeout(within, self.node.clone().call(Request::Status)).await.ok()?;
        let Answer::Once(Ok(Response::Status(status))) = answer else { return None };
        group.update_members(&status.members);
        let voters = || status.members.iter().filter(|member| member.votes).map(|member| member.id);
        let votes = status.formed && voters().any(|id| id == self.id);
        votes.then(|| voters().filter(|id| *id != self.id).collect())
    }
}

/// Reports the member as `Stopping` to the other members while this process's workers are shutting down.
async fn announce(node: Arc<dyn LocalNode>, mut shutdowns: watch::Receiver<Shutdowns>) {
    while shutdowns.changed().await.is_ok() {
        node.set_lifecycle(Lifecycle::Stopping);
        while matches!(timeout(CLOSE_WITHIN, shutdowns.changed()).await, Ok(Ok(())))
            || shutdowns.borrow().active > 0
        {}
        node.set_lifecycle(Lifecycle::Running);
    }
}

/// The other voters that have answered.
#[derive(Default)]
struct Peers {
    quorum: usize,
    running: Vec<NodeId>,
    stopping: Vec<NodeId>,
    closed: usize,
}

impl Peers {
    /// Asks the other voters for their lifecycle. Returns early once a quorum of them has reported `Running`.
    async fn poll(group: &ClusterClient, others: &[NodeId], within: Duration) -> Self {
        let voters = others.len() + 1;
        let mut peers = Self { quorum: voters / 2 + 1, ..Self::default() };
        let mut answers = FuturesUnordered::new();
        for &id in others {
            if let Some(client) = group.members().get(&id).cloned() {
                answers.push(async move { (id, client.call(Request::Lifecycle, within).await) });
            }
        }
        while peers.running.len() < peers.quorum
            && let Some((id, answer)) = answers.next().await
        {
            match answer {
                Ok(Response::Lifecycle(Lifecycle::Running)) => peers.running.push(id),
                Ok(Response::Lifecycle(Lifecycle::Stopping)) => peers.stopping.push(id),
                Ok(Response::Lifecycle(Lifecycle::Closed)) => peers.closed += 1,
                _ => {}
            }
        }
        peers.running.sort_unstable();
        peers.stopping.sort_unstable();
        peers
    }

    /// Returns the reason to delay the shutdown and the members to wait for, or `None` if this member may
    /// stop. While `is_early` is true, running members may be about to receive their own shutdown signal.
    fn awaited(&self, is_early: bool) -> Option<(&'static str, &[NodeId])> {
        let up = 1 + self.running.len() + self.stopping.len() + self.closed;
        if self.running.len() >= self.quorum || up < self.quorum {
            None
        } else if self.stopping.is_empty() {
            (is_early && !self.running.is_empty())
                .then_some(("may be about to stop", self.running.as_slice()))
        } else {
            Some(("are stopping", self.stopping.as_slice()))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_stays_only_while_that_keeps_a_quorum_for_one_that_stops() {
        // The group has five members. `expected` says whether this member keeps running before and after
        // `SIGNAL_SKEW` has passed.
        for (case, running, stopping, closed, expected) in [
            ("a rolling restart", 4, 0, 0, [false, false]),
            ("a quorum goes on", 3, 1, 0, [false, false]),
            ("one is slow", 0, 1, 3, [true, true]),
            ("one is slow, two are dead", 0, 1, 1, [true, true]),
            ("the quorum has gone", 0, 1, 0, [false, false]),
            ("all are done", 0, 0, 4, [false, false]),
            ("one after another", 2, 0, 0, [true, false]),
        ] {
            let peers = Peers { quorum: 3, running: vec![1; running], stopping: vec![2; stopping], closed };
            assert_eq!([true, false].map(|is_early| peers.awaited(is_early).is_some()), expected, "{case}");
        }
    }
}
