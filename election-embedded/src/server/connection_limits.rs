//! Admission control for connections, so that no client can use up the slots of other clients or of the
//! members.

use std::collections::HashMap;
use std::fmt;
use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use election_core::backend::Mutex;
use election_core::clock::Instant;
use tokio::sync::Notify;

use super::quota::Quota;
use crate::metrics;
use crate::network::{HandshakeError, Principal, Sender};
use crate::state_machine::NodeId;

/// The rate limit for warnings about connections. A peer with a rejected certificate retries every second.
const WARNINGS_PER_MINUTE: usize = 8;
/// A quarter of the handshake slots is reserved for addresses that have fewer than this many handshakes in
/// progress, so that a few flooding addresses cannot lock the members out.
const FEW_HANDSHAKES: usize = 8;

/// How many connections a node accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConnectionLimits {
    /// The limit of client connections in total. One principal (certificate name or address) may use half of
    /// it.
    pub clients: usize,
    /// The limit of connections from each other member.
    pub per_member: usize,
    /// The limit of connections that have not finished the handshake. One address may use a quarter of it.
    pub handshakes: usize,
}

impl Default for ConnectionLimits {
    fn default() -> Self {
        Self { clients: 4096, per_member: 32, handshakes: 1024 }
    }
}

impl ConnectionLimits {
    /// Returns the default limits, lowered to fit the process's limit of open files. A node without free file
    /// descriptors could not reach the other members.
    pub fn for_open_file_limit() -> Self {
        #[cfg(unix)]
        let files = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
        #[cfg(windows)]
        let files = None::<u64>;
        let files = files.map_or(usize::MAX, |files| usize::try_from(files).unwrap_or(usize::MAX));
        let limits = Self::default().within(files);
        if limits != Self::default() {
            tracing::info!(
                files,
                connections = limits.clients,
                "accepting fewer connections, because the limit of open files is low: raise `LimitNOFILE` or `ulimit -n` \
                 to 16384"
            );
        }
        limits
    }

    /// Lowers the limits so that connections use at most half of `files` file descriptors.
    fn within(self, files: usize) -> Self {
        Self { clients: self.clients.min(files / 3), handshakes: self.handshakes.min(files / 6), ..self }
    }
}

/// A class of connections that has a limit.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum Class {
    Handshakes,
    /// Handshakes from addresses that already have [`FEW_HANDSHAKES`] handshakes in progress.
    BulkHandshakes,
    HandshakesOf(Principal),
    Clients,
    Client(Principal),
    Member(NodeId),
    /// Relayed connections whose client may still be in its handshake with the target member.
    NewRelays,
    NewRelaysOf(Principal),
}

impl fmt::Display for Class {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Handshakes | Self::BulkHandshakes | Self::HandshakesOf(_) => f.write_str("handshakes"),
            Self::Clients => f.write_str("all clients"),
            Self::Client(principal) => principal.fmt(f),
            Self::Member(id) => write!(f, "node {id}"),
            Self::NewRelays | Self::NewRelaysOf(_) => f.write_str("new relayed connections"),
        }
    }
}

/// Counts a node's connections, and enforces its [`ConnectionLimits`].
pub struct ConnectionLimiter {
    limits: ConnectionLimits,
    state: Mutex<State>,
    /// Notified when a member's last connection has closed.
    member_left: Notify,
}

#[derive(Default)]
struct State {
    open: HashMap<Class, usize>,
    /// The quota of each principal. Pending writes keep a quota alive after its connections have closed, so a
    /// client cannot reset its quota by reconnecting.
    quotas: HashMap<Principal, Weak<Quota>>,
    /// The start of the current minute, and the number of warnings since then.
    warnings: Option<(Instant, usize)>,
    /// See [`ConnectionLimiter::note_silent_connection`].
    has_seen_silence: bool,
}

/// A connection's slot. Released on drop.
pub(super) struct ConnectionPermit {
    limiter: Arc<ConnectionLimiter>,
    classes: Vec<Class>,
}

impl ConnectionLimiter {
    /// Creates a limiter with no open connections.
    pub fn new(limits: ConnectionLimits) -> Arc<Self> {
        Arc::new(Self { limits, state: Mutex::default(), member_left: Notify::new() })
    }

    /// Returns the number of client connections.
    pub fn clients(&self) -> usize {
        self.state.lock().open.get(&Class::Clients).copied().unwrap_or(0)
    }

    /// Returns whether member `id` has a connection to this node. An unresponsive connection closes within
    /// seconds.
    pub fn has_member(&self, id: NodeId) -> bool {
        self.state.lock().open.contains_key(&Class::Member(id))
    }

