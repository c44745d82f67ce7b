//! Helpers for all tests.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use election_conformance::{assert_not_expired, assert_safe};
use election_core::{BoxError, Candidate, Coordinator, ErrorKind, Leadership};
use election_postgres::Adapter;
use election_postgres::Config;
use testkit::postgres::{PgBouncer, Postgres, PostgresOptions};
use testkit::proxy::Proxy;
use testkit::service::slowed;
use testkit::until;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tokio_postgres::{Client, NoTls};

/// A timeout that is exceeded only if something hangs.
pub(crate) const HANG: Duration = Duration::from_secs(40);

/// URL parameters for a session that does not expire during a test.
pub(crate) const LONG: &str = "ttl=60s&poll=100ms&timeout=20s";

/// URL parameters with which no renewal or periodic poll happens during a test.
pub(crate) const UNPOLLED: &str = "ttl=10m&max_ttl=10m&poll=10m&timeout=20s";

/// Terminates all client connections except the one that runs this statement.
pub(crate) const END_OTHER_CONNECTIONS: &str = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity \
    WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()";

/// Returns the session TTL that tests use by default.
pub(crate) fn ttl() -> Duration {
    slowed(Duration::from_millis(1500))
}

/// Starts a server behind PgBouncer, with a pool of `size` connections.
pub(crate) async fn start_with_pooler(size: usize) -> Result<(Postgres, PgBouncer)> {
    let postgres = Postgres::start().await?;
    let pooler = PgBouncer::start(&postgres, size).await?;
    Ok((postgres, pooler))
}

/// Starts a primary and an asynchronous standby.
pub(crate) async fn asynchronous_pair() -> Result<Postgres> {
    Postgres::start_with(PostgresOptions::default().nodes(2).asynchronous()).await
}

/// Connects as the administrator, and creates the schema. `parameters` override the defaults.
pub(crate) async fn connect(servers: &[String], parameters: &str) -> Result<Coordinator> {
    let (servers, ttl) = (servers.join(","), ttl().as_millis());
    let defaults = format!("create=yes&ttl={ttl}ms&max_ttl=60s&timeout={ttl}ms");
    Ok(connect_to(&format!("postgres://postgres@{servers}/postgres?{defaults}&{parameters}")).await?)
}

pub(crate) async fn connect_to(url: &str) -> election_core::Result<Coordinator> {
    Coordinator::connect(url.parse::<Config>()?).await
}

/// Connects two processes with the same parameters.
pub(crate) async fn connect_two(servers: &[String], parameters: &str) -> Result<(Coordinator, Coordinator)> {
    Ok((connect(servers, parameters).await?, connect(servers, parameters).await?))
}

/// Returns a proxy and two coordinators. The first connects through the proxy. The second connects directly,
/// and its session does not expire during a test.
pub(crate) async fn rivals(postgres: &Postgres) -> Result<(Proxy, Coordinator, Coordinator)> {
    let link = Proxy::to(&postgres.endpoints()[0]).await?;
    let first = connect(&[link.endpoint()], "").await?;
    Ok((link, first, connect(&postgres.endpoints(), LONG).await?))
}

/// Checks that connecting fails with an error of this kind that contains `says`, and returns its text.
pub(crate) async fn refused(url: &str, kind: ErrorKind, says: &str) -> String {
    let error = connect_to(url).await.expect_err(url);
    assert!(error.kind() == kind && error.to_string().contains(says), "{url}: {error}");
    error.to_string()
}

pub(crate) async fn client(url: &str) -> Result<Client> {
    let (client, connection) = tokio_postgres::connect(url, NoTls).await?;
    tokio::spawn(connection);
    Ok(client)
}

/// Returns the adapter for tokio-postgres.
pub(crate) fn adapter(url: &str) -> Result<(tokio_postgres::Config, NoTls)> {
    Ok((url.parse()?, NoTls))
}

type Inspect = Arc<dyn Fn(&str) -> Result<(), BoxError> + Send + Sync>;

/// An adapter with the same limitations as diesel-async: it prepares every statement, receives no
/// notifications, and reports only the message of an error, without the SQLSTATE.
pub(crate) struct Plain {
    url: String,
    inspect: Inspect,
}

impl Plain {
    pub(crate) fn new(url: &str) -> Self {
        Self::inspecting(url, |_| Ok(()))
    }

    /// Creates an adapter that calls `inspect` before each statement. If `inspect` returns an error, the
    /// statement fails without being sent.
    pub(crate) fn inspecting(
        url: &str,
        inspect: impl Fn(&str) -> Result<(), BoxError> + Send + Sync + 'static,
    ) -> Self {
        Self { url: url.into(), inspect: Arc::new(inspect) }
    }
}

impl Adapter for Plain {
    type Connection = (Client, Inspect);

    async fn connect(&self) -> Result<Self::Connection, BoxError> {
        let client = client(&self.url).await.map_err(|error| error.root_cause().to_string())?;
        Ok((client, self.inspect.clone()))
    }

    async fn query((client, inspect): &mut Self::Connection, sql: &str) -> Result<Vec<String>, BoxError> {
        inspect(sql)?;
        let rows = client.query(sql, &[]).await;
        let rows =
            rows.map_err(|error| error.as_db_error().map_or(error.to_string(), |it| it.message().into()))?;
        Ok(rows.iter().map(|row| row.get(0)).collect())
    }
}

/// A campaign that runs in its own task and retries after retryable errors.
pub(crate) struct Campaign(JoinHandle<election_core::Result<Leadership>>);

