//! [`Setting`]: which backend, on how many servers, and how they are tuned.

use std::{fmt, time::Duration};

use testkit::{
    Backend, Tuning, WorkDir,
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
    /// Whether the data directories are in memory (tmpfs).
    pub diskless: bool,
    /// Whether each server has a network namespace of its own (a "host"), so that it can be partitioned.
    pub apart: bool,
}

impl Setting {
    /// A setting for tests: default servers, and a short TTL.
    #[must_use]
    pub fn new(backend: Backend, servers: usize) -> Self {
        Self { backend, servers, tuning: Some(Tuning::Usual), diskless: false, apart: false }
    }

    /// Whether the servers are embedded in the candidates' processes.
    #[must_use]
    pub fn is_embedded(self) -> bool {
        self.backend.is_embedded()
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

    /// The tuning of etcd's and ZooKeeper's servers.
    pub(super) fn server_tuning(self) -> Tuning {
        self.tuning.unwrap_or(Tuning::Usual)
    }

    /// The same on tmpfs, which shows the cost of the disk. `None` unless the backend is Raft and tmpfs is
    /// available.
    #[must_use]
    pub fn diskless(self) -> Option<Self> {
        let possible = self.backend == Backend::Raft && WorkDir::has_memory();
        possible.then_some(Self { diskless: true, ..self })
    }

    /// The same with each member on its own host, so that a firewall can cut the links between members. `None` unless
    /// the backend is embedded and network namespaces are available, which requires root.
    #[must_use]
    pub fn apart(self) -> Option<Self> {
        let possible = self.is_embedded() && need::has(Tool::Namespaces);
        possible.then_some(Self { apart: true, ..self })
    }

    /// The backend's default TTL, or that of the tuning.
    #[must_use]
    pub fn ttl(self) -> Duration {
        match (self.backend, self.tuning) {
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
        }
    }

    /// Whether that many elections or waiting candidates are measured. On Kubernetes each held election costs a write per
    /// renewal and a whole queue is one object, so larger cases would take minutes. So they would on S3.
    #[must_use]
    pub fn is_measured_with(self, count: usize) -> bool {
        !matches!(self.backend, Backend::Kubernetes | Backend::S3) || count <= 100
    }

    /// The goal for a handover, as a multiple of the baseline. On Kubernetes and Redis it takes two writes and an event.
    #[must_use]
    pub fn handover_goal(self) -> f64 {
        match self.backend {
            Backend::Kubernetes => 3.5,
            Backend::Redis => 3.0,
            _ => 1.5,
        }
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
    is_built && backend.is_installed()
}

/// Every backend that can run here, with default settings, on each of these numbers of servers.
#[must_use]
pub fn settings(servers: &[usize]) -> Vec<Setting> {
    let backends = [
        Backend::Memory,
        Backend::Etcd,
        Backend::Zk,
        Backend::Raft,
        Backend::Paxos,
        Backend::Postgres,
        Backend::Kubernetes,
        Backend::Redis,
        Backend::S3,
    ]
    .into_iter()
    .filter(|it| is_available(*it));
    let on = |backend| {
        // The in-memory backend has no servers, and Redis and S3 have one, so each gets one setting.
        let counts =
            if matches!(backend, Backend::Memory | Backend::Redis | Backend::S3) { &[1] } else { servers };
        counts.iter().map(move |servers| Setting { tuning: None, ..Setting::new(backend, *servers) })
    };
    backends.flat_map(on).collect()
}
