//! Coordinators that use the application's own database client.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use election_conformance::{assert_safe, large};
use election_core::backend::ErrorExt;
use election_core::{BoxError, Candidate, Coordinator, ErrorKind, Loss};
use election_postgres::{Adapter, Config};
use futures::stream::{FuturesUnordered, StreamExt};
use sqlx::postgres::PgPoolOptions;
use sqlx::{Executor, PgPool};
use testkit::postgres::Postgres;
use testkit::postgres::PostgresOptions;
use testkit::proxy::Proxy;
use testkit::until;
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_postgres::Client;

use crate::schema::grant_as_documented;
use crate::support::{
    Campaign, END_OTHER_CONNECTIONS, HANG, LONG, Plain, adapter, client, connect, lead, lead_and_queue,
    renewed, shows, ttl,
};

/// Runs the conformance tests through an sqlx pool.
mod laws {
    use election_conformance::{Needs, conformance_tests};
    use election_core::Coordinator;
    use election_postgres::Config;
    use testkit::conformance::{ServerFixture, postgres};
    use testkit::service::PostgresService;

    async fn through_sqlx(needs: Needs) -> ServerFixture<PostgresService> {
        postgres::direct(needs).await.connecting_with(|url| {
            Box::pin(async move {
                let pool =
                    sqlx::PgPool::connect_lazy(url.split('?').next().unwrap_or_default()).expect("a URL");
                Ok(Coordinator::connect(url.parse::<Config>()?.with_client(pool)).await? as _)
            })
        })
    }

    conformance_tests!(through_sqlx, ignore = "extended: repeats the conformance tests with another client");
}

/// Connects a coordinator through `client`. The URL parameters in `parameters` override the defaults.
async fn on(client: impl Adapter, parameters: &str) -> election_core::Result<Coordinator> {
    let ttl = ttl().as_millis();
    let url = format!("postgres://unused?create=yes&ttl={ttl}ms&max_ttl=10m&timeout={ttl}ms&{parameters}");
    Coordinator::connect(url.parse::<Config>()?.with_client(client)).await
}

