//! Other implementations, measured beside ours in the same run: hashicorp/raft with BoltDB, and the elections of etcd's
//! own client in Go. `bench/peers` has their programs, built with the Go and the packages of the distribution, if they
//! are there.

use std::{
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use testkit::{WorkDir, ports::Port};

use crate::{
    environment::{Environment, Setting},
    process::Driver,
    suite::output,
};

/// Where Debian and Ubuntu keep the sources of Go packages.
const PACKAGES: &str = "/usr/share/gocode";

/// A program in Go.
struct Peer {
    name: &'static str,
    source: &'static str,
    /// The library, and the distribution's package of it.
    library: &'static str,
    package: &'static str,
}

const RAFT: Peer = Peer {
    name: "hashicorp/raft",
    source: concat!(env!("CARGO_MANIFEST_DIR"), "/peers/hashicorp"),
    library: "src/github.com/hashicorp/raft-boltdb",
    package: "golang-github-hashicorp-raft-boltdb-dev",
};

const ETCD: Peer = Peer {
    name: "etcd's client in Go",
    source: concat!(env!("CARGO_MANIFEST_DIR"), "/peers/etcd"),
    library: "src/go.etcd.io/etcd/clientv3/concurrency",
    package: "golang-etcd-server-dev",
};

/// The packages of the distribution that the programs are built from, those that are here, with their versions.
pub(crate) fn versions() -> impl Iterator<Item = String> {
    let packages = ["golang-go", "golang-github-hashicorp-raft-dev", RAFT.package, ETCD.package];
    packages
        .into_iter()
        .filter_map(|package| output("dpkg-query", &["-W", "-f", "${Package} ${Version}", package]))
}

impl Peer {
    /// Whether it can be built here; where it cannot, a line on the terminal says what it takes.
    fn is_here(&self) -> bool {
        let library = Path::new(PACKAGES).join(self.library).is_dir();
        let here = library && Command::new("go").arg("version").output().is_ok();
        if !here {
            let Self { name, package, .. } = self;
            eprintln!("{name} is not measured beside ours; it takes: apt-get install golang-go {package}");
        }
        here
    }

    fn build(&self, folder: &Path) -> Result<PathBuf> {
        let program = folder.join("peer");
        let mut go = Command::new("go");
        // The distribution's packages are found by the older way of looking; nothing is fetched.
        go.envs([("GO111MODULE", "off"), ("GOPATH", PACKAGES)]).env("GOCACHE", folder.join("cache"));
        let output = go.args(["build", "-o"]).arg(&program).arg(".").current_dir(self.source).output()?;
        ensure!(output.status.success(), "{}: {}", self.source, String::from_utf8_lossy(&output.stderr));
        Ok(program)
    }
}

/// Candidates on our etcd as Go services have them.
#[derive(Debug)]
pub struct GoEtcd {
    program: PathBuf,
    _folder: WorkDir,
}

impl GoEtcd {
    /// Whether it can be built here; where it cannot, a line on the terminal says what it takes.
    #[must_use]
    pub fn is_here() -> bool {
        ETCD.is_here()
    }

    /// Its subject in the figures.
    #[must_use]
    pub fn subject(setting: Setting) -> String {
        format!("go-etcd-{}", setting.servers)
    }

    /// Builds it.
    ///
    /// # Errors
    /// When that fails; the message has what the compiler said.
    pub fn build() -> Result<Self> {
        let folder = WorkDir::new("competitor-")?;
        Ok(Self { program: ETCD.build(folder.path())?, _folder: folder })
    }

    /// The program.
    #[must_use]
    pub fn program(&self) -> &Path {
        &self.program
    }

    /// The arguments that make it a candidate of `election` on these servers.
    #[must_use]
    pub fn candidate(environment: &Environment, election: &str) -> Vec<String> {
        vec![environment.endpoints().join(","), election.to_owned(), environment.ttl().as_secs().to_string()]
    }
}

/// A group of hashicorp/raft: a process a member, the first of which leads.
#[derive(Debug)]
pub struct HashicorpRaft {
    // The processes before their folder: fields are dropped in this order.
    members: Vec<Driver>,
    _ports: Vec<Port>,
    _folder: WorkDir,
}

impl HashicorpRaft {
    /// Whether it can be built here; where it cannot, a line on the terminal says what it takes.
    #[must_use]
    pub fn is_here() -> bool {
        RAFT.is_here()
    }

    /// Its subject in the figures.
    #[must_use]
    pub fn subject(setting: Setting) -> String {
        format!("hashicorp-raft-{}", setting.servers)
    }

    /// Builds it, starts as many members, and waits until the first leads. Without a disk they keep their logs in the
    /// library's own store in memory.
    ///
    /// # Errors
    /// When it cannot be built, or does not start; the message has what the compiler or the member said.
    pub async fn start(setting: Setting) -> Result<Self> {
        let members = setting.servers;
        let folder = WorkDir::new("competitor-")?;
        let program = RAFT.build(folder.path())?;
        let ports: Vec<Port> = (0..members).map(|_| Port::lease()).collect::<Result<_>>()?;
        let addresses = ports.iter().map(|port| port.address().to_string());
        let addresses: Vec<String> = addresses.collect();
        let start = |i: usize| {
            let data = folder.path().join(i.to_string()).display().to_string();
            let data = if setting.diskless { "memory".to_owned() } else { data };
            Driver::start(&program, &[vec![i.to_string(), data], addresses.clone()].concat())
        };
        let mut members: Vec<Driver> = (0..members).map(start).collect::<Result<_>>()?;
        members[0].event("ready").await?;
        Ok(Self { members, _ports: ports, _folder: folder })
    }

    /// How long it takes until each candidate has acquired and released an election of its own `iters` times.
    ///
    /// # Errors
    /// When the leader fails.
    pub async fn rounds(&mut self, candidates: usize, iters: u64) -> Result<Duration> {
        self.members[0].send(&format!("rounds {candidates} {iters}"))?;
        let result = self.members[0].event("result").await?;
        result["elapsed_ns"].as_u64().map(Duration::from_nanos).context("a result without its time")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn three_members_acquire_and_release() {
        assert!(HashicorpRaft::is_here() || !testkit::need::is_ci(), "under CI it may not be missing");
        if HashicorpRaft::is_here() {
            let setting = Setting::new(testkit::Backend::Raft, 3);
            for setting in [Some(setting), setting.diskless()].into_iter().flatten() {
                let mut group = HashicorpRaft::start(setting).await.unwrap();
                assert!(group.rounds(2, 3).await.unwrap() > Duration::ZERO);
            }
        }
    }
}
