//! [`Config`], and the migration that creates the schema.

#[cfg(feature = "url")]
mod url;

use std::time::Duration;

use election_core::backend::{SessionOptionsExt, TimingExt, check_range};
#[cfg(feature = "url")]
use election_core::{Credential, TlsOptions};
use election_core::{Result, SessionOptions, Timing};

use crate::adapter::{Adapter, SharedAdapter};
use crate::error::invalid;

/// The settings of a [`Coordinator`](election_core::Coordinator). Parse them from a URL, deserialise them from
/// a URL or a map of its parameters, or set the fields of `Config::default()`.
///
/// URLs require the `url` feature, which the `postgres` feature of `election` enables. Without that feature,
/// pass your existing [client](Self::with_client).
///
/// `postgres://user:password@h1:5432,h2:5432/database?ttl=5s`
///
/// | URL | field | default |
/// | --- | --- | --- |
/// | `h1:5432,h2:5432` | [`servers`](Self::servers) | the local socket; port 5432 |
/// | `user:password@`, or `password_file=FILE` | [`user`](Self::user), [`password`](Self::password) | the process's user; `~/.pgpass` |
/// | `/database` or `dbname=NAME`, `options` and the like | [`connection`](Self::connection) | the user's name |
/// | `ca`, `cert`, `key` | [`tls`](Self::tls) | follows libpq's `sslmode`, which defaults to `prefer` |
/// | `ttl`, `timeout`, `drift`, `margin`, `lock_dir`, `lock_linger`, `accept_data_loss`, `session_file` | [`session`](Self::session) | a TTL of 5 s, a timeout of 4 s |
/// | `schema=election` | [`schema`](Self::schema) | `election` |
/// | `create=yes` | [`create`](Self::create) | `no` |
/// | `max_ttl=10s` | [`max_ttl`](Self::max_ttl) | 10 s, or the TTL if that is longer |
/// | `preferred_ttl=60s` | raises the TTL of each session to this value, as far as the stored `max_ttl` allows | none |
/// | `poll=500ms` | [`poll`](Self::poll) | a tenth of the TTL |
/// | `listen=no` | [`listen`](Self::listen) | `yes`, except through a pooler |
/// | `check_address=no` | [`check_address`](Self::check_address) | `yes` |
///
/// # Compatibility with `psql`
///
/// A URL has [the same meaning as in libpq](https://www.postgresql.org/docs/current/libpq-connect.html#LIBPQ-PARAMKEYWORDS).
/// Parsing takes missing settings from a service file and from the `PG*` variables, and looks for `~/.pgpass`
/// and the files in `~/.postgresql`. [`Config::default`] reads none of these sources.
///
/// **Give all candidates the same environment**, or they may use different databases and each elect a leader. A warning
/// is logged when one of these settings selects the server or the database:
///
/// - `PGHOST`, `PGPORT` and `PGDATABASE`, if the URL leaves that part out;
/// - `PGHOSTADDR`, even if the URL names a host. An empty `hostaddr=` in the URL overrides the variable;
/// - `PGUSER`, if the URL has no user and no database is named: the database name then defaults to the user name;
/// - the same settings in the service that `service` or `PGSERVICE` names.
///
/// A warning is logged once if the server's certificate is not verified. There is no warning with
/// `sslmode=disable`, or if the server is on this machine and TLS is optional. These are the differences from
/// libpq:
///
/// - The primary is used, wherever it is in the list. `target_session_attrs=read-only` and `standby` are rejected.
/// - With `sslrootcert` in the URL, `sslmode` defaults to `verify-full`. A certificate file that you specify must
///   exist, unless it is specified by `PGSSLCERT`. The permissions of a key file are not checked.
/// - With `verify-ca` or `verify-full` and no root certificate, the system's roots verify the certificate and the name.
/// - A `?` in a password must be written as `%3F`.
/// - Without a host, the socket is in `/var/run/postgresql` on Linux, and in `/tmp` elsewhere.
/// - `connect_timeout` limits only the TCP connection attempt, which never gets more than a third of `timeout`.
///   The remaining steps are limited by `timeout`.
/// - These are not supported, and are rejected: GSSAPI, OAuth, revocation lists, encrypted keys, `require_auth`,
///   `requirepeer`, `sslcertmode=require`, abstract sockets, an X.509 version 1 server certificate issued by an
///   intermediate CA, P-521 keys, and connection strings of the form `host=db user=app`.
///
/// # Compatibility with sqlx
///
/// sqlx's parameters are understood too: `ssl-mode`, `ssl-root-cert`, `ssl-ca`, `ssl-cert`, `ssl-key`, `options[name]` and
/// `statement-cache-capacity`. As in sqlx, an unknown parameter is ignored with a warning. However, it is
/// rejected if its name is one letter away from a known parameter, or if the URL also has `schema`. A `+` is a
/// literal plus sign, as in libpq, except where it separates `options`.
///
/// **If you reuse a Prisma URL, remove its `schema` parameter.**
/// Here `schema` selects where the elections are stored, so processes with and without the parameter would
/// elect separate leaders. As a safeguard, a schema without the election tables is rejected if it is `public` or
/// has other tables. But if the schema is missing or empty, `create=yes` uses it and only logs a warning.
///
/// # A password from a callback
///
/// ```no_run
/// use election_core::{Coordinator, Credential};
/// use election_postgres::Config;
/// # async fn issue_token() -> std::io::Result<String> { Ok(String::new()) }
/// # async fn connect() -> election_core::Result<()> {
///
/// let mut config: Config = "postgres://app@db/shop?ca=ca.pem".parse()?;
/// config.password = Some(Credential::callback(issue_token));
/// let coordinator = Coordinator::connect(config).await?;
/// # Ok(()) }
/// ```
///
/// # Connecting
/// The coordinator keeps two connections: one for renewals, and one for all other requests. It briefly opens a
/// third to [check the address](Config::check_address).
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Config {
    /// The primary and its standbys, as `host:port`. The first one that accepts writes is used. A host that
    /// begins with `/` is the directory of a Unix socket.
    ///
    /// List only physical standbys. Unrelated servers or logical replicas each elect their own leader, with the same
    /// tokens. So at startup a process asks every server which cluster it belongs to, waits up to a quarter of the
    /// timeout, and rejects the list if two answers differ. A running process refuses to move to another cluster.
    #[cfg(feature = "url")]
    pub servers: Vec<String>,
    /// The role to log in as.
    #[cfg(feature = "url")]
    pub user: Option<String>,
    /// The role's password.
    #[cfg(feature = "url")]
    pub password: Option<Credential>,
    /// If set, TLS is required, and the server's certificate and name are verified, as with libpq's
    /// `sslmode=verify-full`. It overrides `sslmode` and libpq's files. A Unix socket never has TLS.
    #[cfg(feature = "url")]
    pub tls: Option<TlsOptions>,
    /// The TTL of the session, and the other settings that all backends have.
    pub session: SessionOptions,
    /// The database and other connection settings. They must not include a host or port. Their `ssl_mode` can
    /// require TLS, but cannot disable it.
    #[cfg(feature = "url")]
    pub connection: tokio_postgres::Config,
    /// The schema for the election tables and functions: up to 63 characters from `a-z`, `0-9` and `_`. Use a
    /// dedicated schema.
    pub schema: String,
    /// Whether to apply the [`migration`](Self::migration) at startup if the schema is missing or empty.
    pub create: bool,
    /// The longest TTL that the schema accepts from any process, and the length of the pause after a database
    /// failover, during which no leader is elected. It is stored when the schema is created: to change it
    /// later, see [the schema](crate#the-schema).
    pub max_ttl: Option<Duration>,
    /// The TTL to use if the schema's `max_ttl` allows it. Unlike `ttl`, this affects neither the poll interval
    /// nor the `max_ttl` of a new schema.
    pub(crate) preferred_ttl: Option<Duration>,
    /// The interval between polls. Replacing a crashed leader can take up to one interval longer than its
    /// TTL. Without [notifications](Self::listen), a handover after a resignation also takes up to one
    /// interval.
    pub poll: Option<Duration>,
    /// Whether to `LISTEN` for changes. `None` means yes, unless a pooler such as PgBouncer is detected, because in
    /// transaction mode the pooler's other clients would receive the notifications. For a pooler in session mode,
    /// use `Some(true)`.
    pub listen: Option<bool>,
    /// Whether to open a short-lived connection three times per `max_ttl`, to detect that the database's
    /// address now points to another server. Without this check, a leader on the old server keeps leading at
    /// the same time as its successor, for as long as the old server runs.
    pub check_address: bool,
    #[cfg(feature = "url")]
    pub(crate) libpq: url::Libpq,
    pub(crate) client: Option<SharedAdapter>,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            #[cfg(feature = "url")]
            servers: Vec::new(),
            #[cfg(feature = "url")]
            user: None,
            #[cfg(feature = "url")]
            password: None,
            #[cfg(feature = "url")]
            tls: None,
            session: SessionOptions::new(Duration::from_secs(5), Duration::from_secs(4)),
            #[cfg(feature = "url")]
            connection: tokio_postgres::Config::new(),
            schema: "election".into(),
            create: false,
            max_ttl: None,
            preferred_ttl: None,
            poll: None,
            listen: None,
            check_address: true,
            #[cfg(feature = "url")]
            libpq: url::Libpq::default(),
            client: None,
        }
    }
}

