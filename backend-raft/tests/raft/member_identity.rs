//! Member ids, data directories and member lists: which processes a group refuses.

use std::time::Duration;

use crate::cli::says;
use crate::common::admin::{admin, fails, wait_for_role, wait_until_serving};
use crate::common::{Cluster, PATIENCE, TTL, assert_error, copy_data, elapsed, soon, win, win_at_once};

use election_core::clock::Instant;
use election_core::{Coordinator, ErrorKind};
use election_raft::Role;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_disk_comes_back_under_a_new_id_only_and_no_id_is_used_twice() {
    let mut cluster = Cluster::start("profile=wan&snapshot_every=30&keep_entries=2");
    let admin = admin(&cluster).await;
    let first = cluster.members.clone();
    cluster.join(4, "join=yes");
    wait_for_role(&admin, 4, Some(Role::Voter)).await;

    // A member loses its disk, and contacts only node 4, which has never been connected to it.
    let lost = cluster.follower();
    cluster.kill(lost);
    let four = admin.status().await.members.into_iter().find(|member| member.id == 4).unwrap().address;
    let address = &first[lost as usize - 1];
    let empty = cluster.dir.path().join("empty");
    let url = format!("raft://{lost}@{address},4@{four}?node={lost}&data={}&profile=wan", empty.display());
    for url in [url.clone(), format!("{url}&join=yes")] {
        fails(&cluster, &url, "seen before with another data directory");
    }

    // Under a new id, and at its old address, the node can join and replace its former id.
    let url_of_five = format!(
        "raft://4@{four},5@{address}?node=5&data={}&profile=wan&join=yes&replaces={lost}",
        cluster.data(5).display()
    );
    let mut five = cluster.start_url(&url_of_five, "node-5.log");
    five.ready();
    wait_for_role(&admin, 5, Some(Role::Voter)).await;
    wait_for_role(&admin, lost, None).await;

    // Removed ids stay used after the log is compacted, and after restarts.
    let client = cluster.client(TTL).await;
    for _ in 0..200 {
        win_at_once(&client, "e", "c").await.resign().await.unwrap();
    }
    cluster.join(6, "join=yes");
    wait_for_role(&admin, 6, Some(Role::Voter)).await;
    assert!(
        cluster.data(6).join("snapshot").exists(),
        "node 6 caught up from the log, so snapshots were not tested"
    );
    for round in 0..2 {
        let free = cluster.free_address();
        let url = format!(
            "raft://4@{four},{lost}@{free}?node={lost}&data={}&profile=wan&join=yes",
            cluster.dir.path().join(format!("again-{round}")).display()
        );
        fails(&cluster, &url, &format!("the id {lost} belonged to a member that was removed"));
        let survivors: Vec<u64> = cluster.running();
        survivors.iter().for_each(|id| cluster.kill(*id));
        // Restart node 5 too. Otherwise it would become the Raft leader and answer from its in-memory state.
        five.kill();
        five = cluster.start_url(&url_of_five, &format!("node-5-{round}.log"));
        survivors.iter().for_each(|id| cluster.start_node(*id));
        survivors.iter().for_each(|id| assert!(cluster.node(*id).ready() > 0));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_membership_changes_are_refused_with_advice() {
    let mut cluster = Cluster::start("profile=wan");
    let admin = admin(&cluster).await;
    let list = cluster.members.join(",");
    let (free, alone) = (cluster.free_address(), cluster.free_address());
    let url = |id: u64, rest: &str| {
        format!(
            "raft://{list},{id}@{free}?node={id}&data={}&profile=wan&{rest}",
            tempfile::tempdir_in(cluster.dir.path()).unwrap().keep().display()
        )
    };
    fails(&cluster, &url(4, "join=yes&cluster=other"), "belongs to cluster \"election\", not \"other\"");
    fails(&cluster, &url(4, ""), "node 4 is not a member of the");
    fails(&cluster, &url(4, "join=yes&replaces=9"), "cannot replace node 9, which is not a member");

    // A node with the data of another group.
    let data = cluster.dir.path().join("alone");
    let rest = format!("node=5&data={}&profile=wan", data.display());
    let mut own = cluster.start_url(&format!("raft://5@{alone}?{rest}"), "alone.log");
    own.ready();
    let error = soon("refused", admin.add_member(5, &alone, None)).await.unwrap_err();
    assert_error(&error, ErrorKind::InvalidConfig, "an empty data directory");
    own.kill();
    // Either the node's own data or the group reveals the conflict.
    let url = format!("raft://{list},5@{alone}?{rest}&join=yes");
    fails(&cluster, &url, "an empty data directory");

    // Try to add a node at an address where nothing listens, and then at another member's address.
    let error = soon("refused", admin.add_member(6, &alone, None)).await.unwrap_err();
    assert_error(&error, ErrorKind::Unavailable, "node 6 is not responding at");
    let taken = cluster.members[0].clone();
    let error = soon("refused", admin.add_member(6, &taken, None)).await.unwrap_err();
    assert!(error.to_string().contains("the address of node 1:"), "{error}");

    // Only one membership change may run at a time. Pause the new node to keep this change in progress.
    let address = cluster.join(7, "join=wait");
    wait_until_serving(&address).await;
    cluster.pause(7);
    let adding = tokio::spawn({
        let admin = admin.clone();
        async move { admin.add_member(7, &address, None).await }
    });
    cluster.logs_somewhere("membership change requested change=Add { node: 7,").await;
    let leader = cluster.raft_leader();
    let follower = (1..=3).find(|id| *id != leader).unwrap();
    let known = cluster.members[follower as usize - 1].clone();
    let error = soon("refused", admin.add_member(follower, &known, None)).await.unwrap_err();
    assert_error(&error, ErrorKind::Unavailable, "change is in progress (node 7 is being added)");
    cluster.resume(7);
    soon("added", adding).await.unwrap().unwrap();
    soon("removed", admin.remove_member(7, false)).await.unwrap();
    cluster.ended(7);

    // A removal is refused if the running members would no longer be a majority.
    let dead = (1..=3).find(|id| *id != leader && *id != follower).unwrap();
    // A member counts as up until the Raft leader logs that it is not responding.
    let report = format!("a member is not responding to the Raft leader node={dead}");
    let reports = cluster.count(&report);
    cluster.kill(dead);
    cluster.logs_more(&report, reports).await;
    let error = soon("refused", admin.remove_member(follower, false)).await.unwrap_err();
    assert!(error.to_string().contains("which is not a majority"), "{error}");
    let left = soon("removed", admin.remove_member(dead, false)).await.unwrap();
    assert_eq!(left.len(), 2);
}

#[test]
fn two_lists_that_share_a_member_form_no_group_and_say_so() {
    let mut cluster = Cluster::prepare("profile=wan");
    cluster.start_node(1);
    let others = cluster.free_addresses(2);
    let list = format!("{},{},{}", cluster.members[0], others[0], others[1]);
    let url = format!("raft://{list}?node=2&data={}&profile=wan", cluster.dir.path().join("b").display());
    while std::net::TcpStream::connect(&cluster.members[0]).is_err() {
        std::thread::sleep(Duration::from_millis(5));
    }
    fails(&cluster, &url, "was started with a different member list");
    [2, 3].into_iter().for_each(|id| cluster.start_node(id));
    cluster.node(2).ready();
    // Once the group exists, the id belongs to another address.
    fails(&cluster, &url, "same list on all members");
}

/// If the second process were accepted, both processes would hold the same member's vote and log, so each
/// could be elected in the same term with the third member's vote. Each round pauses both processes at a
/// different moment, and kills the Raft leader during the pause.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_process_on_a_copy_of_a_data_directory_is_refused() {
    let mut cluster = Cluster::start("profile=fast");
    let client = cluster.client(TTL).await;
    for round in 0..8 {
        let leader = cluster.raft_leader();
        let copied = if leader == 1 { 2 } else { 1 };
        let copy = cluster.dir.path().join(format!("copy-{round}"));
        cluster.terminate(copied);
        copy_data(&cluster.data(copied), &copy);
        cluster.restart(copied);

        let url = format!("{}&listen={}", cluster.url(copied, &copy), cluster.free_address());
        let mut second = cluster.start_url(&url, &format!("copy-{round}.log"));
        // Across the rounds, the pause ranges from before the second process sends its first message to after
        // it has been refused.
        tokio::time::sleep(Duration::from_millis(25) * round).await;
        let paused = second.pause();
        cluster.pause(copied);
        cluster.kill(leader);
        assert_eq!(second.resume(), paused);
        cluster.resume(copied);
        win(&client, "e").await.check().unwrap();
        cluster.restart(leader);
        assert!(!second.wait().success());
        let log = second.log();
        assert!(log.contains(&format!("another process runs as node {copied}, at ")), "{log}");
        assert!(!log.contains("this node is the Raft leader"), "{log}");
    }
}

/// A member that is restored from an older copy has lost entries and votes that it had acknowledged.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_older_copy_of_a_data_directory_is_refused_permanently() {
    let mut cluster = Cluster::start("profile=wan");
    let client = cluster.client(TTL).await;
    let restored = cluster.follower();
    let older = cluster.dir.path().join("older");
    cluster.terminate(restored);
    copy_data(&cluster.data(restored), &older);
    cluster.restart(restored);
    for _ in 0..10 {
        win(&client, "e").await.resign().await.unwrap();
    }
    cluster.terminate(restored);
    std::fs::remove_dir_all(cluster.data(restored)).unwrap();
    copy_data(&older, &cluster.data(restored));

    cluster.start_node(restored);
    let log = cluster.exits_with(restored, &format!("node {restored} has lost data"));
    assert!(log.contains(&format!("replaces={restored}")), "{log}");
    // The group is not affected.
    win(&client, "e").await.check().unwrap();

    // The restored node has recorded the refusal on disk, so it fails to start even when the others are down.
    cluster.running().into_iter().for_each(|id| cluster.kill(id));
    cluster.start_node(restored);
    cluster.exits_with(restored, "acknowledged commits are missing in the data directory");
}

