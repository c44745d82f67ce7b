//! Clients of a group of node processes: what they leave behind, and what they hear of.

use std::time::Duration;

use crate::common::admin::{admin, wait_until_idle};
use crate::common::workloads::raft_leader_terms;
use crate::common::{Cluster, PATIENCE, TTL, candidate, soon, win};

use election_core::clock::Instant;
use election_core::{Coordinator, ElectionName, FencingToken, Kind, LeaderEvent, Loss};
use election_raft::{CandidateRecord, Profile, RaftAdmin, RaftConfig, RaftCoordinator, RaftMember, Role};
use futures::StreamExt;
use testkit::ports::Port;
use tokio::runtime::Builder;

/// Waits until the queue is as wanted.
async fn until(
    admin: &RaftAdmin,
    election: &ElectionName,
    wanted: impl Fn(&[CandidateRecord]) -> bool,
) -> Vec<CandidateRecord> {
    soon("the queue to be as wanted", async {
        loop {
            let queue = admin.queue(election).await.unwrap();
            if wanted(&queue) {
                return queue;
            }
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dropped_campaigns_and_leaderships_leave_nothing() {
    let cluster = Cluster::start("profile=wan");
    let (client, admin) = (cluster.client(TTL).await, admin(&cluster));
    let election = ElectionName::new("e").unwrap();
    let elector = client.elector("e").unwrap();
    let held = soon("won", elector.campaign(candidate("held"))).await.unwrap();
    // Dropped at every kind of moment: before the first request is answered, and while waiting.
    for micros in [0, 1, 50, 200, 500, 1000, 2000, 5000, 20_000] {
        let campaign = elector.campaign(candidate("dropped"));
        tokio::time::timeout(Duration::from_micros(micros), campaign).await.unwrap_err();
    }
    let queue = until(&admin, &election, |queue| queue.len() == 1).await;
    assert_eq!(queue[0].token, Some(held.token()));
    // A drop needs no runtime.
    std::thread::spawn(move || drop(held)).join().unwrap();
    until(&admin, &election, <[CandidateRecord]>::is_empty).await;
}

/// Each of the two groups would have a leader. One client has first a member of one, and then of the other; the second one
/// the reverse.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_of_two_groups_in_one_list_are_refused() {
    let (a, b) = (Cluster::start("profile=wan"), Cluster::start("profile=wan"));
    let refused = async |list: [&String; 2]| {
        let config = RaftConfig::new(list).with_profile(Profile::Wan).with_ttl(TTL);
        let Err(error) = soon("refused", RaftCoordinator::connect(config)).await else {
            panic!("two leaders")
        };
        assert_eq!(error.kind(), Kind::InvalidConfig, "{error}");
        let says = error.to_string();
        assert!(list.iter().all(|member| says.contains(*member)) && says.contains("two groups"), "{says}");
    };
    tokio::join!(refused([&a.members[0], &b.members[1]]), refused([&b.members[0], &a.members[1]]));
}

/// The second group is out of reach at first.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_ends_when_the_list_turns_out_to_be_two_groups() {
    let (a, mut b) = (Cluster::start("profile=wan"), Cluster::start("profile=wan"));
    let (one, other) = (a.raft_leader(), a.raft_leader() % 3 + 1);
    b.pause(other);
    let member = |of: &Cluster, id: u64| format!("{id}@{}", of.members[id as usize - 1]);
    let list = [member(&a, one), member(&b, other)];
    let config = RaftConfig::new(list).with_profile(Profile::Wan).with_ttl(TTL);
    let client = soon("a client", RaftCoordinator::connect(config)).await.unwrap();
    let (elector, leadership) = (client.elector("e").unwrap(), win(&client, "e").await);
    let mut events = elector.observe();
    soon("an event", events.next()).await.unwrap().unwrap();
    b.resume(other);
    soon("the end of the leadership", leadership.lost()).await;
    let error = soon("refused", elector.campaign(candidate("c"))).await.unwrap_err();
    assert_eq!(error.kind(), Kind::InvalidConfig, "{error}");
    soon("the end of the observation", async { while let Some(Ok(_)) = events.next().await {} }).await;
}

/// A token is the index of the entry that granted it, so tokens count what is written.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_campaign_is_one_entry_a_resign_is_one_and_a_handover_is_the_resign() {
    let cluster = Cluster::start("profile=wan");
    let (client, admin) = (cluster.client(TTL).await, admin(&cluster));
    let election = ElectionName::new("e").unwrap();
    let elector = client.elector("e").unwrap();
    let win = async |name| soon("won", elector.campaign(candidate(name))).await.unwrap();
    // A quorum round that takes longer than a second writes an entry: a slow disk has some.
    let begun = Instant::now();
    let besides = |usual: u64| usual + Instant::now().saturating_duration_since(begun).as_secs();
    let first = win("first").await;
    let token = first.token().get();
    first.resign().await.unwrap();
    for _ in 0..100 {
        win("cycle").await.resign().await.unwrap();
    }
    let mut leader = win("leader").await;
    let written = leader.token().get() - token;
    println!("{written} entries for 100 cycles");
    assert!((202..=202 + besides(13)).contains(&written), "{written} entries for 100 cycles");

    let mut waiting = Vec::new();
    for i in 1..=20 {
        let elector = client.elector("e").unwrap();
        waiting.push(tokio::spawn(async move { elector.campaign(candidate("waits")).await }));
        until(&admin, &election, |queue| queue.len() == i + 1).await;
    }
    let first = leader.token().get();
    for waiter in waiting {
        leader.resign().await.unwrap();
        leader = soon("won", waiter).await.unwrap().unwrap();
    }
    // The campaigns were written before the first of the handovers, whose token is after them.
    let written = leader.token().get() - first;
    println!("{written} entries for 20 campaigns that wait and 20 handovers");
    assert!((40..=40 + besides(10)).contains(&written), "{written} entries for 20 handovers");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_record_that_an_administrator_removes_ends_its_leadership_or_its_campaign() {
    let cluster = Cluster::start("profile=wan");
    let (client, admin) = (cluster.client(TTL).await, admin(&cluster));
    let election = ElectionName::new("e").unwrap();
    let elector = client.elector("e").unwrap();
    let leader = soon("won", elector.campaign(candidate("leader"))).await.unwrap();
    let waiting = tokio::spawn({
        let elector = client.elector("e").unwrap();
        async move { elector.campaign(candidate("waiting")).await }
    });
    let queue = until(&admin, &election, |queue| queue.len() == 2).await;
    assert!(admin.remove(&election, &queue[1]).await.unwrap());
    let error = soon("the campaign to fail", waiting).await.unwrap().unwrap_err();
    assert_eq!(error.kind(), Kind::SessionLost, "{error}");
    let started = Instant::now();
    assert!(admin.remove(&election, &queue[0]).await.unwrap());
    assert!(!admin.remove(&election, &queue[0]).await.unwrap(), "it is gone");
    assert_eq!(soon("to be deposed", leader.lost()).await, Loss::Deposed);
    assert!(Instant::now().saturating_duration_since(started) < TTL / 2);
    assert_eq!(leader.resign().await.unwrap_err().kind(), Kind::NotLeader);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_session_that_is_ended_at_the_service_takes_its_leaderships_along_and_is_replaced() {
    let cluster = Cluster::start("profile=wan");
    let (client, admin) = (cluster.client(TTL).await, admin(&cluster));
    let elector = client.elector("e").unwrap();
    let leadership = soon("won", elector.campaign(candidate("c"))).await.unwrap();
    let session = client.session_id().unwrap();
    assert!(admin.end_session(session).await.unwrap());
    assert_eq!(soon("to be lost", leadership.lost()).await, Loss::SessionExpired);
    let again = soon("won again", elector.campaign(candidate("c"))).await.unwrap();
    assert!(again.token() > leadership.token());
    assert_ne!(client.session_id().unwrap(), session);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leadership_outlives_the_handles_it_was_won_with() {
    let cluster = Cluster::start("profile=wan");
    let leadership = {
        let client = cluster.client(TTL).await;
        let elector = client.elector("e").unwrap();
        soon("won", elector.campaign(candidate("c"))).await.unwrap()
    };
    tokio::time::sleep(TTL + TTL / 4).await;
    leadership.check().unwrap();
    soon("resigned", leadership.resign()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_raft_leader_that_hangs_delays_nobody_until_the_ttl_has_passed() {
    let mut cluster = Cluster::start("profile=wan");
    let ttl = 4 * TTL;
    let (client, other) = (cluster.client(ttl).await, cluster.client(ttl).await);
    let mut events = other.elector("e").unwrap().observe();
    let leadership = soon("won", client.elector("e").unwrap().campaign(candidate("a"))).await.unwrap();
    let waiting = tokio::spawn({
        let elector = other.elector("e").unwrap();
        async move { elector.campaign(candidate("b")).await }
    });
    let election = ElectionName::new("e").unwrap();
    until(&admin(&cluster), &election, |queue| queue.len() == 2).await;
    let hanging = cluster.raft_leader();
    cluster.pause(hanging);
    let started = Instant::now();
    soon("resigned", leadership.resign()).await.unwrap();
    let next = soon("won", waiting).await.unwrap().unwrap();
    soon("the observer to see it", async {
        loop {
            if let LeaderEvent::Elected(leader) = events.next().await.unwrap().unwrap()
                && leader.token == next.token()
            {
                break;
            }
        }
    })
    .await;
    let took = Instant::now().saturating_duration_since(started);
    assert!(took < ttl, "{took:?}");
    cluster.resume(hanging);
    next.check().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_observer_says_that_the_group_is_gone_and_goes_on_when_it_is_back() {
    let mut cluster = Cluster::start("profile=wan");
    let client = cluster.client(TTL).await;
    let mut events = client.elector("e").unwrap().observe();
    assert_eq!(soon("vacant", events.next()).await.unwrap().unwrap(), LeaderEvent::Vacant);
    (1..=3).for_each(|id| cluster.kill(id));
    let gone = soon("disconnected", events.next()).await.unwrap().unwrap();
    assert!(matches!(gone, LeaderEvent::Disconnected { .. }), "{gone:?}");
    (1..=3).for_each(|id| cluster.start_node(id));
    assert_eq!(soon("vacant again", events.next()).await.unwrap().unwrap(), LeaderEvent::Vacant);
    soon("closed", client.close()).await.unwrap();
    let error = soon("the end", events.next()).await.unwrap().unwrap_err();
    assert_eq!(error.kind(), Kind::Closed);
    assert!(events.next().await.is_none());
    assert_eq!(client.elector("e").unwrap().campaign(candidate("c")).await.unwrap_err().kind(), Kind::Closed);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_member_tells_how_it_is() {
    let mut cluster = Cluster::start("profile=wan");
    // Each of them has applied something.
    wait_until_idle(&admin(&cluster)).await;
    let leader = cluster.raft_leader();
    let dead = (1..=3).find(|id| *id != leader).unwrap();
    cluster.kill(dead);
    let status = tokio::time::timeout(PATIENCE, admin(&cluster).status()).await.unwrap();
    assert!(status.is_healthy() && status.leader == Some(leader) && status.members.len() == 3, "{status:?}");
    for member in status.members {
        assert_eq!(member.role, Role::Voter);
        match member.state {
            Ok(state) => assert!(state.leader == Some(leader) && state.applied > 0 && member.id != dead),
            Err(_) => assert_eq!(member.id, dead),
        }
    }
}

#[tokio::test]
async fn an_application_that_blocks_its_only_thread_goes_on_leading() {
    let (cluster, port) = (Cluster::start("profile=wan"), Port::lease().unwrap());
    let client = cluster.client(TTL).await;
    let url = format!("raft://{}?node=1&data={}", port.address(), cluster.data(9).display());
    let config = RaftConfig::from_url(&url).unwrap().with_profile(Profile::Wan).with_ttl(TTL);
    let member = RaftCoordinator::connect(config).await.unwrap();
    let held = [win(&client, "e").await, win(&member, "e").await];
    std::thread::sleep(TTL + TTL / 4);
    for leadership in held {
        leadership.check().unwrap();
    }
}

#[test]
fn a_close_after_the_end_of_the_runtime_ends_the_session() {
    let cluster = Cluster::start("profile=wan");
    let runtime = || Builder::new_current_thread().enable_all().build().unwrap();
    let client = runtime().block_on(cluster.client(PATIENCE));
    runtime().block_on(async {
        soon("closed", client.close()).await.unwrap();
        assert_eq!(soon("the status", admin(&cluster).status()).await.sessions, 0);
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_close_that_nobody_confirms_is_no_success() {
    let mut cluster = Cluster::start("profile=wan");
    let client = cluster.client(Duration::from_secs(2)).await;
    (1..=3).for_each(|id| cluster.kill(id));
    let error = soon("closed", client.close()).await.unwrap_err();
    assert!(error.to_string().contains("not confirmed"), "{error}");
}

#[tokio::test]
async fn a_candidate_that_waits_logs_for_whom() {
    let log = tempfile::NamedTempFile::new().unwrap();
    let writer = log.reopen().unwrap();
    let subscriber =
        tracing_subscriber::fmt().with_ansi(false).with_writer(move || writer.try_clone().unwrap());
    // Of this thread: the candidate's.
    let _logging = tracing::subscriber::set_default(subscriber.finish());
    let cluster = Cluster::start("profile=wan");
    let client = cluster.client(TTL).await;
    let elector = client.elector("e").unwrap();
    let logs = |token: FencingToken| {
        let log = std::fs::read_to_string(log.path()).unwrap();
        log.lines().any(|line| line.contains("waiting: ") && line.contains(&format!("token={token}")))
    };
    let mut first = soon("won", elector.campaign(candidate("a"))).await.unwrap();
    let next = tokio::spawn({
        let elector = client.elector("e").unwrap();
        async move { elector.campaign(candidate("b")).await.unwrap() }
    });
    let mut next = Some(next);
    until(&admin(&cluster), &ElectionName::new("e").unwrap(), |queue| queue.len() == 2).await;
    let mut waiting = elector.campaign(candidate("c"));
    for _ in 0..2 {
        soon("the leader to be logged", async {
            loop {
                tokio::select! {
                    won = &mut waiting => panic!("{won:?}"),
                    () = tokio::time::sleep(Duration::from_millis(20)) => if logs(first.token()) { return },
                }
            }
        })
        .await;
        // Whenever that changes.
        if let Some(next) = next.take() {
            first.resign().await.unwrap();
            first = soon("won", next).await.unwrap();
        }
    }
}

/// An application whose tasks keep its threads busy loses its own leaderships at most.
#[test]
fn a_member_whose_application_stands_still_goes_on_as_raft_leader() {
    let mut cluster = Cluster::prepare("profile=wan");
    (2..=3).for_each(|id| cluster.start_node(id));
    let config = RaftConfig::from_url(&cluster.url(1, &cluster.data(1))).unwrap();
    // It moves only while it is asked to.
    let application = Builder::new_current_thread().enable_all().build().unwrap();
    let member = application.block_on(RaftMember::start(&config)).unwrap();
    let mut leader = cluster.node(2).ready();
    while leader != 1 {
        cluster.terminate(leader);
        cluster.start_node(leader);
        leader = cluster.node(leader).ready();
    }
    let before = raft_leader_terms(&cluster);
    std::thread::sleep(config.raft.failover());
    let elsewhere = Builder::new_current_thread().enable_all().build().unwrap();
    elsewhere.block_on(async {
        let client = cluster.client(TTL).await;
        let elector = client.elector("e").unwrap();
        let leadership = soon("won", elector.campaign(candidate("c"))).await.unwrap();
        leadership.resign().await.unwrap();
        assert_eq!(admin(&cluster).status().await.leader, Some(1));
    });
    assert_eq!(raft_leader_terms(&cluster), before, "another member became the Raft leader");
    application.block_on(member.shutdown());
}
