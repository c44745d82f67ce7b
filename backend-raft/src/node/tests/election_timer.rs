//! When the members elect another Raft leader, and when they do not.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use election_embedded::network::Security;
use openraft::async_runtime::WatchReceiver;
use testkit::proxy::{Proxy, Told};
use tokio::net::TcpListener;
use tokio::time::sleep;

use super::open;
use crate::config::{Config, NodeConfig, Profile, RaftTiming};
use crate::node::Node;
use crate::store::tests::faulty_disk::Disk;
use crate::types::NodeId;

const PATIENCE: Duration = Duration::from_secs(30);

/// Timings with election timeouts that are too long to expire during a test.
const NO_TIMEOUTS: RaftTiming = RaftTiming {
    heartbeat: Duration::from_millis(50),
    election_min: Duration::from_secs(100),
    election_max: Duration::from_secs(200),
};

struct Member {
    node: Node,
    disk: Disk,
    /// The proxy through which the other members connect to this member.
    link: Proxy,
    _data: tempfile::TempDir,
}

struct Group(BTreeMap<NodeId, Member>);

impl Group {
    async fn form(timing: RaftTiming) -> Self {
        let mut ends = Vec::new();
        for _ in 0..3 {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let link = Proxy::to(&listener.local_addr().unwrap().to_string()).await.unwrap();
            ends.push((listener, link));
        }
        let mut config = Config::new(ends.iter().map(|(_, link)| link.endpoint()));
        (config.cluster, config.raft) = ("test".into(), timing);
        let start = async |(id, (listener, link)): (NodeId, (TcpListener, Proxy))| {
            let data = tempfile::tempdir().unwrap();
            let (store, disk) = Disk::open_as(id, data.path());
            let own = NodeConfig::new(id, data.path());
            let node = Node::run(&config, &own, &Security::Plaintext, listener.into(), store).await.unwrap();
            (id, Member { node, disk, link, _data: data })
        };
        let group = Self(futures::future::join_all((1..).zip(ends).map(start)).await.into_iter().collect());
        tokio::select! {
            _ = group.leader() => {}
            () = group.repeat_failed_elections() => {}
        }
        group
    }

    /// Stands in for the election timeout: two members that form the group at once can both lose the first election.
    async fn repeat_failed_elections(&self) {
        let rafts = || self.0.values().map(|member| &member.node.ctx.raft);
        loop {
            sleep(Duration::from_secs(2)).await;
            if rafts().all(|raft| !raft.metrics().borrow_watched().state.is_leader()) {
                let longest_log = rafts().max_by_key(|raft| raft.metrics().borrow_watched().last_log_index);
                longest_log.unwrap().trigger().elect(false).await.unwrap();
            }
        }
    }

    /// Waits until a member serves as Raft leader, and all members have applied the same entries.
    async fn leader(&self) -> NodeId {
        let applied = |member: &Member| member.node.ctx.raft.metrics().borrow_watched().last_applied;
        let found = || async {
            let leader = self.0.iter().find(|(_, member)| member.node.ctx.is_serving());
            let is_followed = |leader| self.0.values().all(|member| applied(member) == applied(leader));
            Ok(leader.filter(|(_, leader)| is_followed(leader)).map(|(id, _)| *id))
        };
        let metrics = |member: &Member| member.node.ctx.raft.metrics().borrow_watched().to_string();
        let leader = testkit::until("a Raft leader", PATIENCE, found).await;
        leader.unwrap_or_else(|error| panic!("{error}: {:#?}", Vec::from_iter(self.0.values().map(metrics))))
    }

    fn term(&self) -> u64 {
        let term = |member: &Member| member.node.ctx.raft.metrics().borrow_watched().current_term;
        self.0.values().map(term).max().unwrap()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_process_has_died_is_replaced_without_an_election_timeout() {
    let mut group = Group::form(NO_TIMEOUTS).await;
    let leader = group.leader().await;
    group.0.remove(&leader);
    group.leader().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_whose_connections_are_reset_deposes_no_leader() {
    let group = Group::form(NO_TIMEOUTS).await;
    let (leader, term) = (group.leader().await, group.term());
    for (key, follower) in (1..).zip(group.0.keys().filter(|id| **id != leader)) {
        group.0[follower].link.forget(Told::Server);
        open(&group.0[&leader].node, key, 60_000).await;
        // The other follower delays its reply to this follower's vote request by one heartbeat. Wait for that
        // reply: the vote would be granted if the next iteration reset the other follower's connections in
        // the meantime.
        sleep(NO_TIMEOUTS.heartbeat * 4).await;
        // The leader has connected to that follower again by now.
        assert_eq!((group.leader().await, group.term()), (leader, term));
    }
}

/// An election needs four fsyncs, so it can succeed only if the election timeout grows beyond the configured
/// value.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_is_elected_although_each_flush_outlasts_the_election_timeout() {
    let timing = Profile::Fast.raft();
    let mut group = Group::form(timing).await;
    let leader = group.leader().await;
    for member in group.0.values() {
        member.disk.sync_millis.store(timing.election_max.as_millis() as u64, Ordering::SeqCst);
    }
    testkit::log::record();
    group.0.remove(&leader).unwrap().node.shutdown().await;
    let leader = group.leader().await;
    // The slow-disk warning is based on the last three fsyncs, so cause two more.
    for key in 1..=2 {
        open(&group.0[&leader].node, key, 60_000).await;
    }
    testkit::log::line(&["the disk is slow", "profile=wan"]).await.unwrap();
}
