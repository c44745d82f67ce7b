//! [`GracefulShutdown`]: a member that closes stays while others that are stopping need it for their quorum.
//!
//! Members ask each other directly, because the last ones leave without a quorum. Each sets its own [`Lifecycle`] before
//! it reads the others', so two that close at once never both count on the other to stay.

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

/// Longer than a job's default drain time, and shorter than the 30 s after which Kubernetes kills.
const MAX_STAY: Duration = Duration::from_secs(20);
/// How far apart the shutdowns of members that are stopped together may begin.
const SIGNAL_SKEW: Duration = Duration::from_millis(500);
/// A process that has not begun to close this long after its workers' shutdowns counts as running again.
const CLOSE_WITHIN: Duration = Duration::from_secs(1);
/// A member counts as dead if it is silent for this long, and for an election timeout.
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

    /// Closing the session needs a quorum too.
    pub(super) fn closing(&self) {
        self.announcing.abort();
        self.node.set_lifecycle(Lifecycle::Stopping);
    }

    /// Returns when the member may stop. Call it after the session is closed.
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
                    "this member leaves after {MAX_STAY:?}, although others still need it for their quorum: \
                     make their work stop sooner, or stop one member at a time"
                );
                break peers;
            }
            let awaited = Some((why, nodes.to_vec()));
            if logged != awaited {
                tracing::info!(?nodes, at_most = ?MAX_STAY, "this member stays for the quorum of others that {why}");
                logged = awaited;
            }
            sleep(POLL_INTERVAL).await;
        };
        if peers.running.len() + peers.stopping.len() < peers.quorum {
            self.node.set_lifecycle(Lifecycle::LeavesNoQuorum);
        }
    }

    /// `None` if this member does not vote.
    async fn other_voters(&self, group: &ClusterClient, within: Duration) -> Option<Vec<NodeId>> {
        let answer = timeout(within, self.node.clone().call(Request::Status)).await.ok()?;
        let Answer::Once(Ok(Response::Status(status))) = answer else { return None };
        group.update_members(&status.members);
        let voters = || status.members.iter().filter(|member| member.votes).map(|member| member.id);
        let votes = status.formed && voters().any(|id| id == self.id);
        votes.then(|| voters().filter(|id| *id != self.id).collect())
    }
}

/// Shows the workers' shutdowns to the other members.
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
    /// Does not wait for the rest once a quorum is running.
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

    /// Why this member stays, and for which others. While `is_early`, their signals may still be on the way.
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
        // Of five members. The pair says whether it stays at first, and after the skew.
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
