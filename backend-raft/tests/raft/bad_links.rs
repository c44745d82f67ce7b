//! Tests with network links that are slow, drop large packets, or reach only some of the members. Members use
//! their default timings.

use std::time::Duration;

use election_core::{Coordinator, ErrorKind};
use election_raft::Profile;
use testkit::proxy::{Direction, Proxy};

use crate::common::{
    Cluster, TTL, WithTtl, candidate, config_of, elect, eventually, is_raft_leader, soon, win,
};

/// With TLS, a member needs four round trips to authenticate a peer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_forms_and_fails_over_with_a_long_round_trip_and_says_so() {
    for one_way in [100, 250].map(Duration::from_millis) {
        let mut cluster = Cluster::prepare_secure("");
        (1..=3).for_each(|id| drop(cluster.authority().node(id, "election")));
        let (_, links) = cluster.behind_proxies().await;
        for link in &links {
            link.delay(Direction::ToServer, one_way);
            link.delay(Direction::ToClient, one_way);
        }
        cluster.form();
        // On the slower links, use the default profile's TTL, even though two renewals do not fit into it
        // there.
        let ttl = if one_way < Duration::from_millis(200) { TTL } else { Profile::Default.ttl() };
        let client = cluster.client(ttl).await;
        let leadership = win(&client, "e").await;
        cluster.logs_somewhere("the round trip to node").await;
        let leaderships = cluster.count("this node is the Raft leader");
        leadership.sleep(TTL).await.unwrap();
        let again = cluster.count("this node is the Raft leader") - leaderships;
        assert!(again == 0, "TIMING: a Raft leader has begun to serve {again} more times");
        cluster.kill(cluster.raft_leader());
        win(&client, "next").await.check().unwrap();
        assert!(cluster.count("profile=wan") > 0 && cluster.count("new member") == 0);
    }
}

/// Simulates a wrong MTU: heartbeats arrive, but the large entry never does. All links are affected, so later
/// Raft leaders have the same problem.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_raft_leader_whose_large_entries_never_arrive_steps_down() {
    let mut cluster = Cluster::prepare("");
    let (direct, links) = cluster.behind_proxies().await;
    cluster.form();
    let config = config_of(direct).with_ttl(TTL);
    let client = Coordinator::connect(config.clone()).await.unwrap();
    let (admin, leader) = (config.admin().await.unwrap(), cluster.raft_leader());
    links.iter().for_each(|link| link.drop_above(Direction::ToServer, 1400));
    let elector = client.elector("e").unwrap();
    let campaign = elect(&*elector, candidate("c").with_value(vec![7; 2000]).unwrap());
    let replaced = async || (1..=3).find(|id| *id != leader && is_raft_leader(&cluster.log_path(*id)));
    let blames_the_mtu = async || {
        let status = admin.status().await;
        (!status.is_healthy() && format!("{status:?}").contains("MTU")).then_some(())
    };
    let noticed = async {
        eventually("another Raft leader", replaced).await;
        cluster.logs_somewhere("MTU").await;
        eventually("a status that names the MTU", blames_the_mtu).await;
    };
    tokio::select! {
        () = noticed => {}
        won = campaign => panic!("{won:?}"),
    }
}

/// No other member could be elected, so the Raft leader does not step down, and keeps renewing sessions.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_raft_leader_that_cannot_commit_and_has_no_successor_is_not_ready() {
    let mut cluster = Cluster::prepare("");
    let (direct, links) = cluster.behind_proxies().await;
    cluster.form();
    let config = config_of(direct).with_ttl(TTL);
    let client = Coordinator::connect(config.clone()).await.unwrap();
    let leadership = win(&client, "e").await;
    let leader = cluster.raft_leader();
    cluster.kill(cluster.follower());
    for (_, link) in (1..).zip(&links).filter(|(id, _)| *id != leader) {
        link.drop_above(Direction::ToServer, 1400);
    }
    leadership.save_checkpoint(vec![7; 2000]).await.unwrap_err();
    let admin = config.admin().await.unwrap();
    let is_healthy = async || {
        let status = admin.status().await;
        status.is_healthy() || status.is_ready(leader)
    };
    eventually("a failing status", async || (!is_healthy().await).then_some(())).await;
    leadership.check().unwrap();
}

/// The large request never reaches the Raft leader and is never proposed, so the leader cannot detect the
/// fault from an entry that fails to commit.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_raft_leader_that_receives_no_large_packets_steps_down() {
    let mut cluster = Cluster::prepare("");
    let (_, links) = cluster.behind_proxies().await;
    cluster.form();
    let client = cluster.client(TTL).await;
    links[cluster.raft_leader() as usize - 1].drop_above(Direction::ToServer, 1400);
    let large = candidate("c").with_value(vec![7; 2000]).unwrap();
    elect(&*client.elector("e").unwrap(), large).await.check().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_reaches_only_a_follower_is_served_with_its_own_rights() {
    let cluster = Cluster::start_secure("profile=wan");
    let (leader, follower) = (cluster.raft_leader(), cluster.follower());
    let links = cluster.proxies().await;
    let mut config = cluster.client_config().with_ttl(TTL);
    config.servers = links.iter().map(Proxy::endpoint).collect();
    // The link to the Raft leader drops all packets, and the link to the other follower refuses connections.
    for (id, link) in (1..).zip(&links).filter(|(id, _)| *id != follower) {
        if id == leader { link.sever() } else { link.cut().await.unwrap() }
    }
    let client = soon("a client", Coordinator::connect(config.clone())).await.unwrap();
    let leadership = win(&client, "e").await;
    leadership.save_checkpoint("invoice 7").await.unwrap();
    // The follower's own certificate has permission to end sessions, so this refusal shows that the relayed
    // request has only the client's permissions.
    let refused = config.admin().await.unwrap().end_session(1).await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::PermissionDenied, "{refused}");
    leadership.resign().await.unwrap();
}
