//! Requests that overlap or arrive late. Each test fails with a simpler version of the protocol.

use std::sync::{Arc, Mutex};

use anyhow::{Result, ensure};
use election_conformance::assert_safe;
use election_core::clock::Instant;
use election_core::{Candidate, Coordinator};
use election_postgres::Config;
use testkit::postgres::Postgres;
use testkit::proxy::{Direction, Proxy};
use testkit::until;
use tokio::time::sleep;

use crate::support::{
    Campaign, HANG, LONG, Plain, client, connect, lead, lead_and_queue, renewed, shows, ttl,
};

#[tokio::test]
async fn a_join_sees_an_earlier_one_that_commits_late() -> Result<()> {
    let postgres = Postgres::start().await?;
    let coordinator = connect(&postgres.endpoints(), LONG).await?;
    postgres.sql(0, "SELECT election.open_session(5, 7, 0, 60000)").await?;
    // The test holds an advisory lock that delays the rival's commit.
    let gate = client(&postgres.url()).await?;
    gate.batch_execute("SELECT pg_advisory_lock(1)").await?;
    let rival = postgres
        .sql(0, "SELECT leads, pg_advisory_lock(1) FROM election.join_queue(7, 1, 0, 'e', 'rival', '', '')");
    let ours = async {
        shows(&postgres, "SELECT count(*) FROM pg_locks WHERE NOT granted", "1").await?;
        let mut campaign = Campaign::start(&coordinator, "e");
        campaign.keeps_waiting(ttl() / 3).await?;
        drop(gate);
        shows(&postgres, "SELECT count(*) FROM election.candidates", "2").await?;
        campaign.keeps_waiting(ttl() / 3).await
    };
    let (rival_leads, ()) = tokio::try_join!(rival, ours)?;
    ensure!(rival_leads == "t|");
    Ok(())
}

/// Returns a coordinator whose client fails every request for `function`, and the list in which the client
/// stores those requests so that the test can deliver them late.
async fn delaying(url: &str, function: &'static str) -> Result<(Coordinator, Arc<Mutex<Vec<String>>>)> {
    let held = Arc::<Mutex<Vec<String>>>::default();
    let kept = held.clone();
    let pool = Plain::inspecting(url, move |sql| {
        if !sql.contains(&format!(".{function}(")) {
            return Ok(());
        }
        kept.lock().unwrap().push(sql.to_owned());
        Err("the connection broke".into())
    });
    Ok((Coordinator::connect(format!("{url}?{LONG}").parse::<Config>()?.with_client(pool)).await?, held))
}

#[tokio::test]
async fn a_join_that_arrives_after_its_withdrawal_leaves_no_orphan() -> Result<()> {
    let postgres = Postgres::start().await?;
    let other = connect(&postgres.endpoints(), LONG).await?;
    let (coordinator, held) = delaying(&postgres.url(), "join_queue").await?;
    ensure!(coordinator.elector("e")?.campaign(Candidate::new("late")?).await.is_err());
    let withdrawn = until("a tombstone", HANG / 4, || async {
        Ok((postgres.sql(0, "SELECT count(*) FROM election.candidates WHERE ended").await? == "1")
            .then_some(()))
    });
    // Ignore a timeout here: if no tombstone was written, the check below fails.
    let _ = withdrawn.await;
    let joins = held.lock().unwrap().clone();
    ensure!(joins.len() == 1, "a join must not be sent twice");
    postgres.sql(0, &joins[0]).await?;
    ensure!(other.candidates("e").await?.is_empty(), "LEFT BEHIND: a candidate that no process holds");
    // The tombstone is deleted together with its session.
    coordinator.close().await?;
    shows(&postgres, "SELECT count(*) FROM election.candidates", "0").await
}

#[tokio::test]
async fn an_expiry_that_arrives_after_a_renewal_ends_nothing() -> Result<()> {
    let postgres = Postgres::start().await?;
    connect(&postgres.endpoints(), LONG).await?.close().await?;
    let (_watcher, held) = delaying(&postgres.url(), "expire").await?;
    postgres.sql(0, "SELECT election.open_session(5, 7, 0, 100)").await?;
    let expiry = until("an expiry", HANG, || async { Ok(held.lock().unwrap().pop()) }).await?;
    postgres.sql(0, "SELECT election.renew(7, 1)").await?;
    postgres.sql(0, &expiry).await?;
    let live = postgres.sql(0, "SELECT count(*) FROM election.sessions WHERE id = 7 AND NOT ended").await?;
    assert_safe!(live == "1", "a session was ended right after its renewal");
    Ok(())
}

