//! [`Setting`]: which backend, on how many servers, and how they are tuned.

use std::{fmt, time::Duration};

use testkit::{
    Backend, Tuning, WorkDir,
    need::{self, Tool},
};

/// One backend on so many servers, tuned or not. Shown as `etcd-1` or `etcd-fast-3`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Setting {
    /// The backend.
    pub backend: Backend,
    /// How many servers (for Raft: members).
    pub servers: usize,
    /// Their settings, and with them the sessions, which are the shortest that they grant.
    pub tuning: Tuning,
    /// Whether what is written to disk goes to memory instead.
    pub diskless: bool,
    /// Whether each server is on a host of its own, which can be cut off.
    pub apart: bool,
}

impl Setting {
    /// So many servers with default settings.
    #[must_use]
    pub fn new(backend: Backend, servers: usize) -> Self {
        Self { backend, servers, tuning: Tuning::Usual, diskless: false, apart: false }
    }

    /// Whether every process of ours is a server, too.
    #[must_use]
    pub fn is_embedded(self) -> bool {
        self.backend == Backend::Raft
    }

    /// The same, tuned for fast failovers.
    #[must_use]
    pub fn fast(self) -> Self {
        Self { tuning: Tuning::Fast, ..self }
    }

    /// The same without a disk, which shows what the disk costs. Only our own group is asked for that, where the system
    /// has a file system in memory.
    #[must_use]
    pub fn diskless(self) -> Option<Self> {
        let possible = self.is_embedded() && WorkDir::has_memory();
        possible.then_some(Self { diskless: true, ..self })
    }

    /// The same with each member on a host of its own: those of an embedded group have links to each other only, which
    /// nothing but a firewall can cut. That takes the rights of root.
    #[must_use]
    pub fn apart(self) -> Option<Self> {
        let possible = self.is_embedded() && need::has(Tool::Namespaces);
        possible.then_some(Self { apart: true, ..self })
    }

    /// The smallest TTL that such servers grant.
    #[must_use]
    pub fn ttl(self) -> Duration {
        self.backend.ttl(self.tuning)
    }

    /// The servers' own settings, as they are started with.
    pub(super) fn flags(self) -> &'static str {
        match (self.backend, self.tuning == Tuning::Fast) {
            (Backend::Memory, _) => "",
            (Backend::Etcd, false) => "--heartbeat-interval=100 --election-timeout=1000 (the defaults)",
            (Backend::Etcd, true) => "--heartbeat-interval=10 --election-timeout=50",
            (Backend::Zk, false) => "tickTime=2000 initLimit=10 syncLimit=5 -Xmx1000m (the usual ones)",
            (Backend::Zk, true) => "tickTime=100 initLimit=100 syncLimit=2 -Xmx1000m",
            (Backend::Raft, false) => "profile=default",
            (Backend::Raft, true) => "profile=lan",
        }
    }

    /// Our own settings, as in the URL; what is not named is as it comes.
    pub(super) fn ours(self, ttl: Duration) -> String {
        let ttl = format!("ttl={}ms", ttl.as_millis());
        match self.backend {
            Backend::Memory => String::new(),
            Backend::Etcd | Backend::Zk => ttl,
            Backend::Raft if self.diskless => ttl + ", mutual TLS, data in memory (tmpfs)",
            Backend::Raft => ttl + ", mutual TLS",
        }
    }
}

impl fmt::Display for Setting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.backend, self.tuning) {
            (Backend::Memory, _) => f.write_str("memory"),
            (backend, Tuning::Fast) => write!(f, "{backend}-fast-{}", self.servers),
            (backend, _) => write!(f, "{backend}-{}", self.servers),
        }
    }
}

/// Whether a backend's feature is on, and its server is installed. A server that is missing fails the run under CI; on a
/// laptop its backend is left out, with a line on the terminal.
#[must_use]
pub fn is_here(backend: Backend) -> bool {
    let is_built = match backend {
        Backend::Memory => true,
        Backend::Etcd => cfg!(feature = "etcd"),
        Backend::Zk => cfg!(feature = "zk"),
        Backend::Raft => cfg!(feature = "raft"),
    };
    is_built && backend.is_installed()
}

/// Every backend that can run here, on each of these numbers of servers.
#[must_use]
pub fn settings(servers: &[usize]) -> Vec<Setting> {
    let backends =
        [Backend::Memory, Backend::Etcd, Backend::Zk, Backend::Raft].into_iter().filter(|it| is_here(*it));
    let on = |backend| {
        // The memory of a process is one, however many servers the others have.
        let counts = if backend == Backend::Memory { &[1] } else { servers };
        counts.iter().map(move |servers| Setting::new(backend, *servers))
    };
    backends.flat_map(on).collect()
}