/// Returns a pool of two connections, and a coordinator that uses it. `parameters` override the defaults.
async fn pooled(server: &str, parameters: &str) -> Result<(PgPool, Coordinator)> {
    let pool = PgPoolOptions::new()
        .max_connections(2)
        .connect(&format!("postgres://postgres@{server}/postgres"))
        .await?;
    Ok((pool.clone(), on(pool, parameters).await?))
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn leader_and_queue_on_pools_survive_a_crash_of_the_server() -> Result<()> {
    let postgres = Postgres::start().await?;
    let server = &postgres.endpoints()[0];
    let ((_, first), (_, second)) = (pooled(server, LONG).await?, pooled(server, LONG).await?);
    let (leader, waiting) = lead_and_queue(&first, &second).await?;
    postgres.restart(0).await?;
    waiting.keeps_its_turn(leader).await
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_leader_whose_pool_is_cut_off_stops_in_time_and_leads_again_later() -> Result<()> {
    let postgres = Postgres::start().await?;
    let server = &postgres.endpoints()[0];
    let link = Proxy::to(server).await?;
    let ((_, first), (_, second)) = (pooled(&link.endpoint(), "").await?, pooled(server, LONG).await?);
    let (leader, waiting) = lead_and_queue(&first, &second).await?;
    link.sever();
    let successor = waiting.succeeds(&leader).await?;
    // The requests that timed out arrive now, and must not bring the old row back.
    link.heal().await?;
    let again = Campaign::queued(&first, "e").await?;
    second.close().await?;
    let _leader = again.succeeds(&successor).await?;
    shows(&postgres, "SELECT count(*) FROM election.candidates WHERE NOT ended", "1").await
}

#[tokio::test]
async fn leaders_follow_a_moved_address_with_a_url_and_with_a_pool() -> Result<()> {
    let old = Postgres::start().await?;
    let new = Postgres::start().await?;
    let address = Proxy::to(&old.endpoints()[0]).await?;
    let (at, short) = ([address.endpoint()], format!("ttl={0}ms&max_ttl={0}ms", ttl().as_millis()));
    let processes = [connect(&at, &short).await?, pooled(&at[0], &short).await?.1];
    let leaders = [lead(&processes[0], "url").await?, lead(&processes[1], "pool").await?];
    let unchecked = lead(&connect(&at, &format!("{short}&check_address=no")).await?, "unchecked").await?;
    renewed(&unchecked).await?;
    new.sql(0, &old.dump("election").await?).await?;
    address.redirect(&new.endpoints()[0]).await?;
    for (process, leader) in processes.iter().zip(leaders) {
        let loss = testkit::within("the move", HANG, leader.ended()).await?;
        ensure!(loss == Loss::Replaced, "{loss:?}");
        ensure!(lead(process, leader.election().as_str()).await?.load_checkpoint().await?.may_be_stale);
    }
    unchecked.check()?;
    // The address checks must close their connections cleanly. With TLS, the server would log every
    // unexpected disconnect.
    shows(&new, "SELECT sum(sessions_abandoned) FROM pg_stat_database", "0").await
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn the_address_check_of_a_pool_recognises_a_standby() -> Result<()> {
    testkit::log::record();
    let postgres = Postgres::start_with(PostgresOptions::default().nodes(2)).await?;
    let address = Proxy::to(&postgres.endpoints()[0]).await?;
    let short = format!("max_ttl={}ms", ttl().as_millis());
    let (_, coordinator) = pooled(&address.endpoint(), &short).await?;
    let leader = lead(&coordinator, "e").await?;
    renewed(&leader).await?;
    address.redirect(&postgres.endpoints()[1]).await?;
    testkit::log::line(&["cannot check whether the service has moved", "leads to a standby"]).await?;
    renewed(&leader).await
}

/// The test runs on a single-threaded runtime, so `thread::sleep` blocks the application's whole runtime.
#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn neither_a_busy_pool_nor_a_blocked_runtime_costs_the_leadership() -> Result<()> {
    let postgres = Postgres::start().await?;
    let (pool, coordinator) = pooled(&postgres.endpoints()[0], "").await?;
    let leader = lead(&coordinator, "e").await?;
    // Exhaust the pool and terminate all connections. The coordinator must reconnect without the pool's help.
    let all = (pool.acquire().await?, pool.acquire().await?);
    postgres.sql(0, END_OTHER_CONNECTIONS).await?;
    std::thread::sleep(ttl() * 3 / 2);
    leader.check()?;
    drop(all);
    leader.resign().await?;
    pool.close().await;
    Ok(())
}

/// `#[sqlx::test]` closes the pool and then drops the database, while a coordinator may still exist.
#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn closing_the_pool_closes_our_connections_but_does_not_end_the_leadership() -> Result<()> {
    let postgres = Postgres::start().await?;
    postgres.sql(0, "CREATE DATABASE app").await?;
    let url = format!("postgres://postgres@{}/app", postgres.endpoints()[0]);
    let pool = PgPool::connect(&url).await?;
    let coordinator = on(pool.clone(), LONG).await?;
    let leader = lead(&coordinator, "e").await?;
    pool.close().await;
    let connections = "SELECT count(*) FROM pg_stat_activity WHERE datname = 'app'";
    shows(&postgres, connections, "0").await?;
    let error = coordinator.candidates("e").await.unwrap_err();
    ensure!(error.is_retryable() && error.to_string().contains("pool is closed"), "{error}");

    let other_pool = PgPool::connect(&url).await?;
    let other = on(other_pool.clone(), LONG).await?;
    Campaign::queued(&other, "e").await?.waits_behind(&leader, ttl() / 3).await?;
    leader.check()?;
    other_pool.close().await;
    shows(&postgres, connections, "0").await?;
    postgres.sql(0, "DROP DATABASE app").await.map(drop)
}

/// No periodic poll happens during the test, so each handover depends on a notification.
#[tokio::test]
async fn a_handover_needs_no_poll_also_on_a_later_connection() -> Result<()> {
    let postgres = Postgres::start().await?;
    let quiet = "ttl=10m&poll=10m&timeout=20s";
    let first = on(PgPool::connect(&postgres.url()).await?, quiet).await?;
    let second = on(adapter(&postgres.url())?, quiet).await?;
    for _ in 0..2 {
        let (leader, waiting) = lead_and_queue(&first, &second).await?;
        leader.resign().await?;
        let leader = waiting.wins().await?;
        let waiting = Campaign::queued(&first, "e").await?;
        leader.resign().await?;
        waiting.wins().await?.resign().await?;
        postgres.restart(0).await?;
    }
    Ok(())
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_pools_hook_and_its_new_password_apply_to_our_connections() -> Result<()> {
    let options = PostgresOptions::default().rule("host all app all scram-sha-256");
    let postgres = Postgres::start_with(options).await?;
    // Only the role that the `after_connect` hook switches to has any permissions.
    let roles = "CREATE ROLE owner SUPERUSER; CREATE ROLE app LOGIN NOINHERIT PASSWORD 'old' IN ROLE owner";
    postgres.sql(0, roles).await?;
    let pool = PgPoolOptions::new()
        .after_connect(|connection, _| {
            Box::pin(async { connection.execute("SET ROLE owner").await.map(drop) })
        })
        .connect_lazy(&format!("postgres://app:old@{}/postgres", postgres.endpoints()[0]))?;
    let coordinator = on(pool.clone(), LONG).await?;
    let leader = lead(&coordinator, "e").await?;
    // Switching roles must not make the coordinator mistake the connection for a pooler's.
    renewed(&lead(&on(pool.clone(), "").await?, "short").await?).await?;
    ensure!(postgres.sql(0, "SELECT bool_and(listens) FROM election.sessions").await? == "t");
    postgres.sql(0, "ALTER ROLE app PASSWORD 'new'").await?;
    pool.set_connect_options((*pool.connect_options()).clone().password("new"));
    postgres.restart(0).await?;
    lead(&coordinator, "other").await?.resign().await?;
    Ok(leader.resign().await?)
}

#[tokio::test]
async fn a_client_that_prepares_statements_and_hides_the_sqlstate_serves_too() -> Result<()> {
    let options = PostgresOptions::default().setting("default_transaction_isolation = serializable");
    let postgres = Postgres::start_with(options).await?;
    let url = postgres.url();
    let refusal = async |url: &str, parameters, kind, says| {
        let error = on(Plain::new(url), parameters).await.expect_err(says);
        ensure!(error.kind() == kind && error.to_string().contains(says), "{error}");
        Ok(())
    };
    refusal(&url, "create=no", ErrorKind::InvalidConfig, "create = true").await?;
    let first = on(Plain::new(&url), LONG).await?;
    refusal(&url, "ttl=11m&max_ttl=11m", ErrorKind::InvalidConfig, "SET max_ttl_ms").await?;
    postgres.sql(0, "CREATE ROLE app LOGIN").await?;
    let as_app = url.replace("postgres@", "app@");
    refusal(&as_app, "", ErrorKind::PermissionDenied, "grants").await?;
    grant_as_documented(&postgres).await?;
    let second = on(Plain::new(&as_app), LONG).await?;

    let leader = first.elector("e")?.campaign(Candidate::new("a")?.with_value(&b"\0'\\"[..])?).await?;
    let waiting = Campaign::queued(&second, "e").await?;
    let queue = second.candidates("e").await?;
    ensure!(queue[0].value == b"\0'\\"[..] && queue[0].token == Some(leader.token()), "{queue:?}");
    shows(&postgres, "SELECT count(*) FROM election.sessions WHERE listens", "0").await?;
    first.close().await?;
    let successor = waiting.succeeds(&leader).await?;
    postgres.sql(0, "DROP SCHEMA election CASCADE").await?;
    let loss = timeout(HANG, successor.ended()).await?;
    ensure!(loss == Loss::SessionExpired, "{loss:?}");
    Ok(())
}

/// An adapter whose connections are inside an open transaction, so a response would not imply a commit.
struct InTransaction(String);

impl Adapter for InTransaction {
    type Connection = Client;

    async fn connect(&self) -> Result<Client, BoxError> {
        let client = client(&self.0).await?;
        client.batch_execute("BEGIN").await?;
        Ok(client)
    }

    async fn query(client: &mut Client, sql: &str) -> Result<Vec<String>, BoxError> {
        Ok(client.query(sql, &[]).await?.iter().map(|row| row.get(0)).collect())
    }
}

#[tokio::test]
async fn a_connection_that_is_in_a_transaction_elects_no_leader() -> Result<()> {
    let postgres = Postgres::start().await?;
    postgres.sql(0, &Config::default().migration()?).await?;
    let coordinator = on(InTransaction(postgres.url()), "timeout=500ms").await?;
    let Err(error) = coordinator.elector("e")?.campaign(Candidate::new("a")?).await else {
        bail!("SAFETY BROKEN: elected by a transaction that was never committed");
    };
    ensure!(error.to_string().contains("in a transaction"), "{error}");
    Ok(())
}

/// An adapter that runs another statement in place of each renewal. This happens with a pooler that does not
/// track prepared statements, when two clients use the same statement name.
struct MixedUp(Plain, String);

impl Adapter for MixedUp {
    type Connection = (<Plain as Adapter>::Connection, String);

    async fn connect(&self) -> Result<Self::Connection, BoxError> {
        Ok((self.0.connect().await?, self.1.clone()))
    }

    async fn query((connection, other): &mut Self::Connection, sql: &str) -> Result<Vec<String>, BoxError> {
        Plain::query(connection, if is_renewal(sql) { other } else { sql }).await
    }
}

fn is_renewal(sql: &str) -> bool {
    sql.starts_with("CALL") && sql.contains(".renew(")
}

#[tokio::test]
async fn the_response_to_another_statement_proves_no_renewal() -> Result<()> {
    let postgres = Postgres::start().await?;
    let (url, (sent, mut statements)) = (postgres.url(), mpsc::unbounded_channel());
    let second = on(Plain::inspecting(&url, move |sql| Ok(sent.send(sql.to_owned())?)), "").await?;
    let mut its_renewal = String::new();
    while !is_renewal(&its_renewal) {
        its_renewal = timeout(HANG, statements.recv()).await?.expect("the adapter has the sender");
    }
    let expires = async |election, other| {
        let first = on(MixedUp(Plain::new(&url), other), "").await?;
        let leader = lead(&first, election).await?;
        let deadline = leader.valid_until()?;
        let has_ended = || async {
            let now = leader.valid_until().ok();
            assert_safe!(now <= Some(deadline), "renewed by a statement that never ran");
            Ok(now.is_none().then_some(()))
        };
        until("the end of the leadership", HANG, has_ended).await
    };
    tokio::try_join!(expires("a", "SET TIME ZONE 'UTC'".into()), expires("b", its_renewal))?;
    Ok(second.close().await?)
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_session_whose_statements_are_mixed_up_ends_and_takes_a_repeated_join_with_it() -> Result<()> {
    let postgres = Postgres::start().await?;
    let (url, (sent, mut joins)) = (postgres.url(), mpsc::unbounded_channel());
    let inspect = move |sql: &str| match sql.starts_with("CALL") {
        true if sql.contains(".join_queue(") => Ok(sent.send(sql.to_owned())?),
        true if sql.contains(".list") => Err("prepared statement \"s7\" does not exist".into()),
        _ => Ok(()),
    };
    let first = on(Plain::inspecting(&url, inspect), "").await?;
    lead(&first, "e").await?.resign().await?;
    // Simulate a pooler that kept the prepared join statement on its server connection, where another client
    // executes the statement by name.
    postgres.sql(0, &joins.try_recv()?).await?;
    let second = on(Plain::new(&url), "").await?;
    let waiting = Campaign::queued(&second, "e").await?;
    ensure!(first.candidates("e").await.is_err());
    Ok(waiting.wins().await?.resign().await?)
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_refused_login_is_the_same_error_although_the_client_hides_the_sqlstate() -> Result<()> {
    let options =
        PostgresOptions::default().rule("host all app all scram-sha-256").rule("host all banned all reject");
    let postgres = Postgres::start_with(options).await?;
    let roles = "CREATE ROLE app LOGIN PASSWORD 'right'; CREATE ROLE locked; CREATE ROLE guest LOGIN; \
                 CREATE ROLE crowded LOGIN CONNECTION LIMIT 0; REVOKE CONNECT ON DATABASE postgres FROM PUBLIC";
    postgres.sql(0, roles).await?;
    let server = &postgres.endpoints()[0];
    for (login, database) in ["app:wrong", "banned", "locked", "stranger", "guest", "crowded"]
        .map(|login| (login, "postgres"))
        .into_iter()
        .chain([("postgres", "missing")])
    {
        let url = format!("postgres://{login}@{server}/{database}");
        let known =
            async { on(adapter(&url)?, "").await?.candidates("e").await.map_err(anyhow::Error::from) };
        let known: election_core::Error = known.await.unwrap_err().downcast()?;
        let hidden = async { on(Plain::new(&url), "").await?.candidates("e").await }.await.unwrap_err();
        ensure!(
            hidden.kind() == known.kind() && hidden.reason() == known.reason(),
            "{hidden} is not {known}"
        );
    }
    Ok(())
}

/// An adapter that takes its connections from the application's pool.
struct Borrowing(PgPool);

impl Adapter for Borrowing {
    type Connection = sqlx::PgConnection;

    async fn connect(&self) -> Result<Self::Connection, BoxError> {
        Ok(self.0.acquire().await?.detach())
    }

    async fn query(connection: &mut Self::Connection, sql: &str) -> Result<Vec<String>, BoxError> {
        Ok(sqlx::query_scalar(sqlx::AssertSqlSafe(sql)).persistent(false).fetch_all(connection).await?)
    }
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn an_adapter_that_waits_for_a_busy_pool_is_named_as_the_cause() -> Result<()> {
    let postgres = Postgres::start().await?;
    let pool = PgPoolOptions::new().max_connections(1).connect(&postgres.url()).await?;
    let busy = pool.acquire().await?;
    let coordinator = on(Borrowing(pool), "timeout=500ms").await?;
    let error = coordinator.candidates("e").await.unwrap_err();
    ensure!(error.is_retryable() && error.to_string().contains("busy pool"), "{error}");
    drop(busy);
    renewed(&lead(&coordinator, "e").await?).await
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_pool_whose_server_is_down_says_so() -> Result<()> {
    let coordinator = on(PgPool::connect_lazy("postgres://me@127.0.0.1:1/shop")?, "").await?;
    let error = coordinator.candidates("e").await.unwrap_err();
    ensure!(error.is_retryable() && error.to_string().contains("refused"), "{error}");
    Ok(())
}

/// An adapter that sleeps before it opens a connection. The function maps the attempt's index to the delay.
struct Slow(Plain, AtomicUsize, fn(usize) -> Duration);

impl Adapter for Slow {
    type Connection = <Plain as Adapter>::Connection;

    async fn connect(&self) -> Result<Self::Connection, BoxError> {
        sleep(self.2(self.1.fetch_add(1, Ordering::SeqCst))).await;
        self.0.connect().await
    }

    async fn query(connection: &mut Self::Connection, sql: &str) -> Result<Vec<String>, BoxError> {
        Plain::query(connection, sql).await
    }
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn connections_open_although_each_takes_longer_than_a_request_may_or_the_first_hangs() -> Result<()> {
    let postgres = Postgres::start().await?;
    let delays: [fn(usize) -> Duration; 2] =
        [|_| ttl() * 3 / 2, |n| if n == 0 { HANG * 2 } else { Duration::ZERO }];
    for delay in delays {
        let coordinator = on(Slow(Plain::new(&postgres.url()), 0.into(), delay), "ttl=60s").await?;
        // This timeout is shorter than the library's timeout for a connection attempt, so the test fails if
        // the library just waits for the hung attempt.
        timeout(HANG / 2, lead(&coordinator, "e")).await??.resign().await?;
    }
    Ok(())
}

/// An adapter whose futures are all large.
struct Large(Plain);

impl Adapter for Large {
    type Connection = <Plain as Adapter>::Connection;

    fn connect(&self) -> impl Future<Output = Result<Self::Connection, BoxError>> {
        large(self.0.connect())
    }

    fn query(
        connection: &mut Self::Connection,
        sql: &str,
    ) -> impl Future<Output = Result<Vec<String>, BoxError>> {
        large(Plain::query(connection, sql))
    }

    fn notification(_: &mut Self::Connection) -> impl Future<Output = Option<String>> {
        large(std::future::pending())
    }

    fn closed(&self) -> impl Future<Output = ()> {
        large(std::future::pending())
    }
}

#[tokio::test]
async fn the_large_futures_of_an_adapter_fit_on_the_stack() -> Result<()> {
    let postgres = Postgres::start().await?;
    let coordinator = on(Large(Plain::new(&postgres.url())), "ttl=60s").await?;
    lead(&coordinator, "e").await?.resign().await?;
    Ok(coordinator.close().await?)
}

/// Imitates a busy pooler: lets a client log in, but stops forwarding at the first statement that contains
/// `word`. Once the client disconnects, returns whether it had sent that statement.
async fn busy_pooler(mut near: TcpStream, server: &str, word: &str) -> Result<bool> {
    let mut far = TcpStream::connect(server).await?;
    let ((mut from_client, mut to_client), (mut from_server, mut to_server)) = (near.split(), far.split());
    let requests = async {
        let (mut buffer, mut is_busy) = (vec![0; 8192], false);
        while let length @ 1.. = from_client.read(&mut buffer).await? {
            is_busy |= String::from_utf8_lossy(&buffer[..length]).contains(word);
            to_server.write_all(&buffer[..if is_busy { 0 } else { length }]).await?;
        }
        Ok(is_busy)
    };
    tokio::select! {
        has_asked = requests => has_asked,
        _ = copy(&mut from_server, &mut to_client) => Ok(false),
    }
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_connection_that_does_not_answer_is_closed() -> Result<()> {
    let postgres = Postgres::start().await?;
    let server = &postgres.endpoints()[0];
    postgres.sql(0, &Config::default().migration()?).await?;
    // Hang on a request (`CALL`), then on a statement that sets up the connection (`LISTEN`).
    for word in ["CALL", "LISTEN"] {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let pool = PgPool::connect_lazy(&format!("postgres://postgres@{}/postgres", listener.local_addr()?))?;
        let one_has_left = async {
            let mut clients = FuturesUnordered::new();
            loop {
                tokio::select! {
                    accepted = listener.accept() => clients.push(busy_pooler(accepted?.0, server, word)),
                    Some(left) = clients.next() => if matches!(left, Ok(true)) { return anyhow::Ok(()) },
                }
            }
        };
        tokio::select! {
            left = timeout(HANG, one_has_left) => left.context(word)??,
            led = async { lead(&on(pool, "").await?, "e").await } => bail!("{word}: {led:?}"),
        }
    }
    Ok(())
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_leader_whose_pool_stays_on_the_old_primary_stops_before_its_successor_starts() -> Result<()> {
    let postgres = Postgres::start_with(PostgresOptions::default().nodes(2)).await?;
    let servers = postgres.endpoints();
    let (_, first) = pooled(&servers[0], &format!("ttl={0}ms&max_ttl={0}ms", ttl().as_millis() * 2)).await?;
    let leader = lead(&first, "e").await?;
    postgres.promote(1).await?;
    let (_, second) = pooled(&servers[1], "").await?;
    Campaign::start(&second, "e").succeeds(&leader).await.map(drop)
}
