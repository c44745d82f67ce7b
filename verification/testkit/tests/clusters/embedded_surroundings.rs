//! Tests Raft and Paxos groups behind a firewall that blocks one port, with members that stall, and under a
//! CPU limit.

use std::fmt::Display;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use election_core::{Candidate, Coordinator, LeaderEvent};
use futures::{StreamExt, TryStreamExt};
use testkit::need::{self, Tool};
use testkit::net::Net;
use testkit::process::Process;
use testkit::raft::{RaftCluster, RaftOptions};
use testkit::service::{RaftService, Service};
use testkit::{READY_WITHIN, WorkDir, until, within};
use tokio::time::sleep;

const TTL: Duration = Duration::from_secs(5);
/// How long each member is paused.
const STALL: Duration = Duration::from_secs(1);
/// How long the members run under the CPU limit.
const LIMITED_FOR: Duration = Duration::from_secs(20);

fn raft() -> RaftOptions {
    RaftOptions::new(env!("CARGO_BIN_EXE_testkit-raft-node")).profile("default")
}

fn paxos() -> RaftOptions {
    RaftOptions::paxos(env!("CARGO_BIN_EXE_testkit-paxos-node")).profile("default")
}

/// Returns the URL for a client with the default timings.
fn url(group: &RaftCluster) -> String {
    format!("{}://{}?{}", group.scheme(), group.authority(), group.query("client"))
}

