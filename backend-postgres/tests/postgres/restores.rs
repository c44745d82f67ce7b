//! A schema that is reset, restored or emptied while processes use it.

use anyhow::{Result, ensure};
use election_conformance::assert_safe;
use election_core::{Candidate, Coordinator, Leadership, Loss};
use election_postgres::Config;
use testkit::postgres::{Postgres, PostgresOptions};
use testkit::proxy::Proxy;
use testkit::{until, within};

use crate::support::{Campaign, HANG, client, connect, first_process, follow_advice, lead, renewed, ttl};

/// Wins the election with a token that is not the first of the sequence.
async fn lead_later(coordinator: &Coordinator) -> Result<Leadership> {
    for _ in 0..3 {
        lead(coordinator, "e").await?.resign().await?;
    }
    lead(coordinator, "e").await
}

/// Runs the SQL in `reset` while the leader is partitioned, so that the leader cannot notice the reset and
/// stop early. Checks that a new process waits for that leader to stop, and gets a higher token.
async fn a_new_process_succeeds(postgres: &Postgres, reset: &str) -> Result<()> {
    let link = Proxy::to(&postgres.endpoints()[0]).await?;
    let leader = lead_later(&first_process(&[link.endpoint()]).await?).await?;
    renewed(&leader).await?;
    link.sever();
    postgres.sql(0, reset).await?;
    let second = first_process(&postgres.endpoints()).await?;
    Campaign::start(&second, "e").succeeds(&leader).await.map(drop)
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_restarted_sequence_begins_an_epoch() -> Result<()> {
    let postgres = Postgres::start().await?;
    // Delete the leader's row too, so that nothing in the queue reveals the higher token.
    let reset = "ALTER SEQUENCE election.numbers RESTART; DELETE FROM election.candidates";
    a_new_process_succeeds(&postgres, reset).await
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_join_that_would_overtake_the_leader_begins_an_epoch() -> Result<()> {
    let postgres = Postgres::start().await?;
    // Set the sequence back so that the next token equals the leader's token.
    a_new_process_succeeds(&postgres, "SELECT setval('election.numbers', 3)").await
}

/// Simulates `pg_restore --clean`.
#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_dump_that_is_restored_over_the_schema_begins_an_epoch() -> Result<()> {
    let postgres = Postgres::start().await?;
    first_process(&postgres.endpoints()).await?.close().await?;
    let dump = postgres.dump("election").await?;
    a_new_process_succeeds(&postgres, &format!("DROP SCHEMA election CASCADE; {dump}")).await
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn create_repairs_emptied_tables_and_waits_for_their_leader() -> Result<()> {
    let postgres = Postgres::start().await?;
    a_new_process_succeeds(&postgres, "TRUNCATE election.cluster, election.sessions, election.candidates")
        .await
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_process_that_gets_a_lower_token_than_before_begins_an_epoch() -> Result<()> {
    let postgres = Postgres::start().await?;
    let coordinator = first_process(&postgres.endpoints()).await?;
    let leader = lead_later(&coordinator).await?;
    let token = leader.token();
    leader.resign().await?;
    postgres.sql(0, "SELECT setval('election.numbers', 1)").await?;
    assert_safe!(lead(&coordinator, "e").await?.token() > token, "the tokens have fallen");
    Ok(())
}

/// The row is inserted directly, because a join would begin the epoch itself.
#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_leader_that_sees_a_row_ahead_of_its_own_stops_and_begins_an_epoch() -> Result<()> {
    let postgres = Postgres::start().await?;
    let coordinator = first_process(&postgres.endpoints()).await?;
    let leader = lead_later(&coordinator).await?;
    let (token, millis) = (leader.token().get(), ttl().as_millis());
    let overtake = format!(
        "SELECT election.open_session(5, 7, 0, {millis}); \
         INSERT INTO election.candidates (session, serial, election, token, id, value) \
         VALUES (7, 0, 'e', {token} - 1, 'rival', '')"
    );
    postgres.sql(0, &overtake).await?;
    ensure!(within("the loss", HANG, leader.ended()).await? == Loss::Deposed);
    let successor = Campaign::start(&coordinator, "e").succeeds(&leader).await?;
    ensure!((successor.token().get() >> 44) > (token >> 44), "no epoch has begun");
    Ok(())
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_process_outlasts_a_restore_from_an_earlier_epoch_and_its_advice_helps() -> Result<()> {
    let postgres = Postgres::start().await?;
    first_process(&postgres.endpoints()).await?.close().await?;
    let dump = postgres.dump("election").await?;
    postgres.sql(0, "UPDATE election.cluster SET epoch_offset = 100, open_epoch = 101").await?;
    let timeout = ttl().as_millis() / 3;
    let coordinator = connect(&postgres.endpoints(), &format!("timeout={timeout}ms")).await?;
    let leader = lead(&coordinator, "e").await?;
    postgres.sql(0, "DROP SCHEMA election CASCADE").await?;
    ensure!(within("the loss", HANG, leader.ended()).await? == Loss::SessionExpired);
    let elector = coordinator.elector("e")?;
    let refusal = async || anyhow::Ok(elector.campaign(Candidate::new("a")?).await.unwrap_err());
    let missing = refusal().await?;
    ensure!(missing.is_retryable() && missing.to_string().contains("restart this process"), "{missing}");
    postgres.sql(0, &dump).await?;
    let earlier = until("the refusal of the earlier epoch", HANG, || async {
        Ok(Some(refusal().await?).filter(|error| error.to_string().contains("epoch 101 has begun")))
    });
    follow_advice(&postgres, &earlier.await?).await?;
    Campaign::start(&coordinator, "e").succeeds(&leader).await.map(drop)
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_restart_begins_an_epoch_only_at_an_address_that_no_session_has_used() -> Result<()> {
    let options =
        PostgresOptions::default().setting("unix_socket_directories = '.'").rule("local all all trust");
    let postgres = Postgres::start_with(options).await?;
    let data = postgres.sql(0, "SHOW data_directory").await?;
    let port = postgres.sql(0, "SHOW port").await?;
    let (tcp, socket) = (postgres.url(), format!("host={data} port={port} user=postgres"));
    let run = async |url: &str, sql: &str| anyhow::Ok(client(url).await?.batch_execute(sql).await?);
    // Opens a session, and returns its epoch.
    let open = async |url: &str| {
        run(url, "SELECT election.open_session(5, (random() * 1e18)::bigint, 0, 100)").await?;
        postgres.sql(0, "SELECT election.epoch()").await
    };
    run(&socket, &Config::default().migration()?).await?;
    postgres.restart(0).await?;
    ensure!(open(&tcp).await? == "1", "the administrator's address counts");
    postgres.restart(0).await?;
    assert_safe!(open(&socket).await? == "2", "an unknown address");
    postgres.restart(0).await?;
    assert_safe!(open(&tcp).await? == "3", "an address of the former server");
    ensure!(open(&socket).await? == "3");
    for url in [&socket, &tcp] {
        postgres.restart(0).await?;
        ensure!(open(url).await? == "3", "a plain restart at {url}");
    }
    Ok(())
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn after_a_move_to_an_empty_database_its_lower_epoch_does_not_make_it_the_earlier_server() -> Result<()>
{
    testkit::log::record();
    let old = Postgres::start().await?;
    let new = Postgres::start().await?;
    let address = Proxy::to(&old.endpoints()[0]).await?;
    let (at, short) = ([address.endpoint()], format!("max_ttl={}ms", ttl().as_millis()));
    // Create the schema on the new server first, which makes it the older of the two schemas.
    new.sql(0, &format!("{}?{short}&ttl=1s", new.url()).parse::<Config>()?.migration()?).await?;
    connect(&at, &short).await?.close().await?;
    old.sql(0, "UPDATE election.cluster SET epoch_offset = 100").await?;
    let former = lead(&connect(&at, &short).await?, "e").await?;
    address.redirect(&new.endpoints()[0]).await?;
    let leader = lead(&connect(&at, &short).await?, "e").await?;
    within("the loss on the old server", HANG, former.ended()).await?;
    // A stale DNS answer must not depose the leader on the new server.
    address.redirect(&old.endpoints()[0]).await?;
    testkit::log::line(&["also leads to a previous server", "epoch 101"]).await?;
    renewed(&leader).await
}
