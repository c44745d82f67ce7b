//! [`Supervisor`]: the member inside a process that has other things to do. When it cannot go on it is started again.

use std::sync::Arc;
use std::time::Duration;

use election_core::backend::runtime;
use futures::future::{self, BoxFuture, FutureExt};
use futures::stream::{self, BoxStream, StreamExt};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::Node;
use super::raft_service::RaftService;
use crate::config::{NodeConfig, RaftConfig};
use crate::error::NodeError;
use crate::network::{Answer, Failure, LocalNode, Request, Security};
use crate::types::NodeId;

/// So long after it has stopped it is started again: it may well have stopped because the disk is full, and what it logs
/// each time is on that disk, too.
const AGAIN_AFTER: Duration = Duration::from_secs(5);

/// A member that comes back: after a disk that was full, say, it is one again without its process being started anew.
pub(crate) struct Supervisor {
    id: NodeId,
    /// What answers; nothing while it is down.
    service: watch::Receiver<Option<Arc<RaftService>>>,
    /// Why it is not started any more.
    failure: watch::Receiver<Option<NodeError>>,
    /// The member ends with it.
    stop: DropGuard,
    keeper: JoinHandle<()>,
}

impl Supervisor {
    /// As [`Node::start`], but what may pass by itself is waited for in the background, if need be.
    pub(crate) async fn start(
        config: RaftConfig,
        own: NodeConfig,
        security: Security,
    ) -> Result<Self, NodeError> {
        let (id, patience) = (own.id, config.timeout);
        let start = move |reached| Node::start_after(reached, config.clone(), own.clone(), security.clone());
        Self::started_by(id, patience, start).await
    }

    async fn started_by(
        id: NodeId,
        patience: Duration,
        mut start: impl FnMut(Option<u64>) -> BoxFuture<'static, Result<Node, NodeError>> + Send + 'static,
    ) -> Result<Self, NodeError> {
        let mut starting = start(None);
        let started = tokio::time::timeout(patience, &mut starting).await;
        let (service, serving) = watch::channel(None);
        let starting = match started {
            Ok(Err(error)) if !error.kind().is_retryable() => return Err(error),
            Ok(started) => {
                service.send_replace(started.as_ref().ok().map(|node| node.service().clone()));
                future::ready(started).boxed()
            }
            Err(_) => starting,
        };
        let (failed, failure) = watch::channel(None);
        let stop = CancellationToken::new();
        let keeper = runtime().spawn(keep(starting, start, service, failed, stop.clone()).boxed());
        Ok(Self { id, service: serving, failure, stop: stop.drop_guard(), keeper })
    }

    /// Its id, and itself as the process asks it.
    pub(crate) fn local(&self) -> (NodeId, Arc<dyn LocalNode>) {
        (self.id, Arc::new(Home(self.service.clone())))
    }

    /// Tells when, and why, it is out for good: nothing that passes would let it be a member again.
    pub(crate) fn failure(&self) -> watch::Receiver<Option<NodeError>> {
        self.failure.clone()
    }

    /// As [`Node::shutdown`].
    pub(crate) async fn shutdown(self) {
        drop(self.stop);
        self.keeper.await.ok();
    }
}

/// Keeps a member running, which is `starting`, until `stop` is cancelled or it is out for good. `start` is told how many
/// commits its data had.
async fn keep(
    mut starting: BoxFuture<'static, Result<Node, NodeError>>,
    mut start: impl FnMut(Option<u64>) -> BoxFuture<'static, Result<Node, NodeError>>,
    service: watch::Sender<Option<Arc<RaftService>>>,
    failed: watch::Sender<Option<NodeError>>,
    stop: CancellationToken,
) {
    let mut reached = None;
    loop {
        let error = match stop.run_until_cancelled(starting).await {
            None => return,
            Some(Err(error)) => error,
            Some(Ok(node)) => {
                if reached.is_some() {
                    tracing::info!("the member of this process runs again");
                }
                service.send_if_modified(|known| {
                    let is_new = known.is_none();
                    *known = Some(node.service().clone());
                    is_new
                });
                let failed_by_itself = stop.run_until_cancelled(node.failed()).await;
                reached = Some(node.commits());
                // Whoever holds the old one holds its data directory.
                service.send_replace(None);
                node.shutdown().await;
                let Some(error) = failed_by_itself else { return };
                error
            }
        };
        let is_out = error.is_permanent();
        // In the simulation its process ends, and another one takes its place.
        #[cfg(feature = "sim")]
        let is_out = is_out || crate::sim::host().is_some();
        if is_out {
            tracing::error!(%error, "this process goes on as a client, and is not made a member again");
            failed.send_replace(Some(error));
            return;
        }
        tracing::warn!(%error, "this process is no member now; it is started as one again in {AGAIN_AFTER:?}");
        if stop.run_until_cancelled(tokio::time::sleep(AGAIN_AFTER)).await.is_none() {
            return;
        }
        starting = start(reached);
    }
}

