//! Mutual TLS: failover, authorization, and configuration errors.

use std::time::Duration;

use crate::common::{
    self, Cluster, WithTtl, assert_error, candidate, config_of, next_leader, secured, soon, win_at_once,
};
use election_embedded::testing::certificates::{Authority, EXPIRED, Files, VALID};

use election_core::{Coordinator, ElectionName, ErrorKind, LeaderEvent};
use futures::StreamExt;
use testkit::ports::Port;

/// Long enough for the two remaining members to elect a Raft leader on a busy machine.
const TTL: Duration = Duration::from_secs(2 * common::TTL.as_secs());

async fn client(cluster: &Cluster, who: &str) -> Coordinator {
    let config = secured(cluster.client_config().with_ttl(TTL), &cluster.authority().client(who, "election"));
    soon("a client", Coordinator::connect(config)).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_lead_one_after_the_other_over_tls_and_over_changes_of_the_raft_leader() {
    let mut cluster = Cluster::start_secure("profile=wan");
    let (one, other) = (client(&cluster, "one").await, client(&cluster, "other").await);
    let mut events = other.elector("e").unwrap().observe();
    assert_eq!(soon("vacant", events.next()).await.unwrap().unwrap(), LeaderEvent::Vacant);
    let first = win_at_once(&one, "e", "one").await;
    let elector = other.elector("e").unwrap();
    let waiting = tokio::spawn(async move { elector.campaign(candidate("other")).await });
    // The leadership survives both a clean shutdown and a crash of the Raft leader.
    let leader = cluster.raft_leader();
    assert!(cluster.terminate(leader).success());
    cluster.restart(leader);
    let leader = cluster.raft_leader();
    cluster.kill(leader);
    tokio::time::sleep(TTL + TTL / 4).await;
    first.check().unwrap();
    soon("resigned", first.resign()).await.unwrap();
    let second = soon("won", waiting).await.unwrap().unwrap();
    while next_leader(&mut events).await.token != second.token() {}
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_can_look_and_an_administrator_and_a_member_can_remove() {
    let cluster = Cluster::start_secure("profile=wan");
    let client = client(&cluster, "one").await;
    let election = ElectionName::new("e").unwrap();
    let leadership = win_at_once(&client, "e", "one").await;
    let authority = cluster.authority();
    let admin = async |files: &Files| secured(cluster.client_config(), files).admin().await.unwrap();

    // A client may not remove any record through `Admin`, not even its own. It can remove its own record only
    // through its session.
    for who in ["one", "other"] {
        let not_admin = admin(&authority.client(who, "election")).await;
        let record = soon("the queue", not_admin.queue(&election)).await.unwrap().remove(0);
        for error in [
            soon("refused", not_admin.remove(&election, &record)).await.unwrap_err(),
            soon("refused", not_admin.end_session(record.session)).await.unwrap_err(),
        ] {
            assert_error(&error, ErrorKind::PermissionDenied, "or a member's certificate is required");
        }
    }
    leadership.check().unwrap();

    let real = admin(&authority.admin("ops", "election")).await;
    let record = soon("the queue", real.queue(&election)).await.unwrap().remove(0);
    assert!(soon("removed", real.remove(&election, &record)).await.unwrap());
    soon("to be deposed", leadership.ended()).await;
    let again = win_at_once(&client, "e", "one").await;
    let member = admin(&authority.node(1, "election")).await;
    assert!(soon("ended", member.end_session(client.session_id().unwrap().parse().unwrap())).await.unwrap());
    soon("to be lost", again.ended()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_certificate_for_another_cluster_of_the_same_authority_is_refused() {
    let mut cluster = Cluster::prepare_secure("profile=wan&cluster=billing");
    // Issue certificates for the cluster `billing` under the file names that `Cluster` expects.
    for id in 1..=3 {
        let name = format!("node-{id}.billing");
        cluster.authority().issue(&format!("node-{id}.election"), &[&name], VALID);
    }
    cluster.form();
    let mut config = cluster.client_config();
    config.cluster = "billing".into();
    // `client_config` made a certificate for the cluster `election`.
    let error = Coordinator::connect(config.clone()).await.unwrap_err();
    let says = "test.client.election, but this process needs NAME.client.billing";
    assert_error(&error, ErrorKind::InvalidConfig, says);
    let config = secured(config, &cluster.authority().client("test", "billing"));
    let client = soon("a client", Coordinator::connect(config)).await.unwrap();
    win_at_once(&client, "e", "c").await.check().unwrap();
}

#[test]
fn a_node_with_an_unusable_certificate_does_not_start() {
    let dir = tempfile::tempdir().unwrap();
    let (authority, other) = (Authority::new(dir.path(), "ca"), Authority::new(dir.path(), "other"));
    let cluster = Cluster::prepare("profile=wan");
    let good = authority.node(1, "election");
    for (i, (files, says)) in [
        (
            authority.node(2, "election"),
            "its names are node-2.election, but this process needs node-1.election",
        ),
        (authority.client("x", "election"), "its names are x.client.election, but this process needs node-1"),
        (authority.issue("old", &["node-1.election"], EXPIRED), "expired"),
        (good.trusting(&other), "UnknownIssuer"),
        (Files { key: dir.path().join("no.key"), ..good.clone() }, "no.key: cannot be read"),
        (Files { key: authority.node(3, "election").key, ..good }, "key is "),
    ]
    .into_iter()
    .enumerate()
    {
        let data = cluster.data(1);
        let url =
            format!("rafts://{}?node=1&data={}&{}", cluster.members.join(","), data.display(), files.query());
        let mut process = cluster.start_url(&url, &format!("{i}.log"));
        let status = process.wait();
        let log = process.log();
        assert!(!status.success() && log.contains(says), "no {says:?} in:\n{log}");
        // The node exits with an error rather than a panic, and does so before creating its data directory.
        assert!(log.contains("raft-node: raft: configure: ") && !data.exists(), "{log}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_mismatch_of_plaintext_and_tls_is_explained_on_both_sides() {
    let mut secure = Cluster::start_secure("profile=wan");
    let plain = config_of(secure.members.clone());
    let error = Coordinator::connect(plain).await.unwrap_err();
    assert_error(&error, ErrorKind::InvalidConfig, "the node accepts TLS only: use `rafts://`");
    secure
        .node(1)
        .logs("the peer does not use TLS, but this node requires it (rafts://, paxos+tls://)")
        .await;

    let mut plain = Cluster::start("profile=wan");
    let files = secure.authority().client("test", "election");
    let error = Coordinator::connect(secured(plain.client_config(), &files)).await.unwrap_err();
    assert_error(&error, ErrorKind::InvalidConfig, "the node answers without TLS: start it with `rafts://`");
    plain.node(1).logs("the peer uses TLS, but this node was started without it (raft://, paxos://)").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn plaintext_beyond_loopback_needs_an_opt_in_and_logs_a_warning() {
    let cluster = Cluster::prepare("profile=wan");
    let (member, port) = (&cluster.members[0], Port::lease().unwrap());
    let (data, port) = (cluster.data(1), port.number());
    let url = format!("raft://{member}?node=1&data={}&listen=0.0.0.0:{port}", data.display());
    let mut refused = cluster.start_url(&url, "refused.log");
    assert!(!refused.wait().success());
    refused.logs("is not a loopback address, and `raft://` does not encrypt traffic: use `rafts://").await;
    let loud = cluster.start_url(&format!("{url}&plaintext=yes"), "loud.log");
    loud.logs("PLAINTEXT: traffic between this process and the group is not encrypted").await;
    loud.ready();
}
