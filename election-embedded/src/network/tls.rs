//! Mutual TLS, with certificate rotation on open connections.
//!
//! Both ends verify the peer's chain in the handshake, and again every [`REVALIDATE_INTERVAL`] while the connection is
//! open, so that no connection outlives its certificates. For the same reason session resumption is disabled. Only
//! TLS 1.3 is used. A client reconnects *before* a certificate expires.

mod config;
mod handshake_thread;
#[cfg(test)]
mod tests;

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use election_core::backend::{Credentials, ErrorExt, Mutex, Secrets, log_due};
use election_core::clock::Instant;
use election_core::{Error, ErrorKind, Operation, Result, TlsOptions};
use tokio_rustls::rustls::pki_types::UnixTime;
use tokio_rustls::server::TlsStream;

use self::config::{Chain, TlsConfig};
use self::handshake_thread::HandshakeThread;
use super::principal::Identity;
use crate::host::Socket;
use crate::metrics;
use crate::state_machine::NodeId;

/// How often an open connection revalidates its certificates.
pub(crate) const REVALIDATE_INTERVAL: Duration = Duration::from_secs(3);
/// A successful validation is cached for this long, unless the files change. With thousands of connections, verifying
/// signatures would otherwise cost more than the requests.
const VALIDATION_CACHE: Duration = Duration::from_secs(300);
/// A client reconnects when a certificate of its connection expires within this time.
const EXPIRY_MARGIN: Duration = Duration::from_secs(60);
/// The certificates are read at most this often, because every stranger at the port causes a read.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);
/// How often the remaining validity of this process's certificate is computed.
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(24 * 60 * 60);
/// A certificate that expires within this many days causes a warning.
const EXPIRY_WARNING_DAYS: u64 = 14;

/// How a process secures its connections.
#[derive(Debug, Clone)]
pub enum Security {
    /// No encryption and no authentication: every peer that reaches the port is trusted.
    Plaintext,
    /// Mutual TLS.
    Tls(Arc<Certificates>),
}

/// This process's certificates, which can rotate.
#[derive(Debug)]
pub struct Certificates {
    credentials: Credentials<TlsConfig>,
    /// This process's member id, if it is a member.
    node: Option<NodeId>,
    /// `None` until the first connection needs them.
    loaded: Mutex<Option<Loaded>>,
    /// `None` in a client.
    handshakes: Option<HandshakeThread>,
}

#[derive(Debug)]
struct Loaded {
    config: Arc<TlsConfig>,
    read_at: Instant,
    /// The days until the certificate expires, and when that was computed.
    days_left: (u64, Instant),
}

impl Certificates {
    /// Checks the certificates, unless they come from a callback. The error names the setting and its file.
    pub(crate) async fn load(options: &TlsOptions, cluster: &str, node: Option<NodeId>) -> Result<Self> {
        let cluster = cluster.to_owned();
        let has_previous = AtomicBool::new(false);
        let build = move |secrets: &Secrets| {
            let config = TlsConfig::new(secrets, &cluster, node)?;
            match (&config.not_yet_valid, has_previous.swap(true, Ordering::Relaxed)) {
                (None, false) => {}
                (None, true) => tracing::info!(own = %config.own, "new certificate files are in use"),
                // It is read again each time, and adopted once it is valid.
                (Some(why), true) => return Err(Error::invalid_config(why)),
                (Some(why), false) => {
                    tracing::warn!(
                        "{why}: is the clock of this machine set? No connection can succeed until it is"
                    );
                }
            }
            Ok(config)
        };
        let credentials = Credentials::new(None, Some(options), build);
        credentials.check().await?;
        let handshakes = node.map(|_| HandshakeThread::start()).transpose().map_err(|error| {
            let why = format!("cannot start the thread for TLS handshakes: {error}");
            Error::new(ErrorKind::Unavailable, Operation::Connect).with_message(why)
        })?;
        Ok(Self { credentials, node, loaded: Mutex::default(), handshakes })
    }

    /// A member's side of the TLS handshake with a peer at the address `from`.
    pub(crate) async fn accept(
        &self,
        config: &TlsConfig,
        socket: Socket,
        from: IpAddr,
    ) -> io::Result<TlsStream<Socket>> {
        let thread = self.handshakes.as_ref().ok_or_else(|| io::Error::other("only a member accepts"))?;
        thread.run(from, config.acceptor().accept(socket)).await
    }

    /// The identity that a member's certificate must have. `None` in a client.
    pub(crate) fn member(&self) -> Option<Identity> {
        self.node.map(Identity::Node)
    }

