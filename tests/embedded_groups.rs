//! Real elections over loopback that need no server and no testkit, so that they run on every platform.

use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use election::shards::ShardGroup;
use election::{Candidate, Coordinator, FencingToken, LeadershipHandle};
use election_conformance::assert_safe;
use futures::FutureExt;
use futures::future::try_join_all;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

/// The timeout of each test, far longer than it takes to bootstrap a group.
const PATIENCE: Duration = Duration::from_secs(120);

/// Returns free addresses.
fn addresses(count: usize) -> Result<Vec<String>> {
    let listeners = (0..count).map(|_| TcpListener::bind("127.0.0.1:0")).collect::<Result<Vec<_>, _>>()?;
    let addresses = listeners.iter().map(|listener| Ok(listener.local_addr()?.to_string()));
    addresses.collect()
}

/// Lets each member lead once, and then closes the group. Returns the last token.
async fn each_leads_in_turn(members: Vec<Coordinator>) -> Result<FencingToken> {
    let mut last = FencingToken::new(0);
    for member in &members {
        let elector = member.elector("billing")?;
        let leadership = loop {
            match elector.campaign(Candidate::new("worker")?).await {
                // The group is still bootstrapping.
                Err(error) if error.is_retryable() => sleep(Duration::from_millis(50)).await,
                won => break won?,
            }
        };
        assert_safe!(leadership.token() > last, "{} follows {last}", leadership.token());
        last = leadership.token();
        // Ignore errors: if a stall has already ended the leadership, its record is still removed.
        leadership.resign().await.ok();
    }
    for member in members {
        member.close().await.ok();
    }
    Ok(last)
}

#[tokio::test]
async fn a_raft_group_elects_and_starts_again_from_its_disks() -> Result<()> {
    let data = tempfile::tempdir()?;
    let addresses = addresses(3)?.join(",");
    let start = async |node: u64| -> Result<_> {
        let url = format!("raft://{addresses}?node={node}&data={}/{node}", data.path().display());
        Ok(Coordinator::connect(url.parse::<election_raft::Config>()?).await?)
    };
    let run = async || each_leads_in_turn(try_join_all((1..=3).map(&start)).await?).await;
    let before = timeout(PATIENCE, run()).await??;
    let after = timeout(PATIENCE, run()).await??;
    assert!(after > before, "{after} follows {before}");
    Ok(())
}

/// Starts the member `node` of the Paxos group with the addresses in `list`.
async fn paxos_member(list: &str, node: usize) -> Result<Coordinator> {
    let config: election_paxos::Config =
        format!("paxos://{list}?node={node}&accept_data_loss=yes").parse()?;
    Ok(Coordinator::connect(config).await?)
}

#[tokio::test]
async fn a_paxos_group_elects() -> Result<()> {
    let addresses = addresses(3)?.join(",");
    let start = |node| paxos_member(&addresses, node);
    let run = async { each_leads_in_turn(try_join_all((1..=3).map(&start)).await?).await };
    timeout(PATIENCE, run).await?.map(drop)
}

/// Tells all members to stop at the same time, and checks that the first member's work can still save its
/// checkpoint after the other members have had time to leave.
async fn the_slowest_saves(members: Vec<Coordinator>, is_sharded: bool) -> Result<()> {
    let working = Arc::new(Notify::new());
    let others_left = Arc::new(Notify::new());
    let (report, saved) = watch::channel(None);
    let shutdown = working.notified().shared();
    let shared = (working.clone(), others_left.clone(), report);
    let work = move |leadership: LeadershipHandle| {
        let (working, others_left, report) = shared.clone();
        async move {
            working.notify_one();
            leadership.cancelled().await;
            timeout(Duration::from_secs(1), others_left.notified()).await.ok();
            report.send_replace(Some(leadership.save_checkpoint("last").await));
            Ok::<(), election::Error>(())
        }
    };
    let worker = if is_sharded {
        let group = ShardGroup::new(&members[0], "billing", 1)?.settling_time(Duration::from_secs(1));
        group.spawn(move |_, leadership| work(leadership))?
    } else {
        members[0].spawn("billing", work)?
    };
    // In the sharded case (three members), `close` instead of `shutdown` tells the worker to stop.
    let slowest = async {
        shutdown.clone().await;
        if is_sharded {
            members[0].close().await?;
        }
        worker.shutdown().await?;
        members[0].close().await
    };
    let others = async {
        shutdown.clone().await;
        let closed = try_join_all(members[1..].iter().map(|member| member.close())).await;
        others_left.notify_one();
        closed
    };
    tokio::try_join!(slowest, others)?;
    let saved = saved.borrow().clone();
    Ok(saved.expect("the work was dropped before its last save")?)
}

