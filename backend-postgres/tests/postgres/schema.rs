//! The schema's format and grants, and the advice in schema-related errors.

use anyhow::{Result, ensure};
use election_core::{Candidate, ErrorKind};
use election_postgres::{Config, RecordFence};
use testkit::postgres::Postgres;

use crate::support::{
    Campaign, LONG, client, connect, connect_to, first_process, follow_advice, lead, make_fail, refused,
    renewed, shows, ttl,
};

/// A query that lists the schema's columns and routines.
const OUTLINE: &str = r#"
    SELECT string_agg(line || chr(10), '' ORDER BY line COLLATE "C") FROM (
        SELECT format('%s.%s %s', table_name, column_name, udt_name)
        FROM information_schema.columns WHERE table_schema = 'election'
        UNION ALL
        SELECT concat_ws(' -> ', format('%s(%s)', proname, oidvectortypes(proargtypes)), pg_get_function_result(oid))
        FROM pg_proc WHERE pronamespace = 'election'::regnamespace
    ) lines (line)"#;

pub(crate) async fn grant_as_documented(postgres: &Postgres) -> Result<()> {
    for grant in include_str!("../../src/lib.rs").lines().filter_map(|line| line.strip_prefix("//! GRANT")) {
        postgres.sql(0, &format!("GRANT {grant}")).await?;
    }
    Ok(())
}

#[tokio::test]
async fn the_schema_matches_the_fixture_of_its_format() -> Result<()> {
    let postgres = Postgres::start().await?;
    postgres.sql(0, &Config::default().migration()?).await?;
    let outline: String = client(&postgres.url()).await?.query_one(OUTLINE, &[]).await?.get(0);
    ensure!(
        outline == include_str!("../fixtures/schema-5.txt"),
        "the schema has changed: raise its format if that was released, and make this its fixture:\n{outline}"
    );
    Ok(())
}

#[tokio::test]
async fn a_schema_of_another_format_is_refused_and_left_unchanged() -> Result<()> {
    let postgres = Postgres::start().await?;
    let migration = Config::default().migration()?;
    postgres.sql(0, &migration).await?;
    let url = format!("{}?create=yes", postgres.url());
    // Replacing a routine changes its `xmin`, so this query detects a replacement.
    let state = "SELECT concat(c, (SELECT count(*) FROM election.sessions), p.xmin) \
                 FROM election.cluster c, pg_proc p WHERE p.proname = 'open_session'";
    for format in [4, 6] {
        postgres.sql(0, &format!("UPDATE election.cluster SET format = {format}")).await?;
        let before = postgres.sql(0, state).await?;
        let names_both =
            |why: &str| why.contains(&format!("has format {format},")) && why.contains("needs format 5");
        let why = refused(&url, ErrorKind::InvalidConfig, "new schema").await;
        ensure!(names_both(&why), "{why}");
        let error = client(&postgres.url()).await?.batch_execute(&migration).await.unwrap_err();
        ensure!(error.as_db_error().is_some_and(|error| names_both(error.message())), "{error:?}");
        ensure!(postgres.sql(0, state).await? == before);
    }
    postgres.sql(0, "ALTER TABLE election.cluster DROP format").await?;
    let error = client(&postgres.url()).await?.batch_execute(&migration).await.unwrap_err();
    ensure!(format!("{error:?}").contains("has format unknown"), "{error:?}");
    lead(&connect_to(&format!("{url}&schema=fresh")).await?, "e").await.map(drop)
}

#[tokio::test]
async fn two_migrations_at_once_both_succeed() -> Result<()> {
    let postgres = Postgres::start().await?;
    let (first, migration) = (client(&postgres.url()).await?, Config::default().migration()?);
    first.batch_execute(&format!("BEGIN; {migration}")).await?;
    let commit = async {
        shows(&postgres, "SELECT count(*) FROM pg_locks WHERE NOT granted", "1").await?;
        Ok(first.batch_execute("COMMIT").await?)
    };
    tokio::try_join!(postgres.sql(0, &migration), commit).map(drop)
}

#[tokio::test]
async fn the_migration_can_be_repeated_during_a_fenced_transaction() -> Result<()> {
    let postgres = Postgres::start().await?;
    let coordinator = connect(&postgres.endpoints(), LONG).await?;
    let leader = lead(&coordinator, "e").await?;
    leader.save_checkpoint("1").await?;
    let mut connection = client(&postgres.url()).await?;
    let transaction = connection.transaction().await?;
    RecordFence::new(&leader)?.lock(&transaction).await?;
    postgres.sql(0, &Config::default().migration()?).await?;
    transaction.commit().await?;
    let loaded = leader.load_checkpoint().await?;
    ensure!(loaded.value == "1" && !loaded.may_be_stale, "{loaded:?}");
    Ok(())
}

