//! The backend behind PgBouncer in transaction mode. Covers the fence, a server restart, and a conformance
//! test from each topic that does not need a dedicated server.

use anyhow::{Result, ensure};
use election_conformance::{Needs, run};
use election_core::{Coordinator, ErrorKind};
use election_postgres::{Config, RecordFence};
use testkit::conformance::postgres::pooled;
use testkit::postgres::PgBouncer;
use testkit::postgres::Postgres;

use crate::fence::slow_statement;
use crate::support::{
    Campaign, HANG, LONG, client, connect, connect_to, connect_two, lead, lead_and_queue, refused, renewed,
    shows, start_with_pooler, ttl,
};

macro_rules! laws {
    ($($topic:ident::$law:ident)*) => {$(
        #[test]
        #[ignore = "extended: needs PgBouncer"]
        fn $law() {
            run(Needs::Shared, pooled(), |fixture| Box::pin(election_conformance::$topic::$law(fixture)));
        }
    )*};
}

laws! {
    campaign::candidates_lead_in_the_order_of_arrival
    cancel::a_campaign_dropped_anywhere_leaves_nothing
    takeover::a_partitioned_leader_stops_before_its_successor_starts
    loss::a_deleted_record_deposes_its_leader
    tokens::tokens_are_unique_under_contention
    observe::a_takeover_is_seen
    values::a_changed_value_is_seen_under_the_same_token
    checkpoint::a_deposed_leader_saves_nothing
    yielding::a_transfer_elects_the_named_candidate
    listing::every_change_of_a_queue_is_seen
    close::close_ends_everything
}

#[tokio::test]
#[ignore = "extended: needs PgBouncer"]
async fn the_fence_holds_without_notifications() -> Result<()> {
    let (_postgres, pooler) = start_with_pooler(2).await?;
    let coordinator = connect(&[pooler.endpoint()], &format!("{LONG}&listen=no")).await?;
    let mut connection = client(&format!("postgres://postgres@{}/postgres", pooler.endpoint())).await?;
    let leader = lead(&coordinator, "e").await?;
    let (fence, mut waiting) = (RecordFence::new(&leader)?, Campaign::queued(&coordinator, "e").await?);
    let transaction = connection.transaction().await?;
    fence.lock(&transaction).await?;
    drop(leader);
    waiting.keeps_waiting(ttl() / 3).await?;
    transaction.commit().await?;
    let _successor = waiting.wins().await?;
    let error = fence
        .lock(&connection.transaction().await?)
        .await
        .expect_err("SAFETY BROKEN: a former leader's write was accepted");
    ensure!(error.kind() == ErrorKind::NotLeader, "{error}");
    Ok(())
}

/// The pool has a single server process, which serves the leader and then an unrelated client.
#[tokio::test]
#[ignore = "extended: needs PgBouncer"]
async fn a_server_process_that_has_passed_to_another_client_is_not_ended() -> Result<()> {
    let (postgres, pooler) = start_with_pooler(1).await?;
    let pooled = format!("postgres://postgres@{}/postgres", pooler.endpoint());
    let coordinator = connect(&postgres.endpoints(), "").await?;
    let (application, bystander) = (client(&pooled).await?, client(&pooled).await?);
    let leader = lead(&coordinator, "e").await?;
    let fence = RecordFence::new(&leader)?;
    application.batch_execute(&format!("BEGIN; {}; COMMIT", fence.sql())).await?;
    bystander.batch_execute("BEGIN; SELECT 1").await?;
    // Give the same leadership another transaction, which does have to be terminated.
    let statement = slow_statement(&postgres, &postgres.url(), fence.sql()).await?;
    drop(leader);
    let successor = lead(&coordinator, "e").await?;
    ensure!(statement.await?.is_some());
    bystander.batch_execute("COMMIT").await?;

    let statement = slow_statement(&postgres, &pooled, RecordFence::new(&successor)?.sql()).await?;
    drop(successor);
    lead(&coordinator, "e").await?.resign().await?;
    ensure!(statement.await?.is_some());
    Ok(())
}

