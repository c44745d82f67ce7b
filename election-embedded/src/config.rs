//! [`Group`]: the settings that every embedded backend has, and their validation.
//!
//! Errors are `InvalidConfig`, and the caller adds its backend's name.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use election_core::backend::url::{Address, Parameter, Syntax, Url};
use election_core::backend::{ErrorExt, SessionOptionsExt, TimingExt, log_due};
use election_core::clock::Instant;
use election_core::{Error, Result, SessionOptions, Timing, TlsOptions};

use crate::host::{Listener, host};
use crate::network::{Certificates, Security};
use crate::state_machine::{NodeId, TTL_BOUNDS_MS};

/// On a slow network, a TTL in this range is raised to its end, which is the most that Paxos allows. The range begins
/// at the default. A shorter TTL was chosen for a fast takeover, and is never raised.
const RAISED_TTLS: Range<Duration> = Duration::from_secs(2)..Duration::from_secs(5);

/// How long a previous process of this member, just killed or shut down, may take to release the port and the data
/// directory.
pub const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause between attempts to get either.
pub const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// The address cannot be bound, or the other members could not reach it.
#[derive(Debug, Clone, thiserror::Error)]
#[error("cannot listen on {address}: {error}")]
pub struct ListenError {
    /// `host:port`.
    pub address: String,
    /// The reason, and a remedy.
    pub error: String,
}

/// A backend's URL schemes, without `://`.
#[derive(Debug, Clone, Copy)]
pub struct Schemes {
    /// Not encrypted. It is also the backend's name.
    pub plain: &'static str,
    /// With TLS.
    pub tls: &'static str,
}

impl Schemes {
    /// The syntax of the backend's URLs.
    pub const fn syntax(&'static self) -> Syntax {
        Syntax::new(self.plain, std::slice::from_ref(&self.plain)).with_tls_scheme(self.tls)
    }
}

/// A group and this process's place in it, borrowed from a backend's configuration.
#[derive(Debug, Clone, Copy)]
pub struct Group<'a> {
    /// The backend's schemes.
    pub schemes: &'static Schemes,
    /// Every member as `host:port` or `id@host:port`.
    pub servers: &'a [String],
    /// The group's name.
    pub cluster: &'a str,
    /// The id of the member that this process embeds.
    pub node: Option<NodeId>,
    /// Where that member listens, if not at its address in the list.
    pub listen: Option<&'a str>,
    /// The settings of this process's session.
    pub session: &'a SessionOptions,
    /// The certificates for mutual TLS.
    pub tls: Option<&'a TlsOptions>,
    /// Whether unencrypted traffic may leave this machine.
    pub plaintext: bool,
    /// How long the engine may take to replace a group leader that has failed.
    pub election_timeout: Duration,
}

