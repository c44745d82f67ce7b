//! [`Config`], its URL, and the migration that creates the schema.

use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use election_core::backend::check_range;
use election_core::backend::url::{Syntax, Url, encode};
use election_core::{Credential, Error, Result, SessionOptions, Timing, TlsOptions};
use serde::{Deserialize, Deserializer};

use crate::error::{BACKEND, invalid};
use crate::pool::{Pool, SharedPool};

pub(crate) const SYNTAX: Syntax =
    Syntax::new(BACKEND, &["postgres", "postgresql"]).with_default_port(5432).with_login().with_sockets();

/// The settings of a [`PostgresCoordinator`](crate::PostgresCoordinator). Parse them from a URL, deserialise them from a
/// URL or a map of its parameters, or change the default.
///
/// `postgres://user:password@h1:5432,h2:5432/database?ttl=5s`
///
/// | URL | field | default |
/// | --- | --- | --- |
/// | `h1:5432,h2:5432` | [`servers`](Self::servers) | none; the port is 5432 if left out |
/// | `user:password@`, or `password_file=FILE` | [`user`](Self::user), [`password`](Self::password) | none |
/// | `/database` or `dbname=NAME`, and tokio-postgres's other parameters | [`connection`](Self::connection) | |
/// | `ca`, `cert`, `key`, or libpq's `sslrootcert`, `sslcert`, `sslkey` | [`tls`](Self::tls) | no TLS |
/// | `ttl`, `timeout`, `drift`, `margin`, `session_file` | [`session`](Self::session) | a TTL of 5 s, a timeout of 4 s |
/// | `schema=election` | [`schema`](Self::schema) | `election` |
/// | `create=yes` | [`create`](Self::create) | `no` |
/// | `max_ttl=10s` | [`max_ttl`](Self::max_ttl) | 10 s, or the TTL if that is longer |
/// | `poll=500ms` | [`poll`](Self::poll) | a tenth of the TTL |
/// | `listen=no` | [`listen`](Self::listen) | `yes` |
///
/// ```no_run
/// use election_core::Credential;
/// use election_postgres::{Config, PostgresCoordinator};
/// # async fn issue_token() -> std::io::Result<String> { Ok(String::new()) }
/// # async fn connect() -> election_core::Result<()> {
///
/// let mut config: Config = "postgres://app@db/shop?ca=ca.pem".parse()?;
/// config.password = Some(Credential::callback(issue_token));
/// let coordinator = PostgresCoordinator::connect(config).await?;
/// # Ok(()) }
/// ```
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Config {
    /// The primary and its standbys, as `host:port`. The first one that accepts writes is used. A host that
    /// begins with `/` is the directory of a Unix socket.
    ///
    /// List only physical standbys. Unrelated servers or logical replicas each elect their own leader, with the same
    /// tokens. So a new process asks all servers, waits up to a quarter of the timeout for them, and
    /// rejects the list if two answers differ. A running process refuses to move to another cluster.
    pub servers: Vec<String>,
    /// The role to log in as.
    pub user: Option<String>,
    /// Its password.
    pub password: Option<Credential>,
    /// If set, TLS is required, and the server's certificate and name are verified, as with libpq's
    /// `sslmode=verify-full`. There is no mode that encrypts without verifying.
    pub tls: Option<TlsOptions>,
    /// The TTL of the session, and the other settings that all backends have.
    pub session: SessionOptions,
    /// The database and other connection settings. It must name no host or port.
    pub connection: tokio_postgres::Config,
    /// The schema of the tables and functions: up to 63 of `a-z`, `0-9` and `_`. Give them a schema of their own.
    pub schema: String,
    /// Whether to apply the [`migration`](Self::migration) at startup if the schema is missing or empty.
    pub create: bool,
    /// The longest TTL that the schema accepts from any process, and how long no leader is elected after a failover.
    /// Only the [`migration`](Self::migration) uses this field.
    pub max_ttl: Option<Duration>,
    /// The interval between polls. It adds to the time of a takeover, and without notifications also to a handover.
    pub poll: Option<Duration>,
    /// Whether to `LISTEN` for changes. Behind a transaction pooler notifications do not arrive, so turn it off.
    pub listen: bool,
    pub(crate) client: Option<SharedPool>,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            servers: Vec::new(),
            user: None,
            password: None,
            tls: None,
            session: SessionOptions::new(Duration::from_secs(5), Duration::from_secs(4)),
            connection: tokio_postgres::Config::new(),
            schema: "election".into(),
            create: false,
            max_ttl: None,
            poll: None,
            listen: true,
            client: None,
        }
    }
}

impl FromStr for Config {
    type Err = Error;

    fn from_str(url: &str) -> Result<Self> {
        SYNTAX.parse(url, Self::read)
    }
}

impl<'de> Deserialize<'de> for Config {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        SYNTAX.deserialize(deserializer)
    }
}

