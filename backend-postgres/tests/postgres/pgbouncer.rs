//! The backend behind PgBouncer in transaction mode: laws of every topic that needs no server of its own, the fence,
//! and a restart.

use anyhow::{Result, ensure};
use election_core::Kind;
use election_core::conformance::{self, run};
use election_postgres::RecordFence;
use testkit::conformance::postgres::pooled;
use testkit::need::{self, Tool};
use testkit::postgres::PgBouncer;

use crate::support::{Campaign, LONG, client, connect, lead, renewed, start, ttl};

macro_rules! laws {
    ($($topic:ident::$law:ident)*) => {$(
        #[test]
        fn $law() {
            run(pooled(), |fixture| Box::pin(conformance::$topic::$law(fixture)));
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
    close::close_ends_everything
}

#[tokio::test]
async fn the_fence_holds_without_notifications() -> Result<()> {
    let Some(postgres) = start().await?.filter(|_| need::has(Tool::PgBouncer)) else { return Ok(()) };
    let pooler = PgBouncer::start(&postgres, 2).await?;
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
    let error = fence.lock(&connection.transaction().await?).await.unwrap_err();
    ensure!(error.kind() == Kind::NotLeader, "{error}");
    Ok(())
}

/// Our connections stay open, and the errors are the pooler's.
#[tokio::test]
async fn leader_and_queue_survive_a_crash_of_the_server_behind_it() -> Result<()> {
    let Some(postgres) = start().await?.filter(|_| need::has(Tool::PgBouncer)) else { return Ok(()) };
    let pooler = PgBouncer::start(&postgres, 2).await?;
    let (servers, parameters) = ([pooler.endpoint()], format!("ttl={}ms&listen=no", (ttl() * 5).as_millis()));
    let (first, second) = (connect(&servers, &parameters).await?, connect(&servers, &parameters).await?);
    let leader = lead(&first, "e").await?;
    let mut waiting = Campaign::queued(&second, "e").await?;
    postgres.restart(0).await?;
    renewed(&leader).await?;
    waiting.keeps_waiting(ttl() / 3).await?;
    let token = leader.check()?;
    leader.resign().await?;
    ensure!(waiting.wins().await?.token() > token);
    Ok(())
}