#[tokio::test]
async fn the_advice_for_a_ttl_above_the_limit_helps_while_a_leader_runs() -> Result<()> {
    let postgres = Postgres::start().await?;
    let leader = lead(&first_process(&postgres.endpoints()).await?, "e").await?;
    let url = format!("{}?create=yes&ttl=50s", postgres.url());
    follow_advice(&postgres, &connect_to(&url).await.unwrap_err()).await?;
    lead(&connect_to(&url).await?, "other").await?.resign().await?;
    renewed(&leader).await
}

#[tokio::test]
async fn an_applications_table_or_function_of_the_same_name_is_left_alone() -> Result<()> {
    let postgres = Postgres::start().await?;
    for object in [
        "TABLE election.sessions (id int)",
        "TABLE election.checkpoints (id int)",
        "FUNCTION election.epoch() RETURNS bigint RETURN 7",
    ] {
        postgres.sql(0, &format!("CREATE SCHEMA election; CREATE {object}")).await?;
        refused(&format!("{}?create=yes", postgres.url()), ErrorKind::InvalidConfig, "choose another").await;
        postgres.sql(0, "DROP SCHEMA election CASCADE").await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_server_that_refuses_the_schema_is_quoted() -> Result<()> {
    let postgres = Postgres::start().await?;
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
    let postgres = Postgres::start().await?;
    postgres
        .sql(0, "CREATE ROLE app LOGIN; ALTER DEFAULT PRIVILEGES REVOKE EXECUTE ON ROUTINES FROM PUBLIC")
        .await?;
    first_process(&postgres.endpoints()).await?.close().await?;
    let url = format!("postgres://app@{}/postgres?ttl={}ms", postgres.endpoints()[0], ttl().as_millis() * 2);
    refused(&url, ErrorKind::PermissionDenied, "EXECUTE ON ALL ROUTINES").await;
    grant_as_documented(&postgres).await?;
    let first = connect_to(&url).await?;
    let leader = lead(&first, "e").await?;
    leader.save_checkpoint("1").await?;
    renewed(&leader).await?;
    let waiting = Campaign::queued(&connect_to(&url).await?, "e").await?;
    let app = client(&url[..url.find('?').unwrap()]).await?;
    app.batch_execute("CALL election.save_timers(1, NULL, NULL, NULL, NULL)").await?;
    let fenced = app.batch_execute(RecordFence::new(&leader)?.sql()).await;
    leader.check()?;
    fenced?;
    first.close().await?;
    waiting.succeeds(&leader).await.map(drop)
}

#[tokio::test]
async fn a_role_from_which_a_policy_hides_the_leader_is_refused() -> Result<()> {
    let postgres = Postgres::start().await?;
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
async fn only_the_owner_can_repeat_the_migration() -> Result<()> {
    let postgres = Postgres::start().await?;
    first_process(&postgres.endpoints()).await?.close().await?;
    postgres.sql(0, "CREATE ROLE app LOGIN").await?;
    grant_as_documented(&postgres).await?;
    let app = client(&format!("postgres://app@{}/postgres", postgres.endpoints()[0])).await?;
    let error = app.batch_execute(&Config::default().migration()?).await.unwrap_err();
    ensure!(error.as_db_error().is_some_and(|error| error.message().contains("only the owner")), "{error:?}");
    Ok(())
}

#[tokio::test]
async fn the_advice_for_an_altered_function_helps() -> Result<()> {
    let postgres = Postgres::start().await?;
    let coordinator = first_process(&postgres.endpoints()).await?;
    let alter = "CREATE OR REPLACE FUNCTION election.epoch_is_open(_epoch bigint) RETURNS boolean RETURN NULL::boolean";
    postgres.sql(0, alter).await?;
    let error = coordinator.elector("e")?.campaign(Candidate::new("a")?).await.unwrap_err();
    ensure!(error.to_string().contains("drop the function `prepare`"), "{error}");
    postgres.sql(0, "DROP FUNCTION election.prepare").await?;
    lead(&first_process(&postgres.endpoints()).await?, "other").await.map(drop)
}
