//! [`Config`] and its URL.

use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use election_core::backend::url::{Address, Syntax, Url};
use election_core::backend::{Credentials, ErrorExt, SessionOptionsExt, TlsOptionsExt};
use election_core::{Credential, Error, Result, SessionOptions, TlsOptions};
use redis::{ProtocolVersion, RedisConnectionInfo};
use serde::{Deserialize, Deserializer};

use super::Server;
use crate::config::{MAX_TTL, Settings, TIMEOUT, TTL, validate, validate_max_ttl};
use crate::tls;

const SYNTAX: Syntax = Syntax::new("redis", &["redis"])
    .with_tls_scheme("rediss")
    .with_default_port(6379)
    .with_login()
    .with_sockets();

/// The settings of the Redis backend. Parse them from a URL, deserialise them from a URL or a
/// map of its parameters, or set the fields of `Config::default()`.
///
/// `redis://USER:PASSWORD@HOST:PORT/DB?NAME=VALUE&…`, or `rediss://` for TLS. As for `redis-cli`, every part is optional,
/// and a login without a colon is a password. `$REDISCLI_AUTH` is not read.
///
/// | URL | field | default |
/// | --- | --- | --- |
/// | `host:6379`, `%2Frun%2Fredis.sock` | [`server`](Self::server) | `127.0.0.1:6379` |
/// | `user:password@`, `password_file=FILE` | [`user`](Self::user), [`password`](Self::password) | none |
/// | `/2`, `db=2` | [`db`](Self::db) | 0 |
/// | `ca`, `cert`, `key` | [`tls`](Self::tls) | the system's authorities |
/// | `root=billing` | [`root`](Self::root) | `election` |
/// | `replicas=yes` | [`replicas`](Self::replicas) | `no` |
/// | `ttl`, `timeout`, `drift`, `margin`, `lock_dir`, `lock_linger`, `accept_data_loss`, `session_file` | [`session`](Self::session) | a TTL of 10 s, a timeout of 4 s |
/// | `poll=500ms` | [`poll`](Self::poll) | a tenth of the TTL |
/// | `max_ttl=30s` | [`max_ttl`](Self::max_ttl) | 15 s |
/// | `check_address=no` | [`check_address`](Self::check_address) | `yes` |
///
/// # Connecting
/// The coordinator uses one connection, and briefly opens a second connection to
/// [check the address](Config::check_address), or to confirm each renewal if there are [replicas](Config::replicas).
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Config {
    /// The primary as `host:port`, or the path of its Unix socket.
    pub server: String,
    /// The name of the ACL user.
    pub user: Option<String>,
    /// The user's password, or the server's `requirepass` password. It is read again for each connection.
    pub password: Option<Credential>,
    /// The number of the database.
    pub db: u64,
    /// The TLS settings, or `None` for a plaintext connection. Without a `ca`, the system's CAs are trusted.
    pub tls: Option<TlsOptions>,
    /// The key of the hash that holds all elections: 1 to 128 characters from `A-Z a-z 0-9 . _ - : / { }`.
    pub root: String,
    /// Whether to accept a primary that has replicas. An old primary that still runs after a failover would keep
    /// confirming its leader's renewals. So with this setting, a renewal counts only if a new connection to
    /// [`server`](Self::server), after a new name lookup, still reaches the same primary.
    ///
    /// **One of these must hold:**
    ///
    /// - The old primary stops before a replica is promoted.
    /// - All processes use one address. Once any process has reached the new primary, no new connection reaches
    ///   the old one more than `max_ttl - ttl` later. DNS caches and proxies must follow a failover within that
    ///   time, which must be at least [`MIN_ADDRESS_LAG`](Self::MIN_ADDRESS_LAG).
    ///
    /// Each renewal costs one connection. If none can be opened for a TTL, because of an outage of DNS, a refused
    /// login or `maxclients`, the leadership ends.
    pub replicas: bool,
    /// The TTL, and the other settings that all backends have.
    pub session: SessionOptions,
    /// See [`crate::Config::poll`]. On Redis, a handover does not wait for the next poll.
    pub poll: Option<Duration>,
    /// See [`crate::Config::max_ttl`]. This is the time without a leader after the server restarts, and must
    /// be the same for all candidates.
    pub max_ttl: Duration,
    /// Whether to open a short-lived connection three times per `max_ttl`, to detect that the address now
    /// leads to another server. Without this check, a leader on the old server keeps leading alongside its
    /// successor for as long as the old server runs. With [`replicas`](Self::replicas), each renewal checks the
    /// address, and this setting has no effect.
    pub check_address: bool,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            server: "127.0.0.1:6379".into(),
            user: None,
            password: None,
            db: 0,
            tls: None,
            root: "election".into(),
            replicas: false,
            session: SessionOptions::new(TTL, TIMEOUT),
            poll: None,
            max_ttl: MAX_TTL,
            check_address: true,
        }
    }
}

impl FromStr for Config {
    type Err = Error;

    fn from_str(url: &str) -> Result<Self> {
        let login = url.split('?').next().and_then(|url| url.split_once("://")?.1.rsplit_once('@'));
        if login.is_some_and(|(login, _)| !login.contains(':'))
            && !url.contains("password=")
            && !url.contains("password_file=")
        {
            return SYNTAX.parse(&url.replacen("://", "://:", 1), Self::read);
        }
        SYNTAX.parse(url, Self::read)
    }
}