impl Campaign {
    pub(crate) fn start(coordinator: &Coordinator, election: &str) -> Self {
        let elector = coordinator.elector(election).expect("a valid name");
        Self(tokio::spawn(async move {
            loop {
                match elector.campaign(Candidate::new("candidate")?).await {
                    Err(error) if error.is_retryable() => sleep(Duration::from_millis(20)).await,
                    result => return result,
                }
            }
        }))
    }

    /// Starts a campaign, and waits until the queue has grown.
    pub(crate) async fn queued(coordinator: &Coordinator, election: &str) -> Result<Self> {
        let length = || async { coordinator.candidates(election).await.ok().map(|queue| queue.len()) };
        let before = until("a list", HANG, || async { Ok(length().await) }).await?;
        let campaign = Self::start(coordinator, election);
        until("a longer queue", HANG, || async { Ok(length().await.filter(|now| *now > before)) }).await?;
        Ok(campaign)
    }

    pub(crate) async fn wins(mut self) -> Result<Leadership> {
        Ok(timeout(HANG, &mut self.0).await.context("the campaign was not won")???)
    }

    /// Waits for the campaign to win, and checks that `former` has already stopped and has a lower token.
    pub(crate) async fn succeeds(self, former: &Leadership) -> Result<Leadership> {
        let successor = self.wins().await?;
        assert_safe!(former.check().is_err(), "{former:?} and {successor:?} both lead");
        assert_safe!(successor.token() > former.token(), "{successor:?} after {former:?}");
        Ok(successor)
    }

    /// Checks that the campaign keeps waiting for `time`. Use this if the campaign is blocked by something
    /// that cannot expire while the machine stalls, such as a lock. Otherwise use `waits_behind`.
    pub(crate) async fn keeps_waiting(&mut self, time: Duration) -> Result<()> {
        let Ok(result) = timeout(time, &mut self.0).await else { return Ok(()) };
        let won = result??;
        bail!("SAFETY BROKEN: a campaign that must wait has won {won:?}")
    }

    pub(crate) async fn waits_behind(&mut self, leader: &Leadership, time: Duration) -> Result<()> {
        self.keeps_waiting(time).await.inspect_err(|_| assert_not_expired(leader))
    }

    /// Checks that the campaign waits while `leader` leads, and wins after `leader` resigns.
    pub(crate) async fn keeps_its_turn(mut self, leader: Leadership) -> Result<()> {
        self.waits_behind(&leader, ttl() / 3).await?;
        let token = leader.check()?;
        leader.resign().await?;
        assert_safe!(self.wins().await?.token() > token, "tokens out of order");
        Ok(())
    }
}

impl Drop for Campaign {
    fn drop(&mut self) {
        self.0.abort();
    }
}

pub(crate) async fn lead(coordinator: &Coordinator, election: &str) -> Result<Leadership> {
    Campaign::start(coordinator, election).wins().await
}

/// Elects `first` in the election "e", and queues `second` behind it.
pub(crate) async fn lead_and_queue(
    first: &Coordinator,
    second: &Coordinator,
) -> Result<(Leadership, Campaign)> {
    Ok((lead(first, "e").await?, Campaign::queued(second, "e").await?))
}

/// Waits until a renewal that was sent after this call has extended the deadline.
pub(crate) async fn renewed(leader: &Leadership) -> Result<()> {
    for _ in 0..2 {
        let before = leader.valid_until()?;
        until("a renewal", HANG, || async { Ok((leader.valid_until()? > before).then_some(())) }).await?;
    }
    Ok(())
}

/// Checks that `leader` loads `value`, the last one that was saved.
pub(crate) async fn loads(leader: &Leadership, value: &str) -> Result<()> {
    let loaded = leader.load_checkpoint().await?;
    assert_safe!(loaded.value == value.as_bytes(), "an acknowledged save was lost: {loaded:?}");
    Ok(())
}

/// Waits until a query on the primary returns `expected`.
pub(crate) async fn shows(postgres: &Postgres, query: &str, expected: &str) -> Result<()> {
    let is_shown =
        || async { Ok((postgres.sql(postgres.primary(), query).await? == expected).then_some(())) };
    until(format!("{query} to return {expected}"), HANG, is_shown).await
}

/// Connects with `ttl` and `max_ttl` both set to twice the usual TTL. If this process is the first to
/// connect, it creates the schema with that `max_ttl`.
pub(crate) async fn first_process(servers: &[String]) -> Result<Coordinator> {
    connect(servers, &format!("ttl={0}ms&max_ttl={0}ms", ttl().as_millis() * 2)).await
}

/// Makes a built-in server function raise an error. An example of a `signature` is
/// `pg_notify(text, text) RETURNS void`.
pub(crate) async fn make_fail(postgres: &Postgres, signature: &str, code: &str, message: &str) -> Result<()> {
    let body = format!("BEGIN RAISE '{message}' USING ERRCODE = '{code}'; END");
    let name = &signature[..signature.find('(').context("a signature")?];
    // Rename the function instead of redefining it. PostgreSQL calls a built-in function by its OID, and
    // would ignore a new definition.
    let sql = format!(
        "ALTER FUNCTION pg_catalog.{name} RENAME TO real_{name}; \
         CREATE FUNCTION pg_catalog.{signature} LANGUAGE plpgsql AS $$ {body} $$"
    );
    postgres.sql(0, &sql).await.map(drop)
}

/// Runs the SQL statement that the error message recommends.
pub(crate) async fn follow_advice(postgres: &Postgres, error: &election_core::Error) -> Result<()> {
    let text = error.to_string();
    let statement = text.split('`').nth(1).with_context(|| format!("no statement in: {text}"))?;
    postgres.sql(postgres.primary(), statement).await.map(drop)
}
