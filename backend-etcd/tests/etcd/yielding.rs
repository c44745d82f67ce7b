//! Requests to step down or requeue: the mailbox key and watch that deliver them, and records that have no
//! mailbox.

use anyhow::Result;
use election_core::{Coordinator, ErrorKind, Leadership};

use crate::support::{
    LONG_TIMEOUTS, TIMEOUT, connect, one_waits, proxied, records, single, spawn_campaign, watches, win,
    within,
};

/// Transfers `leadership` to a candidate of `next`, and returns the new leadership.
async fn transfer(operator: &Coordinator, leadership: Leadership, next: &Coordinator) -> Result<Leadership> {
    let waiting = spawn_campaign(&next.elector("billing")?, "next");
    one_waits(operator).await?;
    let steps_down = async {
        leadership.step_down_requested().await;
        leadership.resign().await
    };
    within(async { tokio::try_join!(operator.transfer("billing", None, TIMEOUT), steps_down) }).await??;
    Ok(within(waiting).await???)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transfer_leaves_no_key_and_no_watch() -> Result<()> {
    let etcd = single().await?;
    let worker = connect(&etcd, LONG_TIMEOUTS).await?;
    let operator = connect(&etcd, "ttl=300s&timeout=15s").await?;
    let leadership = win(&worker, "billing", "w-1").await?;
    let _next = transfer(&operator, leadership, &worker).await?;
    // The transfer ends with a ping to the new leader, which leaves two mailbox keys: the ping, attached to
    // the operator's lease, and the reply, attached to the worker's lease.
    records(&etcd, "/election/.mailboxes/", 2).await?;
    operator.close().await?;
    records(&etcd, "/election/", 2).await?;
    worker.close().await?;
    records(&etcd, "/election/", 0).await?;
    watches(&etcd, 0.0).await
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_arrive_after_an_outage_and_a_compaction() -> Result<()> {
    let etcd = single().await?;
    let (proxy, worker) = proxied(&etcd, LONG_TIMEOUTS).await?;
    let operator = connect(&etcd, LONG_TIMEOUTS).await?;
    let leadership = win(&worker, "billing", "w-1").await?;
    watches(&etcd, 2.0).await?;
    proxy.cut().await?;
    watches(&etcd, 0.0).await?;
    let admin = etcd.admin().await?;
    admin.put("other", b"").await?;
    admin.compact().await?;
    proxy.heal().await?;
    transfer(&operator, leadership, &operator).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_record_without_a_mailbox_keeps_its_place_and_is_not_asked() -> Result<()> {
    let etcd = single().await?;
    let coordinator = connect(&etcd, LONG_TIMEOUTS).await?;
    let leadership = win(&coordinator, "billing", "w-1").await?;
    etcd.admin().await?.put("/election/billing/694d8e0d-0123456789abcdef-deaf", b"").await?;
    let _last = spawn_campaign(&coordinator.elector("billing")?, "last");
    records(&etcd, "/election/billing/", 3).await?;
    let queue = coordinator.candidates("billing").await?;
    let queue: Vec<_> = queue.iter().map(|candidate| (candidate.id.as_str(), candidate.yields())).collect();
    assert_eq!(queue, [("w-1", true), ("deaf", false), ("last", true)]);
    let error = coordinator.transfer("billing", Some("last"), TIMEOUT).await.unwrap_err();
    assert!(error.kind() == ErrorKind::Refused && error.to_string().contains("deaf"), "{error}");
    leadership.check()?;
    Ok(())
}