impl Group<'_> {
    /// The members by id. Call it after validation: a malformed id falls back to the position in the list.
    pub fn by_id(&self) -> BTreeMap<NodeId, String> {
        let named = (1..).zip(self.servers);
        named
            .map(|(position, member)| split(position, member).unwrap_or((position, member)))
            .map(|(id, at)| (id, at.into()))
            .collect()
    }

    /// The timings of a session: a renewal every TTL/5, and TTL/4 for an attempt.
    ///
    /// Renewals are more frequent than on other backends, because what is left of a session must outlast a failover of
    /// the group. They are cheap: they write nothing, and concurrent ones share a quorum round.
    pub fn timing(&self) -> Timing {
        self.timing_for(self.session.ttl)
    }

    /// The timings of a session that is opened while renewals are too slow for [`timing`](Self::timing).
    pub(crate) fn slow_timing(&self) -> Option<Timing> {
        RAISED_TTLS.contains(&self.session.ttl).then(|| self.timing_for(RAISED_TTLS.end))
    }

    fn timing_for(&self, ttl: Duration) -> Timing {
        let mut timing = Timing::for_ttl(ttl);
        timing.renew_every = ttl / 5;
        self.session.adjust(timing)
    }

    /// Checks all of these settings. It reads no file.
    pub fn validate(&self) -> Result<()> {
        self.validate_members()?;
        self.validate_session()?;
        self.validate_transport()
    }

    fn address(&self, text: &str) -> Result<Address> {
        self.schemes.syntax().address(text)
    }

    /// Checks the member list, the cluster name, and the id and address of the own member.
    fn validate_members(&self) -> Result<()> {
        let count = self.servers.len();
        if count > 9 {
            return invalid(format!("servers has {count} entries, the limit is 9: use 3 or 5"));
        }
        let mut seen: BTreeMap<NodeId, String> = BTreeMap::new();
        for (position, member) in (1..).zip(self.servers) {
            let Some((id, address)) = split(position, member) else {
                // Not quoted: what stands before the '@' may be a password that is meant for another backend.
                return invalid(format!(
                    "server {position} has an invalid id: give id@host:port, as in 4@10.0.0.1:7001"
                ));
            };
            if seen.values().any(|known| known == address) {
                return invalid(format!("servers has {member:?} twice: give every member its own address"));
            }
            if seen.insert(id, address.into()).is_some() {
                return invalid(format!(
                    "servers has the id {id} twice, the second time in {member:?} (a member without an id has its \
                     position in the list): write the ids of all, as in 1@h1:7001,3@h3:7001"
                ));
            }
        }
        self.schemes.syntax().addresses(&Vec::from_iter(seen.values().cloned()))?;
        if self.cluster.is_empty() || self.cluster.len() > 128 {
            let bytes = self.cluster.len();
            return invalid(format!("cluster has {bytes} bytes: give a name of 1 to 128 bytes"));
        }
        if let Some(listen) = self.listen.filter(|listen| self.address(listen).is_err()) {
            return invalid(format!("listen is {listen:?}: give host:port, as in 0.0.0.0:7001"));
        }
        match self.node {
            Some(id) if !seen.contains_key(&id) => invalid(format!(
                "node is {id}, which is not in the list: give this member's position in it, 1 to {count}, or write its \
                 id there, as in {id}@host:port"
            )),
            _ => Ok(()),
        }
    }

    fn validate_session(&self) -> Result<()> {
        self.session.validate()?;
        let ttl = self.session.ttl;
        // The group truncates the TTL to milliseconds, so it could expire the session before this process's deadline.
        if !ttl.subsec_nanos().is_multiple_of(1_000_000) {
            return invalid(format!("ttl is {ttl:?}: give whole milliseconds"));
        }
        let ttl = ttl.as_millis();
        let bounds = TTL_BOUNDS_MS;
        if !u64::try_from(ttl).is_ok_and(|ttl| bounds.contains(&ttl)) {
            return invalid(format!("ttl is {ttl} ms: give {} to {} ms", bounds.start(), bounds.end()));
        }
        self.timing().validate(0)
    }

    fn non_loopback_address(&self) -> Option<String> {
        let mut addresses = self.by_id().into_values().chain(self.listen.map(Into::into));
        addresses.find(|address| !self.address(address).is_ok_and(|address| is_loopback(&address.host)))
    }

    /// Checks that the transport fits the addresses, and has what it needs.
    fn validate_transport(&self) -> Result<()> {
        let Schemes { plain, tls } = self.schemes;
        let Some(options) = self.tls else {
            return match self.non_loopback_address() {
                Some(address) if !self.plaintext => invalid(format!(
                    "{address:?} is not a loopback address, and {plain}:// does not encrypt: give \
                     {tls}://…?ca=FILE&cert=FILE&key=FILE, or plaintext=yes on a trusted network"
                )),
                _ => Ok(()),
            };
        };
        if self.plaintext {
            return invalid(format!(
                "plaintext=yes is for {plain}://: take it out, or give {plain}:// for {tls}://"
            ));
        }
        for (name, credential) in [("ca", &options.ca), ("cert", &options.cert), ("key", &options.key)] {
            if credential.is_none() {
                return invalid(format!("{name} is missing: {tls}:// needs {name}=FILE, in PEM form"));
            }
        }
        let label = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
        let cluster = self.cluster;
        if cluster.len() > 63
            || !cluster.chars().all(label)
            || cluster.starts_with('-')
            || cluster.ends_with('-')
        {
            return invalid(format!(
                "cluster is {cluster:?}: with TLS it is a part of the names in certificates; give 1 to 63 of a-z, 0-9 \
                 and '-'"
            ));
        }
        Ok(())
    }

    /// Checks the certificates, or warns if unencrypted traffic can leave this machine.
    pub async fn security(&self) -> Result<Security> {
        let Schemes { plain: backend, tls } = self.schemes;
        if let Some(options) = self.tls {
            let certificates = Certificates::load(options, self.cluster, self.node).await;
            return Ok(Security::Tls(Arc::new(certificates.map_err(|error| error.with_backend(backend))?)));
        }
        if let Some(address) = self.non_loopback_address() {
            tracing::warn!(
                %address,
                "PLAINTEXT: nothing between this process and the group is encrypted, and anyone who can reach a \
                 member's port can end any leadership; use {tls}:// unless the network is trusted"
            );
        }
        Ok(Security::Plaintext)
    }

    /// Binds the own member's address, and checks that the other members can reach it.
    pub async fn listen(&self) -> Result<Listener, ListenError> {
        let members = self.by_id();
        let listed = self.node.and_then(|id| members.get(&id));
        let address = self.listen.or(listed.map(String::as_str)).unwrap_or_default();
        let failed = |error| ListenError { address: address.into(), error };
        let Address { host, port, .. } = self.address(address).map_err(|error| failed(error.reason()))?;
        let listener = bind(address, port).await.map_err(|error| failed(error.to_string()))?;
        // Debian, for one, maps the host's own name to a loopback address in /etc/hosts.
        let resolved_to_loopback = listener.is_loopback && !is_loopback(&host);
        let has_remote_members =
            members.values().flat_map(|other| self.address(other)).any(|other| other.host != host);
        if self.listen.is_none() && resolved_to_loopback && has_remote_members {
            return Err(failed(format!(
                "on this host {host} is a loopback address, which the other members cannot reach: give \
                 listen=0.0.0.0:{port}, or this host's address on the network that they share"
            )));
        }
        Ok(listener)
    }
}