async fn connect(url: &str) -> Result<Coordinator> {
    until("a client", READY_WITHIN, || async { Ok(election::connect(url).await.ok()) }).await
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_lead_although_the_port_of_the_groups_leader_is_blocked() -> Result<()> {
    // Paxos's followers replace the proposer anyway if they lose their connections within one heartbeat.
    let paxos = paxos().profile("fast");
    tokio::try_join!(block_the_leaders_port(raft()), block_the_leaders_port(paxos))?;
    Ok(())
}

async fn block_the_leaders_port(options: RaftOptions) -> Result<()> {
    let net = Net::new()?;
    let hosts = net.hosts("member", 3)?;
    let group = RaftCluster::start(options.on(hosts.clone())).await?;
    let (backend, url) = (group.backend(), url(&group));
    let service = RaftService::over(group, TTL).await?;
    let client = connect(&url).await?;
    let leader = service.leader().await?;
    // Drop all packets to the leader's port. Responses on connections that the leader has opened go to other ports,
    // and still arrive.
    hosts[leader]
        .run("iptables", &["--wait", "-I", "INPUT", "-p", "tcp", "--dport", "7001", "-j", "DROP"])?;
    lead(&client, backend).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_groups_leader_stays_if_its_followers_cannot_open_connections() -> Result<()> {
    tokio::try_join!(block_the_followers_connections(raft()), block_the_followers_connections(paxos()))?;
    Ok(())
}

async fn block_the_followers_connections(options: RaftOptions) -> Result<()> {
    let net = Net::new()?;
    let hosts = net.hosts("member", 3)?;
    let group = RaftCluster::start(options.on(hosts.clone())).await?;
    let (backend, url) = (group.backend(), url(&group));
    let folder = group.folder().to_owned();
    let service = RaftService::over(group, TTL).await?;
    let client = connect(&url).await?;
    let leader = service.leader().await?;
    // This rule also blocks the existing connections that the followers have opened, but not the connections that
    // they have accepted.
    for (_, host) in hosts.iter().enumerate().filter(|(i, _)| *i != leader) {
        host.run("iptables", &["--wait", "-I", "OUTPUT", "-p", "tcp", "--dport", "7001", "-j", "DROP"])?;
    }
    let log = folder.join(format!("n{}.log", leader + 1));
    let decided =
        || async { Ok(Some(fs::read_to_string(&log)?).filter(|log| log.contains(" leading the group"))) };
    let said = until(format!("the decision of the leader on {backend}"), READY_WITHIN, decided).await?;
    ensure!(!said.contains("gives up leading"), "on {backend}, the leader has given up:\n{said}");
    lead(&client, backend).await
}

async fn lead(client: &Coordinator, backend: impl Display) -> Result<()> {
    let elector = client.elector("e")?;
    let lead = async {
        loop {
            match elector.campaign(Candidate::new("a")?).await {
                Err(error) if error.is_retryable() => {}
                won => return won,
            }
        }
    };
    within(format!("a leader on {backend}"), READY_WITHIN, lead).await??.check()?;
    Ok(())
}

/// A cgroup that imitates a pod with a CPU limit of 100m. A busy loop in the cgroup uses up the CPU quota.
struct BusyPod {
    cgroup: PathBuf,
    busy: Process,
}

impl BusyPod {
    fn around(pid: u32) -> Result<Self> {
        let cgroup = need::cgroup("cpu").context("no CPU cgroup")?.join(format!("busy-pod-{pid}"));
        let busy = Process::start(Command::new("sh").args(["-c", "while :; do :; done"]), |_| {})?;
        fs::create_dir(&cgroup)?;
        let pod = Self { cgroup, busy };
        // Set the limit through cgroup v2, or fall back to cgroup v1, whose default period is also 100 ms.
        fs::write(pod.cgroup.join("cpu.max"), "10000 100000")
            .or_else(|_| fs::write(pod.cgroup.join("cpu.cfs_quota_us"), "10000"))?;
        for pid in [pod.busy.id(), pid] {
            fs::write(pod.cgroup.join("cgroup.procs"), pid.to_string())?;
        }
        Ok(pod)
    }
}

impl Drop for BusyPod {
    fn drop(&mut self) {
        self.busy.kill().ok();
        fs::remove_dir(&self.cgroup).ok();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_defaults_keep_one_leadership_through_stalls_and_under_a_cpu_limit() -> Result<()> {
    need::require(Tool::CpuCgroup)?;
    tokio::try_join!(limit_the_members(raft()), limit_the_members(paxos()))?;
    Ok(())
}

async fn limit_the_members(options: RaftOptions) -> Result<()> {
    let folder = WorkDir::new("limited-")?;
    let histories = folder.path().to_owned();
    let arguments = move |i: usize, url: String| {
        let history = histories.join(format!("{i}.jsonl")).display().to_string();
        let steadfast = "--election e --hold 1h --cancel 0 --check-every 100ms --work-every 1s".split(' ');
        let own =
            ["--url".to_owned(), url, "--id".to_owned(), i.to_string(), "--history".to_owned(), history];
        steadfast.map(str::to_owned).chain(own).collect()
    };
    // Declare `pods` before `group`, so that the members are stopped before their cgroups are removed.
    let mut pods = Vec::new();
    let worker = Path::new(env!("CARGO_BIN_EXE_testkit-worker"));
    let group = RaftCluster::start(options.embedded_in(worker, arguments)).await?;
    let backend = group.backend();
    let observer = connect(&url(&group)).await?;
    let mut events = observer.elector("e")?.observe();
    let elected = async {
        while let Some(event) = events.next().await {
            if let Ok(LeaderEvent::Elected(leader)) = event {
                return Ok(leader);
            }
        }
        bail!("the observation has ended")
    };
    let first = within("a leader", READY_WITHIN, elected).await??;
    for i in 0..group.nodes() {
        group.node(i).pause()?;
        sleep(STALL).await;
        group.node(i).resume()?;
        sleep(STALL).await;
    }
    for i in 0..group.nodes() {
        pods.push(BusyPod::around(group.node(i).id().context("a member has ended")?)?);
    }
    let seen: Vec<_> = events.take_until(sleep(LIMITED_FOR)).try_collect().await?;
    // The group may change its own leader, which disconnects observers for a moment.
    let is_first = |event: &LeaderEvent| event.leader() == Some(&first);
    let is_harmless = |event| is_first(event) || matches!(event, LeaderEvent::Disconnected { .. });
    ensure!(
        seen.iter().all(is_harmless) && seen.last().is_none_or(is_first),
        "TIMING: on {backend}, {first:?} was followed by {seen:?}"
    );
    Ok(())
}
