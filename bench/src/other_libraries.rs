//! [`Library`]: the other libraries that this one is compared with.
//!
//! The programs in `bench/libraries` and `verification/peers` run them. `cargo xtask compare --libraries`
//! downloads what those programs need.

mod candidates;
pub(crate) mod hashicorp;

use std::{fs, process::Command, time::Duration};

use anyhow::{Context, Result, bail};
#[cfg(feature = "kubernetes")]
use testkit::kubernetes::ClientGo;
use testkit::{
    Backend,
    peers::{self, RustPeer},
};

use crate::{driver_process::Driver, environment::Environment};
pub(crate) use candidates::LibraryCandidates;

const SOURCES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/libraries");

/// Another way to elect a leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Library {
    /// `concurrency.Election` of etcd's Go client.
    GoEtcd,
    /// `LeaderLatch` of Apache Curator, on ZooKeeper.
    Curator,
    /// A group of hashicorp/raft with BoltDB.
    HashicorpRaft,
    /// `leaderelection` of client-go, on Kubernetes.
    #[cfg(feature = "kubernetes")]
    ClientGo,
    /// A Rust crate or recipe.
    Rust(RustPeer),
}

impl Library {
    /// Returns the libraries that are compared with `backend`.
    pub fn on(backend: Backend) -> &'static [Self] {
        match backend {
            Backend::Etcd => &[Self::GoEtcd],
            Backend::Zk => &[Self::Curator],
            Backend::Raft => &[Self::HashicorpRaft],
            Backend::Postgres => &[Self::Rust(RustPeer::AdvisoryLock)],
            #[cfg(feature = "kubernetes")]
            Backend::Kubernetes => &[
                Self::ClientGo,
                Self::Rust(RustPeer::KubeLeaseManager),
                Self::Rust(RustPeer::KubeLeaderElection),
            ],
            Backend::Redis => &[Self::Rust(RustPeer::SetNx)],
            _ => &[],
        }
    }

    /// The advisory lock of PostgreSQL.
    pub const ADVISORY_LOCK: Self = Self::Rust(RustPeer::AdvisoryLock);

    /// Returns this library's name in criterion's benchmark ids.
    pub fn name(self) -> &'static str {
        match self {
            Self::GoEtcd => "go-etcd",
            Self::Curator => "curator",
            Self::HashicorpRaft => "hashicorp-raft",
            #[cfg(feature = "kubernetes")]
            Self::ClientGo => "client-go",
            Self::Rust(peer) => peer.name(),
        }
    }

    /// Returns whether the library's program can run many elections and time them itself. Otherwise the
    /// program is a single candidate.
    pub fn has_workload(self) -> bool {
        matches!(self, Self::GoEtcd | Self::Curator | Self::HashicorpRaft)
    }

    /// Compiles the library's program, which can take minutes, and returns the library's name and version.
    ///
    /// # Errors
    /// If the library has not been downloaded, or the program does not compile.
    pub fn build(self) -> Result<String> {
        fs::create_dir_all(peers::path("bench"))?;
        let go_build =
            |source| peers::go_build(format!("{SOURCES}/{source}").as_ref(), self.program().as_ref());
        let named = |name: &str, package| {
            Ok(format!("{name} {}", upstream_version(&peers::package_version(package)?)))
        };
        match self {
            Self::GoEtcd => {
                go_build("etcd.go").and_then(|()| named("etcd's Go client", "golang-etcd-server-dev"))
            }
            Self::HashicorpRaft => go_build("hashicorp.go")
                .and_then(|()| named("hashicorp/raft", "golang-github-hashicorp-raft-dev")),
            Self::Curator => {
                let source = format!("{SOURCES}/Curator.java");
                peers::javac(source.as_ref(), &peers::java_class_path()?, self.program().as_ref())?;
                named("Curator", "libcurator-recipes-java")
            }
            #[cfg(feature = "kubernetes")]
            Self::ClientGo => {
                ClientGo::program()?;
                Ok(format!("client-go {}", upstream_version(&ClientGo::version()?)))
            }
            Self::Rust(peer) => RustPeer::program().and_then(|_| peer.version()),
        }
    }

    /// Returns the path of a Go program, or the directory of a Java program's classes.
    fn program(self) -> String {
        peers::path(&format!("bench/{}", self.name()))
    }

    /// Returns the command for `etcd.go` or `Curator.java`, which take the same arguments.
    fn command(self, mode: &str, servers: &str, election: &str, ttl: Duration) -> Result<Command> {
        let mut command = match self {
            Self::GoEtcd => Command::new(self.program()),
            Self::Curator => {
                let mut java = Command::new("java");
                java.arg("-cp").arg(format!("{}:{}", self.program(), peers::java_class_path()?));
                java.args(["-Dorg.slf4j.simpleLogger.defaultLogLevel=warn", "Curator"]);
                java
            }
            _ => bail!("{} has no program with the mode `{mode}`", self.name()),
        };
        command.args([mode, servers, election]).arg(ttl.as_millis().to_string()).env("NO_PROXY", "*");
        Ok(command)
    }
}

/// Returns `3.5.16` for `golang-etcd-server-dev 3.5.16-4`, which ends with Debian's own revision.
fn upstream_version(package_and_version: &str) -> &str {
    let version = package_and_version.split(' ').nth(1).unwrap_or_default();
    version.split(['-', '+']).next().unwrap_or_default()
}

/// A program that runs another library's elections on request, and reports how long they took.
pub(crate) enum Workload {
    Client(Box<Driver>),
    Group(hashicorp::Group),
}

impl Workload {
    pub(crate) async fn start(library: Library, environment: &Environment) -> Result<Self> {
        let mut workload = if library == Library::HashicorpRaft {
            Self::Group(hashicorp::Group::start("rounds")?)
        } else {
            let command =
                library.command("rounds", environment.leader_address(), "/rounds", environment.ttl())?;
            Self::Client(Box::new(Driver::run_other(&command)?))
        };
        workload.process().event("ready").await?;
        if library == Library::Curator && crate::is_measuring() {
            // Warm up the JIT compiler, in steps that each fit into the timeout of a request.
            for _ in 0..10 {
                workload.rounds(64, 30).await?;
                workload.handovers(200, Duration::from_millis(2)).await?;
            }
        }
        Ok(workload)
    }

    /// Returns the time until each of `candidates` concurrent candidates has won and resigned its own election
    /// `iters` times.
    pub(crate) async fn rounds(&mut self, candidates: usize, iters: u64) -> Result<Duration> {
        self.request(&format!("rounds {candidates} {iters}")).await
    }

    /// Returns the total time without a leader in `iters` handovers between two sessions. Before each
    /// handover, the next leader waits in the queue for `queued_for`.
    pub(crate) async fn handovers(&mut self, iters: u64, queued_for: Duration) -> Result<Duration> {
        self.request(&format!("handovers {iters} {}", queued_for.as_millis())).await
    }

    async fn request(&mut self, command: &str) -> Result<Duration> {
        self.process().send(command)?;
        let result = self.process().event("result").await?;
        result["elapsed_ns"].as_u64().map(Duration::from_nanos).context("the result has no `elapsed_ns`")
    }

    fn process(&mut self) -> &mut Driver {
        match self {
            Self::Client(client) => client,
            Self::Group(group) => &mut group.members[0],
        }
    }
}
