//! Starting a process before the group, the port, the network or the clock is ready, and starting a member
//! whose address has changed.

use std::time::Duration;

use crate::common::{Cluster, PATIENCE, TTL, WithTtl, candidate, elapsed, elect, secured, soon, win};
use election_embedded::testing::certificates::Validity;

use election_core::clock::Instant;
use election_core::{Coordinator, LeaderEvent};
use election_raft::Config;
use futures::StreamExt;
use testkit::ports::Port;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_starts_before_the_group_leads_once_that_is_up() {
    let mut cluster = Cluster::prepare("profile=wan");
    let mut config = cluster.client_config().with_ttl(TTL);
    config.session.timeout = Duration::from_secs(2);
    let started = Instant::now();
    let client = Coordinator::connect(config).await.unwrap();
    let elector = client.elector("e").unwrap();
    let error = elector.campaign(candidate("c")).await.unwrap_err();
    assert!(error.is_retryable() && error.to_string().contains(&cluster.members[0]), "{error}");
    assert!(elapsed(started) < PATIENCE / 3, "TIMING");
    let mut events = elector.observe();
    let event = soon("the outage", events.next()).await.unwrap().unwrap();
    assert!(matches!(event, LeaderEvent::Disconnected { .. }), "{event:?}");
    cluster.form();
    let leadership = elect(&*elector, candidate("c")).await;
    soon("the leader to be seen", async {
        while !matches!(events.next().await, Some(Ok(LeaderEvent::Elected(leader))) if leader.token == leadership.token()) {}
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_waits_for_its_port() {
    let (dir, port) = (tempfile::tempdir().unwrap(), Port::lease().unwrap());
    let other = std::net::TcpListener::bind(port.address()).unwrap();
    let url =
        format!("raft://{}?node=1&data={}&profile=wan&timeout=2s", port.address(), dir.path().display());
    let member = soon("connected", Coordinator::connect(url.parse::<Config>().unwrap())).await.unwrap();
    let error = member.elector("e").unwrap().campaign(candidate("c")).await.unwrap_err();
    assert!(error.is_retryable(), "{error}");
    drop(other);
    win(&member, "e").await.check().unwrap();
}

/// Simulates a machine that is booting: DNS cannot resolve the member's name yet, or the network is not up.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_waits_for_its_name_and_its_address() {
    for own in ["not-yet-known.invalid:7001", "192.0.2.1:7001"] {
        let dir = tempfile::tempdir().unwrap();
        let url =
            format!("raft://{own}?node=1&data={}&profile=wan&plaintext=yes&timeout=1s", dir.path().display());
        let member = soon("connected", Coordinator::connect(url.parse::<Config>().unwrap())).await.unwrap();
        let error = member.elector("e").unwrap().campaign(candidate("c")).await.unwrap_err();
        assert!(error.is_retryable(), "{own}: {error}");
    }
}

/// Before a machine's clock is set, every certificate is not yet valid. The test gets the same effect with
/// certificates that become valid later.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_and_clients_wait_until_their_clocks_are_set() {
    const LATER: Validity = Validity(10, 1800);
    let mut cluster = Cluster::prepare_secure("profile=wan");
    // Issue the client's certificate first, so that it does not become valid a second later than the members'
    // certificates.
    let files = cluster.authority().issue("c", &["c.client.election"], LATER);
    for name in ["node-1.election", "node-2.election", "node-3.election"] {
        cluster.authority().issue(name, &[name], LATER);
    }
    (1..=3).for_each(|id| cluster.start_node(id));
    cluster.node(1).logs("check this machine's clock").await;
    let mut config = secured(cluster.client_config().with_ttl(TTL), &files);
    config.session.timeout = Duration::from_secs(2);
    let client = soon("connected", Coordinator::connect(config)).await.unwrap();
    win(&client, "e").await.check().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_whose_address_has_changed_says_where_the_others_expect_it() {
    let mut cluster = Cluster::start("profile=wan");
    cluster.terminate(3);
    let (old, new) = (cluster.members[2].clone(), cluster.free_address());
    let moved = cluster.url(3, &cluster.data(3)).replace(&old, &new);
    let process = cluster.start_url(&moved, "moved.log");
    process
        .logs(&format!("its own list has node 3 at {new}, but the other members expect it at {old}"))
        .await;
}