    /// Waits until member `id` has no connection to this node.
    pub async fn member_disconnected(&self, id: NodeId) {
        loop {
            let left = self.member_left.notified();
            if !self.has_member(id) {
                return;
            }
            left.await;
        }
    }

    /// Records that a connection was closed because no data arrived on it.
    pub(super) fn note_silent_connection(&self) {
        self.state.lock().has_seen_silence = true;
    }

    /// Returns whether a connection was closed for lack of data since the last call.
    pub(super) fn take_silent_connection(&self) -> bool {
        std::mem::take(&mut self.state.lock().has_seen_silence)
    }

    /// Reserves a handshake slot for a new connection. If this returns `None`, the caller must close the
    /// connection without a response.
    pub(super) fn begin_handshake(self: &Arc<Self>, from: IpAddr) -> Option<ConnectionPermit> {
        let own = Class::HandshakesOf(Principal::address(from));
        let is_bulk = self.state.lock().open.get(&own).is_some_and(|open| *open >= FEW_HANDSHAKES);
        let classes = [Class::Handshakes, own].into_iter().chain(is_bulk.then_some(Class::BulkHandshakes));
        self.acquire(classes.collect()).inspect_err(|_| metrics::refused("new_connections")).ok()
    }

    /// Admits an authenticated connection.
    pub(super) fn admit(
        self: &Arc<Self>,
        sender: Sender,
        principal: &Principal,
    ) -> Result<ConnectionPermit, HandshakeError> {
        let classes = match sender {
            Sender::Member { id, .. } => vec![Class::Member(id)],
            Sender::Client => vec![Class::Clients, Class::Client(principal.clone())],
        };
        self.acquire_or_refuse(classes)
    }

    /// Admits a relay's outgoing connection to the target member, and returns two permits.
    ///
    /// The first permit counts the outgoing connection as another connection of `client`. The second permit
    /// limits the relayed handshakes, and must be held only for as long as a handshake may take. The target
    /// member limits handshakes per source address, and relayed handshakes come from this member's address.
    /// Too many of them would lock out this member's own connections.
    pub(super) fn admit_relay(
        self: &Arc<Self>,
        client: &Principal,
    ) -> Result<[ConnectionPermit; 2], HandshakeError> {
        Ok([
            self.admit(Sender::Client, client)?,
            self.acquire_or_refuse(vec![Class::NewRelays, Class::NewRelaysOf(client.clone())])?,
        ])
    }

    fn acquire_or_refuse(self: &Arc<Self>, classes: Vec<Class>) -> Result<ConnectionPermit, HandshakeError> {
        self.acquire(classes).map_err(|class| {
            metrics::refused("connections");
            HandshakeError::TooManyConnections {
                what: format!("the limit for {class} is {}", self.limit(&class)),
            }
        })
    }

    fn limit(&self, class: &Class) -> usize {
        match class {
            Class::Handshakes => self.limits.handshakes,
            Class::BulkHandshakes => self.limits.handshakes / 4 * 3,
            Class::HandshakesOf(_) => self.limits.handshakes / 4,
            Class::NewRelays => self.limits.handshakes / 8,
            Class::NewRelaysOf(_) => self.limits.handshakes / 16,
            Class::Clients => self.limits.clients,
            Class::Client(_) => self.limits.clients / 2,
            Class::Member(_) => self.limits.per_member,
        }
    }

    /// Counts a connection in all `classes`, or returns the first class that is full.
    fn acquire(self: &Arc<Self>, classes: Vec<Class>) -> Result<ConnectionPermit, Class> {
        let open = &mut self.state.lock().open;
        let is_full = |class: &&Class| open.get(class).copied().unwrap_or(0) >= self.limit(class);
        if let Some(full) = classes.iter().find(is_full) {
            return Err(full.clone());
        }
        for class in &classes {
            *open.entry(class.clone()).or_default() += 1;
        }
        Ok(ConnectionPermit { limiter: self.clone(), classes })
    }

    /// Returns the quota that all connections of `principal` share.
    pub(super) fn quota(&self, principal: &Principal) -> Arc<Quota> {
        let State { open, quotas, .. } = &mut *self.state.lock();
        if let Some(quota) = quotas.get(principal).and_then(Weak::upgrade) {
            return quota;
        }
        // Drop the map entries of quotas that no longer exist. To amortise the cost, do so only when the map
        // has grown to more than twice the size of `open`.
        if quotas.len() > 2 * open.len() + 64 {
            quotas.retain(|_, quota| quota.strong_count() > 0);
        }
        let quota = Arc::default();
        quotas.insert(principal.clone(), Arc::downgrade(&quota));
        quota
    }