impl Config {
    fn read(url: &mut Url<'_>) -> Result<Self> {
        let mut config = Self {
            servers: url.servers(),
            user: url.take::<String>("user")?.filter(|user| !user.is_empty()),
            password: url.secret("password", "password_file")?,
            tls: read_tls(url)?,
            max_ttl: url.take("max_ttl")?,
            poll: url.take("poll")?,
            ..Self::default()
        };
        url.read_session(&mut config.session)?;
        url.read("schema", &mut config.schema)?;
        url.read("create", &mut config.create)?;
        url.read("listen", &mut config.listen)?;
        let others: Vec<_> =
            url.rest().iter().map(|(name, value)| format!("{name}={}", encode(value))).collect();
        config.connection =
            format!("postgres:///{}?{}", url.path(), others.join("&")).parse().map_err(|error| {
                let cause = std::error::Error::source(&error).map(ToString::to_string).unwrap_or_default();
                invalid(format!(
                    "{cause} in the URL: see election::postgres::Config for the valid parameters"
                ))
            })?;
        config.validate().map(|()| config)
    }

    /// Uses the application's client or pool. The servers, the credentials and the connection settings are then not
    /// used. Prefer to do without, because with it:
    ///
    /// - Renewals wait for a connection like any query, so an exhausted pool or a blocked runtime costs the leadership.
    ///   A single `Client` does not reconnect, and must not be used for transactions.
    /// - There are no notifications, so a handover takes up to [`poll`](Self::poll).
    /// - **We cannot see the server's warning that a wait for a synchronous standby was cancelled.** A former primary
    ///   on which `pg_cancel_backend` is called can then keep a leader valid beside its successor. Stop the old primary
    ///   before you promote a standby.
    #[must_use]
    pub fn with_client(self, client: impl Pool) -> Self {
        Self { client: Some(SharedPool(Arc::new(client))), ..self }
    }

    /// Checks that the settings are in range and consistent with each other. Parsing and connecting do so too.
    ///
    /// # Errors
    /// [`InvalidConfig`](election_core::Kind::InvalidConfig), naming the setting and its limit.
    pub fn validate(&self) -> Result<()> {
        let ttl = self.session.ttl;
        self.servers.iter().try_for_each(|server| SYNTAX.address(server).map(drop))?;
        self.tls.iter().try_for_each(TlsOptions::validate)?;
        self.session.validate()?;
        self.timing().validate(0)?;
        quoted(&self.schema)?;
        check_range("poll", self.poll_interval(), Duration::from_millis(1), ttl)?;
        check_range("max_ttl", self.longest_ttl(), ttl, Timing::MAX_TTL)?;
        let connection = &self.connection;
        if connection.get_hosts().len() + connection.get_hostaddrs().len() + connection.get_ports().len() > 0
        {
            return Err(invalid("host, hostaddr and port are not supported: list the servers as host:port"));
        }
        Ok(())
    }

    /// Returns the SQL that creates the tables and functions, for your own migration tool.
    ///
    /// ```
    /// let config: election_postgres::Config = "postgres://?schema=leaders".parse()?;
    /// print!("{}", config.migration()?);
    /// # Ok::<(), election_core::Error>(())
    /// ```
    ///
    /// # Errors
    /// As [`validate`](Self::validate).
    pub fn migration(&self) -> Result<String> {
        self.validate()?;
        let sql = include_str!("schema.sql").replace("@schema@", &quoted(&self.schema)?);
        Ok(sql.replace("@max_ttl_ms@", &millis(self.longest_ttl()).to_string()))
    }

    pub(crate) fn timing(&self) -> Timing {
        self.session.adjust(Timing::for_ttl(self.session.ttl))
    }

    pub(crate) fn poll_interval(&self) -> Duration {
        self.poll.unwrap_or(self.session.ttl / 10)
    }

    fn longest_ttl(&self) -> Duration {
        self.max_ttl.unwrap_or(self.session.ttl.max(Duration::from_secs(10)))
    }
}

/// Rounds up, because other processes must wait for at least our TTL.
pub(crate) fn millis(duration: Duration) -> u128 {
    duration.as_nanos().div_ceil(1_000_000)
}

/// Checks the name of a schema, and returns it as an SQL identifier.
pub(crate) fn quoted(schema: &str) -> Result<String> {
    let is_valid = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_';
    if (1..=63).contains(&schema.len()) && schema.bytes().all(is_valid) {
        return Ok(format!("\"{schema}\""));
    }
    Err(invalid(format!("schema is {schema:?}: give 1 to 63 of a-z, 0-9 and _")))
}

/// Takes the parameters for TLS, under our names or libpq's.
fn read_tls(url: &mut Url<'_>) -> Result<Option<TlsOptions>> {
    let mut tls = url.tls()?.unwrap_or_default();
    tls.ca = url.take("sslrootcert")?.or(tls.ca);
    tls.cert = url.take("sslcert")?.or(tls.cert);
    tls.key = url.take("sslkey")?.or(tls.key);
    match (url.take::<String>("sslmode")?.as_deref(), &tls.ca) {
        (None | Some("disable"), None) if tls.cert.is_none() && tls.key.is_none() => Ok(None),
        (None | Some("require" | "verify-ca" | "verify-full"), Some(_)) => Ok(Some(tls)),
        _ => Err(invalid(
            "TLS is either off (sslmode=disable) or verified: give sslrootcert=FILE, and sslmode=verify-full or none",
        )),
    }
}

#[cfg(test)]
mod tests;