#[tokio::test]
async fn a_delayed_poll_times_a_renewal_from_its_response() -> Result<()> {
    let postgres = Postgres::start().await?;
    let server = &postgres.endpoints()[0];
    let (leaders_link, waiters_link) = (Proxy::to(server).await?, Proxy::to(server).await?);
    let (first, second) =
        (connect(&[leaders_link.endpoint()], "").await?, connect(&[waiters_link.endpoint()], LONG).await?);
    let (leader, waiting) = lead_and_queue(&first, &second).await?;
    // Delay a poll, so that its response shows a renewal that was sent long after the poll itself.
    waiters_link.sever_one_way(Direction::ToServer);
    sleep(ttl() / 3).await;
    renewed(&leader).await?;
    leaders_link.sever();
    waiters_link.heal().await?;
    waiting.succeeds(&leader).await.map(drop)
}

#[tokio::test]
async fn a_waiter_with_a_short_ttl_waits_for_the_leaders_longer_one() -> Result<()> {
    let postgres = Postgres::start().await?;
    let link = Proxy::to(&postgres.endpoints()[0]).await?;
    let first = connect(&[link.endpoint()], &format!("ttl={}ms", ttl().as_millis() * 3)).await?;
    let leader = lead(&first, "e").await?;
    let waiting = Campaign::queued(&connect(&postgres.endpoints(), "").await?, "e").await?;
    link.sever();
    waiting.succeeds(&leader).await.map(drop)
}

#[tokio::test]
#[ignore = "extended: generates heavy load"]
async fn twenty_dead_candidates_expire_together() -> Result<()> {
    let postgres = Postgres::start().await?;
    let coordinator = connect(&postgres.endpoints(), LONG).await?;
    let open = format!("election.open_session(5, i, 0, {})", ttl().as_millis());
    let fleet = format!(
        "SELECT {open}, election.join_queue(i, 1, 0, 'e', 'dead', '', '') FROM generate_series(1, 20) i"
    );
    postgres.sql(0, &fleet).await?;
    let begun = Instant::now();
    let _leader = lead(&coordinator, "e").await?;
    ensure!(Instant::now() < begun + ttl() * 4, "TIMING: they expired one after another");
    shows(&postgres, "SELECT count(*) FROM election.sessions", "1").await
}

#[tokio::test]
async fn a_join_that_overlaps_the_start_of_an_epoch_does_not_win() -> Result<()> {
    let postgres = Postgres::start().await?;
    connect(&postgres.endpoints(), LONG).await?.close().await?;
    postgres.sql(0, "SELECT election.open_session(5, i, 0, 60000) FROM generate_series(1, 2) i").await?;
    ensure!(
        postgres.sql(0, "SELECT leads FROM election.join_queue(1, 1, 0, 'e', 'leader', '', '')").await?
            == "t"
    );
    // This lock stalls the join after it has checked its epoch.
    let gate = client(&postgres.url()).await?;
    gate.batch_execute("BEGIN; ALTER SEQUENCE election.numbers CACHE 1").await?;
    let join = postgres.sql(0, "SELECT leads FROM election.join_queue(2, 1, 0, 'e', 'late', '', '')");
    let new_epoch = async {
        shows(&postgres, "SELECT count(*) FROM pg_locks WHERE NOT granted", "1").await?;
        postgres.sql(0, "UPDATE election.cluster SET epoch_offset = 100").await?;
        // The new epoch lets the leader's row be deleted immediately, long before the leader's deadline.
        postgres
            .sql(0, "SELECT election.open_session(5, 3, 0, 60000); SELECT election.expire(3, 101, 1, NULL)")
            .await?;
        Ok(gate.batch_execute("ROLLBACK").await?)
    };
    let (leads, ()) = tokio::try_join!(join, new_epoch)?;
    assert_safe!(leads == "f", "elected beside the leader of the same epoch");
    Ok(())
}
