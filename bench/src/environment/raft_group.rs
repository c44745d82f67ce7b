//! [`Group`]: the Raft or Paxos group of a bench. Either the first member is embedded in this process and the others are
//! `driver` processes, or all are `driver` processes, optionally on separate "hosts" (network namespaces).

use std::{path::Path, process::Command, sync::Arc, time::Duration};

use anyhow::{Context, Result, ensure};
use election::Coordinator;
use testkit::{
    Backend, READY_WITHIN, Tuning, WorkDir,
    net::{Host, Net, NetworkFault, Packets, Rule},
    ports::Port,
    tls::RaftCertificates,
    until,
};
use tokio::sync::Mutex;

use super::Setting;
use crate::{baseline::RawDisk, driver_process::Driver, fsync_counter};

/// The addresses and folders of a group, and the members that run in processes of their own.
pub(super) struct Group {
    // Fields drop in order: the processes must end before their directories are removed.
    members: Mutex<Vec<Driver>>,
    backend: Backend,
    tuning: Option<Tuning>,
    hosts: Vec<Arc<Host>>,
    ports: Vec<Port>,
    folder: WorkDir,
    certificates: RaftCertificates,
    /// The network of the hosts, if the members are on separate hosts.
    net: Option<Net>,
}

impl Group {
    /// Reserves the addresses without starting any member.
    pub(super) fn new(setting: Setting) -> Result<Self> {
        let net = setting.apart.then(Net::new).transpose()?;
        let hosts = match &net {
            Some(net) => net.hosts("member", setting.servers)?,
            None => vec![Host::loopback(); setting.servers],
        };
        let ports = hosts.iter().map(|host| host.port(7001)).collect::<Result<_>>()?;
        let folder = if setting.diskless { WorkDir::in_memory } else { WorkDir::new };
        Ok(Self {
            members: Mutex::default(),
            backend: setting.backend,
            tuning: setting.tuning,
            hosts,
            ports,
            folder: folder("bench-raft-")?,
            certificates: RaftCertificates::new(setting.servers)?,
            net,
        })
    }

    /// Starts the group with its first member in this process, and makes that the Raft leader. `args` gives the
    /// `driver` arguments of the other members.
    pub(super) async fn embed(
        &self,
        driver: &Path,
        ttl: Duration,
        args: impl Fn(usize) -> Vec<String>,
    ) -> Result<Arc<dyn Coordinator>> {
        fsync_counter::install();
        let others = (1..self.ports.len()).map(|i| Driver::start(driver, &args(i)));
        *self.members.lock().await = others.collect::<Result<_>>()?;
        let own = election::connect(&self.member_url(0, ttl)).await?;
        self.lead_from_here(driver, ttl, args).await?;
        Ok(own)
    }

    /// Makes the member in this process the Raft leader, so that proposals are not forwarded. That keeps the comparison
    /// fair: hashicorp/raft accepts proposals only on its leader.
    pub(super) async fn lead_from_here(
        &self,
        driver: &Path,
        ttl: Duration,
        args: impl Fn(usize) -> Vec<String>,
    ) -> Result<()> {
        loop {
            // The first member is in this process.
            let Some(other) = self.leader(ttl).await?.checked_sub(1) else { return Ok(()) };
            // A leader that shuts down transfers leadership to one of the other members.
            let mut members = self.members.lock().await;
            members.remove(other).end().await?;
            members.insert(other, Driver::start(driver, &args(other + 1))?);
        }
    }

    /// Waits for a Raft leader and returns its index, from 0.
    pub(super) async fn leader(&self, ttl: Duration) -> Result<usize> {
        let leader = || async { Ok(self.progress(ttl).await?.0) };
        let id = until("a Raft leader", READY_WITHIN, leader).await?;
        // Member ids count from 1.
        Ok(usize::try_from(id)? - 1)
    }

    /// The URL of a client of the group.
    pub(super) fn url(&self, ttl: Duration) -> String {
        format!("{}&{}", self.base(ttl), self.certificates.query("client"))
    }

    /// The URL of member `i`, counted from 0.
    pub(super) fn member_url(&self, i: usize, ttl: Duration) -> String {
        format!("{}&{}", self.base(ttl), self.member_query(i))
    }

    /// The URL without a certificate.
    fn base(&self, ttl: Duration) -> String {
        let scheme = if self.backend == Backend::Paxos { "paxos+tls" } else { "rafts" };
        // Tests run on busy machines.
        let timeout = if self.tuning.is_some() { "&timeout=30s" } else { "" };
        format!(
            "{scheme}://{}?{}&ttl={}ms{timeout}",
            self.endpoints().join(","),
            self.timing(),
            ttl.as_millis()
        )
    }

