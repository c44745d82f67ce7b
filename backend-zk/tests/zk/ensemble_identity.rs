//! URLs whose servers belong to different ensembles, each of which would elect its own leader.

use std::fs;
use std::time::Duration;

use crate::common::{
    campaign, candidate, connect, elector, open, records, single, start_with, try_open, within,
};
use crate::observer_errors::end;
use election_core::{Error, ErrorKind};
use futures::future::join_all;
use testkit::zk::{Zk, ZkOptions};
use tokio::time::Instant;
use zookeeper_client::{Acls, Client, CreateMode};

fn assert_names_both(error: &Error, servers: [&str; 2]) {
    let text = error.to_string();
    for server in servers {
        assert!(text.contains(&format!("{server} ")), "{text}");
    }
    assert!(text.contains("not one ensemble"), "{text}");
}

/// Checks that connecting to `url` fails with an error that names both `servers`.
pub(crate) async fn assert_url_rejected(url: &str, servers: [&str; 2]) {
    let error = within("the refusal", async {
        loop {
            match try_open(url).await {
                Err(error) => return error,
                // On a busy machine a server may respond too late for the first check.
                Ok(_) => println!("again"),
            }
        }
    })
    .await;
    assert_eq!(error.kind(), ErrorKind::InvalidConfig, "{error}");
    assert_names_both(&error, servers);
}

async fn assert_rejected(a: &str, b: &str) {
    assert_url_rejected(&format!("zk://{a},{b}?ttl=40s"), [a, b]).await;
    assert_url_rejected(&format!("zk://{b},{a}?ttl=40s"), [a, b]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_ensembles_in_one_url_are_refused_in_either_order() {
    let one = single().await;
    let other = Zk::single().await.unwrap();
    assert_rejected(&one.authority(), &other.authority()).await;
}

/// The second server starts from a copy of the first server's data. It has the same elections, and knows the
/// sessions that existed when the copy was made.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_on_a_restored_volume_is_another_ensemble() {
    let one = single().await;
    let other = Zk::single().await.unwrap();
    let coordinator = connect(&one.authority(), 40_000).await;
    let leader = campaign(&elector(&coordinator, "restored"), "a").await;
    other.kill(0).unwrap();
    let [from, to] = [&one, &other].map(|zk| zk.folder().join("n0/data/version-2"));
    fs::remove_dir_all(&to).unwrap();
    fs::create_dir(&to).unwrap();
    for file in fs::read_dir(from).unwrap() {
        let file = file.unwrap();
        fs::copy(file.path(), to.join(file.file_name())).unwrap();
    }
    other.restart(0).await.unwrap();
    assert_rejected(&one.authority(), &other.authority()).await;
    leader.check().unwrap();
}

/// Each coordinator starts while the other's server is paused, so neither sees the conflict at first.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leaders_of_two_ensembles_in_one_url_stop_when_both_can_be_reached() {
    let one = single().await;
    let zks = [one, Zk::single().await.unwrap()];
    let servers = zks.each_ref().map(|zk| zk.authority());
    let names = servers.each_ref().map(String::as_str);
    let mut leaders = Vec::new();
    for (up, down) in [(0, 1), (1, 0)] {
        zks[up].resume(0).unwrap();
        zks[down].pause(0).unwrap();
        // The client picks a server at random, and gives up on the paused one after a quarter of the TTL. That must
        // be within the connect timeout, or connecting would depend on luck.
        let url = format!("zk://{},{}?ttl=20s&timeout=7s", servers[up], servers[down]);
        let coordinator = open(&url).await;
        let elector = elector(&coordinator, "split");
        let leader = campaign(&elector, "a").await;
        let events = elector.observe();
        leaders.push((elector, leader, events));
    }
    zks[0].resume(0).unwrap();
    for (_, leader, events) in &mut leaders {
        within("the loss", leader.ended()).await;
        let error = end(events).await;
        assert!(error.is_retryable(), "the servers may be fixed: {error}");
        assert_names_both(&error, names);
    }
    // Neither coordinator is elected again, even when only one server is reachable.
    zks[1].pause(0).unwrap();
    let began = Instant::now();
    let campaigns = leaders.iter().map(async |(elector, ..)| {
        loop {
            let error = elector.campaign(candidate("a")).await.expect_err("SAFETY BROKEN: it leads again");
            assert!(error.is_retryable(), "{error}");
            if began.elapsed() > Duration::from_secs(12) && error.to_string().contains("not one ensemble") {
                return error;
            }
        }
    });
    for error in within("the reason", join_all(campaigns)).await {
        assert_names_both(&error, names);
    }
}

/// A server that has left its ensemble still knows the sessions from before it left, so their owners could
/// keep leading on that server.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_on_a_server_that_left_its_ensemble_steps_down() {
    let zk = start_with(ZkOptions::new().nodes(3)).await;
    let coordinator = open(&format!("zk://{}?ttl=40s&timeout=4s", zk.authority())).await;
    let elector = elector(&coordinator, "left");
    let leader = campaign(&elector, "a").await;
    // Pick neither the client's server nor the ensemble's leader: the client would reconnect and check all
    // servers again.
    let session = records(&zk.admin().await.unwrap(), "left", 1).await[0].session;
    let session = format!("sid=0x{session:x},");
    let first = zk.leader().await.unwrap();
    let mut leaves = (first + 1) % 3;
    if zk.four_letter_word(leaves, "cons").await.unwrap().contains(&session) {
        leaves = (first + 2) % 3;
    }
    // Restart that server in standalone mode, as if its configuration had been lost.
    zk.kill(leaves).unwrap();
    let file = zk.folder().join(format!("n{leaves}/zoo.cfg"));
    let configuration = fs::read_to_string(&file).unwrap();
    let alone: Vec<&str> = configuration.lines().filter(|line| !line.starts_with("server.")).collect();
    fs::write(&file, alone.join("\n")).unwrap();
    zk.restart(leaves).await.unwrap();
    // Advance the standalone server's zxid, because a server rejects clients that have seen a higher zxid.
    let writer = Client::connect(&zk.endpoints()[leaves]).await.unwrap();
    for i in 0..50 {
        let mode = CreateMode::Persistent.with_acls(Acls::anyone_all());
        writer.create(&format!("/more-{i}"), b"", &mode).await.unwrap();
    }
    let others = [(leaves + 1) % 3, (leaves + 2) % 3];
    for other in others {
        zk.kill(other).unwrap();
    }
    drop(campaign(&crate::common::elector(&coordinator, "moved"), "a").await);
    leader.check().unwrap();
    for other in others {
        zk.restart_unready(other).unwrap();
    }
    within("the loss", leader.ended()).await;
    let error = end(&mut elector.observe()).await;
    assert!(error.to_string().contains("not one ensemble"), "{error}");
}
