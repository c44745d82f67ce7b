//! The shortcuts that decide a win without listing the queue, and the cases in which they must not apply.

use std::time::Duration;

use crate::common::{
    ROOT, campaign, connect, elector, eventually, next_leader, records, single, spawn_campaign, successor,
    within,
};
use election_conformance::assert_safe;
use election_core::{Coordinator, ErrorKind, Leadership, Loss};
use testkit::proxy::{Direction, Proxy};
use testkit::zk::{Zk, ZkAdmin};

/// Deletes records in one transaction, in this order.
async fn delete_together(admin: &ZkAdmin, paths: &[&str]) {
    let mut write = admin.client().new_multi_writer();
    paths.iter().for_each(|path| write.add_delete(path, None).unwrap());
    write.commit().await.unwrap();
}

/// Sequence numbers restart when the election's znode is recreated. That can happen without an administrator:
/// Curator creates the znode as a container, which servers delete when it is empty. So nothing known about
/// the old znode applies to the new znode.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rival_in_a_recreated_election_is_not_overlooked() {
    let zk = single().await;
    let admin = zk.admin().await.unwrap();
    let ours = connect(&zk.authority(), 20_000).await;
    let other = connect(&zk.authority(), 20_000).await;
    let ours = elector(&ours, "anew");
    let other = elector(&other, "anew");
    for cycles in 1..4 {
        for _ in 0..cycles {
            campaign(&ours, "a").await.resign().await.unwrap();
        }
        let path = format!("{ROOT}/anew");
        admin.delete_all(&path).await.unwrap();
        let container =
            zookeeper_client::CreateMode::Container.with_acls(zookeeper_client::Acls::anyone_all());
        admin.client().create(&path, b"", &container).await.unwrap();
        // Advance the counter to the value that the old znode had.
        for _ in 1..cycles {
            campaign(&other, "b").await.resign().await.unwrap();
        }
        let rival = campaign(&other, "b").await;
        let waiting = successor(&ours, "a");
        let queue = records(&admin, "anew", 2).await;
        assert!(queue[1].key.ends_with(&format!("-{cycles:010}")), "{queue:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
        assert_safe!(!(waiting.is_finished() && rival.check().is_ok()), "two leaders");
        rival.check().unwrap();
        rival.resign().await.unwrap();
        within("its turn", waiting).await.unwrap().resign().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn foreign_znodes_do_not_block_an_election() {
    let zk = single().await;
    let admin = zk.admin().await.unwrap();
    admin.create(&format!("{ROOT}/notes/of-an-operator"), b"").await.unwrap();
    let coordinator = connect(&zk.authority(), 20_000).await;
    campaign(&elector(&coordinator, "notes"), "a").await.check().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiter_keeps_waiting_when_its_predecessor_withdraws() {
    let zk = single().await;
    let admin = zk.admin().await.unwrap();
    let coordinator = connect(&zk.authority(), 20_000).await;
    let elector = elector(&coordinator, "midst");
    let leader = campaign(&elector, "leader").await;
    let impatient = spawn_campaign(&elector, "impatient");
    records(&admin, "midst", 2).await;
    let patient = successor(&elector, "patient");
    records(&admin, "midst", 3).await;
    tokio::time::sleep(Duration::from_millis(50)).await;
    impatient.abort();
    records(&admin, "midst", 2).await;
    tokio::time::sleep(Duration::from_millis(50)).await;
    assert_safe!(!(patient.is_finished() && leader.check().is_ok()), "two leaders");
    leader.resign().await.unwrap();
    within("its turn", patient).await.unwrap().check().unwrap();
}

/// Two coordinators: one for the leader, and one for the waiting candidate, which connects through a proxy.
struct TwoSessions {
    zk: Zk,
    admin: ZkAdmin,
    proxy: Proxy,
    leading: Coordinator,
    waiting: Coordinator,
}

impl TwoSessions {
    async fn start() -> Self {
        let zk = single().await;
        let proxy = Proxy::to(&zk.endpoints()[0]).await.unwrap();
        Self {
            admin: zk.admin().await.unwrap(),
            leading: connect(&zk.authority(), 20_000).await,
            waiting: connect(&proxy.endpoint(), 20_000).await,
            zk,
            proxy,
        }
    }
}

/// After a reconnect, the deletion events for the two records arrive in any order. This test also throttles
/// the connection, so for a moment the waiter knows that its predecessor is deleted, but not that its own
/// record is deleted too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_predecessor_deletion_after_a_reconnect_is_not_enough_to_win() {
    const ELECTIONS: usize = 16;
    let sessions = TwoSessions::start().await;
    let TwoSessions { zk, admin, proxy, leading, waiting } = sessions;
    let mut leaders = Vec::new();
    let mut waiters = Vec::new();
    let mut paths = Vec::new();
    for i in 0..ELECTIONS {
        let name = format!("apart-{i}");
        leaders.push(campaign(&elector(&leading, &name), "leader").await);
        waiters.push(spawn_campaign(&elector(&waiting, &name), "waiter"));
        paths.extend(records(&admin, &name, 2).await.into_iter().map(|record| record.key));
    }
    // Each leader watches its own record. Each waiter watches its own record and the leader's record. Each of
    // the two sessions watches its mailbox.
    let all = format!("Total watches:{}", 3 * ELECTIONS + 2);
    eventually("the watches", async || zk.four_letter_word(0, "wchs").await.unwrap().contains(&all)).await;
    proxy.cut().await.unwrap();
    delete_together(&admin, &paths.iter().map(String::as_str).collect::<Vec<_>>()).await;
    proxy.heal().await.unwrap();
    // An event is about a hundred bytes.
    proxy.throttle(Direction::ToClient, 5000);
    for (i, waiter) in waiters.into_iter().enumerate() {
        match within("a waiter", waiter).await.unwrap() {
            Err(error) => assert_eq!(error.kind(), ErrorKind::SessionLost, "{error}"),
            Ok(_) => panic!("number {i}: SAFETY BROKEN: it leads without a record"),
        }
    }
}

/// Returns whether the record of `leadership` exists.
async fn holds(admin: &ZkAdmin, election: &str, leadership: &Leadership) -> bool {
    let records = admin.records(&format!("{ROOT}/{election}")).await.unwrap();
    records.iter().any(|record| record.order.unsigned_abs() == leadership.token().get())
}

/// The waiter's record is deleted in the same transaction as its predecessor's.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiter_that_is_deleted_with_its_predecessor_does_not_lead() {
    let sessions = TwoSessions::start().await;
    let TwoSessions { zk: _zk, admin, proxy, leading, waiting } = sessions;
    let leading = elector(&leading, "both");
    let waiting = elector(&waiting, "both");
    for round in 0..24 {
        let leader = campaign(&leading, "leader").await;
        let waiter = spawn_campaign(&waiting, "waiter");
        let queue = records(&admin, "both", 2).await;
        let first = queue[0].key.as_str();
        let second = queue[1].key.as_str();
        // Delete the records while the waiter is connected, and also while it is disconnected. After a
        // reconnect, the events arrive in any order.
        let away = round % 4 == 3;
        if away {
            proxy.cut().await.unwrap();
        }
        let own_first = round % 2 == 1;
        delete_together(&admin, &if own_first { [second, first] } else { [first, second] }).await;
        if away {
            proxy.heal().await.unwrap();
        }
        match within("the waiter", waiter).await.unwrap() {
            Err(error) => assert_eq!(error.kind(), ErrorKind::SessionLost, "{error}"),
            // The waiter may lead briefly while the event for its own deletion is in flight, like any leader
            // whose record is deleted.
            Ok(brief) if !own_first && !away => {
                assert_eq!(within("the loss", brief.ended()).await, Loss::Deposed)
            }
            // The create response was lost, so the campaign found no record and created another.
            Ok(again) if away && holds(&admin, "both", &again).await => again.resign().await.unwrap(),
            Ok(_) => panic!("round {round}: SAFETY BROKEN: it leads without a record"),
        }
        assert_eq!(within("the loss", leader.ended()).await, Loss::Deposed);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unknown_record_fields_are_ignored_and_a_newer_format_is_rejected() {
    let zk = single().await;
    let admin = zk.admin().await.unwrap();
    let coordinator = connect(&zk.authority(), 20_000).await;
    let elector = elector(&coordinator, "later");
    let path =
        |id: &str| format!("{ROOT}/later/_c_c8f31b9b-9c6d-4d0f-8d55-0e5d1c6f3a11-{id}-latch-0000000000");
    admin.create(&path("newer,zone=eu"), b"its value").await.unwrap();
    let waiting = successor(&elector, "older");
    records(&admin, "later", 2).await;
    let leader = next_leader(&mut elector.observe()).await;
    assert_eq!((leader.id.as_str(), leader.value.as_ref()), ("newer", &b"its value"[..]));
    assert_safe!(!waiting.is_finished(), "two leaders");
    admin.delete(&path("newer,zone=eu")).await.unwrap();
    within("its turn", waiting).await.unwrap().resign().await.unwrap();

    admin.create(&path("newer!2"), b"").await.unwrap();
    let refused = within("a refusal", spawn_campaign(&elector, "older")).await.unwrap().unwrap_err();
    assert!(refused.to_string().contains("has format 2, and this version reads format 1"), "{refused}");
    // The failed campaign withdraws its record.
    records(&admin, "later", 1).await;
}
