//! The schema, roles and TLS.

use std::fs;

use anyhow::{Result, ensure};
use election_core::{Coordinator, Credential, ErrorKind, TlsOptions};
use election_postgres::{Config, RecordFence};
use futures::future::try_join_all;
use testkit::postgres::Postgres;
use testkit::postgres::PostgresOptions;
use testkit::proxy::Proxy;
use testkit::tls::Certificates;
use testkit::until;
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio_postgres::config::SslMode;

use crate::support::{Campaign, HANG, LONG, client, connect, connect_to, lead, refused, ttl};

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn ordinary_roles_create_and_use_the_schema() -> Result<()> {
    let options = PostgresOptions::default().rule("host all owner,guest all scram-sha-256");
    // The backend must override these server defaults.
    let options = options.setting("default_transaction_isolation = serializable").setting("search_path = ''");
    let postgres = Postgres::start_with(options).await?;
    let roles = "CREATE ROLE owner LOGIN PASSWORD 'secret'; CREATE ROLE guest LOGIN PASSWORD 'secret'";
    postgres.sql(0, &format!("{roles}; CREATE SCHEMA \"user\" AUTHORIZATION owner")).await?;
    let server = &postgres.endpoints()[0];
    let url = |who: &str, more: &str| format!("postgres://{who}@{server}/postgres?{LONG}&schema=user&{more}");

    let text = refused(&url("owner:wrong", ""), ErrorKind::PermissionDenied, "").await;
    ensure!(!text.contains("wrong"), "{text}");
    refused(&url("owner:secret", ""), ErrorKind::InvalidConfig, "create=yes").await;
    refused(&url("owner:secret", "create=yes&schema=other"), ErrorKind::PermissionDenied, "").await;

    // Several processes create the schema concurrently.
    let creating = url("owner:secret", "create=yes");
    let owners = try_join_all((0..4).map(|_| connect_to(&creating))).await?;
    let leader = lead(&owners[0], "e").await?;
    refused(&url("owner:secret", "ttl=61s"), ErrorKind::InvalidConfig, "max_ttl of 60000 ms").await;

    refused(&url("guest:secret", ""), ErrorKind::PermissionDenied, "").await;
    let grants = include_str!("../../src/lib.rs").lines().filter_map(|line| line.strip_prefix("//! GRANT"));
    for grant in grants {
        postgres.sql(0, &format!("GRANT {}", grant.replace("election TO app", "\"user\" TO guest"))).await?;
    }
    let guest = connect_to(&url("guest:secret", "")).await?;
    let waiting = Campaign::queued(&guest, "e").await?;
    leader.resign().await?;
    let mut connection = client(&format!("postgres://guest:secret@{server}/postgres")).await?;
    // The fence takes the schema's name from the leadership.
    let leader = waiting.wins().await?;
    RecordFence::new(&leader)?.lock(&connection.transaction().await?).await?;
    Ok(guest.close().await?)
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn tls_verifies_the_server_and_presents_the_clients_certificate() -> Result<()> {
    let (ours, foreign) = (Certificates::new("app")?, Certificates::new("app")?);
    let options = PostgresOptions::default().rule("hostssl all app all cert").rule("host all app all reject");
    let postgres = Postgres::start_with(options.tls(&ours)).await?;
    connect(&postgres.endpoints(), LONG).await?;
    postgres.sql(0, "CREATE ROLE app LOGIN IN ROLE pg_read_all_data, pg_write_all_data").await?;
    let url = format!("postgres://app@{}/postgres?{LONG}", postgres.endpoints()[0]);
    let trusting = |whom: &Certificates| format!("{url}&sslrootcert={}", whom.authority().display());
    let identity =
        format!("&sslcert={}&sslkey={}", ours.client_certificate().display(), ours.client_key().display());

    for url in [url.clone(), trusting(&ours), trusting(&foreign) + &identity] {
        refused(&url, ErrorKind::PermissionDenied, "").await;
    }
    let coordinator = connect_to(&(trusting(&ours) + &identity)).await?;
    lead(&coordinator, "e").await?.resign().await?;

    // There is no fallback to plain text.
    postgres.sql(0, "ALTER SYSTEM SET ssl = off").await?;
    postgres.restart(0).await?;
    let downgraded =
        connect(&postgres.endpoints(), &format!("sslrootcert={}", ours.authority().display())).await?;
    let error = downgraded.candidates("e").await.unwrap_err();
    ensure!(error.to_string().contains("does not support TLS"), "{error}");
    let mut config: Config = postgres.url().parse()?;
    config.connection.ssl_mode(SslMode::Require);
    let error = Coordinator::connect(config).await?.candidates("e").await.unwrap_err();
    ensure!(error.to_string().contains("does not support TLS"), "{error}");
    Ok(())
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_new_connection_uses_the_new_password_and_certificates() -> Result<()> {
    let (old, new) = (Certificates::new("app")?, Certificates::new("app")?);
    let options = PostgresOptions::default().rule("hostssl all app all scram-sha-256 clientcert=verify-full");
    let postgres = Postgres::start_with(options.tls(&old)).await?;
    connect(&postgres.endpoints(), LONG).await?;
    postgres
        .sql(0, "CREATE ROLE app LOGIN PASSWORD 'old' IN ROLE pg_read_all_data, pg_write_all_data")
        .await?;
    let password = old.authority().with_file_name("password");
    fs::write(&password, "old\n")?;
    let url = format!(
        "postgres://app@{}/postgres?{LONG}&password_file={}",
        postgres.endpoints()[0],
        password.display()
    );
    // Use each kind of credential source once: a fixed value, a file and a callback.
    let both = [fs::read(old.authority())?, fs::read(new.authority())?].concat();
    let key = old.client_key();
    let key = Credential::callback(move || std::future::ready(fs::read(&key)));
    let mut config: Config = url.parse()?;
    config.tls = Some(
        TlsOptions::new(Credential::new(both)).with_identity(Credential::file(old.client_certificate()), key),
    );
    let coordinator = Coordinator::connect(config).await?;
    let leader = lead(&coordinator, "e").await?;

    // From now on the server accepts neither the old password nor the old certificate.
    fs::write(&password, "new\n")?;
    fs::copy(new.client_certificate(), old.client_certificate())?;
    fs::copy(new.client_key(), old.client_key())?;
    fs::write(postgres.sql(0, "SHOW data_directory").await? + "/ca.crt", fs::read(new.authority())?)?;
    postgres.sql(0, "ALTER ROLE app PASSWORD 'new'").await?;
    postgres.restart(0).await?;
    lead(&coordinator, "other").await?.resign().await?;
    Ok(leader.resign().await?)
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn tls_verifies_the_servers_name_unless_sslmode_is_weaker() -> Result<()> {
    let certificates = Certificates::new("app")?;
    let postgres = Postgres::start_with(PostgresOptions::default().tls(&certificates)).await?;
    let server = postgres.endpoints().remove(0);
    let url = |server: &str, mode: &str| {
        let authority = certificates.authority();
        format!(
            "postgres://postgres@{server}/postgres?{LONG}&create=yes&sslrootcert={}{mode}",
            authority.display()
        )
    };
    let named = connect_to(&url(&server.replace("127.0.0.1", "localhost"), "")).await?;
    lead(&named, "e").await?.resign().await?;

    // Forward to the same server from an address that its certificate does not cover.
    let listener = TcpListener::bind("127.0.0.2:0").await?;
    let unnamed = listener.local_addr()?.to_string();
    tokio::spawn(async move {
        while let (Ok((mut near, _)), Ok(mut far)) =
            (listener.accept().await, TcpStream::connect(&server).await)
        {
            tokio::spawn(async move { copy_bidirectional(&mut near, &mut far).await });
        }
    });
    for mode in ["&sslmode=require", "&sslmode=verify-ca"] {
        lead(&connect_to(&url(&unnamed, mode)).await?, "e").await?.resign().await?;
    }
    let ours = format!("&sslmode=require&ca={}", certificates.authority().display());
    for mode in ["", "&sslmode=verify-full", &ours] {
        refused(&url(&unnamed, mode), ErrorKind::PermissionDenied, "not valid for name").await;
    }
    Ok(())
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_handshake_that_was_cut_is_retried_although_the_server_refuses_plain_text() -> Result<()> {
    let options = PostgresOptions::default().rule("hostnossl all app all reject");
    let postgres = Postgres::start_with(options).await?;
    let (listener, server) = (TcpListener::bind("127.0.0.1:0").await?, postgres.endpoints().remove(0));
    let url = format!("postgres://app@{}/postgres?{LONG}", listener.local_addr()?);
    tokio::spawn(async move {
        while let Ok((mut near, _)) = listener.accept().await {
            let mut first = [0; 8];
            near.read_exact(&mut first).await?;
            // Only an `SSLRequest` message has this length. Accept it, then close the connection
            // mid-handshake.
            if first[..4] == [0, 0, 0, 8] {
                near.write_all(b"S").await?;
                continue;
            }
            let mut far = TcpStream::connect(&server).await?;
            far.write_all(&first).await?;
            tokio::spawn(async move { copy_bidirectional(&mut near, &mut far).await });
        }
        anyhow::Ok(())
    });
    let error = connect_to(&url).await?.candidates("e").await.unwrap_err();
    ensure!(error.is_retryable() && error.to_string().contains("pg_hba.conf"), "{error}");
    Ok(())
}

#[tokio::test]
async fn a_url_with_unrelated_servers_is_refused() -> Result<()> {
    let related = Postgres::start_with(PostgresOptions::default().nodes(2)).await?;
    let unrelated = Postgres::start().await?;
    let (servers, other) = (related.endpoints(), &unrelated.endpoints()[0]);
    // The mismatch must be detected with a standby as well as with a primary.
    for server in &servers {
        let url = format!("postgres://postgres@{server},{other}/postgres?{LONG}&create=yes");
        refused(&url, ErrorKind::InvalidConfig, &format!("{server} and {other} belong to different")).await;
    }
    lead(&connect(&servers, LONG).await?, "e").await.map(drop)
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_silent_server_does_not_hide_that_another_rejects_the_password() -> Result<()> {
    let options = PostgresOptions::default().rule("host all app all scram-sha-256");
    let postgres = Postgres::start_with(options).await?;
    connect(&postgres.endpoints(), LONG).await?.close().await?;
    postgres
        .sql(0, "CREATE ROLE app LOGIN PASSWORD 'secret' IN ROLE pg_read_all_data, pg_write_all_data")
        .await?;
    let server = &postgres.endpoints()[0];
    let silent = Proxy::to(server).await?;
    silent.sever();
    let (servers, millis) = (format!("{},{server}", silent.endpoint()), ttl().as_millis());
    let url = |password: &str, timeout: u128| {
        format!("postgres://app:{password}@{servers}/postgres?ttl={millis}ms&timeout={timeout}ms")
    };
    let rejection = format!("{server}: password authentication failed");
    refused(&url("wrong", millis * 8), ErrorKind::PermissionDenied, &rejection).await;

    // A running process keeps retrying, because the silent server may be a primary that accepts its password.
    let coordinator = connect_to(&url("secret", millis)).await?;
    lead(&coordinator, "e").await?.resign().await?;
    postgres.sql(0, "ALTER ROLE app PASSWORD 'changed'").await?;
    postgres
        .sql(0, "SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity WHERE usename = 'app'")
        .await?;
    let named = until("an error that names the rejection", HANG, || async {
        Ok(coordinator.candidates("e").await.err().filter(|error| error.to_string().contains(&rejection)))
    });
    ensure!(named.await?.is_retryable());
    postgres.sql(0, "ALTER ROLE app PASSWORD 'secret'").await?;
    lead(&coordinator, "e").await.map(drop)
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn prismas_schema_does_not_become_another_election() -> Result<()> {
    let postgres = Postgres::start().await?;
    postgres.sql(0, "CREATE SCHEMA shop; CREATE TABLE shop._prisma_migrations ()").await?;
    for schema in ["public", "shop"] {
        let url = format!("{}?{LONG}&schema={schema}", postgres.url());
        for create in ["yes", "no"] {
            refused(&format!("{url}&create={create}"), ErrorKind::InvalidConfig, "Prisma").await;
        }
        // If the schema already contains the election tables, the coordinator continues to use them.
        postgres.sql(0, &url.parse::<Config>()?.migration()?).await?;
        let coordinator = connect_to(&url).await?;
        let _leader = lead(&coordinator, "e").await?;
        ensure!(postgres.sql(0, &format!("SELECT count(*) FROM {schema}.candidates")).await? == "1");
    }
    Ok(())
}
