//! Tests the testkit's Raft group.

use std::time::Duration;

use election_core::{Candidate, ElectionName};
use testkit::proxy::{Direction, Proxy};
use testkit::raft::{RaftCluster, RaftOptions};
use testkit::service::{RaftService, Service};
use testkit::until;

#[tokio::test]
async fn three_members_form_a_group_and_come_back() -> anyhow::Result<()> {
    let options = RaftOptions::new(env!("CARGO_BIN_EXE_testkit-raft-node")).profile("lan");
    let raft = RaftCluster::start(options).await?;
    let leader = raft.leader_found_by(0, Duration::from_secs(5)).await?;
    raft.kill(leader)?;
    raft.restart(leader).await?;
    raft.pause(0)?;
    raft.resume(0)
}

/// The request arrives, but the response is lost and the connection reset. The campaign must continue with its existing
/// record, or withdraw that record if it was cancelled.
#[tokio::test(flavor = "multi_thread")]
async fn a_campaign_whose_reply_was_lost_is_found_again() -> anyhow::Result<()> {
    let options = RaftOptions::new(env!("CARGO_BIN_EXE_testkit-raft-node")).secure();
    let group = RaftService::over(RaftCluster::start(options).await?, Duration::from_secs(8)).await?;
    let mut links = Vec::new();
    for endpoint in group.endpoints() {
        links.push(Proxy::to(&endpoint).await?);
    }
    let authority = links.iter().map(Proxy::endpoint).collect::<Vec<_>>().join(",");
    let process = election::connect(&group.url(&authority, "")).await?;
    let (election, elector) = (ElectionName::new("lost")?, process.elector("lost")?);
    let records = async |count: usize| {
        let found = || async {
            Ok(Some(group.records("", &election).await?).filter(|records| records.len() == count))
        };
        until("the queue to be as wanted", Duration::from_secs(20), found).await
    };
    for given_up in [false, true, false, true] {
        // Reconnect first, because no connection can be opened over a half-severed link.
        elector.campaign(Candidate::new("before")?).await?.resign().await?;
        links.iter().for_each(|link| link.sever_one_way(Direction::ToClient));
        let campaigning = tokio::spawn({
            let elector = elector.clone();
            async move { elector.campaign(Candidate::new("lost")?).await }
        });
        let record = records(1).await?.remove(0);
        if given_up {
            campaigning.abort();
        }
        for link in &links {
            link.cut().await?;
            link.heal().await?;
        }
        if given_up {
            records(0).await?;
            continue;
        }
        let leader = campaigning.await??;
        assert_eq!(leader.token().get(), u64::try_from(record.order)?, "it leads with that very record");
        assert_eq!(records(1).await?[0].key, record.key);
        leader.resign().await?;
    }
    Ok(())
}
