//! Records and leases that another client deletes, and fenced writes.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Result;
use election_conformance::assert_safe;
use election_core::{ErrorKind, Loss};
use election_etcd::RecordFence;
use testkit::proxy::Direction;
use tokio::time::Instant;

use crate::support::{LONG_TIMEOUTS, connect, loss, proxied, records, single, spawn_campaign, win, within};

#[tokio::test(flavor = "multi_thread")]
async fn an_administrators_deletion_deposes_the_leader() -> Result<()> {
    let etcd = single().await?;
    let coordinator = connect(&etcd, LONG_TIMEOUTS).await?;
    let admin = etcd.admin().await?;
    let mut worst = Duration::ZERO;
    for age in [0, 5, 50, 300] {
        let leadership = win(&coordinator, "billing", "w-1").await?;
        // Delete before the record's watch starts, around that time, and long after.
        tokio::time::sleep(Duration::from_millis(age)).await;
        let key = records(&etcd, "/election/billing/", 1).await?.remove(0).key;
        let start = Instant::now();
        admin.delete(&key).await?;
        assert_eq!(loss(&leadership).await?, Loss::Deposed);
        println!("deposed after {:?} at the age of {age} ms", start.elapsed());
        worst = worst.max(start.elapsed());
        assert_eq!(leadership.resign().await.unwrap_err().kind(), ErrorKind::NotLeader);
    }
    // Only the watch can detect the deletion this quickly, because renewals are 20 s apart.
    assert!(worst < Duration::from_secs(5), "TIMING: {worst:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn waiters_whose_lease_is_revoked_fail_and_never_win() -> Result<()> {
    let etcd = single().await?;
    let coordinator = connect(&etcd, LONG_TIMEOUTS).await?;
    let other = connect(&etcd, LONG_TIMEOUTS).await?;
    let admin = etcd.admin().await?;
    let leader = win(&coordinator, "billing", "leader").await?;
    // Start enough waiting candidates to overflow the server's buffer of watch events.
    let elector = other.elector("billing")?;
    let waiters: Vec<_> = (0..300).map(|i| spawn_campaign(&elector, &format!("waiter-{i}"))).collect();
    let queue = records(&etcd, "/election/billing/", 301).await?;
    for lease in BTreeSet::from_iter(queue[1..].iter().map(|record| record.session)) {
        admin.revoke(lease).await?;
    }
    leader.resign().await?;
    for waiter in waiters {
        let error = within(waiter).await??.expect_err("SAFETY BROKEN: it leads without a record");
        assert_eq!(error.kind(), ErrorKind::SessionLost, "{error}");
    }
    // The lost session is replaced.
    win(&other, "billing", "anew").await?.resign().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn resigning_a_deleted_record_does_not_affect_the_successor() -> Result<()> {
    let etcd = single().await?;
    // The timeout is so long that the delete is not retried: a retry could not tell who deleted the record.
    let coordinator = connect(&etcd, "ttl=60s&timeout=30s").await?;
    let other = connect(&etcd, LONG_TIMEOUTS).await?;
    let leader = win(&coordinator, "billing", "leader").await?;
    let waiter = spawn_campaign(&other.elector("billing")?, "next");
    let key = records(&etcd, "/election/billing/", 2).await?.remove(0).key;
    etcd.admin().await?.delete(&key).await?;
    // The resignation fails whether or not the leader has noticed the deletion yet.
    assert_eq!(leader.resign().await.unwrap_err().kind(), ErrorKind::NotLeader);
    let next = within(waiter).await???;
    // If the old leader wrongly deleted its successor's record in the background, it would do so within this
    // time.
    tokio::time::sleep(Duration::from_millis(100)).await;
    next.check().unwrap();
    records(&etcd, "/election/billing/", 1).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fence_in_etcd_holds_as_long_as_the_record() -> Result<()> {
    use election_etcd::etcd_client::TxnOp;
    let etcd = single().await?;
    let coordinator = connect(&etcd, LONG_TIMEOUTS).await?;
    let leadership = win(&coordinator, "billing", "w-1").await?;
    let write = |value: &str| vec![TxnOp::put("ledger", value, None)];
    let fence = RecordFence::new(&leadership)?;
    fence.commit(write("one")).await?;
    let key = records(&etcd, "/election/billing/", 1).await?.remove(0).key;
    let admin = etcd.admin().await?;
    admin.delete(&key).await?;
    // etcd evaluates the fence's comparison, so the transaction fails even before the leader notices the loss.
    let txn = election_etcd::etcd_client::Txn::new().when([fence.compare()]).and_then(write("two"));
    let url = format!("http://{}", etcd.endpoints()[0]);
    let mut client = election_etcd::etcd_client::Client::connect([url], None).await?;
    assert_safe!(!client.txn(txn).await?.succeeded(), "a past leader's write was accepted");
    assert_eq!(
        admin.records("ledger").await?[0].value,
        b"one",
        "SAFETY BROKEN: a past leader's write was accepted"
    );
    loss(&leadership).await?;
    let refused =
        fence.commit(write("three")).await.expect_err("SAFETY BROKEN: a past leader's write was accepted");
    assert_eq!(refused.kind(), ErrorKind::NotLeader);
    assert_eq!(
        RecordFence::new(&leadership).expect_err("SAFETY BROKEN: a former leader got a fence").kind(),
        ErrorKind::NotLeader
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fenced_write_with_a_lost_response_reports_an_unknown_outcome() -> Result<()> {
    use election_etcd::etcd_client::TxnOp;
    let etcd = single().await?;
    let (proxy, coordinator) = proxied(&etcd, "ttl=60s&timeout=30s").await?;
    let leadership = win(&coordinator, "billing", "w-1").await?;
    let key = records(&etcd, "/election/billing/", 1).await?.remove(0).key;
    let admin = etcd.admin().await?;
    proxy.sever_one_way(Direction::ToClient);
    let fence = RecordFence::new(&leadership)?;
    let fenced = fence.commit([TxnOp::put("ledger", "one", None)]);
    let meanwhile = async {
        records(&etcd, "ledger", 1).await?;
        admin.delete(&key).await?;
        proxy.cut().await?;
        proxy.heal().await
    };
    let (outcome, done) = within(async { tokio::join!(fenced, meanwhile) }).await?;
    done?;
    let error = outcome.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Timeout, "{error}");
    assert!(error.to_string().contains("may have been written"), "{error}");
    Ok(())
}
