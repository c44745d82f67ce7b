//! The concurrent joins and resignations of a session share requests, and still behave like single ones.

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Context, Result, ensure};
use election::Leadership;
use election_conformance::assert_safe;
use futures::future::try_join_all;
use testkit::{READY_WITHIN, proxy::Direction, until, within};

use crate::batching_servers::{Server, campaign, lead_all, names, on_batching_servers, together};

const TTL: Duration = Duration::from_secs(5);

on_batching_servers!(TTL:
    each_record_of_a_batch_is_renewed_watched_and_addressed,
    of_two_concurrent_joins_of_an_election_one_waits,
    a_missing_record_does_not_fail_the_other_resignations,
    a_batch_without_a_response_leaves_no_record,
);

async fn resign_all(leaders: Vec<Leadership>) -> Result<Vec<election::Result<()>>> {
    Ok(together(leaders.into_iter().map(Leadership::resign)).await?)
}

async fn each_record_of_a_batch_is_renewed_watched_and_addressed(server: Server) -> Result<()> {
    let ((link, own), (_link, other)) = (server.connect().await?, server.connect().await?);
    let elections = names("e", 24);
    let sent = link.traffic(Direction::ToServer).chunks;
    let mut leaders = lead_all(&own, &elections).await?;
    // PostgreSQL's tokens differ even in a batch, so count its requests instead.
    let tokens = BTreeSet::from_iter(leaders.iter().map(|leader| leader.token())).len();
    let chunks = link.traffic(Direction::ToServer).chunks - sent;
    ensure!(
        tokens < 12 || own.backend_name() == "postgres" && chunks < 12,
        "{tokens} tokens, {chunks} chunks"
    );

    // On etcd, the first renewal moves the records to a new lease, and the old lease is then revoked.
    let beyond = leaders[0].now() + TTL * 4 / 3;
    let renewed = || async { Ok((leaders[0].valid_until()? > beyond).then_some(())) };
    until("two renewals", READY_WITHIN, renewed).await?;
    for (election, leader) in elections.iter().zip(&leaders) {
        let records = server.records(election).await?;
        assert_safe!(records.len() == 1 && leader.check().is_ok(), "{election} has lost its record");
    }

    let deposed = leaders.remove(12);
    server.0.delete(&elections[12], &server.records(&elections[12]).await?[0]).await?;
    within("the end of the leadership without a record", READY_WITHIN, deposed.ended()).await?;
    for asked in leaders.drain(8..11) {
        let election = asked.election().clone();
        let successor = tokio::spawn(campaign(&other, &election, "successor"));
        server.until_each_has(std::slice::from_ref(&election), 2).await?;
        let step_down = async {
            asked.step_down_requested().await;
            asked.resign().await
        };
        tokio::try_join!(other.transfer(election.as_str(), None, READY_WITHIN), step_down)?;
        successor.await??.check()?;
    }
    Ok(resign_all(leaders).await?.into_iter().collect::<election::Result<()>>()?)
}

async fn of_two_concurrent_joins_of_an_election_one_waits(server: Server) -> Result<()> {
    let (_link, coordinator) = server.connect().await?;
    let elections = names("e", 8);
    let (won, mut wins) = tokio::sync::mpsc::unbounded_channel();
    let _campaigns = together(elections.iter().flat_map(|election| [election; 2]).map(|election| {
        let (campaign, won) = (campaign(&coordinator, election, "twin"), won.clone());
        async move { drop(won.send(campaign.await)) }
    }));
    let mut next_leaders = async || {
        let mut leaders = Vec::new();
        for _ in &elections {
            leaders.push(within("a leader", READY_WITHIN, wins.recv()).await?.context("no campaign")??);
        }
        leaders.sort_by(|a, b| a.election().cmp(b.election()));
        assert_safe!(leaders.iter().map(|it| it.election()).eq(&elections), "an election has two leaders");
        anyhow::Ok(leaders)
    };
    let first = next_leaders().await?;
    server.until_each_has(&elections, 2).await?;
    let tokens: Vec<_> = first.iter().map(|leader| leader.token()).collect();
    resign_all(first).await?;
    for (leader, before) in next_leaders().await?.iter().zip(tokens) {
        assert_safe!(leader.token() > before, "two candidates of {} have the same token", leader.election());
    }
    Ok(())
}

async fn a_missing_record_does_not_fail_the_other_resignations(server: Server) -> Result<()> {
    let (link, coordinator) = server.connect().await?;
    let elections = names("e", 8);
    let leaders = lead_all(&coordinator, &elections).await?;
    // Keep the leader from hearing of the deletion until it has resigned.
    link.sever_one_way(Direction::ToClient);
    server.0.delete(&elections[4], &server.records(&elections[4]).await?[0]).await?;
    let resigned = together(leaders.into_iter().map(Leadership::resign));
    let has_begun = || async {
        let records = try_join_all(elections.iter().map(|election| server.records(election))).await?;
        Ok((records.concat().len() < elections.len() - 1).then_some(()))
    };
    until("TIMING: the first resignation", TTL / 4, has_begun).await?;
    link.heal().await?;
    let mut outcomes = resigned.await?;
    drop(outcomes.remove(4));
    outcomes.into_iter().collect::<election::Result<()>>()?;
    server.until_each_has(&elections, 0).await
}

/// Half of the campaigns are dropped while the response is missing. The others either win or fail.
async fn a_batch_without_a_response_leaves_no_record(server: Server) -> Result<()> {
    let (link, coordinator) = server.connect().await?;
    let elections = names("e", 16);
    resign_all(lead_all(&coordinator, &elections).await?).await?;
    let session = coordinator.session_id();
    link.sever_one_way(Direction::ToClient);
    let (give_up, given_up) = tokio::sync::watch::channel(false);
    let campaigns = together(elections.iter().enumerate().map(|(i, election)| {
        let (campaign, mut given_up) = (campaign(&coordinator, election, "leader"), given_up.clone());
        async move {
            tokio::select! {
                won = campaign => won.ok(),
                _ = given_up.wait_for(|given_up| *given_up), if i % 2 == 0 => None,
            }
        }
    }));
    // Up to a fifth of the joins may wait for a response. On ZooKeeper, all wait if a renewal has begun.
    let committed = || async {
        let records = try_join_all(elections.iter().map(|election| server.records(election))).await?;
        Ok((records.concat().len() * 5 >= elections.len() * 4).then_some(()))
    };
    until("TIMING: the commit of the batch", TTL / 4, committed).await?;
    give_up.send_replace(true);
    link.cut().await?;
    link.heal().await?;
    until("the end of the campaigns", READY_WITHIN, || async {
        let records = try_join_all(elections.iter().map(|election| server.records(election))).await?;
        assert_safe!(records.iter().all(|records| records.len() <= 1), "a candidate has joined twice");
        Ok(campaigns.is_finished().then_some(()))
    })
    .await?;
    try_join_all(campaigns.await?.into_iter().flatten().map(Leadership::resign)).await?;
    server.until_each_has(&elections, 0).await?;
    // etcd names a session by a lease, which a renewal may replace.
    ensure!(
        coordinator.backend_name() == "etcd" || coordinator.session_id() == session,
        "TIMING: the session has ended"
    );
    Ok(())
}
