//! [`Group`]: the settings that every embedded backend has, and their validation.
//!
//! Validation errors have the kind `InvalidConfig`. The caller adds its backend's name to them.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use election_core::backend::url::{Address, Parameter, Syntax, Url};
use election_core::backend::{ErrorExt, SessionOptionsExt, TimingExt, should_log};
use election_core::clock::Instant;
use election_core::{Error, Result, SessionOptions, Timing, TlsOptions};

use crate::host::{Listener, host};
use crate::network::{Certificates, Security};
use crate::state_machine::{NodeId, TTL_BOUNDS_MS};

/// A configured TTL in this range is raised automatically if the network is too slow for it. The session then
/// uses the end of the range, which is the longest TTL that Paxos allows. The range starts at the default TTL.
/// A shorter TTL is never raised, because the user chose it for fast failover.
const RAISED_TTLS: Range<Duration> = Duration::from_secs(2)..Duration::from_secs(5);

/// How long this member's previous process may take to release the port and the data directory after it was
/// killed or shut down.
pub const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);
/// The delay between attempts to bind the port or to lock the data directory.
pub const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// The member cannot bind its address, or the other members would be unable to reach that address.
#[derive(Debug, Clone, thiserror::Error)]
#[error("cannot listen on {address}: {error}")]
pub struct ListenError {
    /// The address, as `host:port`.
    pub address: String,
    /// The reason, and a remedy.
    pub error: String,
}

/// A backend's URL schemes, without `://`.
#[derive(Debug, Clone, Copy)]
pub struct Schemes {
    /// The scheme without encryption, which is also the backend's name.
    pub plain: &'static str,
    /// The scheme with TLS.
    pub tls: &'static str,
}

impl Schemes {
    /// Returns the syntax of the backend's URLs.
    pub const fn syntax(&'static self) -> Syntax {
        Syntax::new(self.plain, std::slice::from_ref(&self.plain)).with_tls_scheme(self.tls)
    }
}

