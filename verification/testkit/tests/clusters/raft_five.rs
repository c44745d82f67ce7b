//! The conformance tests that inject faults, on a Raft group of five, which tolerates two failures.
//! `conformance/raft.rs` runs the other conformance tests with three members.

use std::time::Duration;

use anyhow::{Context, Result};
use election_conformance::{Fixture, Needs, assert_safe, conformance_tests};
use election_core::Candidate;
use testkit::conformance::raft;
use testkit::raft::{RaftCluster, RaftOptions};
use testkit::service::{RaftService, Service};
use tokio::time::timeout;

const PROGRAM: &str = env!("CARGO_BIN_EXE_testkit-raft-node");

/// Far above every bound; the laws test the timing.
const PATIENCE: Duration = Duration::from_secs(20);

async fn group(needs: Needs) -> impl Fixture {
    raft::clients(5, needs, PROGRAM).await
}

conformance_tests! { @topics [] (|needs, law| election_conformance::run(needs, group(needs), law))
    // With long sessions: the queue keeps its order only if no session expires.
    campaign Alone {
        candidates_lead_in_the_order_of_arrival
    }
    takeover Shared {
        a_successor_leads_in_time_after_a_crash
        a_partitioned_leader_stops_before_its_successor_starts
        a_handover_is_far_faster_than_a_takeover
    }
    loss Shared {
        an_expired_session_ends_its_leaderships_permanently
        a_deleted_record_deposes_its_leader
    }
    tokens Shared {
        tokens_increase_from_leadership_to_leadership
        tokens_increase_over_a_loss
    }
    outage Own {
        claims_end_and_tokens_increase_over_a_restart
        every_candidate_leads_after_a_restart
    }
}

/// Elections continue after two members are killed, including the Raft leader. After a third, the leadership is lost.
#[tokio::test(flavor = "multi_thread")]
async fn elections_go_on_without_two_members_and_end_without_three() -> Result<()> {
    let cluster = RaftCluster::start(RaftOptions::new(PROGRAM).nodes(5).secure()).await?;
    let group = RaftService::over(cluster, Duration::from_secs(2)).await?;
    let process = election::connect(&group.url(&group.endpoints().join(","), "")).await?;
    let elector = process.elector("e")?;
    let before = elector.campaign(Candidate::new("a")?).await?;
    let leader = group.leader().await?;
    let mut victims = (0..3).map(|i| group.node((leader + i) % 5));
    victims.by_ref().take(2).try_for_each(|node| node.kill())?;
    let token = before.token();
    drop(before);
    // The session may expire before the remaining three elect a Raft leader, so retry.
    let again = async {
        loop {
            match elector.campaign(Candidate::new("b")?).await {
                Err(error) if error.is_retryable() => {}
                led => return anyhow::Ok(led?),
            }
        }
    };
    let after = timeout(PATIENCE, again).await.context("a leader")??;
    after.check()?;
    assert_safe!(after.token() > token, "tokens out of order");
    victims.try_for_each(|node| node.kill())?;
    testkit::within("the end of a leadership that no majority confirms", PATIENCE, after.cancelled()).await?;
    Ok(())
}