impl Config {
    /// Connects through the application's own client, instead of using the servers, credentials and connection
    /// settings of this `Config`. The coordinator opens two connections in addition to the application's, so that
    /// a busy pool cannot delay a renewal.
    ///
    /// ```no_run
    /// # #[cfg(feature = "sqlx")]
    /// # async fn connect(pool: sqlx::PgPool) -> election_core::Result<()> {
    /// use election_core::Coordinator;
    /// use election_postgres::Config;
    ///
    /// let mut config = Config::default().with_client(pool.clone());
    /// config.create = true;
    /// let coordinator = Coordinator::connect(config).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// Compared with connecting by URL, this has two limitations:
    ///
    /// - The client chooses the server, so the client must find the new primary after a failover.
    /// - **Except with `(tokio_postgres::Config, tls)`, the library cannot see the server's warning that a wait
    ///   for a synchronous standby was cancelled.** If `pg_cancel_backend` is called on a former primary, a leader
    ///   can then remain valid at the same time as its successor. Stop the old primary before you promote a
    ///   standby.
    #[must_use]
    pub fn with_client(self, client: impl Adapter) -> Self {
        Self { client: Some(SharedAdapter::new(client)), ..self }
    }

    /// Checks that the settings are in range and consistent with each other. Parsing and connecting do so too.
    ///
    /// # Errors
    /// [`InvalidConfig`](election_core::ErrorKind::InvalidConfig), naming the setting and its limit.
    pub fn validate(&self) -> Result<()> {
        let ttl = self.session.ttl;
        #[cfg(feature = "url")]
        self.validate_connection()?;
        self.session.validate()?;
        self.timing().validate(0)?;
        quoted(&self.schema)?;
        check_range("poll", self.poll_interval(), Duration::from_millis(1), ttl)?;
        check_range("max_ttl", self.longest_ttl(), ttl, Timing::MAX_TTL)?;
        Ok(())
    }

