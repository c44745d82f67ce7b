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

use election_core::backend::{Credentials, ErrorExt, Mutex, Secrets, should_log};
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
/// The certificates are reloaded at most this often, because any unauthenticated connection can trigger a
/// reload.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);
/// How often the remaining validity of this process's certificate is computed.
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_hours(24);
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
    /// The current TLS configuration, or `None` until the first connection needs it.
    loaded: Mutex<Option<Loaded>>,
    /// The thread for incoming handshakes, or `None` if this process is only a client.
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
    /// Loads and validates the certificates. Certificates that come from a callback are not fetched until
    /// first use. An error names the setting and its file.
    pub(crate) async fn load(options: &TlsOptions, cluster: &str, node: Option<NodeId>) -> Result<Self> {
        let cluster = cluster.to_owned();
        let has_previous = AtomicBool::new(false);
        let build = move |secrets: &Secrets| {
            let config = TlsConfig::new(secrets, &cluster, node)?;
            match (&config.not_yet_valid, has_previous.swap(true, Ordering::Relaxed)) {
                (None, false) => {}
                (None, true) => tracing::info!(own = %config.own, "new certificate files are in use"),
                // The replacement certificate is not valid yet, so keep the previous one. Every reload checks
                // the replacement again, and adopts it once it is valid.
                (Some(why), true) => return Err(Error::invalid_config(why)),
                (Some(why), false) => {
                    tracing::warn!(
                        "{why}: no connection can succeed until the certificate is valid, so check this machine's clock"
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

    /// Runs the server side of the TLS handshake with a peer at the address `from`.
    pub(crate) async fn accept(
        &self,
        config: &TlsConfig,
        socket: Socket,
        from: IpAddr,
    ) -> io::Result<TlsStream<Socket>> {
        let thread = self
            .handshakes
            .as_ref()
            .ok_or_else(|| io::Error::other("a client cannot accept TLS connections"))?;
        thread.run(from, config.acceptor().accept(socket)).await
    }

    /// Returns the identity that the local member's certificate must have, or `None` in a client.
    pub(crate) fn member(&self) -> Option<Identity> {
        self.node.map(Identity::Node)
    }

    /// Returns the current TLS configuration.
    ///
    /// Reloads the certificates at most every [`RELOAD_INTERVAL`], and keeps the previous configuration if
    /// the reload fails. So this fails only if no valid certificates have been loaded yet, for example from a
    /// callback.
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
        let late = |_| {
            Err(Error::new(ErrorKind::Timeout, Operation::Connect)
                .with_message("reading the certificates took too long"))
        };
        let read = tokio::time::timeout(patience, self.credentials.load()).await.unwrap_or_else(late);
        let mut loaded = self.loaded.lock();
        let config = match (read, &*loaded) {
            (Ok(config), _) => config,
            (Err(error), None) => return Err(error),
            (Err(error), Some(previous)) => {
                if should_log(&error.reason()) {
                    tracing::error!(
                        why = error.reason(),
                        "cannot reload the certificates: continuing with the previous certificates"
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

/// Returns the number of days until this process's certificate expires, and logs a warning if expiry is near.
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
    /// The certificates are still valid, but the client should replace the connection.
    Reconnect,
    /// The connection must be closed.
    Invalid(String),
}

impl PeerCertificates {
    /// Creates the state for a connection that was just established with `config`.
    pub(crate) fn new(
        credentials: Arc<Certificates>,
        config: Arc<TlsConfig>,
        chain: Chain,
        role: PeerRole,
    ) -> Self {
        // Start with an expired cache, so that the first revalidation verifies the whole chain.
        let cached_until = UnixTime::since_unix_epoch(Duration::ZERO);
        Self { credentials, config, chain, role, cached_until }
    }

    fn check(&self, config: &TlsConfig, at: UnixTime) -> Result<(), String> {
        match self.role {
            PeerRole::Server(node) => config.verify_server(&self.chain, node, at),
            PeerRole::Client => config.verify_client(&self.chain, at),
        }
    }

    /// Revalidates the certificates. This uses the wall clock, because a certificate's validity period is in
    /// wall-clock time. No leadership deadline depends on the wall clock.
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
