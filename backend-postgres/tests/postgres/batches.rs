//! A batch skips an election that another transaction has locked.

use anyhow::{Result, ensure};
use election_core::Leadership;
use election_core::backend::runtime;
use futures::future::join_all;
use testkit::postgres::Postgres;
use tokio_postgres::Client;

use crate::notifications::Listener;
use crate::support::{UNPOLLED, client, connect, lead, shows};

/// Joins `e-6` in a transaction that stays open, and so holds that election's lock.
async fn lock_one(postgres: &Postgres) -> Result<Client> {
    postgres.sql(0, "SELECT election.open_session(5, 7, 0, 60000)").await?;
    let rival = client(&postgres.url()).await?;
    rival.batch_execute("BEGIN; SELECT election.join_queue(7, 1, 0, 'e-6', 'rival', '', '')").await?;
    Ok(rival)
}

#[tokio::test]
async fn a_locked_election_does_not_hold_back_the_others_of_its_batch() -> Result<()> {
    // Occasionally, the locked join is not in the same batch as the earlier ones.
    for _ in 0..3 {
        join_beside_a_locked_election().await?;
    }
    Ok(())
}

async fn join_beside_a_locked_election() -> Result<()> {
    let postgres = Postgres::start().await?;
    // A batch that waited for the lock would not give up during the test.
    let coordinator = connect(&postgres.endpoints(), &format!("{UNPOLLED}&timeout=3m")).await?;
    lead(&coordinator, "connects").await?.resign().await?;
    let rival = lock_one(&postgres).await?;
    // On the library's own thread, the campaigns begin together.
    let campaigns = runtime().spawn(async move {
        join_all((0..8).map(async |i| lead(&coordinator, &format!("e-{i}")).await)).await
    });
    // The connection's later requests wait behind the locked join, which is sent alone.
    shows(&postgres, "SELECT count(*) FROM election.candidates WHERE election < 'e-6'", "6").await?;
    rival.batch_execute("ROLLBACK").await?;
    campaigns.await?.into_iter().try_for_each(|won| won.map(drop))
}

#[tokio::test]
async fn a_resignation_in_a_batch_is_announced_to_a_join_that_has_not_committed_yet() -> Result<()> {
    let postgres = Postgres::start().await?;
    let coordinator = connect(&postgres.endpoints(), UNPOLLED).await?;
    let mut leaders = Vec::new();
    for i in 0..8 {
        leaders.push(lead(&coordinator, &format!("e-{i}")).await?);
    }
    let mut listener = Listener::start(&postgres).await?;
    let (_rival, token) = (lock_one(&postgres).await?, leaders[6].token());
    let resigned = runtime().spawn(join_all(leaders.into_iter().map(Leadership::resign))).await?;
    resigned.into_iter().collect::<election_core::Result<()>>()?;
    let heard = listener.heard().await?;
    ensure!(heard == [format!("e-6 {token}")], "{heard:?}");
    Ok(())
}