    /// Returns the SQL that creates the tables and functions, for your own migration tool.
    ///
    /// ```
    /// let mut config = election_postgres::Config::default();
    /// config.schema = "leaders".into();
    /// print!("{}", config.migration()?);
    /// # Ok::<(), election_core::Error>(())
    /// ```
    ///
    /// # Errors
    /// The same errors as [`validate`](Self::validate).
    pub fn migration(&self) -> Result<String> {
        self.validate()?;
        let sql = include_str!("schema.sql").replace("@schema@", &quoted(&self.schema)?);
        Ok(sql.replace("@max_ttl_ms@", &millis(self.longest_ttl()).to_string()))
    }

    pub(crate) fn timing(&self) -> Timing {
        self.session.adjust(Timing::for_ttl(self.session.ttl), 0)
    }

    pub(crate) fn poll_interval(&self) -> Duration {
        self.poll.unwrap_or(self.session.ttl / 10)
    }

    fn longest_ttl(&self) -> Duration {
        self.max_ttl.unwrap_or(self.session.ttl.max(Duration::from_secs(10)))
    }
}

/// Converts a duration to milliseconds. Rounds up, because other processes must wait for at least our TTL.
pub(crate) fn millis(duration: Duration) -> u128 {
    duration.as_nanos().div_ceil(1_000_000)
}

/// Checks the name of a schema, and returns it as an SQL identifier.
pub(crate) fn quoted(schema: &str) -> Result<String> {
    let is_valid = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_';
    if (1..=63).contains(&schema.len()) && schema.bytes().all(is_valid) {
        return Ok(format!("\"{schema}\""));
    }
    Err(invalid(format!("`schema` is {schema:?}: use 1 to 63 characters from `a-z`, `0-9` and `_`")))
}
