//! [`Config`] and its URL.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use election_core::backend::url::{Syntax, Url};
use election_core::backend::{ErrorExt, Mutex, SessionOptionsExt, TimingExt, TlsOptionsExt};
use election_core::clock::rounded;
use election_core::{
    Credential, ElectionName, Error, ErrorKind, Operation, Result, SessionOptions, Timing, TlsOptions,
};
use futures::FutureExt;
use futures::future::BoxFuture;
use serde::{Deserialize, Deserializer};
use zookeeper_client as zk;

use crate::error::{BACKEND, invalid};

pub(crate) const SYNTAX: Syntax =
    Syntax::new(BACKEND, &["zk"]).with_tls_scheme("zks").with_default_port(2181).with_login();

/// The settings of a [`Coordinator`](election_core::Coordinator). Parse them from a URL, deserialise them from a URL or a
/// map of its parameters, or set the fields of `Config::default()`.
///
/// `zk://user:password@h1:2181,h2:2181?ttl=6s`, or with TLS `zks://h1:2281,h2:2281?ca=ca.pem`
///
/// | URL | field | default |
/// | --- | --- | --- |
/// | `h1:2181,h2:2181` | [`servers`](Self::servers) | none; the port is 2181 if left out |
/// | `user:password@`, or `user@` and `password_file=FILE` | [`user`](Self::user), [`password`](Self::password) | none |
/// | `zks://` with `ca`, `cert`, `key` | [`tls`](Self::tls) | no TLS |
/// | `ttl`, `timeout`, `drift`, `margin`, `lock_dir`, `lock_linger`, `session_file` | [`session`](Self::session) | a TTL of 6 s, a timeout of 4 s |
/// | `root=/election` | [`root`](Self::root) | `/election` |
///
/// For SASL or a chroot, open the clients yourself: see [`with_clients`](Self::with_clients).
///
/// # Connecting
/// Only its own client can close a ZooKeeper session, so a [`Revoker`](election_core::backend::Revoker) deletes the
/// session's records instead. Finding them takes one read for each election and each candidate under the root.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Config {
    /// The servers, as `host:port`, all of one ensemble.
    pub servers: Vec<String>,
    /// The user for the `digest` scheme, without a colon. With it, only this identity can access the znodes that we
    /// create; without it, any client can. A process that may not read an election's records sees
    /// [`Vacant`](election_core::LeaderEvent::Vacant) or an error even while there is a leader, so give all processes
    /// of an election the same user and password.
    pub user: Option<String>,
    /// Its password. It is read for each new session, and a session keeps it across reconnects.
    ///
    /// **To ZooKeeper, a different password is a different identity**, which is denied access to the znodes of the old
    /// one. So before you change it, add the new identity to the ACLs of the root, of `<root>/.sessions`, of the
    /// elections, and of `<root>/.checkpoints` and its children. Then restart all processes together: a campaign behind
    /// a record of the other identity fails with
    /// [`PermissionDenied`](election_core::ErrorKind::PermissionDenied).
    pub password: Option<Credential>,
    /// If set, TLS is required, and the servers' certificates and names are verified. It needs the feature `tls-aws-lc-rs`
    /// of this crate, which is `zk-tls-aws-lc-rs` in `election`. List each server by its own name.
    ///
    /// The certificates are read for each new session, when a connection breaks, and three times per TTL. The client
    /// reconnects at once, so just after a rotation its first attempt may still use the previous ones.
    ///
    /// ZooKeeper's client takes only the default provider of rustls, and the library never installs one. So depend on
    /// rustls 0.23, and begin `main` with `rustls::crypto::aws_lc_rs::default_provider().install_default()`, or the same
    /// for another provider.
    pub tls: Option<TlsOptions>,
    /// The TTL of the session, and the other settings that all backends have.
    ///
    /// The TTL is ZooKeeper's session timeout. Servers grant between 2 and 20 ticks (a tick is 2 s by default), and all
    /// timing is derived from the granted value. With a drift above 0.1, a single server that hangs at the wrong moment
    /// can end a leadership, because too little of the session timeout is left to fail over.
    ///
    /// If a renewal takes more than a sixteenth of the TTL when a session is opened, that session asks for two or four
    /// times the TTL, with a warning. A TTL below the default is never raised, nor is that of the application's clients.
    pub session: SessionOptions,
    /// The parent znode of all elections. It is created if absent, and so is `<root>/.sessions`. The first save of a
    /// checkpoint creates `<root>/.checkpoints`, with the ACL of the root.
    ///
    /// Processes with different [users](Self::user) can share a root that already exists and lets them
    /// create znodes. Any client can then create and delete znodes in `<root>/.sessions`. Deleting one is harmless,
    /// because the next renewal recreates it, but replacing one with another user's znode ends that session's
    /// leaderships. Any client can also send requests to yield there. Share a root only with processes that you trust.
    pub root: String,
    pub(crate) clients: Option<Clients>,
}

