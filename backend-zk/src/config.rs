//! [`Config`]: the settings of the ZooKeeper backend, and their URL syntax.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use election_core::backend::url::{Syntax, Url};
use election_core::backend::{ErrorExt, Mutex, SessionOptionsExt, TlsOptionsExt};
use election_core::clock::rounded;
use election_core::{
    Credential, ElectionName, Error, ErrorKind, Operation, Result, SessionOptions, TlsOptions,
};
use futures::FutureExt;
use futures::future::BoxFuture;
use serde::{Deserialize, Deserializer};
use zookeeper_client as zk;

use crate::error::{BACKEND, invalid};
use crate::session_timeouts::SessionTimeouts;

pub(crate) const SYNTAX: Syntax =
    Syntax::new(BACKEND, &["zk"]).with_tls_scheme("zks").with_default_port(2181).with_login();

/// The settings of a [`Coordinator`](election_core::Coordinator) on ZooKeeper. Parse them from a URL,
/// deserialise them from a URL or a map of its parameters, or set the fields of `Config::default()`.
///
/// The URL has the form `zk://user:password@h1:2181,h2:2181?ttl=4s`, or `zks://h1:2281,h2:2281?ca=ca.pem`
/// with TLS.
///
/// | URL | field | default |
/// | --- | --- | --- |
/// | `h1:2181,h2:2181` | [`servers`](Self::servers) | none; the port is 2181 if left out |
/// | `user:password@`, or `user@` and `password_file=FILE` | [`user`](Self::user), [`password`](Self::password) | none |
/// | `zks://` with `ca`, `cert`, `key` | [`tls`](Self::tls) | no TLS |
/// | `ttl`, `timeout`, `drift`, `margin`, `lock_dir`, `lock_linger`, `accept_data_loss`, `session_file` | [`session`](Self::session) | a TTL of 4 s, a timeout of 4 s |
/// | `root=/election` | [`root`](Self::root) | `/election` |
/// | `check_address=no` | [`check_address`](Self::check_address) | `yes` |
/// | `read_only=yes` | [`read_only`](Self::read_only) | `no` |
///
/// For SASL or a chroot, open the clients yourself: see [`with_clients`](Self::with_clients).
///
/// # Revoking sessions
/// A ZooKeeper session can be closed only by its own client, so a
/// [`Revoker`](election_core::backend::Revoker) deletes the session's records instead. Finding the records
/// takes one read for each election and each candidate under the root.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Config {
    /// The servers, as `host:port`. They must all belong to one ensemble.
    pub servers: Vec<String>,
    /// The user name for the `digest` authentication scheme. It must not contain a colon.
    ///
    /// If a user is set, only that identity can access the znodes that the library creates. With a client
    /// certificate or [SASL](Self::with_clients), the identities that share the [root](Self::root) can. Without a login,
    /// any client can. A process without permission to read an election's records sees
    /// [`Vacant`](election_core::LeaderEvent::Vacant) or an error even while there is a leader, so use the
    /// same user and password in all processes of an election.
    pub user: Option<String>,
    /// The password of [`user`](Self::user). It is read for each new session, and a session keeps its
    /// password across reconnects.
    ///
    /// **ZooKeeper treats a different password as a different identity**, which is denied access to the old
    /// identity's znodes. So before you change the password, add the new identity to the ACLs of the root, of
    /// `<root>/.sessions`, of the elections, and of `<root>/.checkpoints` and its children. Then restart all
    /// processes together, because a candidate cannot wait behind a record of the other identity. Its worker
    /// retries until that record is gone.
    pub password: Option<Credential>,
    /// If set, TLS is required, and the servers' certificates and names are verified. TLS requires this
    /// crate's `tls-aws-lc-rs` feature, which is called `zk-tls-aws-lc-rs` in `election`. List each server by
    /// its own host name.
    ///
    /// The certificates are read for each new session, when a connection breaks, and three times per TTL. The client
    /// reconnects at once, so just after a rotation its first attempt may still use the old certificates.
    ///
    /// The ZooKeeper client uses only rustls's process-wide default crypto provider, and this library never
    /// installs one. So depend on rustls 0.23, and call
    /// `rustls::crypto::aws_lc_rs::default_provider().install_default()`, or the equivalent for another
    /// provider, at the start of `main`.
    pub tls: Option<TlsOptions>,
    /// The TTL of the session, and the other settings that are common to all backends.
    ///
    /// A waiting candidate evicts a predecessor that has not renewed its session for the TTL, so the TTL may be shorter than
    /// the servers' minimum. The servers' own session timeout is twice the TTL, and at least 6 s. It applies if no
    /// candidate of this library is next in the queue. If the servers grant less than twice the TTL (by default, they
    /// allow 40 s), the timeout serves as the TTL, and a leader survives only shorter outages.
    ///
    /// If a renewal takes more than a sixteenth of the session timeout when a session is opened, the library logs a
    /// warning and uses two or four times the TTL for that session. The library never raises a TTL that
    /// you have set below the default, or the TTL of clients that the application provides.
    pub session: SessionOptions,
    /// The parent znode of all elections. The root and `<root>/.sessions` are created if absent, and the first save of a
    /// checkpoint creates `<root>/.checkpoints`.
    ///
    /// With a login, these two znodes are created for that login and for the identities that the root's
    /// ACL names, even if the root is open to all. To share a root between users, either name them all in the root's
    /// ACL with all permissions, or create both znodes yourself with an ACL for those users.
    ///
    /// Any client with access to `<root>/.sessions` can end a session's leaderships and ask candidates to step down,
    /// so share a root only with processes that you trust.
    pub root: String,
    /// Whether each session opens an extra connection twice per TTL, to detect that a server's address now leads to
    /// another ensemble. The session and its leaderships then end. This does not apply to clients that the application
    /// provides.
    pub check_address: bool,
    /// Whether this process only reads. It then creates no znode, not even the root, and cannot campaign. Nor does it
    /// check that the servers belong to one ensemble.
    pub read_only: bool,
    pub(crate) clients: Option<Clients>,
}

