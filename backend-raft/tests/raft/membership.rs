//! Membership changes while the group serves elections.

use std::time::Duration;

use crate::common::admin::{admin, remove_member, wait_for_role, wait_until_idle, wait_until_serving};
use crate::common::workloads::{Contenders, MonitoredLeadership};
use crate::common::{
    Cluster, TTL, WithTtl, assert_error, candidate, config_of, eventually, is_raft_leader, soon, win,
    win_at_once,
};

use election_conformance::assert_safe;
use election_core::{Coordinator, ErrorKind, LeaderEvent};
use election_raft::Raft;
use election_raft::{Config, Role};
use futures::StreamExt;
use testkit::proxy::{Direction, Proxy};

fn ids(members: &[(u64, String)]) -> Vec<u64> {
    members.iter().map(|(id, _)| *id).collect()
}

/// The leader's view of the learner is a round trip old, so under load the learner never appears fully caught
/// up.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_distant_learner_is_promoted_under_write_load() {
    let mut cluster = Cluster::start("profile=wan");
    let client = cluster.client(TTL).await;
    let busy: Vec<_> = (0..64)
        .map(|i| {
            let elector = client.elector(&format!("busy-{i}")).unwrap();
            tokio::spawn(async move {
                loop {
                    if let Ok(leadership) = elector.campaign(candidate("c")).await {
                        leadership.resign().await.ok();
                    }
                }
            })
        })
        .collect();
    let own = cluster.free_address();
    let link = Proxy::to(&own).await.unwrap();
    for way in [Direction::ToServer, Direction::ToClient] {
        link.delay(way, Duration::from_millis(50));
    }
    let members = cluster.members.join(",");
    let url = format!(
        "raft://{members},4@{}?node=4&data={}&profile=wan&join=yes&listen={own}",
        link.endpoint(),
        cluster.data(4).display()
    );
    let _four = cluster.start_url(&url, "node-4.log");
    wait_for_role(&admin(&cluster).await, 4, Some(Role::Voter)).await;
    busy.iter().for_each(tokio::task::JoinHandle::abort);
}