/// The member as its own process asks it, whichever it is at the time.
struct Home(watch::Receiver<Option<Arc<RaftService>>>);

impl LocalNode for Home {
    fn is_serving(&self) -> bool {
        self.0.borrow().as_ref().is_some_and(|service| service.is_serving())
    }

    fn leaders(&self) -> BoxStream<'static, NodeId> {
        let heard_by = |members: &mut watch::Receiver<Option<Arc<RaftService>>>| {
            let member = members.borrow_and_update();
            member.as_ref().map_or_else(|| stream::pending().boxed(), |member| member.leaders())
        };
        let mut members = self.0.clone();
        let leaders = heard_by(&mut members);
        let news = stream::unfold((leaders, members), move |(mut leaders, mut members)| async move {
            loop {
                tokio::select! {
                    Some(leader) = leaders.next() => return Some((leader, (leaders, members))),
                    Ok(()) = members.changed() => leaders = heard_by(&mut members),
                }
            }
        });
        news.boxed()
    }

    fn call(self: Arc<Self>, request: Request) -> BoxFuture<'static, Answer> {
        match self.0.borrow().clone() {
            Some(service) => service.call(request),
            None => future::ready(Answer::Once(Err(Failure::NotLeader { leader: None }))).boxed(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::{Path, PathBuf};
    use std::sync::Mutex;
    use std::sync::atomic::Ordering;

    use testkit::ports::Port;

    use super::*;
    use crate::config::{Join, Profile};
    use crate::network::{Response, SessionKey};
    use crate::node::tests::{PATIENCE, alone, campaign, reopened, started};
    use crate::state_machine::{CandidacyId, Outcome};
    use crate::store::testing::Disk;

    async fn ask(member: &Arc<dyn LocalNode>, request: Request) -> Result<Response, Failure> {
        match member.clone().call(request).await {
            Answer::Once(answer) => answer,
            Answer::Stream(_) => panic!("a stream"),
        }
    }

    /// Waits for something that another start of the member brings about.
    async fn again<T>(what: impl Future<Output = T>) -> T {
        tokio::time::timeout(AGAIN_AFTER * 2 + PATIENCE, what).await.expect("not in time")
    }

    /// Waits until there is a member, or none.
    async fn serves(supervisor: &Supervisor, wanted: bool) {
        let mut service = supervisor.service.clone();
        again(service.wait_for(|service| service.is_some() == wanted)).await.unwrap();
    }

    async fn end(supervisor: &Supervisor) {
        let service = supervisor.service.borrow().clone().unwrap();
        service.end_raft().await;
        drop(service);
        serves(supervisor, false).await;
    }

    fn config<const MEMBERS: usize>(ports: [&Port; MEMBERS], cluster: &str) -> RaftConfig {
        let mut config = RaftConfig::new(ports.map(|port| port.address().to_string()));
        config.cluster = cluster.into();
        config
    }

    fn copy(from: &Path, to: &Path) {
        std::fs::create_dir(to).unwrap();
        for file in std::fs::read_dir(from).unwrap() {
            let file = file.unwrap();
            std::fs::copy(file.path(), to.join(file.file_name())).unwrap();
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_member_goes_on_with_its_own_data_or_not_at_all() {
        let (dir, port) = (tempfile::tempdir().unwrap(), Port::lease().unwrap());
        let [data, away, older] = ["data", "away", "older"].map(|name| dir.path().join(name));
        let own = NodeConfig::new(1, &data);
        let supervisor = Supervisor::start(config([&port], "test"), own, Security::Plaintext).await.unwrap();
        let (_, member) = supervisor.local();
        let votes = async || {
            while !member.is_serving() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        again(votes()).await;
        end(&supervisor).await;
        // Its volume is gone for a while. That makes this process no new member.
        std::fs::rename(&data, &away).unwrap();
        copy(&away, &older);
        tokio::time::sleep(AGAIN_AFTER * 3 / 2).await;
        assert!(!data.exists() && supervisor.service.borrow().is_none());
        std::fs::rename(&away, &data).unwrap();
        serves(&supervisor, true).await;
        // The copy does not know of that vote.
        again(votes()).await;
        end(&supervisor).await;
        std::fs::rename(&data, &away).unwrap();
        std::fs::rename(&older, &data).unwrap();
        let mut failure = supervisor.failure();
        let error = again(failure.wait_for(Option::is_some)).await.unwrap().clone().unwrap();
        assert!(error.to_string().contains("an older copy"), "{error}");
        supervisor.shutdown().await;
    }

    /// While a group forms, and while it is upgraded, the others may have it wrong.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_member_that_was_refused_tries_again() {
        let (dir, ports) = (tempfile::tempdir().unwrap(), [Port::lease().unwrap(), Port::lease().unwrap()]);
        let start = |cluster: &str, id: u64, join, data: &str| {
            let own = NodeConfig { join, ..NodeConfig::new(id, dir.path().join(data)) };
            (config([&ports[0], &ports[1]], cluster), own, Security::Plaintext)
        };
        let (group, own, security) = start("test", 1, Join::Form, "1");
        let supervisor = Supervisor::start(group, own, security).await.unwrap();
        let (group, own, security) = start("tset", 2, Join::Wait, "wrong");
        let wrong = Node::start(group, own, security).await.unwrap();
        serves(&supervisor, false).await;
        wrong.shutdown().await;
        let (group, own, security) = start("test", 2, Join::Form, "2");
        let right = Node::start(group, own, security).await.unwrap();
        serves(&supervisor, true).await;
        again(right.ready()).await;
        assert!(supervisor.failure().borrow().is_none());
        supervisor.shutdown().await;
        right.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_member_whose_disk_was_full_is_one_again_in_the_same_process() {
        let dir = tempfile::tempdir().unwrap();
        let path: PathBuf = dir.path().into();
        let (store, disk) = Disk::open(&path);
        let first = Mutex::new(Some(store));
        let start = move |_| {
            let (first, path) = (first.lock().unwrap().take(), path.clone());
            async move {
                match first {
                    Some(store) => Ok(alone(store, &path).await),
                    None => Ok(started(reopened(&path).await, &path, Profile::Default).await),
                }
            }
            .boxed()
        };
        let supervisor = Supervisor::started_by(1, PATIENCE, start).await.unwrap();
        let (_, member) = supervisor.local();
        let mut leaders = member.leaders();
        let key = SessionKey::of(1);
        let opened = ask(&member, Request::Open { key, ttl_ms: 60_000 }).await.unwrap();
        let Response::Written { outcome: Outcome::Opened { session }, .. } = opened else {
            panic!("{opened:?}")
        };
        let write = |number| Request::Write { key, command: campaign(session, number) };
        ask(&member, write(0)).await.unwrap();

        disk.full.store(true, Ordering::SeqCst);
        assert!(ask(&member, write(1)).await.is_err(), "not on disk, not acknowledged");
        // It leads again, and whoever listens hears of it.
        let heard = tokio::time::timeout(AGAIN_AFTER + PATIENCE, leaders.next()).await;
        assert_eq!(heard.unwrap(), Some(1));
        let queue = async {
            loop {
                match ask(&member, Request::Candidates { election: "e".into(), after: 0 }).await {
                    Ok(Response::Candidates(places)) => break places,
                    Ok(other) => panic!("{other:?}"),
                    Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
                }
            }
        };
        let places = tokio::time::timeout(PATIENCE, queue).await.unwrap();
        assert_eq!(places[0].candidacy, CandidacyId { session, number: 0 });
        assert!(supervisor.failure().borrow().is_none());
        supervisor.shutdown().await;
        assert!(!member.is_serving());
    }
}