/// ZooKeeper clients that the application provides.
#[derive(Clone)]
pub(crate) enum Clients {
    /// A single client. Connecting takes it out of the `Option`, so that no clone of the `Config` keeps its
    /// session open.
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
            check_address: true,
            read_only: false,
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
    pub(crate) const DEFAULT_TTL: Duration = Duration::from_secs(4);

    fn read(url: &mut Url<'_>) -> Result<Self> {
        let chroot = url.path().trim_end_matches('/');
        if !chroot.is_empty() {
            let why = format!(
                "the URL cannot have a chroot: use `?root=/{chroot}/election` instead of `/{chroot}`"
            );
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
        url.read("check_address", &mut config.check_address)?;
        url.read("read_only", &mut config.read_only)?;
        url.defer(config.validate());
        Ok(config)
    }

    /// Uses your existing, connected client. [`servers`](Self::servers) is then ignored, and
    /// [`user`](Self::user) only selects the ACL. Prefer [`with_clients`](Self::with_clients), because a
    /// single client has drawbacks:
    ///
    /// - Once the client's session has ended, campaigns fail with
    ///   [`Closed`](election_core::ErrorKind::Closed).
    /// - The TTL is the client's session timeout.
    /// - The library does not know when the session was last renewed, so a candidate can lead only after two
    ///   renewals, which take a third of the session timeout.
    /// - The client runs on the runtime that connected it, so blocking all threads of that runtime stops the
    ///   renewals.
    /// - The library cannot see the client's servers, so you must ensure that they belong to one ensemble.
    ///
    /// Pass the only clone of the client, because the session's records remain until the last clone is
    /// dropped. The first coordinator that connects takes the client out of this `Config` and all its clones.
    #[must_use]
    pub fn with_client(self, client: zk::Client) -> Self {
        Self { clients: Some(Clients::One(Arc::new(Mutex::new(Some(client))))), ..self }
    }

    /// Calls `connect` to create the client for each session. Use this for SASL or a chroot.
    /// [`user`](Self::user) then only selects the ACL.
    ///
    /// The callback receives a comma-separated list of servers to connect to: either all of
    /// [`servers`](Self::servers), or a single server when the library checks that they belong to one
    /// ensemble. List each server by its own host name.
    ///
    /// Each call must open a new connection with a **new** session, because the session's deadline counts
    /// from the time of the call. Request twice the TTL as the session timeout, and a quarter of the TTL as the
    /// connection timeout. Do not keep a clone of the client: until the last clone is dropped, the session's
    /// records remain and block other candidates.
    ///
    /// ```
    /// use election_zk::{Config, zookeeper_client::Client};
    ///
    /// let config: Config = "zk://zk1,zk2,zk3".parse()?;
    /// let ttl = config.session.ttl;
    /// let config = config.with_clients(move |servers| async move {
    ///     let connector = Client::connector().with_session_timeout(ttl * 2).with_connection_timeout(ttl / 4);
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

    /// Checks that the settings are in range and consistent with each other. Parsing a URL and connecting
    /// also run this check.
    ///
    /// # Errors
    /// Returns [`InvalidConfig`](election_core::ErrorKind::InvalidConfig), naming the setting and its limit.
    pub fn validate(&self) -> Result<()> {
        self.servers.iter().try_for_each(|server| SYNTAX.address(server).map(drop))?;
        validate_root(&self.root)?;
        self.session.validate()?;
        SessionTimeouts::wanted(self.session.ttl).validate(&self.session)?;
        let why = match (&self.user, &self.password, &self.tls) {
            (Some(user), ..) if user.is_empty() || user.contains(':') => {
                "`user` must not be empty or contain `:`"
            }
            (Some(_), None, _) => {
                "the user has no password: put `user:password@` before the hosts, or set `password_file=FILE`"
            }
            (None, Some(_), _) => "the password has no user: put `user@` before the hosts",
            (.., Some(_)) if self.clients.is_some() => {
                "`tls` does not apply to clients that the application provides: remove it, and configure TLS in those clients"
            }
            (.., Some(_)) if !cfg!(feature = "tls-aws-lc-rs") => {
                "`zks://` requires the `zk-tls-aws-lc-rs` feature of the `election` crate, which is disabled: rebuild \
                 this program with that feature"
            }
            _ => return self.tls.iter().try_for_each(TlsOptions::validate),
        };
        Err(invalid(why))
    }

    /// Returns the path of an election's znode.
    pub(crate) fn path(&self, election: &ElectionName) -> String {
        format!("{}/{election}", self.root)
    }

    /// Describes the servers for error messages.
    pub(crate) fn server_list(&self) -> String {
        if self.servers.is_empty() { "the provided client".to_owned() } else { self.servers.join(", ") }
    }

    /// Creates the error for a request that timed out.
    pub(crate) fn unanswered(&self, operation: Operation) -> Error {
        Error::new(ErrorKind::Unavailable, operation).with_message(format!(
            "no server ({}) answered within {:?}: check that ZooKeeper is running and has a quorum, then retry",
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
        "`root` is {root:?}: it must be an absolute path outside `/zookeeper`, without a trailing slash"
    )))
}

#[cfg(test)]
mod tests;
