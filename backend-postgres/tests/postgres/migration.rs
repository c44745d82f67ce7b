//! Schemas of earlier formats, and what the errors about the schema advise.

use anyhow::{Result, ensure};
use election_core::{Candidate, Coordinator, Kind};
use election_postgres::{Config, RecordFence};
use futures::TryStreamExt;
use testkit::postgres::Postgres;
use testkit::within;

use crate::support::{
    Campaign, HANG, client, connect, connect_to, create_format_1, first_process, follow_advice, format_2,
    lead, make_fail, renewed, shows, start, ttl,
};

const IS_MIGRATED: &str = "SELECT to_regproc('election.subscribe') IS NOT NULL";

async fn grant_as_documented(postgres: &Postgres) -> Result<()> {
    for grant in include_str!("../../src/lib.rs").lines().filter_map(|line| line.strip_prefix("//! GRANT")) {
        postgres.sql(0, &format!("GRANT {grant}")).await?;
    }
    Ok(())
}

/// On a schema of an earlier format, this version sends the requests of that format.
#[tokio::test]
async fn the_schema_is_migrated_under_processes_of_the_previous_format() -> Result<()> {
    let Some(postgres) = start().await? else { return Ok(()) };
    create_format_1(&postgres).await?;
    postgres.sql(0, "CREATE ROLE app LOGIN").await?;
    grant_as_documented(&postgres).await?;
    let (servers, millis) = (postgres.endpoints(), ttl().as_millis() * 2);
    // It may not migrate the schema, and uses it as it is.
    let url = format!("postgres://app@{}/postgres?create=yes&ttl={millis}ms", servers[0]);
    let (first, second) = (connect_to(&url).await?, connect_to(&url).await?);
    let leader = lead(&first, "e").await?;
    let waiting = Campaign::queued(&second, "e").await?;

    // So does its owner, while a fenced transaction is open.
    let mut connection = client(&postgres.url()).await?;
    let transaction = connection.transaction().await?;
    RecordFence::new(&leader)?.lock(&transaction).await?;
    lead(&first_process(&servers).await?, "other").await?.resign().await?;
    transaction.commit().await?;
    shows(&postgres, IS_MIGRATED, "f").await?;

    let third = first_process(&servers).await?;
    shows(&postgres, IS_MIGRATED, "t").await?;
    let last = Campaign::queued(&third, "e").await?;
    // A second time changes nothing.
    postgres.sql(0, &Config::default().migration()?).await?;
    renewed(&leader).await?;
    first.close().await?;
    let successor = waiting.succeeds(&leader).await?;
    second.close().await?;
    ensure!(last.succeeds(&successor).await?.token().get() >> 44 == 1, "the migration has begun an epoch");
    postgres.sql(0, "SELECT election.open_session(1, 7, 0, 100)").await?;
    lead(&connect_to(&url).await?, "e").await.map(drop)
}

#[tokio::test]
async fn format_2_is_migrated_under_a_role_that_gets_no_right_to_what_is_new() -> Result<()> {
    let Some(postgres) = start().await? else { return Ok(()) };
    postgres
        .sql(0, "CREATE ROLE app LOGIN; ALTER DEFAULT PRIVILEGES REVOKE EXECUTE ON ROUTINES FROM PUBLIC")
        .await?;
    postgres.sql(0, &format_2()).await?;
    grant_as_documented(&postgres).await?;
    let (server, millis) = (&postgres.endpoints()[0], ttl().as_millis() * 2);
    let url = format!("postgres://app@{server}/postgres?create=yes&ttl={millis}ms&poll=100ms");
    // It may not migrate the schema, and is told so only when it needs more than format 2 has.
    let first = connect_to(&url).await?;
    let mut lists = first.observe_candidates("e");
    ensure!(lists.try_next().await?.is_some_and(|list| list.is_empty()));
    let leader = lead(&first, "e").await?;
    ensure!(within("the next list", HANG, lists.try_next()).await??.is_some_and(|list| list.len() == 1));
    ensure!(first.checkpoint("e").await?.token.is_none());
    ensure!(first.leaders("").await?["e"].token == leader.token() && first.leaders("f").await?.is_empty());
    ensure!(first.elections().await?.len() == 1);
    let preferred = Candidate::new("a")?.with_priority(1);
    for error in [
        leader.load_checkpoint().await.unwrap_err(),
        leader.save_checkpoint("1").await.unwrap_err(),
        first.elector("e")?.campaign(preferred.clone()).await.unwrap_err(),
    ] {
        ensure!(error.kind() == Kind::InvalidConfig && error.to_string().contains("create=yes"), "{error}");
    }

    let owner = first_process(&postgres.endpoints()).await?;
    let second = connect_to(&url).await?;
    let waiting = Campaign::queued(&second, "e").await?;
    let last = Campaign::queued(&owner, "e").await?;
    ensure!(owner.candidates("e").await?.iter().map(|candidate| candidate.yields()).eq([false, false, true]));
    renewed(&leader).await?;
    client(&url[..url.find('?').unwrap()]).await?.batch_execute(RecordFence::new(&leader)?.sql()).await?;
    first.close().await?;
    let successor = waiting.succeeds(&leader).await?;

    for missing in ["EXECUTE ON ALL ROUTINES", "SELECT, INSERT, UPDATE, DELETE ON ALL TABLES"] {
        ensure!(connect_to(&url).await?.elections().await?.len() == 1);
        let error = successor.save_checkpoint("2").await.unwrap_err();
        ensure!(error.kind() == Kind::PermissionDenied && error.to_string().contains(missing), "{error}");
        postgres.sql(0, &format!("GRANT {missing} IN SCHEMA election TO app")).await?;
        // Requests to yield need no right to the new table.
        connect_to(&url).await?.elector("other")?.campaign(preferred.clone()).await?.resign().await?;
    }
    successor.save_checkpoint("2").await?;
    // A process of format 2 that applies its own migration at startup breaks nothing that runs.
    postgres.sql(0, &format_2()).await?;
    second.close().await?;
    let loaded = last.succeeds(&successor).await?.load_checkpoint().await?;
    ensure!(loaded.value == "2" && !loaded.may_be_stale, "{loaded:?}");
    // Nor does it take anything from an old session, or a new one.
    for coordinator in [owner, connect_to(&url).await?] {
        let leader = coordinator.elector("other")?.campaign(preferred.clone()).await?;
        ensure!(coordinator.candidates("other").await?[0].priority == 1);
        leader.resign().await?;
    }
    Ok(())
}