    /// Returns whether the rate limit allows another warning about a connection, and counts that warning.
    pub(super) fn may_warn(&self) -> bool {
        let warnings = &mut self.state.lock().warnings;
        let now = Instant::now();
        warnings.take_if(|(since, _)| now.saturating_duration_since(*since) >= Duration::from_secs(60));
        let (_, count) = warnings.get_or_insert((now, 0));
        *count += 1;
        *count <= WARNINGS_PER_MINUTE
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let open = &mut self.limiter.state.lock().open;
        for class in &self.classes {
            match open.get_mut(class) {
                Some(count @ 2..) => *count -= 1,
                _ => drop(open.remove(class)),
            }
            if matches!(class, Class::Member(_)) && !open.contains_key(class) {
                self.limiter.member_left.notify_waiters();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::Identity;

    const SMALL: ConnectionLimits = ConnectionLimits { clients: 4, per_member: 2, handshakes: 8 };

    fn ip(last: u8) -> IpAddr {
        [10, 0, 0, last].into()
    }

    #[test]
    fn handshakes_are_limited_per_address_and_in_total() {
        let limiter = ConnectionLimiter::new(SMALL);
        let mut permits = Vec::new();
        for (address, total) in [(1, 2), (2, 4), (3, 6), (4, 8), (5, 8)] {
            permits.extend(std::iter::from_fn(|| limiter.begin_handshake(ip(address))));
            assert_eq!(permits.len(), total);
        }
        drop(permits);
        assert!(limiter.state.lock().open.is_empty(), "a port scan must leave no state behind");
        assert!(limiter.begin_handshake(ip(1)).is_some());
    }

    #[test]
    fn flooding_addresses_leave_handshakes_for_the_others() {
        let limiter = ConnectionLimiter::new(ConnectionLimits::default());
        let mut permits = Vec::new();
        for address in 1..=10 {
            permits.extend(std::iter::from_fn(|| limiter.begin_handshake(ip(address))));
        }
        assert!(limiter.begin_handshake(ip(11)).is_some());
    }

    #[test]
    fn a_client_leaves_slots_for_other_clients_and_clients_leave_slots_for_members() {
        let limiter = ConnectionLimiter::new(SMALL);
        let named = |name: &str| Principal::Certificate(Identity::Client(name.into()));
        let client = |name| limiter.admit(Sender::Client, &named(name));
        let member = |id| limiter.admit(Sender::Member { id, boot: crate::testing::boot(1) }, &named("two"));
        let mut permits = vec![client("one").unwrap(), client("one").unwrap()];
        assert_eq!(
            client("one").err().unwrap().to_string(),
            "too many connections: the limit for one.client is 2; close some, or try again later"
        );
        permits.extend([client("two").unwrap(), client("three").unwrap()]);
        let refused = client("two").err().unwrap();
        assert!(refused.to_string().contains("the limit for all clients is 4"), "{refused}");
        assert_eq!(limiter.clients(), 4);
        permits.extend([member(2).unwrap(), member(2).unwrap()]);
        assert!(member(2).is_err());
        assert!(member(3).is_ok());
        drop(permits);
        assert!(limiter.state.lock().open.is_empty());
    }

    #[test]
    fn new_relays_leave_some_for_other_clients_and_handshakes_for_the_relaying_member() {
        let limiter = ConnectionLimiter::new(ConnectionLimits::default());
        let flood = |last| {
            Vec::from_iter(std::iter::from_fn(|| limiter.admit_relay(&Principal::address(ip(last))).ok()))
        };
        let permits = [1, 2, 3].map(flood);
        assert_eq!(permits.each_ref().map(Vec::len), [64, 64, 0]);
        assert!(128 < limiter.limit(&Class::HandshakesOf(Principal::address(ip(9)))));
    }

    #[test]
    fn a_principal_has_one_quota_and_unused_quotas_are_forgotten() {
        let limiter = ConnectionLimiter::new(SMALL);
        let quota = |last| limiter.quota(&Principal::Address(ip(last)));
        let first = quota(1);
        assert!((2..=255).all(|other| !Arc::ptr_eq(&first, &quota(other))));
        assert!(Arc::ptr_eq(&first, &quota(1)));
        assert!(limiter.state.lock().quotas.len() < 100);
    }

    #[test]
    fn warnings_are_rate_limited() {
        let limiter = ConnectionLimiter::new(SMALL);
        assert_eq!((0..100).filter(|_| limiter.may_warn()).count(), WARNINGS_PER_MINUTE);
    }

    #[test]
    fn connections_use_at_most_half_of_the_file_descriptors() {
        assert_eq!(ConnectionLimits::default().within(usize::MAX), ConnectionLimits::default());
        let few = ConnectionLimits::default().within(1024);
        assert!(few.clients + few.handshakes <= 512, "{few:?}");
    }
}
