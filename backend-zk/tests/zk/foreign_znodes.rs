//! Foreign children of an election's znode, such as application data and the records of other ZooKeeper
//! recipes, and the log messages about the queue.

use crate::common::{ROOT, campaign, connect, elector, next_leader, records, single, successor};
use election_conformance::assert_safe;
use testkit::log;
use testkit::zk::ZkAdmin;
use zookeeper_client::{Acls, CreateMode};

/// Creates a record the way kazoo's `Lock` and `Election` do.
async fn join_as_kazoo(admin: &ZkAdmin, election: &str) -> String {
    let prefix = format!("{ROOT}/{election}/d8f31b9b9c6d4d0f8d550e5d1c6f3a11__lock__");
    let mode = CreateMode::EphemeralSequential.with_acls(Acls::anyone_all());
    let (_, sequence) = admin.client().create(&prefix, b"kazoo", &mode).await.unwrap();
    format!("{prefix}{sequence}")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_candidate_waits_behind_another_recipe_and_logs_it() {
    log::record();
    let zk = single().await;
    let admin = zk.admin().await.unwrap();
    let coordinator = connect(&zk.authority(), 20_000).await;
    let elector = elector(&coordinator, "kazoo");
    campaign(&elector, "a").await.resign().await.unwrap();
    // A persistent sequential znode is not a candidate.
    let job = format!("{ROOT}/kazoo/job-");
    let mode = CreateMode::PersistentSequential.with_acls(Acls::anyone_all());
    admin.client().create(&job, b"", &mode).await.unwrap();
    let kazoo = join_as_kazoo(&admin, "kazoo").await;

    let waiting = successor(&elector, "a");
    records(&admin, "kazoo", 3).await;
    log::line(&["WARN", "/election/kazoo", "another ZooKeeper recipe"]).await.unwrap();
    log::line(&["waiting for the candidate ahead", "/election/kazoo", "__lock__"]).await.unwrap();
    assert_safe!(!waiting.is_finished(), "two leaders");
    assert!(next_leader(&mut elector.observe()).await.id.contains("__lock__"));
    assert!(admin.delete(&kazoo).await.unwrap());
    let leader = crate::common::within("its turn", waiting).await.unwrap();
    assert_eq!(next_leader(&mut elector.observe()).await.token, leader.token());
}

/// The other recipe does not wait for our leader, so there are two leaders. No campaign is running that could
/// notice the foreign record, so the session's periodic check must find it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_recipe_that_joins_while_we_lead_is_logged() {
    log::record();
    let zk = single().await;
    let coordinator = connect(&zk.authority(), 4_000).await;
    let _leader = campaign(&elector(&coordinator, "joined"), "a").await;
    // Keep `admin` alive: the kazoo record is ephemeral on its session.
    let admin = zk.admin().await.unwrap();
    let kazoo = join_as_kazoo(&admin, "joined").await;
    let name = kazoo.rsplit_once('/').unwrap().1;
    log::line(&["WARN", "/election/joined", "another ZooKeeper recipe", name]).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_foreign_znode_is_logged() {
    log::record();
    let zk = single().await;
    let admin = zk.admin().await.unwrap();
    admin.create(&format!("{ROOT}/configured/config"), b"x").await.unwrap();
    let coordinator = connect(&zk.authority(), 20_000).await;
    campaign(&elector(&coordinator, "configured"), "a").await.check().unwrap();
    log::line(&["WARN", "/election/configured", "config", "not candidates"]).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiting_candidate_logs_its_predecessor() {
    log::record();
    let zk = single().await;
    let admin = zk.admin().await.unwrap();
    let coordinator = connect(&zk.authority(), 20_000).await;
    let elector = elector(&coordinator, "visible");
    let first = campaign(&elector, "the-first").await;
    let second = successor(&elector, "the-second");
    records(&admin, "visible", 2).await;
    let _third = successor(&elector, "the-third");
    for (ahead, token) in [("the-first", Some(first.token())), ("the-second", None)] {
        let line = log::line(&["/election/visible", &format!("ahead=\"{ahead}\"")]).await.unwrap();
        assert!(token.is_none_or(|token| line.contains(&format!("token={token}"))), "{line}");
    }
    drop(second);
}
