//! The part of the configuration that every embedded backend has: members, transport and session timings.
//!
//! Errors are `InvalidConfig`, and the caller adds its backend's name.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use election_core::backend::log_due;
use election_core::clock::Instant;
use election_core::{Error, Kind, Operation, Result, Timing};

use crate::host::{Listener, host};
use crate::network::{Credentials, Security, TlsFiles};
use crate::state_machine::{NodeId, TTL_BOUNDS_MS};

/// How connections to and between members are protected.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Transport {
    /// No encryption. Every address must be a loopback address. The default.
    #[default]
    Loopback,
    /// No encryption, on any address (`plaintext=yes`). Anyone who can reach a member's port can read everything, vote,
    /// and end any leadership, so use it only on a trusted network. Logs a warning.
    Plaintext,
    /// Mutual TLS 1.3 (`rafts://`, `paxos+tls://`).
    Tls(TlsFiles),
}

/// Upper bound for timeouts. Anything longer is a mistake in units, and could overflow an engine's arithmetic.
pub const MAX_WAIT: Duration = Duration::from_secs(3600);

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
    /// Not encrypted.
    pub plain: &'static str,
    /// With TLS.
    pub tls: &'static str,
}

/// A group and this process's place in it, borrowed from a backend's configuration.
#[derive(Debug, Clone, Copy)]
pub struct Group<'a> {
    /// For messages.
    pub schemes: Schemes,
    /// Every member as `host:port` or `id@host:port`.
    pub members: &'a [String],
    /// The group's name.
    pub cluster: &'a str,
    /// The id of the member that this process embeds.
    pub node: Option<NodeId>,
    /// Where that member listens, if not at its address in the list.
    pub listen: Option<&'a str>,
    /// How connections are protected.
    pub transport: &'a Transport,
}

impl Group<'_> {
    /// The members by id. Call it after validation: a malformed id falls back to the position in the list.
    pub fn by_id(&self) -> BTreeMap<NodeId, String> {
        let named = (1..).zip(self.members);
        named
            .map(|(position, member)| split(position, member).unwrap_or((position, member)))
            .map(|(id, at)| (id, at.into()))
            .collect()
    }

    /// Checks the member list, the cluster name, and the id and address of the own member.
    pub fn validate_members(&self) -> Result<()> {
        if self.members.is_empty() {
            return invalid(format!(
                "members is empty: give host:port of every member, as in {}://h1:7001,h2:7001",
                self.schemes.plain
            ));
        }
        if self.members.len() > 9 {
            return invalid(format!(
                "members has {} entries, the limit is 9: use 3 or 5",
                self.members.len()
            ));
        }
        let mut seen: BTreeMap<NodeId, &str> = BTreeMap::new();
        for (position, member) in (1..).zip(self.members) {
            let Some((id, address)) = split(position, member) else {
                return invalid(format!("members has {member:?}: give id@host:port, as in 4@10.0.0.1:7001"));
            };
            if !has_port(address) {
                return invalid(format!("members has {member:?}: give host:port, as in 10.0.0.1:7001"));
            }
            if seen.values().any(|known| *known == address) {
                return invalid(format!("members has {member:?} twice: give every member its own address"));
            }
            if seen.insert(id, address).is_some() {
                return invalid(format!(
                    "members has the id {id} twice, the second time in {member:?} (a member without an id has its \
                     position in the list): write the ids of all, as in 1@h1:7001,3@h3:7001"
                ));
            }
        }
        if self.cluster.is_empty() || self.cluster.len() > 128 {
            let bytes = self.cluster.len();
            return invalid(format!("cluster has {bytes} bytes: give a name of 1 to 128 bytes"));
        }
        let Some(id) = self.node else { return Ok(()) };
        if let Some(listen) = self.listen.filter(|listen| !has_port(listen)) {
            return invalid(format!("listen is {listen:?}: give host:port, as in 0.0.0.0:7001"));
        }
        if !self.by_id().contains_key(&id) {
            return invalid(format!(
                "node is {id}, which is not in the list: give this member's position in it, 1 to {}, or write its id \
                 there, as in {id}@host:port",
                self.members.len()
            ));
        }
        Ok(())
    }

    fn non_loopback_address(&self) -> Option<&str> {
        let bare = |address: &str| address.rsplit('@').next().is_some_and(is_loopback);
        self.members.iter().map(String::as_str).chain(self.listen).find(|address| !bare(address))
    }

    /// Checks that the transport fits the addresses, and has what it needs.
    pub fn validate_transport(&self) -> Result<()> {
        let Schemes { plain, tls } = self.schemes;
        match self.transport {
            Transport::Loopback => match self.non_loopback_address() {
                None => Ok(()),
                Some(address) => invalid(format!(
                    "{address:?} is not a loopback address, and {plain}:// does not encrypt: give \
                     {tls}://…?ca=FILE&cert=FILE&key=FILE, or plaintext=yes on a trusted network"
                )),
            },
            Transport::Plaintext => Ok(()),
            Transport::Tls(files) => {
                for (name, file) in [("ca", &files.ca), ("cert", &files.cert), ("key", &files.key)] {
                    if file.as_os_str().is_empty() {
                        return invalid(format!(
                            "{name} is missing: {tls}:// needs {name}=FILE, in PEM form"
                        ));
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
                        "cluster is {cluster:?}: with TLS it is a part of the names in certificates; give 1 to \
                         63 of a-z, 0-9 and '-'"
                    ));
                }
                Ok(())
            }
        }
    }

    /// Loads the TLS files, or warns if unencrypted traffic can leave this machine.
    pub fn security(&self) -> Result<Security> {
        let Transport::Tls(files) = self.transport else {
            if let Some(address) = self.non_loopback_address() {
                tracing::warn!(
                                   %address,
                                   "PLAINTEXT: nothing between this process and the group is encrypted, and anyone who can \
                                    reach a member's port can end any leadership; use {}:// unless the network is trusted",
                self.schemes.tls
                               );
            }
            return Ok(Security::Plaintext);
        };
        let credentials = Credentials::load(files.clone(), self.cluster, self.node)
            .map_err(|why| Error::new(Kind::InvalidConfig, Operation::Connect).with_message(why))?;
        Ok(Security::Tls(Arc::new(credentials)))
    }

    /// Binds the own member's address, and checks that the other members can reach it.
    pub async fn listen(&self) -> Result<Listener, ListenError> {
        let members = self.by_id();
        let listed = self.node.and_then(|id| members.get(&id));
        let address = self.listen.or(listed.map(String::as_str)).unwrap_or_default();
        let host = host_of(address);
        let port = address.rsplit(':').next().unwrap_or_default();
        let failed = |error| ListenError { address: address.into(), error };
        let listener = bind(address, port).await.map_err(|error| failed(error.to_string()))?;
        // Debian, for one, maps the host's own name to a loopback address in /etc/hosts.
        let resolved_to_loopback = listener.is_loopback && !is_loopback(address);
        let has_remote_members = members.values().any(|other| host_of(other) != host);
        if self.listen.is_none() && resolved_to_loopback && has_remote_members {
            return Err(failed(format!(
                "on this host {host} is a loopback address, which the other members cannot reach: give \
                 listen=0.0.0.0:{port}, or this host's address on the network that they share"
            )));
        }
        Ok(listener)
    }
}

