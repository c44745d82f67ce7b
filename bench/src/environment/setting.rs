//! [`Setting`]: which backend, on how many servers, and how they are tuned.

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
    /// How many servers (for Raft: members).
    pub servers: usize,
    /// The servers' timeouts. Sessions use the shortest TTL that these allow. With `None`, the servers and this
    /// library have their default settings.
    pub tuning: Option<Tuning>,
    /// Whether each server has a network namespace of its own (a "host"), so that it can be partitioned.
    pub apart: bool,
    /// Whether the members of a Raft or Paxos group are dedicated servers, so that all candidates are clients.
    pub dedicated: bool,
    /// Whether every link has a round trip of 10 ms. Supported on etcd, ZooKeeper and Raft.
    pub delayed: bool,
    /// A TTL that overrides the default and the tuning.
    pub fixed_ttl: Option<Duration>,
}

impl Setting {
    /// A setting for tests: default servers, and a short TTL.
    #[must_use]
    pub fn new(backend: Backend, servers: usize) -> Self {
        Self {
            backend,
            servers,
            tuning: Some(Tuning::Usual),

            apart: false,
            dedicated: false,
            delayed: false,
            fixed_ttl: None,
        }
    }

    /// Whether the servers are embedded in the candidates' processes.
    #[must_use]
    pub fn is_embedded(self) -> bool {
        self.backend.is_embedded() && !self.dedicated
    }

    /// Whether there is a raw limit to compare with: servers or a disk that can be measured without this library.
    #[must_use]
    pub fn has_baseline(self) -> bool {
        !matches!(self.backend, Backend::Memory | Backend::Paxos | Backend::S3)
    }

    /// Whether candidates learn of a change only by polling, ten times per TTL. A handover then takes seconds.
    #[must_use]
    pub fn polls(self) -> bool {
        self.backend == Backend::S3
    }

    /// The same with that tuning.
    #[must_use]
    pub fn tuned(self, tuning: Tuning) -> Self {
        Self { tuning: Some(tuning), ..self }
    }

    /// Uses a TTL long enough for a busy machine, for tests that do not wait for session expiry.
    #[must_use]
    pub fn with_long_ttl(self) -> Self {
        // Five seconds are the longest that Paxos allows.
        let seconds = if self.backend == Backend::Paxos { 5 } else { 10 };
        Self { fixed_ttl: Some(Duration::from_secs(seconds)), ..self }
    }

    /// The tuning of etcd's and ZooKeeper's servers.
    pub(super) fn server_tuning(self) -> Tuning {
        self.tuning.unwrap_or(Tuning::Usual)
    }

    /// The same with each member on its own host, so that a firewall can cut the links between members. `None` unless
    /// the backend is embedded and network namespaces are available, which requires root.
    #[must_use]
    pub fn apart(self) -> Option<Self> {
        let possible = self.is_embedded() && need::has(Tool::Namespaces);
        possible.then_some(Self { apart: true, ..self })
    }

    /// The fixed TTL if there is one, otherwise the tuning's TTL or the backend's default.
    #[must_use]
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

    /// Whether that many elections or waiting candidates are measured. On Kubernetes each held election costs a write per
    /// renewal and a whole queue is one object, so larger cases would take minutes. So they would on S3.
    #[must_use]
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

/// Whether a backend's feature is enabled and its server installed. A missing server fails the run under CI; elsewhere
/// the backend is skipped with a message.
#[must_use]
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

/// Every backend that can run here, with default settings, on each of these numbers of servers.
#[must_use]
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