/// Every member has been restarted, so none of them refuses the member that was restored from an older copy.
/// The restored member and the lagging member elect a Raft leader, whose log diverges from the third member's
/// log. The new history is shorter than the old history in the first round, and longer in the second.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_stops_under_a_leader_with_another_history() {
    for new_campaigns in [0, 20] {
        let mut cluster = Cluster::start("profile=default");
        let campaign = async |cluster: &Cluster, times| {
            let client = cluster.client(TTL).await;
            for _ in 0..times {
                win(&client, "e").await.resign().await.unwrap();
            }
            client.close().await.unwrap();
        };
        let ahead = cluster.raft_leader();
        let [restored, lagging] = [ahead % 3 + 1, (ahead + 1) % 3 + 1];
        let older = cluster.dir.path().join("older");
        cluster.terminate(restored);
        copy_data(&cluster.data(restored), &older);
        cluster.restart(restored);
        cluster.kill(lagging);
        campaign(&cluster, 6).await;
        cluster.kill(restored);
        cluster.kill(ahead);
        std::fs::remove_dir_all(cluster.data(restored)).unwrap();
        copy_data(&older, &cluster.data(restored));
        cluster.start_node(lagging);
        cluster.restart(restored);
        campaign(&cluster, new_campaigns).await;
        let url = format!("raft://{}", cluster.members.join(","));
        says(0, &["status", &url]);

        cluster.start_node(ahead);
        cluster.exits_with(ahead, "the group has lost committed entries");
        let status = says(3, &["status", &url]);
        assert!(status.contains(&format!("node {ahead} has stopped because it has committed")), "{status}");

        // The member remembers the divergence, so it fails to start even when no Raft leader is running.
        cluster.running().into_iter().for_each(|id| cluster.kill(id));
        fails(&cluster, &cluster.url(ahead, &cluster.data(ahead)), "a higher `epoch`");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_of_another_cluster_is_refused_at_once() {
    let cluster = Cluster::start("profile=wan&cluster=right");
    let mut config = cluster.client_config();
    config.cluster = "wrong".into();
    config.session.timeout = PATIENCE;
    let started = Instant::now();
    let error = Coordinator::connect(config).await.unwrap_err();
    assert_error(&error, ErrorKind::InvalidConfig, "belongs to cluster \"right\", not \"wrong\"");
    assert!(elapsed(started) < PATIENCE / 2, "TIMING");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_lists_the_members_in_another_order_is_refused() {
    let cluster = Cluster::start("profile=wan");
    let mut config = cluster.client_config();
    config.servers.reverse();
    config.servers.swap(0, 1);
    let error = Coordinator::connect(config).await.unwrap_err();
    assert!(error.to_string().contains("list the members in the same order"), "{error}");
}

#[test]
fn a_data_directory_of_another_node_or_cluster_ends_the_process_with_its_own_error() {
    let mut cluster = Cluster::start("profile=wan");
    cluster.terminate(1);
    let url = cluster.url(1, &cluster.data(2));
    fails(&cluster, &url, "in use by another process");
    cluster.terminate(2);
    fails(&cluster, &url, "belongs to node 2, not 1");
    let url = format!("{}&cluster=other", cluster.url(2, &cluster.data(2)));
    fails(&cluster, &url, "belongs to cluster \"election\", not \"other\"");
}

#[test]
fn a_wiped_node_and_a_second_node_of_one_id_are_refused() {
    let mut cluster = Cluster::start("profile=wan");
    // A wiped node has the same id, but an empty data directory.
    cluster.terminate(3);
    let empty = cluster.dir.path().join("empty");
    fails(&cluster, &cluster.url(3, &empty), "seen before with another data directory");
    // A duplicate id: the real node 3 is running, and a second process with its id listens on another
    // address.
    cluster.restart(3);
    let elsewhere = cluster.free_address();
    let url = format!("{}&listen={elsewhere}", cluster.url(3, &cluster.dir.path().join("twin")));
    fails(&cluster, &url, "seen before with another data directory");
}