#[tokio::test]
async fn the_migration_refuses_a_schema_of_a_later_format() -> Result<()> {
    let Some(postgres) = start().await? else { return Ok(()) };
    let migration = Config::default().migration()?;
    postgres.sql(0, &format!("{migration}; UPDATE election.cluster SET format = 4")).await?;
    let error = client(&postgres.url()).await?.batch_execute(&migration).await.unwrap_err();
    ensure!(error.as_db_error().is_some_and(|error| error.message().contains("later format")), "{error:?}");
    Ok(())
}

#[tokio::test]
async fn what_an_administrator_adds_belongs_to_the_owner_of_the_schema() -> Result<()> {
    let Some(postgres) = start().await? else { return Ok(()) };
    postgres.sql(0, "CREATE ROLE app LOGIN; CREATE SCHEMA election AUTHORIZATION app").await?;
    let url = format!("postgres://app@{}/postgres", postgres.endpoints()[0]);
    let app = client(&url).await?;
    app.batch_execute(&format_2()).await?;
    // A failover before the migration cannot have lost a checkpoint.
    postgres.sql(0, "UPDATE election.cluster SET epoch_offset = 16, open_epoch = 17").await?;
    postgres.sql(0, &Config::default().migration()?).await?;
    app.batch_execute(&Config::default().migration()?).await?;
    let coordinator = connect_to(&format!("{url}?ttl=2s")).await?;
    let leader = lead(&coordinator, "e").await?;
    ensure!(!leader.load_checkpoint().await?.may_be_stale);
    Ok(leader.save_checkpoint("1").await?)
}

#[tokio::test]
async fn the_advice_for_a_ttl_above_the_limit_helps_while_a_leader_runs() -> Result<()> {
    let Some(postgres) = start().await? else { return Ok(()) };
    let leader = lead(&first_process(&postgres.endpoints()).await?, "e").await?;
    let url = format!("{}?create=yes&ttl=50s", postgres.url());
    follow_advice(&postgres, &connect_to(&url).await.unwrap_err()).await?;
    lead(&connect_to(&url).await?, "other").await?.resign().await?;
    renewed(&leader).await
}

