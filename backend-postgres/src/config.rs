//! Coordinator settings ([`Config`]), URL parsing, and the migration that creates the schema.

use std::sync::Arc;
use std::time::Duration;

use election_core::backend::url;
use election_core::session_file::SessionFile;
use election_core::{Result, Timing};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};
use tokio_rustls::rustls::{ClientConfig, RootCertStore, crypto::ring};

use crate::error::{BACKEND, ClientError, invalid};

/// Settings of a [`PostgresCoordinator`](crate::PostgresCoordinator).
///
/// | URL | field | default |
/// | --- | --- | --- |
/// | `h1:5432,h2:5432` | [`servers`](Self::servers) | none; the port is 5432 if left out |
/// | `user:password@`, `/database`, and tokio-postgres's parameters | [`connection`](Self::connection) | |
/// | `?sslrootcert=ca.pem`, `&sslcert=client.pem&sslkey=client.key` | [`tls`](Self::tls) | no TLS |
/// | `?schema=election` | [`schema`](Self::schema) | `election` |
/// | `?create=yes` | [`create`](Self::create) | `no` |
/// | `?ttl=5s` | [`ttl`](Self::ttl) | 5 s |
/// | `?max_ttl=10s` | [`max_ttl`](Self::max_ttl) | 10 s, or the TTL if that is longer |
/// | `?timeout=4s` | [`timeout`](Self::timeout) | 4 s |
/// | `?poll=500ms` | [`poll`](Self::poll) | a tenth of the TTL |
/// | `?listen=no` | [`listen`](Self::listen) | `yes` |
/// | `?drift=0.01` | [`drift`](Self::drift) | 0.01 |
/// | `?margin=50ms` | [`margin`](Self::margin) | a hundredth of the TTL |
/// | `?session_file=/run/app/session` | [`session_file`](Self::session_file) | none |
///
/// With `sslrootcert`, TLS is required and the server's certificate and name are verified, as with libpq's
/// `sslmode=verify-full`. There is no mode that encrypts without verifying.
#[derive(Debug, Clone)]
pub struct Config {
    /// The primary and its standbys, as host and port. The first one that accepts writes is used. A host that
    /// begins with `/` is the directory of a Unix socket.
    ///
    /// List only physical standbys. Unrelated servers or logical replicas each elect their own leader, with the same
    /// tokens. So a new process asks all servers, waits up to a quarter of [`timeout`](Self::timeout) for them, and
    /// rejects the list if two answers differ. A running process refuses to move to another cluster.
    pub servers: Vec<(String, u16)>,
    /// The user, password, database and other connection settings. It must name no host or port.
    pub connection: tokio_postgres::Config,
    /// If set, every connection uses TLS.
    pub tls: Option<Arc<ClientConfig>>,
    /// The schema of the tables and functions: up to 63 of `a-z`, `0-9` and `_`. Give them a schema of their own.
    pub schema: String,
    /// Whether to apply the [`migration`](Self::migration) at startup if the schema is missing or empty.
    pub create: bool,
    /// How long a session lasts without a renewal.
    pub ttl: Duration,
    /// The longest TTL that the schema accepts from any process, and how long no leader is elected after a failover.
    /// Only the [`migration`](Self::migration) uses this field.
    pub max_ttl: Option<Duration>,
    /// How long a request may take, including the time to connect.
    pub timeout: Duration,
    /// The interval between polls. It adds to the time of a takeover, and without notifications also to a handover.
    pub poll: Option<Duration>,
    /// Whether to `LISTEN` for changes. Behind a transaction pooler notifications do not arrive, so turn it off.
    pub listen: bool,
    /// How much slower our clock may run than those of the other processes: see [`Timing::drift`].
    pub drift: f64,
    /// Subtracted from every deadline, in addition to the drift: see [`Timing::margin`].
    pub margin: Option<Duration>,
    /// Where the session is kept, so that a supervisor can end it when this process has died: see
    /// [`session_file`](election_core::session_file).
    pub session_file: Option<SessionFile>,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            servers: Vec::new(),
            connection: tokio_postgres::Config::new(),
            tls: None,
            schema: "election".into(),
            create: false,
            ttl: Duration::from_secs(5),
            max_ttl: None,
            timeout: Duration::from_secs(4),
            poll: None,
            listen: true,
            drift: 0.01,
            margin: None,
            session_file: None,
        }
    }
}

impl Config {
    /// Parses a URL such as `postgres://user:password@h1,h2/database?ttl=5s`, and reads the files that it names.
    ///
    /// # Errors
    /// [`InvalidConfig`](election_core::Kind::InvalidConfig), naming the invalid part. It never contains the
    /// password.
    pub fn parse(text: &str) -> Result<Self> {
        let config = parse_url(text).map_err(|error| error.with_backend(BACKEND))?;
        config.validate()?;
        Ok(config)
    }

    /// Checks that the settings are in range and consistent with each other.
    ///
    /// # Errors
    /// [`InvalidConfig`](election_core::Kind::InvalidConfig), naming the setting and its limit.
    pub fn validate(&self) -> Result<()> {
        quoted(&self.schema)?;
        self.timing().validate(0).map_err(|error| error.with_backend(BACKEND))?;
        let millisecond = Duration::from_millis(1);
        for (name, value, least, most) in [
            ("timeout", self.timeout, millisecond, Duration::from_secs(3600)),
            ("poll", self.poll_interval(), millisecond, self.ttl),
            ("max_ttl", self.longest_ttl(), self.ttl, Timing::MAX_TTL),
        ] {
            if value < least || value > most {
                return Err(invalid(format!("{name} is {value:?}: give {least:?} to {most:?}")));
            }
        }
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
    /// let config = election_postgres::Config { schema: "leaders".into(), ..Default::default() };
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
        let timing = Timing::for_ttl(self.ttl);
        Timing { margin: self.margin.unwrap_or(timing.margin), ..timing }.with_drift(self.drift)
    }

