//! Mutual TLS, with certificate rotation on open connections.
//!
//! Both ends verify the peer's chain in the handshake, and again every [`REVALIDATE_INTERVAL`] while the connection is
//! open, so that no connection outlives its certificates. For the same reason session resumption is disabled. Only
//! TLS 1.3 is used. A client reconnects *before* a certificate expires.

mod config;
#[cfg(test)]
mod tests;

use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use election_core::backend::log_due;
use election_core::clock::Instant;
use ring::digest::{Context, SHA256};
use tokio_rustls::rustls::pki_types::UnixTime;

pub use self::config::TlsFiles;
use self::config::{Chain, PemFiles, TlsConfig};
use super::principal::Identity;
use crate::metrics;
use crate::state_machine::NodeId;

/// How often an open connection revalidates its certificates.
pub(crate) const REVALIDATE_INTERVAL: Duration = Duration::from_secs(3);
/// A successful validation is cached for this long, unless the files change. With thousands of connections, verifying
/// signatures would otherwise cost more than the requests.
const VALIDATION_CACHE: Duration = Duration::from_secs(300);
/// A client reconnects when a certificate of its connection expires within this time.
const EXPIRY_MARGIN: Duration = Duration::from_secs(60);
/// The files are read at most this often.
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
    Tls(Arc<Credentials>),
}

/// This process's certificate files, and their last valid contents.
pub struct Credentials {
    files: TlsFiles,
    cluster: String,
    /// This process's member id, if it is a member.
    node: Option<NodeId>,
    loaded: Mutex<Loaded>,
}

struct Loaded {
    config: Arc<TlsConfig>,
    /// The digest of the files that `config` was built from.
    digest: [u8; 32],
    read_at: Instant,
    /// The days until the certificate expires, and when that was computed.
    days_left: Option<(u64, Instant)>,
}

impl Credentials {
    /// Loads the files.
    ///
    /// # Errors
    /// If a file is unreadable or invalid. The error names the parameter and the file.
    pub fn load(files: TlsFiles, cluster: &str, node: Option<NodeId>) -> Result<Self, String> {
        let contents = PemFiles::read(&files)?;
        let config = Arc::new(TlsConfig::new(&contents, &files, cluster, node)?);
        if let Some(why) = &config.not_yet_valid {
            tracing::warn!("{why}: is the clock of this machine set? No connection can succeed until it is");
        }
        let digest = digest(&contents);
        let read_at = Instant::now();
        let loaded = Mutex::new(Loaded { config, digest, read_at, days_left: None });
        Ok(Self { files, cluster: cluster.into(), node, loaded })
    }

    fn lock(&self) -> MutexGuard<'_, Loaded> {
        self.loaded.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The identity in this process's certificate.
    pub fn own(&self) -> Identity {
        self.lock().config.own.clone()
    }

    /// The current configuration. Reloads the files at most every [`RELOAD_INTERVAL`]. If they are invalid (half
    /// replaced, say), it logs that and keeps the previous configuration.
    pub(crate) async fn current(self: &Arc<Self>) -> Arc<TlsConfig> {
        {
            let mut loaded = self.lock();
            let now = Instant::now();
            if now.saturating_duration_since(loaded.read_at) < RELOAD_INTERVAL {
                return loaded.config.clone();
            }
            loaded.read_at = now;
        }
        let this = self.clone();
        // On a panic, or at runtime shutdown, the previous configuration stays.
        tokio::task::spawn_blocking(move || this.reload()).await.ok();
        self.lock().config.clone()
    }

    fn reload(&self) {
        if let Err(why) = self.load_if_changed()
            && log_due(&format!("certificate {}", self.files.cert.display()))
        {
            tracing::error!(why, "the certificate files are invalid: the previous ones stay in use");
        }
        let mut loaded = self.lock();
        let now = Instant::now();
        let known =
            loaded.days_left.filter(|(_, then)| now.saturating_duration_since(*then) < EXPIRY_CHECK_INTERVAL);
        let (days, _) = known.unwrap_or_else(|| {
            let own = &loaded.config.own;
            let days = loaded.config.days_left(UnixTime::now());
            if days < EXPIRY_WARNING_DAYS {
                tracing::warn!(%own, days, "this process's certificate expires soon: replace its files");
            }
            (days, now)
        });
        loaded.days_left = known.or(Some((days, now)));
        metrics::set(metrics::CERTIFICATE, days);
    }

    /// Adopts the files if they have changed. Invalid files are retried each time, because a certificate may become
    /// valid later.
    fn load_if_changed(&self) -> Result<(), String> {
        let contents = PemFiles::read(&self.files)?;
        let digest = digest(&contents);
        if self.lock().digest == digest {
            return Ok(());
        }
        let config = TlsConfig::new(&contents, &self.files, &self.cluster, self.node)?;
        if let Some(why) = config.not_yet_valid {
            return Err(why);
        }
        tracing::info!(own = %config.own, "new certificate files are in use");
        let mut loaded = self.lock();
        (loaded.config, loaded.digest, loaded.days_left) = (Arc::new(config), digest, None);
        Ok(())
    }
}

fn digest(contents: &PemFiles) -> [u8; 32] {
    let mut context = Context::new(&SHA256);
    for part in [&contents.ca, &contents.cert, &contents.key] {
        context.update(&(part.len() as u64).to_be_bytes());
        context.update(part);
    }
    let mut digest = [0; 32];
    digest.copy_from_slice(context.finish().as_ref());
    digest
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").field("files", &self.files).field("own", &self.own()).finish()
    }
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
    credentials: Arc<Credentials>,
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
        credentials: Arc<Credentials>,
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
        let config = self.credentials.current().await;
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
