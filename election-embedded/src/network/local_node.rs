//! [`LocalNode`]: the member that runs in the client's own process, and what it tells the client about the group's leader.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use election_core::clock::Instant;
use futures::future::BoxFuture;
use futures::stream::{BoxStream, StreamExt};

use super::protocol::{Answer, Lifecycle, Request};
use crate::state_machine::NodeId;

/// The member that runs in this process.
pub trait LocalNode: Send + Sync {
    /// Returns whether the member is running. If it is not, another process with the same URL may hold the
    /// port and act as this member.
    fn is_running(&self) -> bool;

    /// Returns whether the member is the group leader and is ready to serve requests.
    fn is_serving(&self) -> bool;

    /// Returns an endless stream of the group leaders that the member learns of from now on. The stream omits
    /// the current leader, which may be dead.
    fn leaders(&self) -> BoxStream<'static, NodeId>;

    /// Sets the member's response to [`Request::Lifecycle`].
    fn set_lifecycle(&self, lifecycle: Lifecycle);

    /// Serves a request in process, bypassing the network.
    fn call(self: Arc<Self>, request: Request) -> BoxFuture<'static, Answer>;
}

/// The group leaders that the local member learns of during one request.
pub(super) struct LeaderChanges<'a> {
    node: Option<&'a dyn LocalNode>,
    /// Created on first use.
    leaders: Option<BoxStream<'static, NodeId>>,
    last: Option<(NodeId, Instant)>,
}

impl<'a> LeaderChanges<'a> {
    pub(super) fn new(node: Option<&'a dyn LocalNode>) -> Self {
        Self { node, leaders: None, last: None }
    }

    /// Waits for the next leader that is not `known`.
    pub(super) async fn other_than(&mut self, known: Option<NodeId>) -> NodeId {
        let Some(node) = self.node else { return pending().await };
        let leaders = self.leaders.get_or_insert_with(|| node.leaders());
        while let Some(leader) = leaders.next().await {
            self.last = Some((leader, Instant::now()));
            if Some(leader) != known {
                return leader;
            }
        }
        pending().await
    }

    /// Returns the last leader, if it became known at most `age` ago.
    pub(super) fn within(&self, age: Duration) -> Option<NodeId> {
        self.last.filter(|(_, at)| Instant::now() < *at + age).map(|(leader, _)| leader)
    }
}
