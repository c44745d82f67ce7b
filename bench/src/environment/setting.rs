//! [`Setting`]: the backend of a benchmark, its number of servers and their timeouts.

use std::{fmt, time::Duration};

use clap::ValueEnum;
use testkit::{
    Backend, Tuning,
    need::{self, Tool},
};

/// A backend with its number of servers and their tuning. Displayed as `etcd-1`, `etcd-short-3` or `etcd-fast-3`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Setting {
    /// The backend.
    pub backend: Backend,
    /// The number of servers, or of members in a Raft or Paxos group.
    pub servers: usize,
    /// The servers' timeouts. Sessions use the shortest TTL that these timeouts allow. With `None`, the
    /// servers and this library use their default settings.
    pub tuning: Option<Tuning>,
    /// Whether each server runs in its own network namespace (a "host"), so that it can be partitioned.
    pub in_namespaces: bool,
    /// Whether the members of a Raft or Paxos group are dedicated servers, so that all candidates are clients.
    pub dedicated: bool,
    /// Whether every link has a round trip of 10 ms. Supported on etcd, ZooKeeper and Raft.
    pub delayed: bool,
    /// A TTL that overrides the default and the tuning.
    pub fixed_ttl: Option<Duration>,
}

impl Setting {
    /// Returns a setting for tests, with default server timeouts and a short TTL.
    pub fn new(backend: Backend, servers: usize) -> Self {
        Self {
            backend,
            servers,
            tuning: Some(Tuning::Usual),

            in_namespaces: false,
            dedicated: false,
            delayed: false,
            fixed_ttl: None,
        }
    }

    /// Returns whether the servers are embedded in the candidates' processes.
    pub fn is_embedded(self) -> bool {
        self.backend.is_embedded() && !self.dedicated
    }

    /// Returns whether the backend has a baseline, which measures its servers or disk without this library.
    pub fn has_baseline(self) -> bool {
        !matches!(self.backend, Backend::Memory | Backend::Paxos | Backend::S3)
    }

    /// Returns whether candidates learn of changes only by polling, ten times per TTL. A handover then takes
    /// seconds.
    pub fn polls(self) -> bool {
        self.backend == Backend::S3
    }

    /// Returns this setting with the given tuning.
    #[must_use]
    pub fn tuned(self, tuning: Tuning) -> Self {
        Self { tuning: Some(tuning), ..self }
    }

    /// Uses a TTL long enough for a busy machine, for tests that do not wait for session expiry.
    #[must_use]
    pub fn with_long_ttl(self) -> Self {
        // Paxos allows a TTL of at most 5 s.
        let seconds = if self.backend == Backend::Paxos { 5 } else { 10 };
        Self { fixed_ttl: Some(Duration::from_secs(seconds)), ..self }
    }

    /// Returns the tuning for etcd and ZooKeeper servers.
    pub(super) fn server_tuning(self) -> Tuning {
        self.tuning.unwrap_or(Tuning::Usual)
    }

    /// Returns this setting with each member in its own network namespace, so that a firewall can partition
    /// the members. Returns `None` unless the backend is embedded and namespaces are available, which
    /// requires root.
    #[must_use]
    pub fn in_namespaces(self) -> Option<Self> {
        let possible = self.is_embedded() && need::has(Tool::Namespaces);
        possible.then_some(Self { in_namespaces: true, ..self })
    }

    /// Returns the fixed TTL if one is set, and otherwise the tuning's TTL or the backend's default.
    pub fn ttl(self) -> Duration {
        self.fixed_ttl.unwrap_or_else(|| match (self.backend, self.tuning) {
            #[cfg(feature = "etcd")]
            (Backend::Etcd, None) => election::etcd::Config::default().session.ttl,
            #[cfg(feature = "zk")]
            (Backend::Zk, None) => election::zk::Config::default().session.ttl,
            #[cfg(feature = "raft")]
            (Backend::Raft, None) => election::raft::Config::default().session.ttl,
            #[cfg(feature = "paxos")]
            (Backend::Paxos, None) => election::paxos::Config::default().session.ttl,
            #[cfg(feature = "postgres")]
            (Backend::Postgres, None) => election::postgres::Config::default().session.ttl,
            #[cfg(feature = "kubernetes")]
            (Backend::Kubernetes, None) => election::kubernetes::Config::default().session.ttl,
            #[cfg(feature = "redis")]
            (Backend::Redis, None) => election::redis::Config::default().session.ttl,
            #[cfg(feature = "s3")]
            (Backend::S3, None) => election::s3::Config::default().session.ttl,
            (backend, Some(tuning)) => backend.ttl(tuning),
            (backend, None) => backend.ttl(Tuning::Usual),
        })
    }

    /// Returns whether this backend is measured with `count` elections or waiting candidates.
    ///
    /// Kubernetes and S3 are limited to 100, because larger cases would take minutes. On Kubernetes, each
    /// held election costs one write per renewal, and a whole queue is stored in one object.
    pub fn is_measured_with(self, count: usize) -> bool {
        !matches!(self.backend, Backend::Kubernetes | Backend::S3) || count <= 100
    }
}

impl fmt::Display for Setting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.backend, self.tuning) {
            (Backend::Memory, _) => f.write_str("memory"),
            (backend, Some(Tuning::Fast)) => write!(f, "{backend}-fast-{}", self.servers),
            (backend, Some(_)) => write!(f, "{backend}-short-{}", self.servers),
            (backend, None) => write!(f, "{backend}-{}", self.servers),
        }
    }
}

/// Returns whether a backend's feature is enabled and its server is installed. A missing server fails the run
/// under CI. Elsewhere, the backend is skipped with a message.
pub fn is_available(backend: Backend) -> bool {
    let is_built = match backend {
        Backend::Memory => true,
        Backend::Etcd => cfg!(feature = "etcd"),
        Backend::Zk => cfg!(feature = "zk"),
        Backend::Postgres => cfg!(feature = "postgres"),
        Backend::Kubernetes => cfg!(feature = "kubernetes"),
        Backend::Redis => cfg!(feature = "redis"),
        Backend::S3 => cfg!(feature = "s3"),
        Backend::Raft => cfg!(feature = "raft"),
        Backend::Paxos => cfg!(feature = "paxos"),
    };
    is_built && if backend == Backend::Zk { need::has(Tool::OldestZooKeeper) } else { backend.is_installed() }
}

/// Returns a default setting for each available backend and each cluster size in `servers`.
pub fn settings(servers: &[usize]) -> Vec<Setting> {
    let backends = Backend::value_variants().iter().copied().filter(|it| is_available(*it));
    let on = |backend| {
        // The in-memory backend has no servers, and Redis and S3 have one, so each gets one setting.
        let counts =
            if matches!(backend, Backend::Memory | Backend::Redis | Backend::S3) { &[1] } else { servers };
        counts.iter().map(move |servers| Setting { tuning: None, ..Setting::new(backend, *servers) })
    };
    backends.flat_map(on).collect()
}