/// Takes a parameter that describes the member `node`, and refuses it in a client's URL.
pub fn node_parameter<T: Parameter>(
    url: &mut Url<'_>,
    node: Option<NodeId>,
    name: &'static str,
) -> Result<Option<T>> {
    let value = url.take(name)?;
    if value.is_some() && node.is_none() {
        url.defer(invalid(format!(
            "{name} is given without node: give node, this member's id, or take {name} out for a client"
        )));
    }
    Ok(value)
}

/// Retries errors that can be transient, especially after a reboot: the name does not resolve yet, the address is not
/// assigned yet, or another process still holds the port.
async fn bind(address: &str, port: u16) -> io::Result<Listener> {
    let slow_from = Instant::now() + RELEASE_TIMEOUT;
    loop {
        let error = match host().listen(address).await {
            Ok(listener) => return Ok(listener),
            Err(error) => error,
        };
        if matches!(error.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::InvalidInput) {
            return Err(error);
        }
        let slow = Instant::now() >= slow_from;
        if slow && log_due(&format!("listen {address}")) {
            let advice = match error.kind() {
                io::ErrorKind::AddrInUse => {
                    "If this member already runs in another process, elections work through that one: take node, and any \
                     data and listen, out of this process's URL to make it a client, which starts without this wait. If \
                     another program has the port, give one of the two another".to_owned()
                }
                _ => format!(
                    "If the address in the member list is not one of this machine's, give listen=0.0.0.0:{port}"
                ),
            };
            tracing::warn!("cannot listen on {address} yet, retrying: {error}. {advice}");
        }
        tokio::time::sleep(if slow { RETRY_INTERVAL * 10 } else { RETRY_INTERVAL }).await;
    }
}

fn is_loopback(host: &str) -> bool {
    // `localhost` is reserved for loopback (RFC 6761). Any other name may resolve to anything.
    host.eq_ignore_ascii_case("localhost")
        || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

/// Splits `[id@]host:port`. Returns `None` if the id is not a positive number.
fn split(position: NodeId, member: &str) -> Option<(NodeId, &str)> {
    match member.split_once('@') {
        None => Some((position, member)),
        Some((id, address)) => Some((id.parse().ok().filter(|id| *id != 0)?, address)),
    }
}

fn invalid<T>(message: String) -> Result<T> {
    Err(Error::invalid_config(message))
}