/// The settings of a group and of this process's role in it, borrowed from a backend's configuration.
#[derive(Debug, Clone, Copy)]
pub struct Group<'a> {
    /// The backend's schemes.
    pub schemes: &'static Schemes,
    /// Every member as `host:port` or `id@host:port`.
    pub servers: &'a [String],
    /// The group's name.
    pub cluster: &'a str,
    /// The id of the member that runs in this process, or `None` in a client.
    pub node: Option<NodeId>,
    /// The address that the local member binds, if it differs from the member's address in `servers`.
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
    /// Returns the members' addresses by id. Validate the settings first, because a malformed id is silently
    /// replaced by the member's position in the list.
    pub fn by_id(&self) -> BTreeMap<NodeId, String> {
        let named = (1..).zip(self.servers);
        named
            .map(|(position, member)| split(position, member).unwrap_or((position, member)))
            .map(|(id, at)| (id, at.into()))
            .collect()
    }

    /// Returns the timings of a session: a renewal every TTL/5, with a timeout of TTL/4 per attempt.
    ///
    /// Renewals are more frequent than on other backends, because a session's remaining TTL must outlast a
    /// failover of the group leader. Renewals are cheap: they write nothing to the log, and concurrent
    /// renewals share a quorum round.
    pub fn timing(&self) -> Timing {
        self.timing_for(self.session.ttl)
    }

    /// Returns the timings to use when renewals are too slow for [`timing`](Self::timing), or `None` if the
    /// configured TTL must not be raised.
    pub(crate) fn slow_timing(&self) -> Option<Timing> {
        RAISED_TTLS.contains(&self.session.ttl).then(|| self.timing_for(RAISED_TTLS.end))
    }

    fn timing_for(&self, ttl: Duration) -> Timing {
        let mut timing = Timing::for_ttl(ttl);
        timing.renew_every = ttl / 5;
        self.session.adjust(timing, 0)
    }

    /// Validates all settings, without reading any file.
    pub fn validate(&self) -> Result<()> {
        self.validate_members()?;
        self.validate_session()?;
        self.validate_transport()
    }

    fn address(&self, text: &str) -> Result<Address> {
        self.schemes.syntax().address(text)
    }

    /// Validates the member list, the cluster name, and the local member's id and listen address.
    fn validate_members(&self) -> Result<()> {
        let count = self.servers.len();
        if count > 9 {
            return invalid(format!("`servers` has {count} entries, but the limit is 9: use 3 or 5 members"));
        }
        let mut seen: BTreeMap<NodeId, String> = BTreeMap::new();
        for (position, member) in (1..).zip(self.servers) {
            let Some((id, address)) = split(position, member) else {
                // Do not quote the entry: the text before the '@' may be a password meant for another
                // backend.
                return invalid(format!(
                    "server {position} has an invalid id: use `id@host:port` with a positive id, as in `4@10.0.0.1:7001`"
                ));
            };
            if seen.values().any(|known| known == address) {
                return invalid(format!("`servers` lists {member:?} twice: use a unique address per member"));
            }
            if seen.insert(id, address.into()).is_some() {
                return invalid(format!(
                    "`servers` has the id {id} twice, the second time in {member:?} (a member's id defaults to its \
                     position in the list): specify a unique id for every member, as in `1@h1:7001,3@h3:7001`"
                ));
            }
        }
        self.schemes.syntax().addresses(&Vec::from_iter(seen.values().cloned()))?;
        if self.cluster.is_empty() || self.cluster.len() > 128 {
            let bytes = self.cluster.len();
            return invalid(format!("`cluster` has {bytes} bytes: use a name of 1 to 128 bytes"));
        }
        if let Some(listen) = self.listen.filter(|listen| self.address(listen).is_err()) {
            return invalid(format!("invalid `listen` {listen:?}: use `host:port`, as in `0.0.0.0:7001`"));
        }
        match self.node {
            Some(id) if !seen.contains_key(&id) => invalid(format!(
                "`node={id}` is not in the member list: set `node` to this member's position in the list (1 to {count}), \
                 or to a positive id that is listed as `ID@host:port`"
            )),
            _ => Ok(()),
        }
    }

    fn validate_session(&self) -> Result<()> {
        self.session.validate()?;
        let ttl = self.session.ttl;
        // The group stores the TTL in whole milliseconds. With a fraction cut off, the group could expire the
        // session while this process still considers it valid.
        if !ttl.subsec_nanos().is_multiple_of(1_000_000) {
            return invalid(format!("`ttl` is {ttl:?}, but must be a whole number of milliseconds"));
        }
        let ttl = ttl.as_millis();
        let bounds = TTL_BOUNDS_MS;
        if !u64::try_from(ttl).is_ok_and(|ttl| bounds.contains(&ttl)) {
            return invalid(format!("`ttl` is {ttl} ms: use {} to {} ms", bounds.start(), bounds.end()));
        }
        self.timing().validate(0)
    }

    fn non_loopback_address(&self) -> Option<String> {
        let mut addresses = self.by_id().into_values().chain(self.listen.map(Into::into));
        addresses.find(|address| !self.address(address).is_ok_and(|address| is_loopback(&address.host)))
    }

    /// Checks that plaintext is used only on loopback addresses or with `plaintext=yes`, and that the TLS
    /// settings are complete.
    fn validate_transport(&self) -> Result<()> {
        let Schemes { plain, tls } = self.schemes;
        let Some(options) = self.tls else {
            return match self.non_loopback_address() {
                Some(address) if !self.plaintext => invalid(format!(
                    "{address:?} is not a loopback address, and `{plain}://` does not encrypt traffic: use \
                     `{tls}://…?ca=FILE&cert=FILE&key=FILE`, or set `plaintext=yes` if the network is trusted"
                )),
                _ => Ok(()),
            };
        };
        if self.plaintext {
            return invalid(format!(
                "`plaintext=yes` conflicts with `{tls}://`: remove `plaintext=yes`, or use `{plain}://`"
            ));
        }
        for (name, credential) in [("ca", &options.ca), ("cert", &options.cert), ("key", &options.key)] {
            if credential.is_none() {
                return invalid(format!("`{name}` is missing: `{tls}://` requires `{name}=FILE` (PEM)"));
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
                "invalid `cluster` {cluster:?}: with TLS, the cluster name is part of the DNS names in certificates, so use \
                 1 to 63 characters from a-z, 0-9 and '-', without a leading or trailing '-'"
            ));
        }
        Ok(())
    }

    /// Loads and checks the certificates. Without TLS, logs a warning if traffic can leave this machine.
    pub async fn security(&self) -> Result<Security> {
        let Schemes { plain: backend, tls } = self.schemes;
        if let Some(options) = self.tls {
            let certificates = Certificates::load(options, self.cluster, self.node).await;
            return Ok(Security::Tls(Arc::new(certificates.map_err(|error| error.with_backend(backend))?)));
        }
        if let Some(address) = self.non_loopback_address() {
            tracing::warn!(
                %address,
                "PLAINTEXT: traffic between this process and the group is not encrypted, and anyone who can reach a \
                 member's port can end any leadership; use `{tls}://` unless the network is trusted"
            );
        }
        Ok(Security::Plaintext)
    }

    /// Binds the local member's address. Fails if its host name resolves to a loopback address, which members
    /// on other hosts could not reach.
    pub async fn listen(&self) -> Result<Listener, ListenError> {
        let members = self.by_id();
        let listed = self.node.and_then(|id| members.get(&id));
        let address = self.listen.or(listed.map(String::as_str)).unwrap_or_default();
        let failed = |error| ListenError { address: address.into(), error };
        let Address { host, port, .. } = self.address(address).map_err(|error| failed(error.reason()))?;
        let listener = bind(address, port).await.map_err(|error| failed(error.to_string()))?;
        // Some systems, such as Debian, map the machine's host name to a loopback address in /etc/hosts.
        let resolved_to_loopback = listener.is_loopback && !is_loopback(&host);
        let has_remote_members =
            members.values().flat_map(|other| self.address(other)).any(|other| other.host != host);
        if self.listen.is_none() && resolved_to_loopback && has_remote_members {
            return Err(failed(format!(
                "`{host}` resolves to a loopback address on this host, which the other members cannot reach: set \
                 `listen=0.0.0.0:{port}`, or set `listen` to this host's address on the members' network"
            )));
        }
        Ok(listener)
    }
}

/// Takes a URL parameter that applies only to members. Reports an error if the parameter is set without
/// `node`, that is, in a client's URL.
pub fn node_parameter<T: Parameter>(
    url: &mut Url<'_>,
    node: Option<NodeId>,
    name: &'static str,
) -> Result<Option<T>> {
    let value = url.take(name)?;
    if value.is_some() && node.is_none() {
        url.defer(invalid(format!(
            "`{name}` requires `node`: set `node` to this member's id, or remove `{name}` to connect as a client"
        )));
    }
    Ok(value)
}

/// Binds `address`, and retries after errors that can be transient, especially after a reboot: the name does
/// not resolve yet, the address is not assigned yet, or another process still holds the port.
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
        if slow && should_log(&format!("listen {address}")) {
            let advice = match error.kind() {
                io::ErrorKind::AddrInUse => {
                    "If another process already runs this member, elections work through that process: remove `node`, `data` \
                     and `listen` from this process's URL to make it a client, which does not wait for the port. If an \
                     unrelated program uses the port, move that program or this member to another port".to_owned()
                }
                _ => format!(
                    "If the address in the member list does not belong to this machine, set `listen=0.0.0.0:{port}`"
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