    pub(crate) fn poll_interval(&self) -> Duration {
        self.poll.unwrap_or(self.ttl / 10)
    }

    fn longest_ttl(&self) -> Duration {
        self.max_ttl.unwrap_or(self.ttl.max(Duration::from_secs(10)))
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

fn parse_url(text: &str) -> Result<Config> {
    let Some(("postgres" | "postgresql", rest)) = text.split_once("://") else {
        return Err(invalid("the URL does not begin with postgres://"));
    };
    let (rest, query) = url::split_query(rest)?;
    let (userinfo, rest) = rest.rsplit_once('@').unwrap_or(("", rest));
    let (servers, database) = rest.split_once('/').unwrap_or((rest, ""));
    let mut config =
        Config { servers: servers.split(',').map(server).collect::<Result<_>>()?, ..Config::default() };
    let (mut mode, mut authority, mut certificate, mut key, mut others) =
        (None, None, None, None, Vec::new());
    for parameter in url::parameters(query) {
        let (name, value) = parameter?;
        match name {
            "schema" => config.schema = value,
            "create" => config.create = yes(name, &value)?,
            "listen" => config.listen = yes(name, &value)?,
            "ttl" => config.ttl = url::duration(name, &value)?,
            "max_ttl" => config.max_ttl = Some(url::duration(name, &value)?),
            "timeout" => config.timeout = url::duration(name, &value)?,
            "poll" => config.poll = Some(url::duration(name, &value)?),
            "margin" => config.margin = Some(url::duration(name, &value)?),
            "drift" => config.drift = url::fraction(name, &value)?,
            "session_file" => config.session_file = Some(SessionFile::new(value, text)?),
            "sslmode" => mode = Some(value),
            "sslrootcert" => authority = Some(value),
            "sslcert" => certificate = Some(value),
            "sslkey" => key = Some(value),
            _ => others.push(format!("{name}={}", url::encode(&value))),
        }
    }
    config.connection = format!("postgres:///{database}?{}", others.join("&")).parse().map_err(|error| {
        let cause = std::error::Error::source(&error).map(ToString::to_string).unwrap_or_default();
        invalid(format!("{cause} in the URL: see election_postgres::Config for the valid parameters"))
    })?;
    let (user, password) = userinfo.split_once(':').map_or((userinfo, None), |(u, p)| (u, Some(p)));
    if !user.is_empty() {
        config.connection.user(url::decode("user", user)?);
    }
    if let Some(password) = password {
        config.connection.password(url::decode("password", password)?);
    }
    config.tls = match (mode.as_deref(), authority) {
        (None | Some("disable"), None) if certificate.is_none() && key.is_none() => None,
        (None | Some("require" | "verify-ca" | "verify-full"), Some(authority)) => {
            let tls = tls(&authority, certificate, key);
            Some(
                tls.map_err(|error| invalid(format!("cannot use sslrootcert, sslcert and sslkey: {error}")))?,
            )
        }
        _ => {
            return Err(invalid(
                "TLS is either off (sslmode=disable) or verified: give sslrootcert=FILE, and sslmode=verify-full or none",
            ));
        }
    };
    Ok(config)
}

/// Parses `host[:port]`. An IPv6 address must be in brackets.
fn server(text: &str) -> Result<(String, u16)> {
    let (host, port) =
        text.rsplit_once(':').filter(|(_, port)| !port.ends_with(']')).unwrap_or((text, "5432"));
    let name = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    match port.parse() {
        Ok(port @ 1..) if name.is_some() || !host.is_empty() && !host.contains(':') => {
            Ok((url::decode("host", name.unwrap_or(host))?, port))
        }
        // The text is not quoted: if the '@' is missing, it is the password.
        _ => Err(invalid("a server address is invalid: give host:port, with commas between several")),
    }
}

fn yes(name: &str, value: &str) -> Result<bool> {
    match value {
        "yes" | "no" => Ok(value == "yes"),
        _ => Err(invalid(format!("{name} is {value:?}: give yes or no"))),
    }
}

fn tls(
    authority: &str,
    certificate: Option<String>,
    key: Option<String>,
) -> Result<Arc<ClientConfig>, ClientError> {
    let certificates = |file: &str| {
        let read = CertificateDer::pem_file_iter(file).and_then(Iterator::collect::<Result<Vec<_>, _>>);
        read.map_err(|error| format!("{file}: {error}"))
    };
    let mut roots = RootCertStore::empty();
    if roots.add_parsable_certificates(certificates(authority)?).0 == 0 {
        return Err(format!("{authority} contains no certificate").into());
    }
    let builder = ClientConfig::builder_with_provider(ring::default_provider().into());
    let builder = builder.with_safe_default_protocol_versions()?.with_root_certificates(roots);
    Ok(Arc::new(match (certificate, key) {
        (None, None) => builder.with_no_client_auth(),
        (Some(certificate), Some(file)) => {
            let key = PrivateKeyDer::from_pem_file(&file).map_err(|error| format!("{file}: {error}"))?;
            builder.with_client_auth_cert(certificates(&certificate)?, key)?
        }
        _ => return Err("give both sslcert and sslkey, or neither".into()),
    }))
}

#[cfg(test)]
mod tests;