/// Retries errors that can be transient, especially after a reboot: the name does not resolve yet, the address is not
/// assigned yet, or another process still holds the port.
async fn bind(address: &str, port: &str) -> io::Result<Listener> {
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
            tracing::warn!(
                "cannot listen on {address} yet, retrying: {error}. If the address in the member list is not one of \
                 this machine's, give listen=0.0.0.0:{port}"
            );
        }
        tokio::time::sleep(if slow { RETRY_INTERVAL * 10 } else { RETRY_INTERVAL }).await;
    }
}

/// Checks the timings of a session, and how long connecting may take.
pub fn validate_session(session: &Timing, timeout: Duration) -> Result<()> {
    session.validate(0)?;
    let ttl = session.ttl;
    // The group truncates the TTL to milliseconds, so it could expire the session before this process's deadline.
    if !ttl.subsec_nanos().is_multiple_of(1_000_000) {
        return invalid(format!("ttl is {ttl:?}: give whole milliseconds"));
    }
    let ttl = ttl.as_millis();
    let bounds = TTL_BOUNDS_MS;
    if !u64::try_from(ttl).is_ok_and(|ttl| bounds.contains(&ttl)) {
        return invalid(format!("ttl is {ttl} ms: give {} to {} ms", bounds.start(), bounds.end()));
    }
    if timeout.is_zero() {
        return invalid("timeout is 0: give the time that connecting may take, some seconds".into());
    }
    if timeout > MAX_WAIT {
        return invalid(format!("timeout is {timeout:?}: give at most {MAX_WAIT:?}"));
    }
    Ok(())
}

/// The session timings for a TTL: a renewal every TTL/5, and TTL/4 for an attempt.
///
/// Renewals are more frequent than on other backends, because what is left of a session must outlast a failover of the group.
/// They are cheap: they write nothing, and concurrent ones share a quorum round.
pub fn session_timing(ttl: Duration) -> Timing {
    Timing { renew_every: ttl / 5, ..Timing::for_ttl(ttl) }
}

/// The host of `host:port`, without brackets.
fn host_of(address: &str) -> &str {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.trim_start_matches('[').trim_end_matches(']')
}

/// Whether `host:port` is a loopback address.
fn is_loopback(address: &str) -> bool {
    let host = host_of(address);
    // `localhost` is reserved for loopback (RFC 6761). Any other name may resolve to anything.
    host.eq_ignore_ascii_case("localhost")
        || host.parse::<std::net::IpAddr>().is_ok_and(|address| address.is_loopback())
}

fn has_port(address: &str) -> bool {
    let Some((host, port)) = address.rsplit_once(':') else { return false };
    !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port != 0)
}

/// Splits `[id@]host:port`. Returns `None` if the id is not a positive number.
fn split(position: NodeId, member: &str) -> Option<(NodeId, &str)> {
    match member.split_once('@') {
        None => Some((position, member)),
        Some((id, address)) => Some((id.parse().ok().filter(|id| *id != 0)?, address)),
    }
}

pub(crate) fn invalid<T>(message: String) -> Result<T> {
    Err(Error::invalid_config(message))
}