#[tokio::test]
async fn an_applications_table_or_function_of_the_same_name_is_left_alone() -> Result<()> {
    let Some(postgres) = start().await? else { return Ok(()) };
    for object in [
        "TABLE election.sessions (id int)",
        "TABLE election.checkpoints (id int)",
        "FUNCTION election.epoch() RETURNS bigint RETURN 7",
    ] {
        postgres.sql(0, &format!("CREATE SCHEMA election; CREATE {object}")).await?;
        let error = connect_to(&format!("{}?create=yes", postgres.url())).await.unwrap_err();
        ensure!(
            error.kind() == Kind::InvalidConfig && error.to_string().contains("choose another"),
            "{error}"
        );
        postgres.sql(0, "DROP SCHEMA election CASCADE").await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_server_that_refuses_the_schema_is_quoted() -> Result<()> {
    let Some(postgres) = start().await? else { return Ok(()) };
    let signature = "pg_control_system(OUT system_identifier bigint, OUT other int)";
    make_fail(&postgres, signature, "55000", "not on this service").await?;
    let error = connect(&postgres.endpoints(), "timeout=500ms").await?.candidates("e").await.unwrap_err();
    ensure!(error.to_string().contains("not on this service"), "{error}");

    postgres.sql(0, "DROP FUNCTION pg_catalog.pg_control_system").await?;
    let error = connect_to(&format!("{}?create=yes", postgres.url())).await.unwrap_err().to_string();
    ensure!(error.contains("pg_control_system") && !error.contains("create=yes"), "{error}");
    Ok(())
}

#[tokio::test]
async fn the_documented_grants_suffice_where_public_may_execute_nothing() -> Result<()> {
    let Some(postgres) = start().await? else { return Ok(()) };
    postgres
        .sql(0, "CREATE ROLE app LOGIN; ALTER DEFAULT PRIVILEGES REVOKE EXECUTE ON ROUTINES FROM PUBLIC")
        .await?;
    create_format_1(&postgres).await?;
    grant_as_documented(&postgres).await?;
    let url = format!("postgres://app@{}/postgres?ttl={}ms", postgres.endpoints()[0], ttl().as_millis() * 2);
    let first = connect_to(&url).await?;
    let leader = lead(&first, "e").await?;
    postgres.sql(0, &Config::default().migration()?).await?;
    renewed(&leader).await?;

    let error = connect_to(&url).await?.candidates("e").await.unwrap_err();
    ensure!(error.to_string().contains("EXECUTE ON ALL ROUTINES"), "{error}");
    grant_as_documented(&postgres).await?;
    let waiting = Campaign::queued(&connect_to(&url).await?, "e").await?;
    client(&url[..url.find('?').unwrap()])
        .await?
        .batch_execute("CALL election.save_timers(1, NULL, NULL, NULL, NULL)")
        .await?;
    first.close().await?;
    waiting.succeeds(&leader).await.map(drop)
}

#[tokio::test]
async fn a_role_from_which_a_policy_hides_the_leader_is_refused() -> Result<()> {
    let Some(postgres) = start().await? else { return Ok(()) };
    postgres.sql(0, "CREATE ROLE app LOGIN").await?;
    postgres.sql(0, &Config::default().migration()?).await?;
    grant_as_documented(&postgres).await?;
    let leader = lead(&connect_to(&postgres.url()).await?, "e").await?;
    let policy = "ALTER TABLE election.candidates ENABLE ROW LEVEL SECURITY;
                  CREATE POLICY own ON election.candidates USING (id = current_user)";
    postgres.sql(0, policy).await?;
    let app = connect_to(&format!("postgres://app@{}/postgres", postgres.endpoints()[0])).await?;
    let won = app.elector("e")?.campaign(Candidate::new("app")?).await;
    let Err(error) = won else { anyhow::bail!("SAFETY BROKEN: it leads beside {leader:?}") };
    ensure!(error.to_string().contains("DISABLE ROW LEVEL SECURITY"), "{error}");
    postgres.sql(0, "ALTER TABLE election.candidates DISABLE ROW LEVEL SECURITY").await?;
    ensure!(app.candidates("e").await?.first().is_some_and(|first| first.token == Some(leader.token())));
    Ok(())
}

#[tokio::test]
async fn a_role_that_cannot_migrate_the_schema_asks_for_no_lock() -> Result<()> {
    let Some(postgres) = start().await? else { return Ok(()) };
    create_format_1(&postgres).await?;
    postgres.sql(0, "CREATE ROLE app LOGIN").await?;
    grant_as_documented(&postgres).await?;
    // A request for the lock would fail with another error.
    let reader = client(&postgres.url()).await?;
    reader.batch_execute("BEGIN; SELECT FROM election.cluster").await?;
    let app = client(&format!("postgres://app@{}/postgres", postgres.endpoints()[0])).await?;
    let error = app.batch_execute(&Config::default().migration()?).await.unwrap_err();
    ensure!(error.as_db_error().is_some_and(|error| error.message().contains("only the owner")), "{error:?}");
    Ok(())
}

#[tokio::test]
async fn the_advice_for_an_altered_function_helps() -> Result<()> {
    let Some(postgres) = start().await? else { return Ok(()) };
    let coordinator = first_process(&postgres.endpoints()).await?;
    let alter = "CREATE OR REPLACE FUNCTION election.epoch_is_open(_epoch bigint) RETURNS boolean RETURN NULL::boolean";
    postgres.sql(0, alter).await?;
    let error = coordinator.elector("e")?.campaign(Candidate::new("a")?).await.unwrap_err();
    ensure!(error.to_string().contains("drop the one named prepare"), "{error}");
    postgres.sql(0, "DROP FUNCTION election.prepare").await?;
    lead(&first_process(&postgres.endpoints()).await?, "other").await.map(drop)
}