    /// The current configuration. Reads the certificates at most every [`RELOAD_INTERVAL`], and keeps the previous
    /// configuration if that fails. So it fails only until a callback has first supplied valid ones.
    pub(crate) async fn current(&self) -> Result<Arc<TlsConfig>> {
        let now = Instant::now();
        let mut patience = Duration::MAX;
        if let Some(loaded) = &mut *self.loaded.lock() {
            if now.saturating_duration_since(loaded.read_at) < RELOAD_INTERVAL {
                return Ok(loaded.config.clone());
            }
            loaded.read_at = now;
            // A slow callback must not hold up the revalidation of open connections.
            patience = RELOAD_INTERVAL;
        }
        let late =
            |_| Err(Error::new(ErrorKind::Timeout, Operation::Connect).with_message("reading them is slow"));
        let read = tokio::time::timeout(patience, self.credentials.load()).await.unwrap_or_else(late);
        let mut loaded = self.loaded.lock();
        let config = match (read, &*loaded) {
            (Ok(config), _) => config,
            (Err(error), None) => return Err(error),
            (Err(error), Some(previous)) => {
                if log_due(&error.reason()) {
                    tracing::error!(
                        why = error.reason(),
                        "cannot get the certificates: the previous ones stay in use"
                    );
                }
                previous.config.clone()
            }
        };
        let known = loaded.as_ref().filter(|loaded| Arc::ptr_eq(&loaded.config, &config));
        let days_left = match known.map(|loaded| loaded.days_left) {
            Some((days, then)) if now.saturating_duration_since(then) < EXPIRY_CHECK_INTERVAL => (days, then),
            _ => (check_expiry(&config), now),
        };
        metrics::set(metrics::CERTIFICATE, days_left.0);
        *loaded = Some(Loaded { config: config.clone(), read_at: now, days_left });
        Ok(config)
    }
}

/// Returns the days until this process's certificate expires, and warns if they are few.
fn check_expiry(config: &TlsConfig) -> u64 {
    let days = config.days_left(UnixTime::now());
    if days < EXPIRY_WARNING_DAYS && config.not_yet_valid.is_none() {
        tracing::warn!(own = %config.own, days, "this process's certificate expires soon: replace its files");
    }
    days
}

/// Which side of the connection the peer is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PeerRole {
    /// The node that this process connected to.
    Server(NodeId),
    /// A process that connected to this node.
    Client,
}

/// The peer's certificate chain on an open connection, and the configuration that last validated it.
pub(crate) struct PeerCertificates {
    credentials: Arc<Certificates>,
    config: Arc<TlsConfig>,
    chain: Chain,
    role: PeerRole,
    cached_until: UnixTime,
}

/// The result of revalidating a connection's certificates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Verdict {
    Valid,
    /// Still valid, but the client should replace the connection.
    Reconnect,
    /// The connection must be closed.
    Invalid(String),
}

impl PeerCertificates {
    /// For a connection that was just made with `config`.
    pub(crate) fn new(
        credentials: Arc<Certificates>,
        config: Arc<TlsConfig>,
        chain: Chain,
        role: PeerRole,
    ) -> Self {
        // In the past, so that the first revalidation is a full one.
        let cached_until = UnixTime::since_unix_epoch(Duration::ZERO);
        Self { credentials, config, chain, role, cached_until }
    }

    fn check(&self, config: &TlsConfig, at: UnixTime) -> Result<(), String> {
        match self.role {
            PeerRole::Server(node) => config.verify_server(&self.chain, node, at),
            PeerRole::Client => config.verify_client(&self.chain, at),
        }
    }

    /// Revalidates the certificates. This uses the wall clock, because certificates state their validity in it. No
    /// leadership deadline depends on that clock.
    pub(crate) async fn revalidate(&mut self) -> Verdict {
        let config = self.credentials.current().await.unwrap_or_else(|_| self.config.clone());
        self.revalidate_at(config, UnixTime::now())
    }

    pub(crate) fn revalidate_at(&mut self, config: Arc<TlsConfig>, now: UnixTime) -> Verdict {
        let replaced = !Arc::ptr_eq(&config, &self.config);
        if !replaced && now < self.cached_until {
            return Verdict::Valid;
        }
        if let Err(why) = self.check(&config, now) {
            return Verdict::Invalid(why);
        }
        match self.role {
            // Only the client reconnects. The server just decides whether it still trusts the peer.
            PeerRole::Client => self.config = config.clone(),
            PeerRole::Server(_) => {
                let soon = later(now, EXPIRY_MARGIN);
                if replaced
                    || self.check(&config, soon).is_err()
                    || config.verify_client(config.chain(), soon).is_err()
                {
                    return Verdict::Reconnect;
                }
            }
        }
        let horizon = later(now, VALIDATION_CACHE + EXPIRY_MARGIN);
        let lasting =
            self.check(&config, horizon).is_ok() && config.verify_client(config.chain(), horizon).is_ok();
        self.cached_until = if lasting { later(now, VALIDATION_CACHE) } else { now };
        Verdict::Valid
    }
}

fn later(moment: UnixTime, by: Duration) -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_secs(moment.as_secs()) + by)
}
