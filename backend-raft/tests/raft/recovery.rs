//! Forming a group, and recovering from crashes, pauses, slow links, a lost quorum and lost disks.

use std::time::Duration;

use crate::common::admin::admin;
use crate::common::{
    Cluster, TTL, WithTtl, candidate, config_of, copy_data, elect, eventually, next_leader, soon, win,
};

use election_conformance::assert_safe;
use election_core::clock::Instant;
use election_core::{Checkpoint, Coordinator};
use testkit::proxy::Direction;

/// Replicating these campaigns takes a second, and a single batch takes longer than an election timeout.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_values_pass_slow_links_between_the_members() {
    let mut cluster = Cluster::prepare("profile=fast");
    let (members, _links) = cluster.throttle(1024 * 1024).await;
    cluster.form();
    let config = config_of(members).with_profile(election_raft::Profile::Wan).with_ttl(TTL);
    let client = soon("a client", Coordinator::connect(config)).await.unwrap();
    let campaigns = (0..16).map(|election| {
        let elector = client.elector(&format!("e-{election}")).unwrap();
        let candidate = candidate("c").with_value(vec![7; 64 * 1024]).unwrap();
        async move { elect(&*elector, candidate).await }
    });
    let won = futures::future::join_all(campaigns).await;
    won.iter().try_for_each(|leadership| leadership.check().map(drop)).unwrap();
}

/// Sending a full batch takes longer than the read timeout of a connection.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_catches_up_over_a_link_of_less_than_a_megabit() {
    let mut cluster = Cluster::prepare("profile=wan");
    let (members, links) = cluster.throttle(0).await;
    cluster.form();
    let follower = cluster.follower();
    cluster.kill(follower);
    let config = config_of(members).with_profile(election_raft::Profile::Wan).with_ttl(TTL);
    let client = soon("a client", Coordinator::connect(config)).await.unwrap();
    for _ in 0..10 {
        let candidate = candidate("c").with_value(vec![7; 64 * 1024]).unwrap();
        elect(&*client.elector("e").unwrap(), candidate).await.resign().await.unwrap();
    }
    links[follower as usize - 1].throttle(Direction::ToServer, 90_000);
    cluster.start_node(follower);
    let admin = admin(&cluster).await;
    eventually("the member to catch up", async || admin.status().await.is_ready(follower).then_some(()))
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_a_crash_of_everything_the_state_is_recovered_from_disk() {
    let mut cluster = Cluster::start("profile=wan");
    let client = cluster.client(4 * TTL).await;
    let leadership = win(&client, "e").await;
    let token = leadership.token();
    (1..=3).for_each(|id| cluster.kill(id));
    (1..=3).for_each(|id| cluster.start_node(id));
    (1..=3).for_each(|id| assert!(cluster.node(id).ready() > 0));
    // The leader's record was recovered from disk. A new candidate waits behind that record, and then gets a
    // higher token.
    let other = cluster.client(TTL).await;
    let mut events = other.elector("e").unwrap().observe();
    assert_eq!(next_leader(&mut events).await.token, token);
    drop(leadership);
    let next = win(&other, "e").await;
    assert_safe!(next.token() > token, "tokens out of order");
}

/// Follows "Backup and restore" in the README.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_group_keeps_its_checkpoints_and_issues_higher_tokens() {
    let mut cluster = Cluster::start("profile=wan");
    let backups = cluster.dir.path().join("backup");
    let backup = |id: u64| backups.join(id.to_string());
    let client = cluster.client(TTL).await;
    let leadership = win(&client, "e").await;
    leadership.save_checkpoint("before the backup").await.unwrap();
    let backed_up = Checkpoint::new("before the backup", leadership.token());

    for id in [3, 2, 1] {
        assert!(cluster.terminate(id).success());
        copy_data(&cluster.data(id), &backup(id));
        cluster.restart(id);
        // The group keeps working, so every copy has a different log.
        win(&client, "other").await.resign().await.unwrap();
    }
    leadership.check().unwrap();
    leadership.resign().await.unwrap();

    // Without a higher epoch, the restored group would issue the tokens of these campaigns again.
    for _ in 0..20 {
        win(&client, "e").await.resign().await.unwrap();
    }
    let last = win(&client, "e").await;
    last.save_checkpoint("after the backup").await.unwrap();
    let highest = last.token();

    (1..=3).for_each(|id| cluster.kill(id));
    soon("the old leadership to end", last.ended()).await;
    drop(last);
    drop(client);
    for id in 1..=3 {
        std::fs::remove_dir_all(cluster.data(id)).unwrap();
        copy_data(&backup(id), &cluster.data(id));
    }
    cluster.add_parameter("epoch=1");
    cluster.start_node(1);
    cluster.restart(2);
    cluster.restart(3);

    // The backup contains the first leader's session, which has to expire before this campaign can win.
    let client = cluster.client(TTL).await;
    let next = win(&client, "e").await;
    assert_safe!(next.token() > highest, "tokens out of order");
    assert_eq!(next.token().get() >> 44, 1, "the README reads the epoch from these bits");
    let loaded = next.load_checkpoint().await.unwrap();
    assert_eq!(loaded.with_epoch_age(Duration::ZERO), backed_up.stale_if(true));
    next.save_checkpoint("after the restore").await.unwrap();
    let saved = Checkpoint::new("after the restore", next.token());
    next.resign().await.unwrap();

    // With member 1 down, the quorum needs member 3, which was restored from the oldest copy.
    assert!(cluster.terminate(1).success());
    let successor = win(&client, "e").await;
    assert_eq!(
        successor.load_checkpoint().await.unwrap(),
        saved,
        "SAFETY BROKEN: an acknowledged save was lost"
    );
}

