//! Other implementations that are measured in the same run: hashicorp/raft with BoltDB, and the election recipe of
//! etcd's Go client.
//!
//! Their sources are in `bench/competitors`. They are built with the Go libraries that `cargo xtask faults`
//! also uses, and are skipped if those libraries have not been unpacked.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use futures::future::select_all;
use testkit::{WorkDir, peers, ports::Port};

use crate::{
    clock,
    driver_process::Driver,
    environment::{Environment, GOLDEN, Setting},
};

/// A competitor's Go program.
struct GoProgram {
    name: &'static str,
    source: &'static str,
    /// The Debian package of the Go library that the program uses.
    package: &'static str,
}

const RAFT: GoProgram = GoProgram {
    name: "hashicorp/raft",
    source: concat!(env!("CARGO_MANIFEST_DIR"), "/competitors/hashicorp/main.go"),
    package: "golang-github-hashicorp-raft-dev",
};

const ETCD: GoProgram = GoProgram {
    name: "etcd's client in Go",
    source: concat!(env!("CARGO_MANIFEST_DIR"), "/competitors/etcd/main.go"),
    package: "golang-etcd-server-dev",
};

/// The unpacked packages that the competitors are built from.
pub(crate) const DEBIAN_PACKAGES: [&str; 4] =
    ["golang-1.24-go", "golang-github-hashicorp-raft-boltdb-dev", RAFT.package, ETCD.package];

impl GoProgram {
    /// Returns whether the program can be built on this machine. If not, prints what to install.
    fn is_available(&self) -> bool {
        let here = peers::package_version(self.package).is_ok();
        if !here {
            eprintln!("skipped: no {} (cargo xtask setup installs it)", self.name);
        }
        here
    }

    fn build(&self, dir: &Path) -> Result<PathBuf> {
        let program = dir.join("peer");
        peers::go_build(Path::new(self.source), &program)?;
        Ok(program)
    }
}

/// A candidate that uses etcd's Go client.
#[derive(Debug)]
pub struct GoEtcd {
    program: PathBuf,
    _dir: WorkDir,
}

impl GoEtcd {
    /// Returns whether the Go program can be built on this machine. If not, prints what to install.
    pub fn is_available() -> bool {
        ETCD.is_available()
    }

    /// Returns this competitor's name in the results.
    pub fn subject(setting: Setting) -> String {
        format!("go-etcd-{}", setting.servers)
    }

    /// Builds the Go program in a temporary directory.
    ///
    /// # Errors
    /// If the build fails; the message has the compiler's output.
    pub fn build() -> Result<Self> {
        let dir = WorkDir::new("competitor-")?;
        Ok(Self { program: ETCD.build(dir.path())?, _dir: dir })
    }

    /// Returns the path of the built binary.
    pub fn program(&self) -> &Path {
        &self.program
    }

    /// Returns the arguments that make the binary a candidate in `election` on the servers of `environment`.
    pub fn candidate(environment: &Environment, election: &str) -> Vec<String> {
        vec![environment.endpoints().join(","), election.to_owned(), environment.ttl().as_secs().to_string()]
    }
}

/// A hashicorp/raft cluster with one process per member.
#[derive(Debug)]
pub struct HashicorpRaft {
    // Fields drop in order: the processes must end before their directory is removed.
    members: Vec<Driver>,
    _ports: Vec<Port>,
    _dir: WorkDir,
}

impl HashicorpRaft {
    /// Returns whether the Go program can be built on this machine. If not, prints what to install.
    pub fn is_available() -> bool {
        RAFT.is_available()
    }

    /// Returns this competitor's name in the results, when it is compared with `setting`.
    pub fn subject(setting: Setting) -> String {
        format!("hashicorp-{setting}")
    }

    /// Builds the program, starts the members and waits until the first member leads.
    ///
    /// # Errors
    /// If the build or the start fails; the message has the output of the compiler or the member.
    pub async fn start(setting: Setting) -> Result<Self> {
        let mut group = Self::spawn(setting, "rounds")?;
        group.members[0].event("ready").await?;
        Ok(group)
    }

    /// Starts a group with the default timeouts, pauses its leader, and returns the time until another member
    /// is elected. The time does not include the new leader's first commit.
    ///
    /// Pass a different `number` on each call. It varies the delay before the pause, so that the pauses fall
    /// at different phases of the members' timers.
    ///
    /// # Errors
    /// If the group does not start, or its leader changes before the pause.
    pub async fn failover(setting: Setting, number: u32) -> Result<Duration> {
        let mut group = Self::spawn(setting, "failover")?;
        let first = group.next_leader().await?;
        let mut leader = group.members.swap_remove(first);
        tokio::time::sleep(Duration::from_secs_f64(0.5 + 2.0 * (f64::from(number) * GOLDEN).fract())).await;
        ensure!(!leader.has_lost()?, "TIMING: hashicorp/raft lost its leader before the fault");
        let paused = clock::now_ns();
        leader.pause()?;
        group.next_leader().await?;
        Ok(clock::since(paused))
    }

    async fn next_leader(&mut self) -> Result<usize> {
        let events = self.members.iter_mut().map(|member| Box::pin(member.event("leader")));
        let (event, index, _) = select_all(events).await;
        event.map(|_| index)
    }

    fn spawn(setting: Setting, mode: &str) -> Result<Self> {
        let members = setting.servers;
        let dir = WorkDir::new("competitor-")?;
        let program = RAFT.build(dir.path())?;
        let ports: Vec<Port> = (0..members).map(|_| Port::lease()).collect::<Result<_>>()?;
        let addresses = ports.iter().map(|port| port.address().to_string());
        let addresses: Vec<String> = addresses.collect();
        let start = |i: usize| {
            let data = dir.path().join(i.to_string()).display().to_string();
            Driver::start(&program, &[vec![mode.to_owned(), i.to_string(), data], addresses.clone()].concat())
        };
        let members: Vec<Driver> = (0..members).map(start).collect::<Result<_>>()?;
        Ok(Self { members, _ports: ports, _dir: dir })
    }

    /// Returns the time until each candidate has acquired and released its own election `iters` times.
    ///
    /// # Errors
    /// When the leader fails.
    pub async fn rounds(&mut self, candidates: usize, iters: u64) -> Result<Duration> {
        self.members[0].send(&format!("rounds {candidates} {iters}"))?;
        let result = self.members[0].event("result").await?;
        result["elapsed_ns"].as_u64().map(Duration::from_nanos).context("the result has no `elapsed_ns`")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_paused_leader_is_replaced() {
        if HashicorpRaft::is_available() {
            HashicorpRaft::failover(Setting::new(testkit::Backend::Raft, 3), 0).await.unwrap();
        }
    }

    #[tokio::test]
    async fn three_members_acquire_and_release() {
        assert!(
            HashicorpRaft::is_available() || !testkit::need::is_ci(),
            "hashicorp/raft is required under CI"
        );
        if HashicorpRaft::is_available() {
            let setting = Setting::new(testkit::Backend::Raft, 3);
            let mut group = HashicorpRaft::start(setting).await.unwrap();
            assert!(group.rounds(2, 3).await.unwrap() > Duration::ZERO);
        }
    }
}
