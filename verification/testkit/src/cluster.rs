//! A test cluster: three or five servers and some worker processes, each on its own host (a network namespace).
//!
//! With Raft and Paxos, the members of the group can be candidates too. All of the cluster's processes stop
//! when the test process exits, even if it is killed.

mod history_tail;
mod worker;

use std::{
    env, fs,
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use election_core::ElectionName;

use crate::{
    Backend, READY_WITHIN, Record, Tuning,
    etcd::Etcd,
    kubernetes::{Kubernetes, KubernetesOptions, KubernetesService},
    net::{Family, Host, Net},
    postgres::{Postgres, PostgresOptions},
    raft::{RaftCluster, RaftOptions},
    service::{EtcdService, PostgresService, RaftService, Service, ZkService},
    until,
    worker::Mode,
    zk::Zk,
};

pub(crate) use history_tail::last_act;
pub use worker::{Clock, Worker};
pub(crate) use worker::{SUSPEND_LIBRARY, step_wall_clock, steppable_wall_clock};

/// The key prefix or parent znode of the election. Raft has neither, and makes it a prefix of the election's name.
pub(crate) const ROOT: &str = "cluster";

/// The size of a Raft member's disk in MiB: enough for its store, and quick to fill.
const DISK_MIB: u32 = 64;

/// Our own programs, which run on the hosts.
#[derive(Clone, Debug)]
pub struct Programs {
    /// `testkit-worker`.
    pub worker: PathBuf,
    /// `testkit-raft-node`.
    pub raft_node: PathBuf,
    /// `testkit-paxos-node`.
    pub paxos_node: PathBuf,
}

impl Programs {
    /// Finds them in the directory of this program, where cargo puts them.
    ///
    /// # Errors
    /// When they are not there.
    pub fn beside_us() -> Result<Self> {
        let us = env::current_exe()?;
        let find = |name: &str| {
            let path = us.with_file_name(name);
            ensure!(path.is_file(), "{} is missing: cargo build -p testkit --bins", path.display());
            Ok(path)
        };
        Ok(Self {
            worker: find("testkit-worker")?,
            raft_node: find("testkit-raft-node")?,
            paxos_node: find("testkit-paxos-node")?,
        })
    }
}

/// What a [`Cluster`] consists of.
#[derive(Clone, Debug)]
#[must_use]
pub struct Settings {
    /// The service.
    pub backend: Backend,
    /// Our own programs.
    pub programs: Programs,
    /// An existing folder for the histories, the sink and the logs of the workers.
    pub folder: PathBuf,
    /// How many servers there are: three or five. Redis and S3 always have one.
    pub servers: usize,
    /// How many candidates are clients, each on a host of its own.
    pub candidates: usize,
    /// How many processes observe, each on a host of its own.
    pub observers: usize,
    /// Whether the members of an embedded group campaign, too.
    pub members: bool,
    /// Whether leaders keep leading until they lose the leadership. Otherwise they resign every few seconds, often
    /// before a fault hits them.
    pub steadfast: bool,
    /// Whether a leader saves its checkpoint only once, and then sends nothing but renewals.
    pub quiet: bool,
    /// Whether leaders also run two scheduled jobs.
    pub jobs: bool,
    /// The number of shards in a group that the candidates form, if any.
    pub shards: Option<u32>,
    /// The kind of addresses of all hosts.
    pub family: Family,
    /// The servers' timeouts.
    pub tuning: Tuning,
    /// Whether an embedded group has its default timings and an ordinary data folder, whatever the tuning.
    pub default_group: bool,
    /// The sessions' TTL.
    pub ttl: Duration,
    /// The seed of the workers' choices.
    pub seed: u64,
}

impl Settings {
    /// Three servers, four candidates and two observers.
    pub fn new(backend: Backend, programs: Programs, folder: &Path, seed: u64) -> Self {
        let (folder, tuning, family) = (folder.to_owned(), Tuning::default(), Family::default());
        let (members, steadfast, ttl) = (false, false, backend.ttl(tuning));
        let (servers, candidates, observers) = (3, 4, 2);
        Self {
            backend,
            programs,
            folder,
            servers,
            candidates,
            observers,
            members,
            steadfast,
            quiet: false,
            jobs: false,
            shards: None,
            family,
            tuning,
            default_group: false,
            ttl,
            seed,
        }
    }

    /// The same with other server settings, and the sessions that go with them.
    pub fn with_tuning(self, tuning: Tuning) -> Self {
        Self { tuning, ttl: self.backend.ttl(tuning), ..self }
    }

    /// Members that campaign, two candidates that are their clients, and two observers.
    pub fn with_members(self) -> Self {
        Self { candidates: 2, members: true, ..self }
    }

    /// Five candidates, whose leader runs two scheduled jobs.
    pub fn with_jobs(self) -> Self {
        Self { candidates: if self.members { self.candidates } else { 5 }, observers: 1, jobs: true, ..self }
    }

    /// The candidates are also the members of a shard group.
    pub fn with_shards(self) -> Self {
        Self { shards: Some(7), ..self }
    }

    /// The folder of all `*.jsonl` files.
    pub fn histories(&self) -> PathBuf {
        self.folder.join("history")
    }

    /// The file that the candidates write their work to.
    pub fn sink(&self) -> PathBuf {
        self.folder.join("sink.sqlite")
    }
}

/// A candidate, and its record as the service has it.
#[derive(Clone, Debug)]
pub struct Entry {
    /// Its index among the candidates.
    pub worker: usize,
    /// Its record.
    pub record: Record,
}

/// The servers, the workers and the network between them.
pub struct Cluster {
    // Fields drop in order: workers, then servers, then the network.
    pub(crate) candidates: Vec<Worker>,
    pub(crate) observers: Vec<Worker>,
    pub(crate) service: Box<dyn Service>,
    pub(crate) servers: Vec<Arc<Host>>,
    pub(crate) settings: Arc<Settings>,
    pub(crate) election: ElectionName,
    pub(crate) net: Net,
}

impl Cluster {
    /// Builds the network, starts the servers and waits until they serve, and starts the workers.
    ///
    /// # Errors
    /// When something cannot be started; a server's log is in the message.
    pub async fn start(settings: Settings) -> Result<Self> {
        let settings = Arc::new(settings);
        fs::create_dir_all(settings.histories())?;
        // Create the sink before the workers race to do so.
        crate::worker::Sink::open(&settings.sink())?;
        let net = Net::of(settings.family)?;
        let is_single = matches!(settings.backend, Backend::Redis | Backend::S3);
        let servers = net.hosts("server", if is_single { 1 } else { settings.servers })?;
        let name = if settings.backend.is_embedded() { format!("{ROOT}.chaos") } else { "chaos".to_owned() };
        let election = ElectionName::new(name)?;
        let (service, mut candidates) = start(&settings, &servers, &election).await?;
        let endpoints = service.endpoints();
        let mut observers = Vec::new();
        for (name, mode, count) in
            [("worker", Mode::Lead, settings.candidates), ("observer", Mode::Observe, settings.observers)]
        {
            for (i, host) in net.hosts(name, count)?.into_iter().enumerate() {
                // Every second worker reaches the servers through proxies, for link faults.
                let links = if i % 2 == 1 { worker::links(&endpoints, &host).await? } else { None };
                let authority = links.as_ref().map_or_else(|| endpoints.join(","), worker::Links::authority);
                let url = service.url(&authority, ROOT);
                let worker = Worker::new(format!("{name}-{i}"), mode, host, url, links, &election, &settings);
                worker.host().unshare_memory()?;
                worker.start(Clock::True)?;
                if mode == Mode::Lead { candidates.push(worker) } else { observers.push(worker) }
            }
        }
        Ok(Self { candidates, observers, service, servers, settings, election, net })
    }

    /// What it consists of.
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// The service.
    pub fn service(&self) -> &dyn Service {
        &*self.service
    }

    /// The hosts of the servers.
    pub fn servers(&self) -> &[Arc<Host>] {
        &self.servers
    }

    /// The workers that campaign.
    pub fn candidates(&self) -> &[Worker] {
        &self.candidates
    }

    /// The workers that observe.
    pub fn observers(&self) -> &[Worker] {
        &self.observers
    }

    /// All workers.
    pub fn workers(&self) -> impl Iterator<Item = &Worker> {
        self.candidates.iter().chain(&self.observers)
    }

    /// The hosts of the servers and of all workers.
    pub fn hosts(&self) -> Vec<Arc<Host>> {
        self.servers.iter().chain(self.workers().map(Worker::host)).cloned().collect()
    }

    /// The election that all campaign in.
    pub fn election(&self) -> &ElectionName {
        &self.election
    }

    /// The sessions' TTL.
    pub fn ttl(&self) -> Duration {
        self.service.ttl()
    }

    /// The election's records, the leader's first.
    ///
    /// # Errors
    /// When the service does not answer.
    pub async fn records(&self) -> Result<Vec<Record>> {
        self.service.records(ROOT, &self.election).await
    }

    /// Waits for a candidate that `suits` accepts and that leads the election or, if `waits`, is waiting in its queue.
    ///
    /// # Errors
    /// When there is none within a minute.
    pub async fn find(&self, waits: bool, suits: impl Fn(&Worker) -> bool) -> Result<Entry> {
        until("a candidate of that kind", READY_WITHIN, || async {
            // A server that is being killed may not answer; another one is asked next.
            let records = self.records().await.unwrap_or_default().into_iter();
            let entries = records.filter_map(|record| {
                // A candidate's value begins with its id; a Raft group shows the id alone.
                let value = String::from_utf8_lossy(&record.value).into_owned();
                let id = value.split('/').next()?;
                let worker = self.candidates.iter().position(|worker| worker.id() == id)?;
                Some(Entry { worker, record })
            });
            let mut entries =
                entries.enumerate().filter(|(place, _)| waits == (*place > 0)).map(|(_, entry)| entry);
            Ok(entries.find(|entry| suits(&self.candidates[entry.worker])))
        })
        .await
    }

    /// The server that the process on `host` is connected to. For a member of a group, that is the member itself.
    pub(crate) fn server_of(&self, host: &Host) -> Result<usize> {
        let servers: Vec<IpAddr> = self.servers.iter().map(|host| host.address()).collect();
        if let Some(own) = servers.iter().position(|server| *server == host.address()) {
            return Ok(own);
        }
        let sockets = host.run("ss", &["-t", "-n", "-i", "-O", "-H", "state", "established"])?;
        last_heard(&sockets, &servers).with_context(|| format!("{host} is not connected to any server"))
    }
}

/// The server whose connection most recently received data, from the output of `ss`.
fn last_heard(sockets: &str, servers: &[IpAddr]) -> Option<usize> {
    let heard = |line: &str| {
        // `0 0 198.18.1.13:4711 198.18.1.10:2379 cubic … lastrcv:12 …`; Java has `[::ffff:198.18.1.10]:2379`.
        let peer: SocketAddr = line.split_whitespace().nth(3)?.parse().ok()?;
        let server = servers.iter().position(|server| *server == peer.ip().to_canonical())?;
        let ago = line.split_whitespace().find_map(|word| word.strip_prefix("lastrcv:"));
        Some((ago?.parse::<u64>().ok()?, server))
    };
    sockets.lines().filter_map(heard).min().map(|(_, server)| server)
}

/// Starts one server per host and waits until they serve. Also returns the members that campaign.
async fn start(
    settings: &Arc<Settings>,
    hosts: &[Arc<Host>],
    election: &ElectionName,
) -> Result<(Box<dyn Service>, Vec<Worker>)> {
    let (tuning, ttl, mut members) = (settings.tuning, settings.ttl, Vec::new());
    let service: Box<dyn Service> = match settings.backend {
        Backend::Etcd => {
            Box::new(EtcdService::over(Etcd::start(tuning.etcd().on(hosts.to_vec())).await?, ttl))
        }
        Backend::Zk => Box::new(ZkService::over(Zk::start(tuning.zk().on(hosts.to_vec())).await?, ttl)),
        Backend::Raft | Backend::Paxos => {
            hosts.iter().try_for_each(|host| host.unshare_memory())?;
            let options = if settings.backend == Backend::Paxos {
                RaftOptions::paxos(&settings.programs.paxos_node)
            } else {
                RaftOptions::new(&settings.programs.raft_node)
            };
            let options = if settings.default_group {
                options.profile("default")
            } else if settings.backend == Backend::Paxos {
                options.parameter("heartbeat", tuning.paxos_heartbeat())
            } else {
                let options = options.profile(tuning.raft_profile()).disk(DISK_MIB);
                // Take snapshots often: each is a new file, so a member notices a full disk within seconds.
                options.parameter("snapshot_every", "20").parameter("keep_entries", "10")
            };
            let mut options = options.on(hosts.to_vec()).secure();
            if settings.members {
                let (all, election) = (Arc::clone(settings), election.to_string());
                options = options.parameter("ttl", &format!("{}ms", ttl.as_millis()));
                options = options.embedded_in(&settings.programs.worker, move |i, url| {
                    worker::arguments(&all, &format!("member-{i}"), Mode::Lead, url, &election)
                });
            }
            let group = RaftCluster::start(options).await?;
            let embedded = hosts.iter().enumerate().filter(|_| settings.members);
            members.extend(embedded.map(|(i, host)| {
                Worker::fixed(format!("member-{i}"), host.clone(), group.node(i).clone(), settings)
            }));
            Box::new(RaftService::over(group, ttl).await?)
        }
        Backend::Postgres => {
            let servers = Postgres::start_with(PostgresOptions::default().on(hosts.to_vec())).await?;
            Box::new(PostgresService::over(servers, ttl))
        }
        Backend::Kubernetes => {
            let options = KubernetesOptions::new().etcd(tuning.etcd()).on(hosts.to_vec());
            Box::new(KubernetesService::over(Kubernetes::start(options).await?, ttl).await?)
        }
        #[cfg(feature = "redis")]
        Backend::Redis => {
            use crate::redis::{Redis, RedisOptions, RedisService};
            let server = Redis::start(RedisOptions::new().persistent().on(hosts[0].clone())).await?;
            server.open(ROOT, ttl).await?;
            Box::new(RedisService::over(server, ttl))
        }
        #[cfg(feature = "s3")]
        Backend::S3 => {
            use crate::minio::{Minio, MinioService};
            Box::new(MinioService::over(Minio::start_on(hosts[0].clone()).await?, ttl))
        }
        other => bail!("there is no cluster of {other}"),
    };
    service.ready().await?;
    Ok((service, members))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_freshest_connection_to_a_server_counts() {
        let sockets = "0 0 198.18.1.13:4711 198.18.1.10:2379 cubic wscale:7,7 lastsnd:3 lastrcv:900 lastack:900\n\
                       0 0 198.18.1.13:4712 [::ffff:198.18.1.11]:2379 cubic wscale:7,7 lastsnd:300 lastrcv:12 lastack:12\n\
                       0 0 198.18.1.13:4713 198.18.1.99:2379 cubic wscale:7,7 lastsnd:300 lastrcv:1 lastack:12\n";
        let servers = ["198.18.1.10".parse().unwrap(), "198.18.1.11".parse().unwrap()];
        assert_eq!(last_heard(sockets, &servers), Some(1));
        assert_eq!(last_heard("", &servers), None);
    }
}