/// A restarted member remembers the last Raft leader from its disk. That alone must not make it ready.
#[test]
fn a_member_that_comes_back_alone_is_not_ready() {
    let mut cluster = Cluster::start("profile=wan");
    let leader = cluster.raft_leader();
    let others = [1, 2, 3].into_iter().filter(|id| *id != leader).collect::<Vec<_>>();
    (1..=3).for_each(|id| cluster.kill(id));
    cluster.start_node(others[0]);
    assert!(!cluster.node(others[0]).is_ready_within(Duration::from_secs(3)));
    cluster.start_node(others[1]);
    others.iter().for_each(|id| assert_ne!(cluster.node(*id).ready(), leader));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_clean_stop_of_the_raft_leader_costs_no_leadership() {
    let mut cluster = Cluster::start("profile=wan");
    let client = cluster.client(TTL).await;
    let leadership = win(&client, "e").await;
    for _ in 0..3 {
        let raft_leader = cluster.raft_leader();
        assert!(cluster.terminate(raft_leader).success());
        cluster.restart(raft_leader);
        leadership.check().unwrap();
    }
    tokio::time::sleep(TTL + TTL / 4).await;
    leadership.check().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshots_keep_the_disk_bounded_and_bring_a_late_node_up() {
    let mut cluster = Cluster::start("profile=wan&snapshot_every=200&keep_entries=20");
    let client = cluster.client(TTL).await;
    let late = cluster.follower();
    cycles(&client, 100).await;
    cluster.kill(late);
    cycles(&client, 1000).await;
    let size = |cluster: &Cluster, id| -> u64 {
        let entries = std::fs::read_dir(cluster.data(id)).unwrap();
        // A temporary file may be renamed meanwhile.
        entries.filter_map(|entry| Some(entry.unwrap().metadata().ok()?.len())).sum()
    };
    let leader = cluster.raft_leader();
    cycles(&client, 1000).await;
    // An uncompacted log would hold over two thousand values of 1 KiB.
    let kept = size(&cluster, leader);
    assert!(kept < 2 * 1024 * 1024, "{kept} bytes");
    let held = win(&client, "held").await;
    cluster.restart(late);
    // With another member down, the quorum needs the late member, which can only have caught up from a
    // snapshot.
    let other = (1..=3).find(|id| *id != cluster.raft_leader() && *id != late).unwrap();
    cluster.kill(other);
    let next = win(&client, "next").await;
    assert_safe!(next.token() > held.token(), "tokens out of order");
    held.check().unwrap();
    assert!(cluster.data(late).join("snapshot").exists());
}

/// Wins and resigns `count` times, with a value that dominates the size of the log.
async fn cycles(client: &Coordinator, count: usize) {
    let tasks: Vec<_> = (0..10)
        .map(|i| {
            let elector = client.elector(&format!("cycle-{i}")).unwrap();
            tokio::spawn(async move {
                for _ in 0..count / 10 {
                    let candidate = candidate("c").with_value(vec![7; 1024]).unwrap();
                    let leadership = elector.campaign(candidate).await.unwrap();
                    leadership.resign().await.unwrap();
                }
            })
        })
        .collect();
    for task in tasks {
        soon("some cycles", task).await.unwrap();
    }
}

#[test]
fn a_group_is_formed_once_all_its_members_are_up_in_any_order_and_by_repeated_starts() {
    let mut cluster = Cluster::prepare("profile=fast");
    cluster.start_node(3);
    std::thread::sleep(Duration::from_millis(200));
    cluster.kill(3);
    cluster.start_node(3);
    cluster.start_node(1);
    // A majority with empty disks is not enough: the missing member may be the only one that has data.
    assert!(!cluster.node(1).is_ready_within(Duration::from_secs(3)));
    cluster.start_node(2);
    (1..=3).for_each(|id| assert!(cluster.node(id).ready() > 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_and_unresponsive_members_are_logged() {
    let mut cluster = Cluster::prepare("profile=wan");
    cluster.start_node(1);
    cluster.logs_somewhere("to bootstrap the group, which needs all listed members (missing: 2, 3)").await;
    [2, 3].into_iter().for_each(|id| cluster.start_node(id));
    assert!([1, 2, 3].map(|id| cluster.node(id).ready()).into_iter().all(|leader| leader > 0));
    let follower = cluster.follower();
    cluster.kill(follower);
    cluster.logs_somewhere("a member is not responding to the Raft leader").await;
    cluster.logs_somewhere(&format!("cannot connect to a member node={follower}")).await;
    cluster.start_node(follower);
    cluster.logs_somewhere("a member is responding to the Raft leader again").await;
    cluster.logs_somewhere(&format!("a member is reachable again node={follower}")).await;
    // The members' log filter allows openraft's warnings, so if none appear, the library has suppressed them.
    assert!((1..=3).all(|id| !cluster.node(id).log().contains("WARN openraft")));
}

/// An isolated Raft leader still reaches its clients, but must not confirm their renewals.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_raft_leader_without_a_quorum_renews_nobody() {
    let mut cluster = Cluster::start("profile=fast");
    let ttl = Duration::from_secs(2);
    let client = cluster.client(ttl).await;
    let leadership = win(&client, "alone").await;
    leadership.check().unwrap();
    let raft_leader = cluster.raft_leader();
    (1..=3).filter(|id| *id != raft_leader).for_each(|id| cluster.pause(id));
    let paused = Instant::now();
    let mut until = paused;
    soon("the loss", async {
        while let Ok(valid_until) = leadership.valid_until() {
            until = valid_until;
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await;
    // The deadline never moved after the pause.
    assert_safe!(until <= paused + ttl, "renewed without a quorum");
    (1..=3).filter(|id| *id != raft_leader).for_each(|id| cluster.resume(id));
    win(&client, "alone").await.check().unwrap();
}
