//! [`Supervisor`]: runs the node that is embedded in an application, and restarts it when it fails.

use std::sync::Arc;
use std::time::Duration;

use election_embedded::host::host;
use election_embedded::network::{Answer, Failure, Lifecycle, LocalNode, Request, Security};
use futures::future::{self, BoxFuture, FutureExt};
use futures::stream::{self, BoxStream, StreamExt};
use openraft::async_runtime::WatchReceiver;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::Node;
use super::raft_service::RaftService;
use crate::config::{Config, NodeConfig};
use crate::error::NodeError;
use crate::types::NodeId;

/// The wait before a failed node is restarted. It is long because a likely cause is a full disk, and every attempt
/// writes log messages to that disk.
pub(super) const RESTART_DELAY: Duration = Duration::from_secs(5);

type Starting = BoxFuture<'static, Result<Node, NodeError>>;
/// Starts the node. On a restart, the argument is the number of commits in the write-ahead log when the node
/// stopped. It is used to detect a data directory that was replaced by an older copy.
type Starter = Box<dyn FnMut(Option<u64>) -> Starting + Send>;
/// The service of the running node; `None` while it is down.
type CurrentService = watch::Receiver<Option<Arc<RaftService>>>;

/// Restarts the node after a transient failure, such as a full disk, without a restart of the process.
pub(crate) struct Supervisor {
    pub(super) service: CurrentService,
    failure: watch::Receiver<Option<NodeError>>,
    /// Shuts the node down when dropped.
    stop: DropGuard,
    task: JoinHandle<()>,
}

impl Supervisor {
    /// Like [`Node::start`], but a start that is slow or fails transiently continues in the background.
    pub(crate) async fn start(
        config: Config,
        own: NodeConfig,
        security: Security,
    ) -> Result<Self, NodeError> {
        let timeout = config.session.timeout;
        let start = move |commits| Node::restart(commits, config.clone(), own.clone(), security.clone());
        Self::start_with(timeout, Box::new(start)).await
    }

    pub(super) async fn start_with(timeout: Duration, mut start: Starter) -> Result<Self, NodeError> {
        let mut starting = start(None);
        let (publish, service) = watch::channel(None);
        match tokio::time::timeout(timeout, &mut starting).await {
            Ok(Err(error)) if !error.kind().is_retryable() => return Err(error),
            Ok(started) => {
                publish.send_replace(started.as_ref().ok().map(|node| node.service.clone()));
                starting = future::ready(started).boxed();
            }
            Err(_) => {}
        }
        let (failed, failure) = watch::channel(None);
        let stop = CancellationToken::new();
        let task = host().runtime().spawn(supervise(starting, start, publish, failed, stop.clone()).boxed());
        Ok(Self { service, failure, stop: stop.drop_guard(), task })
    }

    /// Returns a handle for in-process requests, which stays valid across restarts.
    pub(crate) fn local(&self) -> Arc<dyn LocalNode> {
        Arc::new(SupervisedNode(self.service.clone()))
    }

    /// Returns a channel that receives the error if the node fails permanently and will not be restarted.
    pub(crate) fn failure(&self) -> watch::Receiver<Option<NodeError>> {
        self.failure.clone()
    }

    /// See [`Node::shutdown`].
    pub(crate) async fn shutdown(self) {
        drop(self.stop);
        self.task.await.ok();
    }
}

/// Keeps the node running until `stop` is cancelled or it fails permanently.
async fn supervise(
    mut starting: Starting,
    mut start: Starter,
    publish: watch::Sender<Option<Arc<RaftService>>>,
    failed: watch::Sender<Option<NodeError>>,
    stop: CancellationToken,
) {
    let mut commits = None;
    loop {
        let error = match stop.run_until_cancelled(starting).await {
            None => return,
            Some(Err(error)) => error,
            Some(Ok(node)) => {
                if commits.is_some() {
                    tracing::info!("restarted this process's Raft member");
                }
                publish.send_if_modified(|current| current.replace(node.service.clone()).is_none());
                let failure = stop.run_until_cancelled(node.failed()).await;
                commits = Some(node.ctx.log.commits());
                // A reference to the old service would keep the data directory locked.
                publish.send_replace(None);
                node.shutdown().await;
                let Some(error) = failure else { return };
                error
            }
        };
        if error.is_permanent() {
            tracing::error!(%error, "the Raft member has failed permanently: this process continues as a client");
            failed.send_replace(Some(error));
            return;
        }
        tracing::warn!(
            name: "raft.member_stopped",
            %error,
            "this process's Raft member has failed: restarting it in {RESTART_DELAY:?}"
        );
        if stop.run_until_cancelled(tokio::time::sleep(RESTART_DELAY)).await.is_none() {
            return;
        }
        starting = start(commits);
    }
}

/// Forwards in-process requests to whichever instance of the node is running.
struct SupervisedNode(CurrentService);

impl LocalNode for SupervisedNode {
    fn is_running(&self) -> bool {
        self.0.borrow().is_some()
    }

    fn is_serving(&self) -> bool {
        self.0.borrow().as_ref().is_some_and(|service| service.is_serving())
    }

    fn leaders(&self) -> BoxStream<'static, NodeId> {
        let mut current = self.0.clone();
        let leaders = match &*current.borrow_and_update() {
            Some(service) => service.leaders(),
            None => stream::pending().boxed(),
        };
        let leaders = stream::unfold((leaders, current), |(mut leaders, mut current)| async move {
            loop {
                tokio::select! {
                    Some(leader) = leaders.next() => return Some((leader, (leaders, current))),
                    Ok(()) = current.changed() => leaders = match &*current.borrow_and_update() {
                        Some(service) => leaders_after_restart(service),
                        None => stream::pending().boxed(),
                    },
                }
            }
        });
        leaders.boxed()
    }

    fn set_lifecycle(&self, lifecycle: Lifecycle) {
        if let Some(service) = &*self.0.borrow() {
            service.set_lifecycle(lifecycle);
        }
    }

    fn call(self: Arc<Self>, request: Request) -> BoxFuture<'static, Answer> {
        match self.0.borrow().clone() {
            Some(service) => service.call(request),
            None => future::ready(Answer::Once(Err(Failure::NotLeader { leader: None }))).boxed(),
        }
    }
}

/// Like [`LocalNode::leaders`], but begins with the current leader. A restarted node may learn of a leader before an
/// existing stream notices the restart.
fn leaders_after_restart(service: &RaftService) -> BoxStream<'static, NodeId> {
    // Subscribe first, so that a change between the two lines is not lost.
    let changes = service.leaders();
    let known = service.ctx.raft.server_metrics().borrow_watched().current_leader;
    stream::iter(known).chain(changes).boxed()
}
