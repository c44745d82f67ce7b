//! Many elections on one session.

use std::time::Duration;

use anyhow::{Result, ensure};
use election_conformance::assert_safe;
use election_core::{Coordinator, Leadership, Worker};
use futures::future::try_join_all;
use testkit::postgres::Postgres;
use testkit::proxy::Proxy;
use testkit::service::slowed;
use testkit::until;

use crate::support::{Campaign, HANG, LONG, connect, renewed};

const ELECTIONS: usize = 5000;

#[tokio::test]
#[ignore = "extended: generates heavy load"]
async fn one_session_leads_five_thousand_elections_and_another_takes_them_all_over() -> Result<()> {
    let postgres = Postgres::start().await?;
    let link = Proxy::to(&postgres.endpoints()[0]).await?;
    let parameters = format!("ttl={}ms&timeout=20s", slowed(Duration::from_secs(8)).as_millis());
    let (first, second) =
        (connect(&[link.endpoint()], &parameters).await?, connect(&postgres.endpoints(), &parameters).await?);
    let campaigns = |coordinator| -> Vec<_> {
        (0..ELECTIONS).map(|i| Campaign::start(coordinator, &format!("election-{i}"))).collect()
    };
    let mut led = Vec::new();
    for campaign in campaigns(&first) {
        led.push(campaign.wins().await?);
    }
    let mut waiting = campaigns(&second).into_iter();
    let (rows, expected) =
        ("SELECT count(*), count(DISTINCT session) FROM election.candidates", 2 * ELECTIONS);
    until("all candidates to have joined", slowed(HANG), || async {
        Ok((postgres.sql(0, rows).await? == format!("{expected}|2")).then_some(()))
    })
    .await?;
    renewed(&led[0]).await?;
    led.iter().try_for_each(|leader| leader.check().map(drop))?;

    // A fifth of the elections are handed over by resigning, and the rest when the session expires.
    let (kept, mut successors) = (led.split_off(ELECTIONS / 5), Vec::new());
    let tokens: Vec<_> = led.iter().map(|leader| leader.token()).collect();
    try_join_all(led.into_iter().map(Leadership::resign)).await?;
    for (token, campaign) in tokens.into_iter().zip(&mut waiting) {
        let successor = campaign.wins().await?;
        assert_safe!(successor.token() > token, "{successor:?} after {token}");
        successors.push(successor);
    }
    kept.iter().try_for_each(|leader| leader.check().map(drop))?;
    link.sever();
    for (leader, campaign) in kept.iter().zip(waiting) {
        successors.push(campaign.succeeds(leader).await?);
    }
    ensure!(successors.len() == ELECTIONS);
    successors.iter().try_for_each(|leader| leader.check().map(drop))?;
    ensure!(postgres.sql(0, rows).await? == format!("{ELECTIONS}|1"));
    Ok(())
}

#[tokio::test]
#[ignore = "extended: generates heavy load"]
async fn twenty_workers_share_the_connections_of_their_process() -> Result<()> {
    let postgres = Postgres::start().await?;
    let mut hosts: Vec<Vec<Worker>> = Vec::new();
    for _ in 0..3 {
        let coordinator: &Coordinator = &connect(&postgres.endpoints(), LONG).await?;
        let workers =
            (0..20).map(|i| coordinator.spawn(&format!("task-{i}"), async |it| Err(it.cancelled().await)));
        hosts.push(workers.collect::<Result<_, _>>()?);
        until("readiness", HANG, || async {
            Ok(hosts.iter().flatten().all(|it| it.status().is_ready()).then_some(()))
        })
        .await?;
    }
    let connections = "SELECT count(*) - 1 FROM pg_stat_activity WHERE backend_type = 'client backend'";
    let connections: usize = postgres.sql(0, connections).await?.parse()?;
    ensure!(connections <= 2 * hosts.len(), "{connections} connections");
    for workers in hosts {
        until("the handover", HANG, || async {
            Ok(workers.iter().all(|it| it.status().is_leader()).then_some(()))
        })
        .await?;
        try_join_all(workers.into_iter().map(Worker::shutdown)).await?;
    }
    ensure!(postgres.sql(0, "SELECT count(*) FROM election.candidates").await? == "0");
    Ok(())
}
