//! [`Config`] and its URL.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use election_core::backend::url::{Syntax, Url};
use election_core::backend::{ErrorExt, SessionOptionsExt, TimingExt, TlsOptionsExt};
use election_core::{Credential, Error, Result, SessionOptions, Timing, TlsOptions};
use etcd_client::Client;
use serde::{Deserialize, Deserializer};

use crate::error::BACKEND;

pub(crate) const SYNTAX: Syntax =
    Syntax::new(BACKEND, &["etcd"]).with_tls_scheme("etcds").with_default_port(2379).with_login();

/// The settings of an [`Coordinator`](election_core::Coordinator). Parse them from a URL, deserialise them from a URL
/// or a map of its parameters, or set the fields of `Config::default()`.
///
/// `etcd://user:password@h1:2379,h2:2379?ttl=5s`, or `etcds://` for TLS
///
/// | URL | field | default |
/// | --- | --- | --- |
/// | `h1:2379,h2:2379` | [`servers`](Self::servers) | none; the port is 2379 if left out |
/// | `user:password@`, or `user@` and `password_file=FILE` | [`user`](Self::user), [`password`](Self::password) | none |
/// | `ca`, which `etcds://` needs; `cert`, `key` | [`tls`](Self::tls) | no TLS |
/// | `domain=etcd.internal` | [`domain`](Self::domain) | each server's host |
/// | `ttl`, `timeout`, `drift`, `margin`, `lock_dir`, `lock_linger`, `session_file` | [`session`](Self::session) | a TTL of 5 s, a timeout of 3 s |
/// | `root=/election` | [`root`](Self::root) | `/election` |
///
/// The password and the certificates can rotate: they are read again whenever a connection or a request has failed.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Config {
    /// The members of the cluster, as `host:port`.
    ///
    /// List every server by its own address. If one name resolves to several servers (a load balancer, a Kubernetes
    /// service), the process sticks to one of them even while that one is partitioned from the rest. All servers must
    /// belong to one cluster: otherwise sessions end, and campaigns fail with an error that names the two servers.
    pub servers: Vec<String>,
    /// The user to log in as.
    pub user: Option<String>,
    /// Its password.
    pub password: Option<Credential>,
    /// If set, TLS is required, and the servers' certificates and names are verified.
    pub tls: Option<TlsOptions>,
    /// The name that the servers' certificates must have, if not that of their hosts.
    pub domain: Option<String>,
    /// The TTL of the session, and the other settings that all backends have.
    ///
    /// etcd counts the TTL in whole seconds, so fractions are rounded up. It also enforces a minimum of one and a half
    /// election timeouts, 2 s by default. If etcd raises the TTL to that minimum, this is logged and takeovers are
    /// slower, but leaders' deadlines are not extended.
    pub session: SessionOptions,
    /// The key prefix of all elections. The records of the election `billing` are under `/election/billing/`, where
    /// `etcdctl elect /election/billing` competes with them.
    pub root: String,
    pub(crate) client: Option<GivenClient>,
}

/// The application's client.
#[derive(Clone)]
pub(crate) struct GivenClient(pub(crate) Arc<Client>);

impl fmt::Debug for GivenClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").finish_non_exhaustive()
    }
}

impl Default for Config {
    fn default() -> Self {
        Self {
            servers: Vec::new(),
            user: None,
            password: None,
            tls: None,
            domain: None,
            session: SessionOptions::new(Duration::from_secs(5), Duration::from_secs(3)),
            root: "/election".into(),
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
    /// The maximum length of the root, in bytes.
    const MAX_ROOT: usize = 512;

    fn read(url: &mut Url<'_>) -> Result<Self> {
        let mut config = Self {
            servers: url.servers(),
            user: url.take("user")?,
            password: url.secret("password", "password_file")?,
            tls: url.tls()?,
            domain: url.take("domain")?,
            ..Self::default()
        };
        url.read_session(&mut config.session)?;
        url.read("root", &mut config.root)?;
        url.defer(config.validate());
        Ok(config)
    }

    /// Uses a client that you have configured, instead of the servers and credentials of this `Config`. Avoid this if
    /// you can, because your own client has drawbacks:
    ///
    /// - **All its endpoints must belong to one cluster**, and none to a copy of it, or there may be two leaders. That
    ///   cannot be checked, because a client's endpoints cannot be addressed individually.
    /// - Its connections run on the runtime that created it. Blocking all threads of that runtime also stops the
    ///   renewals, and may cost the leadership.
    /// - It needs `with_keep_alive`, `with_keep_alive_while_idle(true)` and `with_require_leader(true)`; otherwise a
    ///   stream from a partitioned server hangs. If it logs in as a user, add `with_auto_token_refresh(true)`.
    #[must_use]
    pub fn with_client(self, client: Client) -> Self {
        Self { client: Some(GivenClient(Arc::new(client))), ..self }
    }

    /// Checks that the settings are in range and consistent with each other. Parsing and connecting do so too.
    ///
    /// # Errors
    /// [`InvalidConfig`](election_core::ErrorKind::InvalidConfig), naming the setting and its limit.
    pub fn validate(&self) -> Result<()> {
        let Self { root, user, .. } = self;
        self.servers.iter().try_for_each(|server| SYNTAX.address(server).map(drop))?;
        self.tls.iter().try_for_each(TlsOptions::validate)?;
        if self.domain.is_some() && self.tls.is_none() {
            return Err(Error::invalid_config("domain is for TLS: give etcds:// and ca, or remove it"));
        }
        if user.as_ref().map_or(self.password.is_some(), String::is_empty) {
            return Err(Error::invalid_config("the user name is empty: give user:password@"));
        }
        if root.len() > Self::MAX_ROOT || root.ends_with('/') || root.chars().any(char::is_control) {
            return Err(Error::invalid_config(format!(
                "root is {root:?}: give at most {} bytes without control characters and without a '/' at the end",
                Self::MAX_ROOT
            )));
        }
        let mut session = self.session.clone();
        session.ttl = self.requested_ttl();
        session.validate()?;
        self.timing(Duration::MAX).validate(0)
    }

    /// The TTL to request, rounded up to whole seconds.
    pub(crate) fn ttl_seconds(&self) -> i64 {
        i64::try_from(self.session.ttl.as_nanos().div_ceil(1_000_000_000)).unwrap_or(i64::MAX)
    }

    /// [`ttl_seconds`](Self::ttl_seconds) as a duration.
    pub(crate) fn requested_ttl(&self) -> Duration {
        Duration::from_secs(self.ttl_seconds().unsigned_abs())
    }

    /// The session timing for a granted TTL. It never relies on more than the requested TTL: each server raises a TTL
    /// to its own minimum, and the etcd leader may have a lower minimum than the server that responded.
    pub(crate) fn timing(&self, granted: Duration) -> Timing {
        self.session.adjust(Timing::for_ttl(granted.min(self.requested_ttl())))
    }
}

#[cfg(all(test, target_os = "linux"))]
mod property_tests;
#[cfg(test)]
mod tests;
