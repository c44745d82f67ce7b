//! The backend accepts the URLs that sqlx accepts, and interprets them in the same way.

use anyhow::{Context, Result, ensure};
use sqlx::postgres::PgConnectOptions;
use sqlx::{ConnectOptions, Connection};
use testkit::postgres::Postgres;
use testkit::postgres::PostgresOptions;
use testkit::tls::Certificates;

use crate::support::{LONG, connect, connect_to, lead};

/// An SQL expression that returns the settings of the server process that evaluates it.
const SETTINGS: &str = "concat_ws(' | ', current_user, current_database(), current_setting('search_path'), \
                        current_setting('work_mem'), current_setting('application_name'))";

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn the_server_sees_the_same_settings() -> Result<()> {
    let postgres = Postgres::start().await?;
    connect(&postgres.endpoints(), LONG).await?.close().await?;
    let note = format!("ALTER TABLE election.sessions ADD settings text DEFAULT {SETTINGS}");
    postgres.sql(0, &note).await?;
    for query in [
        "ssl-mode=disable",
        "sslmode=Prefer&statement-cache-capacity=0",
        "options[search_path]=shop",
        "options%5Bsearch_path%5D=shop,%20public&options[work_mem]=5MB",
        "options=-c%20work_mem%3D5MB&options=-c%20search_path%3Dshop",
        "options=-c+work_mem%3D5MB+-c+search_path%3Dshop",
        "options[work_mem]=5MB&options=--search_path%3Dshop",
        "options[search_path]=shop,+public",
        "application_name=shop@host&password=50%off&pgbouncer=true",
        "pgbouncer=true&connection_limit=1&pool=5&currentSchema=shop",
    ] {
        let url = format!("{}?application_name=shop&{query}", postgres.url());
        let mut sqlx = url.parse::<PgConnectOptions>()?.connect().await.context(query)?;
        let select = sqlx::AssertSqlSafe(format!("SELECT {SETTINGS}"));
        let theirs: String = sqlx::query_scalar(select).fetch_one(&mut sqlx).await?;
        sqlx.close().await?;
        let coordinator = connect_to(&format!("{url}&{LONG}")).await.context(query)?;
        let ours = postgres.sql(0, "SELECT settings FROM election.sessions").await?;
        ensure!(ours == theirs, "{query}: {ours} is not {theirs}");
        coordinator.close().await?;
    }
    Ok(())
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn its_names_for_the_files_of_tls_are_known() -> Result<()> {
    let files = Certificates::new("app")?;
    let options = PostgresOptions::default().rule("hostssl all app all cert").rule("host all app all reject");
    let postgres = Postgres::start_with(options.tls(&files)).await?;
    postgres.sql(0, "CREATE ROLE app LOGIN SUPERUSER").await?;
    let [ca, cert, key] = [files.authority(), files.client_certificate(), files.client_key()];
    let (ca, cert, key, server) = (ca.display(), cert.display(), key.display(), &postgres.endpoints()[0]);
    for root in ["ssl-root-cert", "ssl-ca"] {
        let query =
            format!("ssl-mode=verify-full&{root}={ca}&ssl-cert={cert}&ssl-key={key}&create=yes&{LONG}");
        let coordinator = connect_to(&format!("postgres://app@{server}/postgres?{query}")).await?;
        lead(&coordinator, "e").await?.resign().await?;
    }
    Ok(())
}