/// The application's own clients.
#[derive(Clone)]
pub(crate) enum Clients {
    /// Connecting takes the client out, so that no clone of the settings keeps its session open.
    One(Arc<Mutex<Option<zk::Client>>>),
    Callback(Arc<dyn Fn(String) -> BoxFuture<'static, Result<zk::Client, zk::Error>> + Send + Sync>),
}

impl fmt::Debug for Clients {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Clients").finish_non_exhaustive()
    }
}

impl Default for Config {
    fn default() -> Self {
        Self {
            servers: Vec::new(),
            user: None,
            password: None,
            tls: None,
            session: SessionOptions::new(Self::DEFAULT_TTL, Duration::from_secs(4)),
            root: "/election".into(),
            clients: None,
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
    /// The number of renewals by which the proof lags: a committed renewal shows only that the *previous* renewal reset
    /// the session's timeout at the ensemble's leader.
    pub(crate) const PROOF_LAG: u32 = 1;

    pub(crate) const DEFAULT_TTL: Duration = Duration::from_secs(6);

    /// The largest drift bound that leaves renewals far enough apart to be proofs: see [`timing`](Self::timing).
    const MAX_DRIFT: f64 = 0.25;

    fn read(url: &mut Url<'_>) -> Result<Self> {
        let chroot = url.path().trim_end_matches('/');
        if !chroot.is_empty() {
            let why =
                format!("a chroot is not supported in the URL: give ?root=/{chroot}/election for /{chroot}");
            return Err(Error::invalid_config(why));
        }
        let mut config = Self {
            servers: url.servers(),
            user: url.take("user")?,
            password: url.secret("password", "password_file")?,
            tls: url.tls()?,
            ..Self::default()
        };
        url.read_session(&mut config.session)?;
        url.read("root", &mut config.root)?;
        url.defer(config.validate());
        Ok(config)
    }

    /// Uses one client that the application has connected. The servers are then not used, and [`user`](Self::user) only
    /// selects the ACL. Prefer [`with_clients`](Self::with_clients), because with a single client:
    ///
    /// - Once its session has ended, campaigns fail with [`Closed`](election_core::ErrorKind::Closed).
    /// - It is unknown when its session was last renewed, so it can lead only after two renewals, which take a third of
    ///   the session timeout.
    /// - It runs on the runtime that connected it, so blocking all threads of that runtime stops the renewals.
    /// - We cannot see its servers: make sure that they are one ensemble.
    ///
    /// Pass the only clone of the client: our records last until the last clone is dropped. The first coordinator takes
    /// the client out of these settings and all their clones.
    #[must_use]
    pub fn with_client(self, client: zk::Client) -> Self {
        Self { clients: Some(Clients::One(Arc::new(Mutex::new(Some(client))))), ..self }
    }

    /// Gets a client from `connect` for each session, for SASL or a chroot. [`user`](Self::user) then only selects the ACL.
    ///
    /// The callback receives the servers to connect to, with commas between them: all of [`servers`](Self::servers), or
    /// a single one for the check that they are one ensemble. List each server by its own name.
    ///
    /// Each call must open a new connection with a **new** session, because its deadline counts from the time of the call.
    /// Request the TTL as the session timeout, and a quarter of it as the connection timeout. Keep no clone of the
    /// client: until the last clone is dropped, our records stay and block other candidates.
    ///
    /// ```
    /// use election_zk::{Config, zookeeper_client::Client};
    ///
    /// let config: Config = "zk://zk1,zk2,zk3".parse()?;
    /// let ttl = config.session.ttl;
    /// let config = config.with_clients(move |servers| async move {
    ///     let connector = Client::connector().with_session_timeout(ttl).with_connection_timeout(ttl / 4);
    ///     connector.with_fail_eagerly().connect(&format!("{servers}/chroot")).await
    /// });
    /// # Ok::<(), election_core::Error>(())
    /// ```
    #[must_use]
    pub fn with_clients<F>(self, connect: impl Fn(String) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<zk::Client, zk::Error>> + Send + 'static,
    {
        Self { clients: Some(Clients::Callback(Arc::new(move |servers| connect(servers).boxed()))), ..self }
    }

    /// Checks that the settings are in range and consistent with each other. Parsing and connecting do so too.
    ///
    /// # Errors
    /// [`InvalidConfig`](election_core::ErrorKind::InvalidConfig), naming the setting and its limit.
    pub fn validate(&self) -> Result<()> {
        self.servers.iter().try_for_each(|server| SYNTAX.address(server).map(drop))?;
        validate_root(&self.root)?;
        self.session.validate()?;
        self.timing(self.session.ttl).validate(Self::PROOF_LAG)?;
        let why = match (&self.user, &self.password, &self.tls) {
            (Some(user), ..) if user.is_empty() || user.contains(':') => {
                "user must not be empty nor contain ':'"
            }
            (Some(_), None, _) => {
                "user has no password: give user:password@ before the hosts, or password_file=FILE"
            }
            (None, Some(_), _) => "the password has no user: give user@ before the hosts",
            (.., Some(_)) if self.clients.is_some() => {
                "tls does not apply to the application's clients: leave it out, and set up TLS in them"
            }
            (.., Some(_)) if !cfg!(feature = "tls-aws-lc-rs") => {
                "zks:// needs the feature \"zk-tls-aws-lc-rs\" of the crate `election`, which is disabled: rebuild \
                 this program with that feature"
            }
            _ => return self.tls.iter().try_for_each(TlsOptions::validate),
        };
        Err(invalid(why))
    }

    /// The session timing for the timeout that the servers granted.
    ///
    /// Renewals are a third of the session timeout apart, and an attempt may take a seventh. The proof is one renewal
    /// behind, so a deadline must cover two intervals, one failed attempt and one that succeeds: 2/3 + 2/7 = 0.952 of
    /// the timeout, of which 0.98 is left after the default drift and margin. A third also exceeds the half tick in
    /// which the ensemble's leader collects session touches from its followers, because a timeout is at least two
    /// ticks. A drift above 0.25 would need a shorter interval, so `validate` rejects it.
    pub(crate) fn timing(&self, granted: Duration) -> Timing {
        let mut timing = Timing::for_ttl(granted);
        timing.renew_every = granted / 3;
        timing.attempt_timeout = granted / 7;
        if self.session.drift > Self::MAX_DRIFT {
            // Set first, so that the intervals are not scaled to it.
            timing.drift = self.session.drift;
        }
        self.session.adjust(timing)
    }

    /// The path of an election's znode.
    pub(crate) fn path(&self, election: &ElectionName) -> String {
        format!("{}/{election}", self.root)
    }

    /// The servers, for error messages.
    pub(crate) fn server_list(&self) -> String {
        if self.servers.is_empty() { "the provided client".to_owned() } else { self.servers.join(", ") }
    }

    /// The error for a request that timed out.
    pub(crate) fn unanswered(&self, operation: Operation) -> Error {
        Error::new(ErrorKind::Unavailable, operation).with_message(format!(
            "no server of {} answered within {:?}: check that ZooKeeper runs and has a quorum, then retry",
            self.server_list(),
            rounded(self.session.timeout)
        ))
    }
}

fn validate_root(root: &str) -> Result<()> {
    let is_valid = |step: &str| {
        !step.is_empty()
            && step != "."
            && step != ".."
            && !step.chars().any(|c| c.is_control() || c == '\u{fffd}')
    };
    let free = root != "/zookeeper" && !root.starts_with("/zookeeper/");
    if free && root.strip_prefix('/').is_some_and(|steps| steps.split('/').all(is_valid)) {
        return Ok(());
    }
    Err(invalid(format!(
        "root is {root:?}: give an absolute path without a trailing slash, outside /zookeeper"
    )))
}

#[cfg(test)]
mod tests;
