//! [`Environment`]: the running servers of a benchmark, and access to their coordinators and baseline.

#[cfg(feature = "kubernetes")]
mod api_servers;
mod external;
mod latency;
mod raft_group;
mod setting;

use std::{
    path::{Path, PathBuf},
    process::Command,
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use anyhow::{Context, Result, bail};
use election::{Coordinator, memory};
#[cfg(feature = "redis")]
use testkit::redis::{Redis, RedisOptions};
use testkit::{
    Backend, READY_WITHIN,
    etcd::Etcd,
    postgres::{Postgres, PostgresOptions},
    until,
    zk::Zk,
};
#[cfg(feature = "s3")]
use testkit::{minio::Minio, store::Cells};
use tokio::sync::OnceCell;

use crate::{baseline::Raw, driver_process::Driver};
use external::External;
pub(crate) use external::backend_of;
use latency::Latency;
use raft_group::Group;
#[cfg(feature = "footprint")]
pub(crate) use setting::is_built;
pub use setting::{Setting, settings};

/// Returns the `n`-th of a sequence of fractions that are spread evenly over 0..1, even if only a few are
/// used: the multiples of the golden ratio, modulo 1. They serve to spread faults over a timer's period.
pub(crate) fn phase(n: u32) -> f64 {
    (f64::from(n) * 0.618_033_988_75).fract()
}

/// The number of concurrent campaigns: enough to share commits, not enough to overload a server.
pub const CONCURRENCY: usize = 256;

/// The running servers of one [`Setting`]. Dropping the environment stops the servers that it started.
pub struct Environment {
    setting: Setting,
    driver: PathBuf,
    /// The address of the consensus leader or primary. All clients connect to this server, including the
    /// baseline's. A follower has to forward writes, so a random choice of server would add noise.
    leader: String,
    endpoints: Vec<String>,
    /// The number of delays that [`shift_poll_phase`](Self::shift_poll_phase) has inserted so far.
    shifts: AtomicU32,
    // Fields drop in order: the coordinator before the servers.
    local: OnceCell<Coordinator>,
    servers: Running,
    _latency: Latency,
}

enum Running {
    External(External),
    Memory(memory::Service),
    Etcd(Etcd),
    Zk(Zk),
    Postgres(Postgres),
    /// A Raft or Paxos group.
    Raft(Group),
    #[cfg(feature = "kubernetes")]
    Kubernetes(Box<api_servers::ApiServers>),
    #[cfg(feature = "redis")]
    Redis(Redis),
    #[cfg(feature = "s3")]
    S3(Minio),
}

impl Environment {
    /// Starts the servers and waits until they are ready.
    ///
    /// # Errors
    /// If the servers cannot be started.
    pub async fn start(setting: Setting, driver: &Path) -> Result<Self> {
        let (mut latency, tuning) = (Latency::new(setting.delayed), setting.server_tuning());
        // Each arm returns the index of the consensus leader or primary, the client addresses, and the
        // servers.
        let (leader, endpoints, servers) = match setting.backend {
            Backend::Memory => (0, Vec::new(), Running::Memory(memory::Service::default())),
            Backend::Etcd => {
                let etcd = Etcd::start(latency.etcd(tuning.etcd(), setting.servers).await?).await?;
                (etcd.leader().await?, latency.advertise(etcd.endpoints()).await?, Running::Etcd(etcd))
            }
            Backend::Zk => {
                let zk = Zk::start(latency.zk(tuning.zk(), setting.servers).await?).await?;
                (zk.leader().await?, latency.advertise(zk.endpoints()).await?, Running::Zk(zk))
            }
            Backend::Raft | Backend::Paxos => {
                let group = Group::new(setting, &mut latency).await?;
                if setting.dedicated {
                    for i in 0..setting.servers {
                        group.start_member(driver, i).await?;
                    }
                    group.leader().await?;
                }
                (0, group.endpoints.clone(), Running::Raft(group))
            }
            Backend::Postgres => {
                let options = PostgresOptions::default().nodes(setting.servers);
                let options = options.setting("fsync = on").setting("max_connections = 500");
                let postgres = Postgres::start_with(options).await?;
                (postgres.primary(), postgres.endpoints(), Running::Postgres(postgres))
            }
            #[cfg(feature = "kubernetes")]
            Backend::Kubernetes => {
                let api = api_servers::ApiServers::start(setting).await?;
                (api.leader, api.servers.endpoints(), Running::Kubernetes(Box::new(api)))
            }
            #[cfg(feature = "redis")]
            Backend::Redis => {
                let (redis, config) =
                    (Redis::start(RedisOptions::new()).await?, election::redis::Config::default());
                redis.open(&config.root, config.max_ttl).await?;
                (0, redis.endpoints(), Running::Redis(redis))
            }
            #[cfg(feature = "s3")]
            Backend::S3 => Minio::start().await.map(|minio| (0, minio.endpoints(), Running::S3(minio)))?,
            #[cfg(not(all(feature = "kubernetes", feature = "redis", feature = "s3")))]
            backend => bail!("the feature `{backend}` is disabled"),
        };
        let leader = endpoints.get(leader).cloned().unwrap_or_default();
        Ok(Self { leader, endpoints, _latency: latency, ..Self::new(setting, driver, servers) })
    }

    /// Connects to a cluster that the user runs. [Close](Self::close) the environment afterwards.
    ///
    /// # Errors
    /// If the URL is invalid or unsuitable, or a test campaign on the cluster fails.
    pub async fn external(url: &str, driver: &Path) -> Result<Self> {
        let cluster = External::connect(url).await.context("cannot measure the cluster at the given URL")?;
        let fixed_ttl = Some(cluster.lock.timing().ttl);
        let setting = Setting { dedicated: true, fixed_ttl, ..Setting::new(cluster.backend, 0) };
        Ok(Self::new(setting, driver, Running::External(cluster)))
    }

    fn new(setting: Setting, driver: &Path, servers: Running) -> Self {
        Self {
            setting,
            driver: driver.to_owned(),
            leader: String::new(),
            endpoints: Vec::new(),
            shifts: AtomicU32::new(0),
            local: OnceCell::new(),
            servers,
            _latency: Latency::new(false),
        }
    }

    /// Stops local servers, or cleans up in an external cluster.
    ///
    /// # Errors
    /// If the external cluster does not respond.
    pub async fn close(self) -> Result<()> {
        if let Running::External(cluster) = self.servers { cluster.close().await } else { Ok(()) }
    }

    /// If this process embeds a Raft member, makes that member the Raft leader again.
    ///
    /// # Errors
    /// If the servers do not respond.
    pub(crate) async fn restore_raft_leader(&self) -> Result<()> {
        match &self.servers {
            Running::Raft(group) if self.setting.is_embedded() && self.local.initialized() => {
                group.lead_from_here(&self.driver).await
            }
            _ => Ok(()),
        }
    }

    /// Returns the setting that the servers run with.
    pub fn setting(&self) -> Setting {
        self.setting
    }

    /// Returns the path of the `driver` binary.
    pub fn driver(&self) -> &Path {
        &self.driver
    }

    /// Returns the session TTL. See [`Setting::ttl`].
    pub fn ttl(&self) -> Duration {
        self.setting.ttl()
    }

    /// Sleeps for a different fraction of the poll interval on each call, if the backend
    /// [polls](Setting::polls). Otherwise every sample would start at the same phase of that interval.
    pub async fn shift_poll_phase(&self) {
        if self.setting.polls() {
            let phase = phase(self.shifts.fetch_add(1, Ordering::Relaxed));
            tokio::time::sleep((self.ttl() / 10).mul_f64(phase)).await;
        }
    }

    /// Returns this process's shared coordinator, which is a group member if the setting is embedded, and
    /// otherwise a client. The first call connects, and starts the group if it is embedded.
    ///
    /// # Errors
    /// If connecting fails.
    pub async fn local(&self) -> Result<Coordinator> {
        let connect = || async {
            match &self.servers {
                Running::Raft(group) if self.setting.is_embedded() => group.embed(&self.driver).await,
                Running::External(cluster) => Ok(cluster.coordinator.clone()),
                _ => self.remote().await,
            }
        };
        self.local.get_or_try_init(connect).await.cloned()
    }

    /// Waits until the servers have elected their own leader, and returns its zero-based index.
    ///
    /// # Errors
    /// If no leader is elected, or the backend is not a local etcd, ZooKeeper, Raft or Paxos.
    pub async fn consensus_leader(&self) -> Result<usize> {
        match &self.servers {
            Running::Etcd(etcd) => etcd.leader().await,
            Running::Zk(zk) => zk.leader().await,
            Running::Raft(group) => group.leader().await,
            _ => bail!("cannot look up the consensus leader of {}", self.setting.backend),
        }
    }

    /// Kills server `i` (SIGKILL), awaits `outage`, and restarts the server.
    pub(crate) async fn without_server<T>(
        &self,
        i: usize,
        outage: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let servers: &testkit::ProbedServers = match &self.servers {
            Running::Etcd(etcd) => etcd,
            Running::Zk(zk) => zk,
            Running::Raft(group) => {
                group.take_member(i).await?.kill()?;
                let output = outage.await;
                return group.start_member(&self.driver, i).await.and(output);
            }
            _ => bail!("the benchmark does not support killing a server of {}", self.setting.backend),
        };
        servers.kill(i)?;
        let output = outage.await;
        servers.restart(i).await.and(output)
    }

    /// Connects a new coordinator with its own connection and session, as another process would.
    ///
    /// # Errors
    /// If connecting fails.
    pub async fn remote(&self) -> Result<Coordinator> {
        match &self.servers {
            Running::Memory(service) => Ok(service.connect()),
            _ => Ok(election::connect(&self.url()?).await?),
        }
    }

    /// Returns the URL of a [remote](Self::remote) coordinator. For local servers, it always has a query
    /// string.
    ///
    /// # Errors
    /// For the in-memory backend, which has no URL.
    pub fn url(&self) -> Result<String> {
        let (server, ttl) = (&self.leader, self.ttl().as_millis());
        let url = match &self.servers {
            Running::Memory(_) => bail!("the in-memory backend has no URL"),
            Running::External(cluster) => cluster.url.clone(),
            Running::Etcd(_) => format!("etcd://{server}?ttl={ttl}ms"),
            Running::Zk(_) => {
                format!("zk://{server}?ttl={ttl}ms&accept_data_loss={}", testkit::zk::may_be_refused())
            }
            Running::Postgres(_) => format!("postgres://postgres@{server}/postgres?ttl={ttl}ms&create=yes"),
            #[cfg(feature = "kubernetes")]
            Running::Kubernetes(kubernetes) => format!("{}&ttl={ttl}ms", kubernetes.access.at(server).url()?),
            #[cfg(feature = "redis")]
            Running::Redis(_) => format!("redis://{server}?ttl={ttl}ms"),
            #[cfg(feature = "s3")]
            Running::S3(minio) => minio.url(server, "bench", self.ttl()),
            Running::Raft(group) => group.url(),
        };
        Ok(url)
    }

    /// Returns the URL of member `i` of a Raft or Paxos group, or `None` on other backends.
    pub fn member_url(&self, i: usize) -> Option<String> {
        match &self.servers {
            Running::Raft(group) => Some(group.member_url(i)),
            _ => None,
        }
    }

    /// Returns the credentials and the Kubernetes namespace that another library should use.
    #[cfg(feature = "kubernetes")]
    pub(crate) fn kubernetes(&self) -> Result<&testkit::kubernetes::Access> {
        match &self.servers {
            Running::Kubernetes(kubernetes) => Ok(&kubernetes.access),
            _ => bail!("{} is not on Kubernetes", self.setting.backend),
        }
    }

    /// Returns what another library connects to: a URL, a kubeconfig's path, or the servers' addresses.
    pub(crate) fn library_address(&self) -> String {
        match &self.servers {
            Running::Postgres(postgres) => postgres.url(),
            #[cfg(feature = "kubernetes")]
            Running::Kubernetes(kubernetes) => kubernetes.kubeconfig().display().to_string(),
            #[cfg(feature = "redis")]
            Running::Redis(_) => format!("redis://{}", self.leader),
            _ => self.endpoints.join(","),
        }
    }

    /// Returns the address of the consensus leader or primary, as of the servers' start.
    pub(crate) fn leader_address(&self) -> &str {
        &self.leader
    }

    /// Connects the baseline to the same servers.
    ///
    /// # Errors
    /// If connecting fails, or the backend is not a local etcd, ZooKeeper or Raft.
    pub async fn raw(&self) -> Result<Box<dyn Raw>> {
        match &self.servers {
            #[cfg(feature = "etcd")]
            Running::Etcd(_) => Ok(Box::new(crate::baseline::etcd::RawEtcd::connect(&self.leader).await?)),
            #[cfg(feature = "zk")]
            Running::Zk(_) => Ok(Box::new(crate::baseline::zk::RawZk::connect(&self.leader).await?)),
            Running::Raft(group) => Ok(Box::new(group.raw()?)),
            _ => bail!("{} has no baseline", self.setting.backend),
        }
    }

    /// Returns the servers' process ids. Fails unless the backend is a local etcd, ZooKeeper, Raft or Paxos.
    pub(crate) async fn server_pids(&self) -> Result<Vec<u32>> {
        Ok(match &self.servers {
            Running::Etcd(etcd) => (0..etcd.nodes()).filter_map(|i| etcd.node(i).id()).collect(),
            Running::Zk(zk) => (0..zk.nodes()).filter_map(|i| zk.node(i).id()).collect(),
            Running::Raft(group) => group.pids().await,
            _ => bail!("cannot look up the server processes of {}", self.setting.backend),
        })
    }

    /// Returns the name and version of the servers' software, as in `etcd 3.4.23`.
    ///
    /// # Errors
    /// If a server does not report its version.
    pub async fn software(&self) -> Result<String> {
        Ok(match &self.servers {
            Running::Memory(_) => "memory of the process".to_owned(),
            Running::External(_) => format!("your cluster with a TTL of {:?}", self.ttl()),
            Running::Etcd(etcd) => {
                let metrics = etcd.metrics(0).await?;
                let version = version(&metrics, "server_version=\"", '"');
                format!("etcd {}", version.context("etcd's metrics have no version")?)
            }
            Running::Zk(zk) => {
                // A server reports no version until it has joined its ensemble.
                let told = || async {
                    let answer = zk.four_letter_word(0, "srvr").await?;
                    Ok(version(&answer, "version: ", '-').map(str::to_owned))
                };
                format!("ZooKeeper {}", until("ZooKeeper's version", READY_WITHIN, told).await?)
            }
            Running::Postgres(postgres) => {
                format!("PostgreSQL {}", postgres.sql(0, "SELECT split_part(version(), ' ', 2)").await?)
            }
            #[cfg(feature = "kubernetes")]
            Running::Kubernetes(api) => format!("Kubernetes {}", api.servers.version(0).await?),
            #[cfg(feature = "redis")]
            Running::Redis(redis) => format!("Redis {}", redis.info("redis_version").await?),
            #[cfg(feature = "s3")]
            Running::S3(minio) => {
                // MinIO logs its version in the startup banner.
                let log = std::fs::read_to_string(minio.folder().join("log"))?;
                format!("MinIO {}", version(&log, "Version: ", ' ').unwrap_or("of an unknown version"))
            }
            Running::Raft(_) => {
                let engine = if self.setting.backend == Backend::Paxos { "Paxos" } else { "Raft" };
                format!("embedded {engine} {}", env!("CARGO_PKG_VERSION"))
            }
        })
    }

    /// Starts a `driver` as the `i`-th candidate of `election`. In an embedded setting, the candidate is
    /// member `i`.
    pub(crate) fn start_candidate(&self, i: usize, election: &str, lock_dir: &str) -> Result<Driver> {
        let is_client =
            matches!(self.servers, Running::Raft(_) | Running::External(_)) && !self.setting.is_embedded();
        let mut command = if is_client {
            self.client("candidate", election)?
        } else {
            let mut command = Command::new(&self.driver);
            command.args(self.driver_args("candidate", i, election));
            command
        };
        command.env(testkit::process::LOCK_DIR, lock_dir);
        Driver::run(command)
    }

    /// Returns the command of a `driver` that connects to [the URL](Self::url).
    pub(crate) fn client(&self, verb: &str, election: &str) -> Result<Command> {
        let mut command = Command::new(&self.driver);
        command.args([self.setting.backend.name(), verb, "--election", election]);
        // The URL may contain a password, and other users can read a process's arguments.
        command.env("DRIVER_URL", self.url()?);
        Ok(command)
    }

    /// Returns the arguments for the `i`-th `driver` on these servers. On Raft and Paxos, it is member `i`.
    pub fn driver_args(&self, verb: &str, i: usize, election: &str) -> Vec<String> {
        let (ttl, id) = (self.ttl().as_millis().to_string(), i.to_string());
        let args = [self.setting.backend.name(), verb, "--election", election, "--id", &id];
        let mut args: Vec<String> = args.map(str::to_owned).into();
        args.extend(self.setting.driver_args());
        // Without `--url`, the driver would choose a tuned timing profile. Pass the URL to keep the defaults.
        if self.setting.tuning.is_none()
            && let Some(url) = self.member_url(i)
        {
            args.extend(["--url".into(), url]);
            return args;
        }
        args.extend(["--ttl-ms".into(), ttl]);
        match &self.servers {
            Running::Memory(_) => {}
            #[cfg(feature = "kubernetes")]
            Running::Kubernetes(kubernetes) => {
                let kubeconfig = kubernetes.kubeconfig().display().to_string();
                args.extend([
                    "--endpoints".into(),
                    self.endpoints.join(","),
                    "--kubeconfig".into(),
                    kubeconfig,
                ]);
            }
            Running::Raft(group) => args.extend(group.member_args(i)),
            _ => args.extend(["--endpoints".into(), self.endpoints.join(",")]),
        }
        args
    }
}

/// Returns the part of `text` between `before` and `after`.
fn version<'a>(text: &'a str, before: &str, after: char) -> Option<&'a str> {
    let (_, rest) = text.split_once(before)?;
    rest.split_once(after).map(|(version, _)| version)
}