    /// The parameter that sets the group's timing.
    fn timing(&self) -> String {
        match (self.backend, self.tuning) {
            (_, None) => "profile=default".to_owned(),
            (Backend::Paxos, Some(tuning)) => format!("heartbeat={}", tuning.paxos_heartbeat()),
            (_, Some(tuning)) => format!("profile={}", tuning.raft_profile()),
        }
    }

    /// The group's timing, as the backend reads it from the URL.
    pub(super) fn describe(&self, ttl: Duration) -> Result<String> {
        let url = self.url(ttl);
        #[cfg(feature = "paxos")]
        if self.backend == Backend::Paxos {
            return Ok(format!("heartbeat={:?}", url.parse::<election::paxos::Config>()?.heartbeat));
        }
        #[cfg(feature = "raft")]
        {
            let raft = url.parse::<election_raft::Config>()?.raft;
            let (heartbeat, min, max) = (raft.heartbeat, raft.election_min, raft.election_max);
            Ok(format!("{} (heartbeat {heartbeat:?}, election timeout {min:?} to {max:?})", self.timing()))
        }
        #[cfg(not(feature = "raft"))]
        anyhow::bail!("the feature \"raft\" is off: {url} has no group")
    }

    /// The parameters that make a process member `i`.
    fn member_query(&self, i: usize) -> String {
        let data =
            if self.backend == Backend::Raft { format!("&data={}", self.data(i)) } else { String::new() };
        let node = i + 1;
        format!("node={node}{data}&{}", self.certificates.query(&format!("node-{node}")))
    }

    pub(super) fn endpoints(&self) -> Vec<String> {
        self.ports.iter().map(|port| port.address().to_string()).collect()
    }

    /// Starts a `driver` on the host of member `i`.
    pub(super) fn start(&self, driver: &Path, i: usize, args: &[String]) -> Result<Driver> {
        let mut command = Command::new(driver);
        command.args(args);
        Driver::run(self.hosts[i].command(command))
    }

    /// Drops all packets between member `i` and the others.
    pub(super) fn isolate(&self, i: usize) -> Result<NetworkFault> {
        ensure!(self.net.is_some(), "members on loopback cannot be cut off");
        NetworkFault::begin(Rule::around(&self.hosts[i], &self.hosts, Packets::Dropped))
    }

    /// The members that run in processes of their own.
    pub(super) async fn pids(&self) -> Vec<u32> {
        self.members.lock().await.iter().map(|member| member.id()).collect()
    }

    /// How often all members have flushed their logs to disk.
    pub(super) async fn flushes(&self) -> Result<u64> {
        let mut flushes = fsync_counter::total();
        for member in self.members.lock().await.iter_mut() {
            member.send("flushes")?;
            flushes += member.event("flushes").await?["count"].as_u64().context("no count")?;
        }
        Ok(flushes)
    }

    /// The Raft leader's id, and the total number of committed entries.
    pub(super) async fn progress(&self, ttl: Duration) -> Result<(Option<u64>, u64)> {
        #[cfg(feature = "paxos")]
        if self.backend == Backend::Paxos {
            let config = self.url(ttl).parse::<election::paxos::Config>()?;
            let status = config.admin().await?.status().await;
            // Callers stop the leader next. That would cost the majority while a restarted member has no seat yet.
            let all_seated = status.members.iter().all(|member| status.is_ready(member.id));
            return Ok((status.leader.filter(|_| all_seated), status.committed));
        }
        #[cfg(feature = "raft")]
        {
            let config = self.url(ttl).parse::<election_raft::Config>()?;
            let status = config.admin().await?.status().await;
            Ok((status.leader, status.committed))
        }
        #[cfg(not(feature = "raft"))]
        anyhow::bail!("the feature \"raft\" is off: {} has no group", self.url(ttl))
    }

    /// The group's `driver` arguments of member `i`.
    pub(super) fn member_args(&self, i: usize) -> Vec<String> {
        let tls = self.certificates.folder().display().to_string();
        let mut args = vec!["--endpoints".into(), self.endpoints().join(","), "--tls-dir".into(), tls];
        match self.backend {
            Backend::Paxos => args.push("--member".into()),
            _ => args.extend(["--data-dir".into(), self.data(i)]),
        }
        args
    }

    /// The folder of the member `i`.
    fn data(&self, i: usize) -> String {
        self.folder.path().join(i.to_string()).display().to_string()
    }

    /// The baseline: the minimum cost of a committed write on this disk.
    pub(super) fn raw(&self) -> Result<RawDisk> {
        RawDisk::new(self.folder.path(), self.ports.len())
    }
}