impl<'de> Deserialize<'de> for Config {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        SYNTAX.deserialize(deserializer)
    }
}

impl Config {
    /// The least time by which `max_ttl` must exceed the TTL if [`replicas`](Self::replicas) is set.
    pub const MIN_ADDRESS_LAG: Duration = Duration::from_secs(5);

    fn read(url: &mut Url<'_>) -> Result<Self> {
        let mut config = Self {
            user: url.take::<String>("user")?.filter(|user| !user.is_empty()),
            password: url.secret("password", "password_file")?,
            tls: url.tls()?,
            poll: url.take("poll")?,
            ..Self::default()
        };
        match &url.servers()[..] {
            [] => {}
            [server] => config.server.clone_from(server),
            _ => {
                return Err(Error::invalid_config(
                    "several servers are specified: specify only the primary. Sentinel and Cluster are not supported",
                ));
            }
        }
        let path = url.path().trim_end_matches('/');
        config.db = match (path, url.take("db")?) {
            ("", db) => db.unwrap_or(0),
            // Do not quote the path: if the URL lacks its '@', the path may be part of the password.
            (path, None) => path.parse().map_err(|_| Error::invalid_config(
                "the URL's path is not the number of a database: write a database as `/0`, the hash's key as `?root=NAME`, \
                     and a socket as `redis://%2Frun%2Fredis.sock`",
            ))?,
            _ => return Err(Error::invalid_config("both the path and `db` specify a database: remove one")),
        };
        url.read("root", &mut config.root)?;
        url.read("replicas", &mut config.replicas)?;
        url.read("max_ttl", &mut config.max_ttl)?;
        url.read("check_address", &mut config.check_address)?;
        url.read_session(&mut config.session)?;
        // Accept and ignore `protocol`, so that the application can use the same URL for its own Redis
        // client.
        url.take::<String>("protocol")?;
        url.defer(config.validate());
        Ok(config)
    }

    /// Checks that the settings are in range and consistent with each other. Parsing and connecting do so too.
    ///
    /// # Errors
    /// [`InvalidConfig`](election_core::ErrorKind::InvalidConfig), naming the setting and its limit.
    pub fn validate(&self) -> Result<()> {
        if self.address()?.host.starts_with('/') && self.tls.is_some() {
            return Err(Error::invalid_config(
                "a Unix socket does not support TLS: use redis:// instead of rediss://",
            ));
        }
        self.tls.iter().try_for_each(TlsOptions::validate_identity)?;
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-:/{}".contains(&byte);
        if !(1..=128).contains(&self.root.len()) || !self.root.bytes().all(is_allowed) {
            let why = format!(
                "root is {:?}: expected 1 to 128 characters from A-Z a-z 0-9 . _ - : / {{ }}",
                self.root
            );
            return Err(Error::invalid_config(why));
        }
        validate(&self.session, self.poll)?;
        let Self { max_ttl, session: SessionOptions { ttl, .. }, .. } = *self;
        let lag = Self::MIN_ADDRESS_LAG;
        if self.replicas && max_ttl < ttl + lag {
            return Err(Error::invalid_config(format!(
                "ttl is {ttl:?} and max_ttl is {max_ttl:?}, but with replicas=yes, max_ttl must exceed ttl by at least {lag:?}, \
                 the time that the address may take to follow a failover: lower `ttl`, or raise `max_ttl` to {:?} in all \
                 candidates",
                ttl + lag
            )));
        }
        validate_max_ttl(ttl, max_ttl)
    }

    fn address(&self) -> Result<Address> {
        SYNTAX.address(&self.server)
    }
}

impl Settings for Config {
    const BACKEND: &'static str = "redis";

    async fn into_config(self) -> Result<crate::Config> {
        self.validate()?;
        let has_tls = self.tls.is_some();
        let login =
            RedisConnectionInfo::default().set_protocol(ProtocolVersion::RESP3).set_skip_set_lib_name();
        let login = self.user.iter().fold(login, RedisConnectionInfo::set_username);
        let has_user = self.user.is_some();
        let credentials = Credentials::new(self.password.as_ref(), self.tls.as_ref(), move |secrets| {
            // Default to an empty password, because the client does not send the user name without a
            // password.
            let password =
                secrets.password.as_ref().map(|it| it.text()).transpose()?.or(has_user.then_some(""));
            let tls = has_tls.then(|| tls::client(secrets)).transpose()?.map(|tls| Arc::new(tls).into());
            Ok((password.iter().fold(login.clone(), RedisConnectionInfo::set_password), tls))
        });
        credentials.check().await?;
        let Self { session, poll, max_ttl, check_address, replicas, .. } = self.clone();
        let server = Arc::new(Server {
            address: self.address()?,
            config: self,
            credentials,
            was_accepted: false.into(),
        });
        Ok(crate::Config {
            session,
            poll,
            max_ttl,
            check_address: check_address && !replicas,
            needs_witness: replicas,
            volatility: super::VOLATILITY,
            ..crate::Config::new(move || server.clone().open())
        })
    }
}
