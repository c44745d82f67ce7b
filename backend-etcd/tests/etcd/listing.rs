//! Listing the leaders of many elections, and watching an election's queue.

use anyhow::{Context, Result};
use election_core::{ElectionName, recipe};
use futures::StreamExt;
use futures::future::try_join_all;
use testkit::etcd::EtcdOptions;

use crate::support::{LONG_TIMEOUTS, connect, renewed, single, start_with, started, win, within};

#[tokio::test(flavor = "multi_thread")]
async fn the_leaders_of_many_elections_are_one_request_unless_their_values_are_large() -> Result<()> {
    let etcd = single().await?;
    let admin = etcd.admin().await?;
    // In each election, the leader's key (`b`) sorts after the waiting candidate's key (`a`), and a foreign
    // key (`config`) is older than both.
    for name in ["config", "b", "a"] {
        let keys: Vec<_> = (0..100).map(|shard| format!("/election/shard-{shard}/{name}")).collect();
        try_join_all(keys.iter().map(|key| admin.put(key, name.as_bytes()))).await?;
    }
    admin.put("/election/other/a", b"").await?;
    admin.put("/election/.transfer.other/a", b"").await?;
    let coordinator = connect(&etcd, LONG_TIMEOUTS).await?;
    let before = started(&etcd, "Range").await?;
    let leaders = coordinator.leaders("shard-").await?;
    assert_eq!(started(&etcd, "Range").await? - before, 1.0);
    assert_eq!(leaders.len(), 100);
    assert!(leaders.values().all(|leader| leader.id == "b" && leader.value == "b"), "{leaders:?}");

    for election in 0..5 {
        admin.put(&format!("/election/large-{election}/a"), &vec![0; 1_000_000]).await?;
    }
    assert_eq!(coordinator.leaders("").await?.len(), 106);

    admin.delete_all("/election/").await?;
    for name in ["-first", "0", "Z", "_", "zz"] {
        admin.put(&format!("/election/{name}/a"), b"").await?;
        admin.put(&format!("/election/.checkpoints/{name}"), &vec![0; 1_000_000]).await?;
    }
    let before = started(&etcd, "Range").await?;
    assert_eq!(coordinator.leaders("").await?.len(), 5);
    assert_eq!(started(&etcd, "Range").await? - before, 2.0, "one on each side of the checkpoints");

    admin.delete_all("/election/").await?;
    admin.put("billing/a", b"").await?;
    let rootless = connect(&etcd, &format!("{LONG_TIMEOUTS}&root=")).await?;
    assert!(rootless.leaders("").await?.contains_key("billing"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn renewals_do_not_make_an_observer_list_the_queue() -> Result<()> {
    let etcd = single().await?;
    let coordinator = connect(&etcd, "ttl=5s&timeout=15s").await?;
    let leadership = win(&coordinator, "billing", "w-1").await?;
    let mut lists = coordinator.observe_candidates("billing");
    within(lists.next()).await?.context("no list")??;
    let value = "x".repeat(4000);
    leadership.set_value(value.clone()).await?;
    assert_eq!(within(lists.next()).await?.context("no list")??[0].value, value);
    // The watches may deliver the value later than the list.
    renewed(&leadership).await?;
    let sent = async || etcd.metric(0, "etcd_network_client_grpc_sent_bytes_total").await;
    let before = sent().await?;
    tokio::select! {
        renewed = renewed(&leadership) => renewed?,
        list = lists.next() => panic!("{list:?}"),
    }
    let bytes = sent().await? - before;
    assert!(bytes < value.len() as f64, "TIMING, or the value was read again: {bytes} bytes");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unreadable_record_harms_no_other_election() -> Result<()> {
    let etcd = single().await?;
    let admin = etcd.admin().await?;
    let coordinator = connect(&etcd, LONG_TIMEOUTS).await?;
    let mut odd = coordinator.observe_candidates("odd");
    let mut ours = coordinator.observe_candidates("ours");
    within(odd.next()).await?.context("no list")??;
    within(ours.next()).await?.context("no list")??;
    for key in ["odd/", "odd/1-0000000000000000-é,m=!2", "not a name/a", ".checkpoints/odd", ".checkpoints/"]
    {
        admin.put(&format!("/election/{key}"), b"\xff").await?;
    }
    let leadership = win(&coordinator, "ours", "w-1").await?;
    while within(ours.next()).await?.context("no list")??.is_empty() {}
    assert!(coordinator.elections().await?.contains(leadership.election()));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn batches_and_reads_of_many_elections_adapt_to_a_low_max_txn_ops() -> Result<()> {
    let etcd = start_with(EtcdOptions::new().flag("--max-txn-ops=16")).await?;
    let (leading, reader) = (connect(&etcd, LONG_TIMEOUTS).await?, connect(&etcd, LONG_TIMEOUTS).await?);
    let names = (0..160).map(|i| ElectionName::new(format!("e-{i}"))).collect::<Result<Vec<_>, _>>()?;
    let leaders = try_join_all(names.iter().map(|name| win(&leading, name.as_str(), "w-1"))).await?;
    reader.leaders("").await?;
    let requests = async || anyhow::Ok(started(&etcd, "Txn").await? + started(&etcd, "Range").await?);
    let before = requests().await?;
    for (queue, leader) in recipe::live_candidates(&reader, &names).await?.into_iter().zip(&leaders) {
        assert_eq!(queue?[0].token, Some(leader.token()));
    }
    let requests = requests().await? - before;
    assert!(requests < 40.0, "{requests}");
    Ok(())
}