/// Adds, replaces and removes followers. No leadership is lost.
async fn change_members_under_load(mut cluster: Cluster) {
    let admin = admin(&cluster).await;
    let monitored = MonitoredLeadership::lead(&cluster, cluster.client(TTL).await).await;
    let contenders = Contenders::begin(&cluster).await;
    contenders.wait_for_progress().await;
    let leader = cluster.raft_leader();
    let followers: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    let (one, other) = (followers[0], followers[1]);

    // Add a node with `join=yes`.
    cluster.join(4, "join=yes");
    wait_for_role(&admin, 4, Some(Role::Voter)).await;
    cluster.node(leader).logs("membership change completed").await;
    let log = cluster.node(leader).log();
    let when = |text| log.find(text).unwrap_or_else(|| panic!("no {text:?} in\n{log}"));
    assert!(when("added a learner") < when("membership change completed"), "{log}");
    contenders.wait_for_progress().await;

    // An administrator replaces a member with a waiting node. Repeating the request is harmless.
    let address = cluster.join(5, "join=wait");
    wait_until_serving(&address).await;
    let replaced = soon("replaced", admin.add_member(5, &address, Some(one)));
    let replaced = replaced.await.unwrap();
    let again = soon("replaced again", admin.add_member(5, &address, Some(one))).await.unwrap();
    assert_eq!((ids(&replaced).len(), ids(&replaced).contains(&one)), (4, false), "{replaced:?}");
    assert_eq!(replaced, again);
    let log = cluster.exits_with(one, "this node was removed from the group");
    assert!(log.contains("let it join as node 6 with an empty data directory"), "{log}");
    contenders.wait_for_progress().await;

    // Remove a member twice, and then an id that was never a member.
    let removed = soon("removed", admin.remove_member(other, false)).await.unwrap();
    assert_eq!(removed, soon("removed again", admin.remove_member(other, false)).await.unwrap());
    let mut left = vec![4, 5, leader];
    left.sort_unstable();
    assert_eq!(ids(&removed), left);
    assert!(!cluster.ended(other).0);
    let error = soon("refused", admin.remove_member(77, false)).await.unwrap_err();
    assert_error(&error, ErrorKind::InvalidConfig, "node 77 was never a member: the members are");

    // A removed member that restarts with its data exits with the reason.
    cluster.start_node(one);
    cluster.exits_with(one, "was removed from the group");
    contenders.end().await;
    monitored.assert_held(&cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_is_added_replaced_and_removed_and_no_leadership_is_lost() {
    change_members_under_load(Cluster::start("profile=wan")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_change_over_tls_and_a_client_may_not_change_them() {
    let cluster = Cluster::start_secure("profile=wan");
    let client = cluster.client_config().admin().await.unwrap();
    for error in [
        soon("refused", client.remove_member(1, true)).await.unwrap_err(),
        soon("refused", client.add_member(4, "127.0.0.1:1", None)).await.unwrap_err(),
    ] {
        assert_eq!(error.kind(), ErrorKind::PermissionDenied, "{error}");
    }
    change_members_under_load(cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_members_are_replaced_one_by_one_and_a_client_with_the_first_list_follows() {
    let mut cluster = Cluster::start("profile=wan");
    let admin = admin(&cluster).await;
    let client = cluster.client(TTL).await;
    let leadership = win_at_once(&client, "e", "c").await;
    for (old, new) in [(1, 4), (2, 5), (3, 6)] {
        // If `old` is the Raft leader, it transfers the leadership first.
        cluster.join(new, &format!("join=yes&replaces={old}"));
        wait_for_role(&admin, new, Some(Role::Voter)).await;
        wait_for_role(&admin, old, None).await;
        cluster.exits_with(old, "this node was removed from the group");
        leadership.check().unwrap();
        if old == 2 {
            // A client whose list names one member that is still there finds the others.
            let list = format!("3@{}", cluster.members[2]);
            let config = config_of([list]).with_profile(election_raft::Profile::Wan).with_ttl(TTL);
            let late = soon("a client", Coordinator::connect(config)).await.unwrap();
            win_at_once(&late, "late", "l").await.check().unwrap();
        }
    }
    // Wait for longer than the TTL. The session survives only if it is renewed through members that are not
    // in the client's list.
    tokio::time::sleep(TTL + TTL / 4).await;
    leadership.check().unwrap();

    // Restart the new members. Each one's member list names only itself and members that have been removed.
    [4, 5, 6].into_iter().for_each(|id| cluster.kill(id));
    [4, 5, 6].into_iter().for_each(|id| cluster.start_node(id));
    [4, 5, 6].into_iter().for_each(|id| assert!([4, 5, 6].contains(&cluster.node(id).ready())));
    let again = win(&client, "again");
    assert_safe!(again.await.token() > leadership.token(), "tokens out of order");

    // The three removed initial members still have their data, and would form a quorum of the membership that
    // they remember.
    (1..=3).for_each(|id| cluster.start_node(id));
    for id in [1, 2, 3] {
        cluster.exits_with(id, "removed from the group, according to node");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_dies_in_the_middle_of_a_change_leaves_it_to_the_next() {
    let mut cluster = Cluster::start("profile=wan");
    // New nodes must list each other, because eventually none of the initial members is left.
    cluster.lists_newcomers = true;
    let admin = admin(&cluster).await;
    // Wait until the group has recorded every member's data directory. Until then it refuses a replacement
    // while a member is down.
    wait_until_idle(&admin).await;
    let contenders = Contenders::begin(&cluster).await;
    contenders.wait_for_progress().await;
    // Kill the Raft leader at each step of a membership change. The last steps may complete before the leader
    // dies.
    for (round, when) in [
        "membership change requested",
        "enrolled a new node",
        "added a learner",
        "the learner has caught up",
        "membership change completed",
    ]
    .into_iter()
    .enumerate()
    {
        let new = 4 + round as u64;
        let leader = cluster.raft_leader();
        let seen = cluster.count(when);
        let old = *cluster.running().iter().find(|id| **id != leader).unwrap();
        cluster.join(new, &format!("join=yes&replaces={old}"));
        cluster.logs_more(when, seen).await;
        cluster.kill(leader);
        wait_for_role(&admin, new, Some(Role::Voter)).await;
        wait_for_role(&admin, old, None).await;
        cluster.ended(old);
        cluster.restart(leader);
        contenders.wait_for_progress().await;
        assert_eq!(
            admin.status().await.members.iter().filter(|member| member.role == Role::Voter).count(),
            3
        );
    }
    contenders.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn five_members_survive_the_loss_of_two() {
    let mut cluster = Cluster::start("profile=wan");
    let admin = admin(&cluster).await;
    // A long TTL: with three of five members up, a Raft election needs all three votes and can take several
    // rounds.
    let client = cluster.client(TTL * 4).await;
    let leadership = win_at_once(&client, "e", "c").await;
    // Both nodes ask to join at the same time, and are added one after the other.
    cluster.join(4, "join=yes");
    cluster.join(5, "join=yes");
    wait_for_role(&admin, 4, Some(Role::Voter)).await;
    wait_for_role(&admin, 5, Some(Role::Voter)).await;
    let leader = cluster.raft_leader();
    let other = cluster.running().into_iter().find(|id| *id != leader).unwrap();
    cluster.kill(leader);
    cluster.kill(other);
    let again = win(&client, "again");
    assert_safe!(again.await.token() > leadership.token(), "tokens out of order");
    leadership.check().unwrap();
    // Remove the two dead members.
    let up = cluster.running();
    assert_eq!(remove_member(&admin, other).await.len(), 4);
    assert_eq!(ids(&remove_member(&admin, leader).await), up);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_process_whose_member_was_removed_continues_as_a_client() {
    let mut cluster = Cluster::start("profile=wan");
    let admin = admin(&cluster).await;
    let own = format!(",4@{}?", cluster.free_address());
    let url = cluster.url(4, &cluster.data(4)).replacen('?', &own, 1) + "&join=yes";
    let config = url.parse::<Config>().unwrap().with_ttl(TTL);
    let process = soon("a member", Coordinator::connect(config)).await.unwrap();
    wait_for_role(&admin, 4, Some(Role::Voter)).await;
    let leadership = win_at_once(&process, "e", "c").await;
    remove_member(&admin, 4).await;
    let error = soon("told", process.backend::<Raft>().unwrap().member_failed()).await;
    assert!(error.to_string().contains("was removed from the group"), "{error}");
    let token = leadership.check().unwrap();
    soon("resigned", leadership.resign()).await.unwrap();
    assert_safe!(win_at_once(&process, "e", "c").await.token() > token, "tokens out of order");
    soon("closed", process.close()).await.unwrap();
}

/// All disks are lost, and the members form the group again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_formed_again_needs_a_higher_epoch_and_issues_higher_tokens() {
    let mut cluster = Cluster::start("profile=fast");
    // The first client opens its session before most of the log is written, and the second client afterwards.
    let first = cluster.client(TTL).await;
    let elector = first.elector("billing").unwrap();
    for _ in 0..100 {
        let won = soon("won", elector.campaign(candidate("first"))).await.unwrap();
        soon("resigned", won.resign()).await.unwrap();
    }
    let second = cluster.client(TTL).await;
    let led = soon("won", elector.campaign(candidate("first"))).await.unwrap();
    let mut events = second.elector("billing").unwrap().observe();
    let seen = soon("seen", events.next()).await.unwrap().unwrap();
    assert!(matches!(&seen, LeaderEvent::Elected(leader) if leader.token == led.token()), "{seen:?}");
    for id in 1..=3 {
        cluster.kill(id);
        std::fs::remove_dir_all(cluster.data(id)).unwrap();
    }
    cluster.form();
    for process in [&first, &second] {
        let error = soon("refused", async {
            loop {
                match process.elector("billing").unwrap().campaign(candidate("again")).await {
                    Ok(won) => panic!("SAFETY BROKEN: token {} after higher ones", won.token()),
                    Err(error) if error.is_retryable() => {}
                    Err(error) => return error,
                }
            }
        });
        let error = error.await.to_string();
        assert!(error.contains("went backwards") && error.contains("epoch=1"), "{error}");
    }
    // The observer must end with an error, and not report the new group's leaders as if the group were the
    // same.
    let error = soon("the end", async {
        loop {
            match events.next().await.unwrap() {
                Ok(event) => assert!(matches!(event, LeaderEvent::Disconnected { .. }), "{event:?}"),
                Err(error) => return error,
            }
        }
    });
    let error = error.await;
    assert!(error.is_retryable() && error.to_string().contains("observe again"), "{error}");
    let mut again = second.elector("billing").unwrap().observe();
    assert_eq!(soon("the new group", again.next()).await.unwrap().unwrap(), LeaderEvent::Vacant);

    // The epoch can be raised after the group was formed without it.
    (1..=3).for_each(|id| cluster.kill(id));
    cluster.add_parameter("epoch=1");
    cluster.form();
    // The first campaigns may still fail with the earlier error.
    let again = eventually("a leader", async || elector.campaign(candidate("again")).await.ok());
    assert_safe!(again.await.token() > led.token(), "tokens out of order");
}

/// Two of the three members lose their disks and are restarted repeatedly. Only the third member knows which
/// tokens have been issued, and it is paused for part of the test.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_that_lost_their_disks_form_no_second_group() {
    let mut cluster = Cluster::start("profile=fast");
    for id in [1, 2] {
        cluster.kill(id);
        std::fs::remove_dir_all(cluster.data(id)).unwrap();
    }
    let refused = |cluster: &mut Cluster| {
        for id in [1, 2] {
            cluster.exits_with(id, "must join under a new id");
        }
    };
    for _ in 0..3 {
        [1, 2].into_iter().for_each(|id| cluster.start_node(id));
        refused(&mut cluster);
    }
    cluster.pause(3);
    [1, 2].into_iter().for_each(|id| cluster.start_node(id));
    // Long enough for many Raft elections.
    tokio::time::sleep(Duration::from_secs(4)).await;
    for id in [1, 2] {
        assert_safe!(!is_raft_leader(&cluster.log_path(id)), "node {id} leads a second group");
    }
    cluster.resume(3);
    refused(&mut cluster);
}