/// The coordinators' connections to the pooler stay open, so the errors come from the pooler, not the server.
#[tokio::test]
#[ignore = "extended: needs PgBouncer"]
async fn leader_and_queue_survive_a_crash_of_the_server_behind_it() -> Result<()> {
    let (postgres, pooler) = start_with_pooler(2).await?;
    let (servers, parameters) = ([pooler.endpoint()], format!("ttl={}ms&listen=no", (ttl() * 5).as_millis()));
    let (first, second) = connect_two(&servers, &parameters).await?;
    let (leader, waiting) = lead_and_queue(&first, &second).await?;
    postgres.restart(0).await?;
    renewed(&leader).await?;
    waiting.keeps_its_turn(leader).await
}

#[tokio::test]
#[ignore = "extended: needs PgBouncer"]
async fn a_pooler_gets_no_listen_unless_the_url_insists() -> Result<()> {
    let (postgres, pooler) = start_with_pooler(1).await?;
    let url = format!("postgres://postgres@{}/postgres", pooler.endpoint());
    let other = client(&url).await?;
    for (parameter, is_adapted, channels) in
        [("", false, "0"), ("", true, "0"), ("listen=yes", true, "1"), ("listen=yes", false, "1")]
    {
        other.batch_execute("UNLISTEN *").await?;
        let config: Config = format!("{url}?create=yes&{LONG}&{parameter}").parse()?;
        let config = if is_adapted { config.with_client(sqlx::PgPool::connect_lazy(&url)?) } else { config };
        let coordinator = Coordinator::connect(config).await?;
        let (leader, waiting) = lead_and_queue(&coordinator, &coordinator).await?;
        leader.resign().await?;
        waiting.wins().await?.resign().await?;
        let found: i64 =
            other.query_typed("SELECT count(*) FROM pg_listening_channels()", &[]).await?[0].get(0);
        ensure!(found.to_string() == channels, "{parameter} {is_adapted}: {found}");
        shows(&postgres, "SELECT count(*) FROM election.sessions WHERE listens", channels).await?;
        coordinator.close().await?;
    }
    Ok(())
}

#[tokio::test]
#[ignore = "extended: needs PgBouncer"]
async fn a_poolers_refusal_of_the_login_is_final() -> Result<()> {
    let postgres = Postgres::start().await?;
    for method in ["scram-sha-256", "md5", "plain"] {
        let pooler = PgBouncer::start_with(&postgres, 1, method).await?;
        let url = |login: &str, rest: &str| format!("postgres://{login}@{}/{rest}&{LONG}", pooler.endpoint());
        for (login, rest, kind) in [
            ("postgres:wrong", "postgres?", ErrorKind::PermissionDenied),
            ("stranger:secret", "postgres?", ErrorKind::PermissionDenied),
            ("postgres:secret", "missing?", ErrorKind::InvalidConfig),
            ("postgres:secret", "postgres?options=-cgeqo%3Doff", ErrorKind::InvalidConfig),
        ] {
            println!("{method} {login} {rest}");
            refused(&url(login, rest), kind, "").await;
        }
        lead(&connect_to(&url("postgres:secret", "postgres?create=yes")).await?, "e").await?.resign().await?;
    }
    Ok(())
}

#[tokio::test]
#[ignore = "extended: needs PgBouncer"]
async fn a_database_that_is_briefly_missing_from_the_pooler_is_retried() -> Result<()> {
    let postgres = Postgres::start().await?;
    let pooler = PgBouncer::start_with(&postgres, 2, "trust").await?;
    let coordinator = connect(&[pooler.endpoint()], "").await?;
    let leader = lead(&coordinator, "e").await?;
    pooler.reconfigure("postgres = ", "renamed = ").await?;
    testkit::within("the loss", HANG, leader.ended()).await?;
    let error = coordinator.candidates("e").await.expect_err("the pooler refuses the connection");
    ensure!(error.is_retryable() && error.to_string().contains("no such database"), "{error}");
    pooler.reconfigure("renamed = ", "postgres = ").await?;
    lead(&coordinator, "e").await.map(drop)
}