/// Runs `the_slowest_saves` on groups of 2, 3 and 5 members. `start` takes a group's addresses and a member's
/// id, and returns when that member is ready.
async fn groups_stop_together(start: impl AsyncFn(String, usize) -> Result<Coordinator>) -> Result<()> {
    let mut free = addresses(10)?;
    let start = &start;
    let groups = [(2, false), (3, true), (5, false)].map(|(size, is_sharded): (usize, bool)| {
        let list = free.split_off(free.len() - size).join(",");
        async move {
            let members = try_join_all((1..=size).map(|node| start(list.clone(), node))).await?;
            the_slowest_saves(members, is_sharded).await
        }
    });
    timeout(PATIENCE, try_join_all(groups)).await?.map(drop)
}

#[tokio::test]
async fn raft_members_that_stop_together_keep_the_quorum() -> Result<()> {
    let data = tempfile::tempdir()?;
    let start = async |list: String, node: usize| -> Result<Coordinator> {
        let size = list.split(',').count();
        let url = format!("raft://{list}?node={node}&data={}/{node}-of-{size}", data.path().display());
        let member = Coordinator::connect(url.parse::<election_raft::Config>()?).await?;
        while !member.backend::<election_raft::Raft>().expect("a Raft member").is_ready().await {
            sleep(Duration::from_millis(50)).await;
        }
        Ok(member)
    };
    groups_stop_together(start).await
}

#[tokio::test]
async fn paxos_members_that_stop_together_keep_the_quorum() -> Result<()> {
    let start = async |list: String, node: usize| -> Result<Coordinator> {
        let member = paxos_member(&list, node).await?;
        while !member.backend::<election_paxos::Paxos>().expect("a Paxos member").is_ready().await {
            sleep(Duration::from_millis(50)).await;
        }
        Ok(member)
    };
    groups_stop_together(start).await
}

/// Closes two of three members, and checks what the third reports.
async fn the_last_member_reports_the_missing_quorum(members: Vec<Coordinator>) -> Result<()> {
    while members[2].candidates("billing").await.is_err() {
        sleep(Duration::from_millis(50)).await;
    }
    members[0].close().await.ok();
    members[1].close().await.ok();
    // The member may need a moment to notice that its connections have closed.
    let expected = "only 1 of 3 members is reachable, and 2 are needed";
    while !members[2].candidates("billing").await.is_err_and(|error| error.to_string().contains(expected)) {
        sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}

#[tokio::test]
async fn a_member_without_a_quorum_says_how_many_members_it_reaches() -> Result<()> {
    let data = tempfile::tempdir()?;
    let free = addresses(6)?;
    let raft_member = async |node: usize| -> Result<_> {
        let url = format!("raft://{}?node={node}&data={}/{node}", free[..3].join(","), data.path().display());
        Ok(Coordinator::connect(url.parse::<election_raft::Config>()?).await?)
    };
    let list = free[3..].join(",");
    let raft = try_join_all((1..=3).map(&raft_member)).await?;
    let paxos = try_join_all((1..=3).map(|node| paxos_member(&list, node))).await?;
    let groups = [raft, paxos].map(the_last_member_reports_the_missing_quorum);
    timeout(PATIENCE, try_join_all(groups)).await?.map(drop)
}
