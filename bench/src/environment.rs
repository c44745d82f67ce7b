//! [`Environment`]: the running servers of a bench, with coordinators, counters and the baseline for them.

#[cfg(feature = "kubernetes")]
mod api_servers;
mod counters;
mod raft_group;
mod setting;

use std::{
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, Result, bail};
use election::{Coordinator, memory};
use serde::Serialize;
#[cfg(feature = "redis")]
use testkit::redis::{Redis, RedisOptions};
use testkit::{
    Backend, READY_WITHIN,
    etcd::Etcd,
    net::NetworkFault,
    postgres::{Postgres, PostgresOptions},
    process::children,
    proxy::Proxy,
    until,
    zk::Zk,
};
#[cfg(feature = "s3")]
use testkit::{minio::Minio, store::Cells};
use tokio::sync::{Mutex, OnceCell};

use crate::{
    baseline::{self, Create, Raw},
    driver_process::Driver,
    takeover::GOLDEN,
};
pub use counters::Counters;
use raft_group::Group;
pub use setting::{Setting, is_available, settings};

/// The number of concurrent campaigns: enough to share commits, not enough to overload a server.
pub const CONCURRENCY: usize = 256;

/// The running servers of one [`Setting`], ended when dropped.
pub struct Environment {
    setting: Setting,
    driver: PathBuf,
    ttl: Duration,
    /// The address of the servers' leader or primary. All clients, including the baseline's, connect to it: a follower
    /// forwards writes, so a random choice of server would add noise.
    leader: String,
    /// The accumulated cost of reading the counters.
    readings: Mutex<Counters>,
    /// The calls of [`shift_poll_phase`](Self::shift_poll_phase).
    shifts: AtomicU32,
    // Fields drop in order: the coordinator before the servers.
    local: OnceCell<Arc<dyn Coordinator>>,
    servers: Running,
}

enum Running {
    Memory(memory::Service),
    Etcd(Etcd),
    Zk(Zk),
    Postgres(Postgres),
    /// Also a Paxos group.
    Raft(Group),
    #[cfg(feature = "kubernetes")]
    Kubernetes(Box<api_servers::ApiServers>),
    #[cfg(feature = "redis")]
    Redis(Redis),
    #[cfg(feature = "s3")]
    S3(Minio),
}

impl Environment {
    /// Starts the servers and waits until they serve.
    ///
    /// # Errors
    /// When they cannot be started.
    pub async fn start(setting: Setting, driver: &Path) -> Result<Self> {
        let servers = match setting.backend {
            Backend::Memory => Running::Memory(memory::Service::default()),
            Backend::Etcd => {
                Running::Etcd(Etcd::start(setting.server_tuning().etcd().nodes(setting.servers)).await?)
            }
            Backend::Zk => Running::Zk(Zk::start(setting.server_tuning().zk().nodes(setting.servers)).await?),
            Backend::Postgres => {
                let options = PostgresOptions::default().nodes(setting.servers);
                let options = options.setting("fsync = on").setting("max_connections = 500");
                Running::Postgres(counters::start_postgres(options).await?)
            }
            #[cfg(feature = "kubernetes")]
            Backend::Kubernetes => {
                Running::Kubernetes(Box::new(api_servers::ApiServers::start(setting).await?))
            }
            #[cfg(not(feature = "kubernetes"))]
            Backend::Kubernetes => bail!("the feature \"kubernetes\" is off"),
            #[cfg(feature = "redis")]
            Backend::Redis => {
                let (redis, config) =
                    (Redis::start(RedisOptions::new()).await?, election::redis::Config::default());
                redis.open(&config.root, config.max_ttl).await?;
                Running::Redis(redis)
            }
            #[cfg(not(feature = "redis"))]
            Backend::Redis => bail!("the feature \"redis\" is off"),
            #[cfg(feature = "s3")]
            Backend::S3 => Running::S3(Minio::start().await?),
            #[cfg(not(feature = "s3"))]
            Backend::S3 => bail!("the feature \"s3\" is off"),
            Backend::Raft | Backend::Paxos => Running::Raft(Group::new(setting)?),
        };
        let leader = match &servers {
            Running::Etcd(etcd) => etcd.endpoints().swap_remove(etcd.leader().await?),
            Running::Zk(zk) => zk.endpoints().swap_remove(zk.leader().await?),
            Running::Postgres(postgres) => postgres.endpoints().swap_remove(postgres.primary()),
            #[cfg(feature = "kubernetes")]
            Running::Kubernetes(kubernetes) => kubernetes.leader.clone(),
            #[cfg(feature = "redis")]
            Running::Redis(redis) => redis.authority(),
            #[cfg(feature = "s3")]
            Running::S3(minio) => minio.authority(),
            Running::Memory(_) | Running::Raft(_) => String::new(),
        };
        Ok(Self {
            setting,
            driver: driver.to_owned(),
            ttl: setting.ttl(),
            leader,
            readings: Mutex::new(Counters::default().or_zero()),
            shifts: AtomicU32::new(0),
            local: OnceCell::new(),
            servers,
        })
    }

    /// Warms up ZooKeeper's JIT compiler. The other servers need no warm-up.
    pub(crate) async fn warm_up(&self) -> Result<()> {
        if self.setting.backend == Backend::Zk {
            let mut raw = self.raw().await?;
            raw.rounds(Create::Plain, 64, 100).await?;
            raw.rounds(Create::Asking, 64, 100).await?;
            raw.pushes(1500, Duration::ZERO).await?;
        }
        Ok(())
    }

    /// The setting that the servers run with.
    #[must_use]
    pub fn setting(&self) -> Setting {
        self.setting
    }

    /// The `driver` program.
    #[must_use]
    pub fn driver(&self) -> &Path {
        &self.driver
    }

    /// The session's TTL: see [`Setting::ttl`].
    #[must_use]
    pub fn ttl(&self) -> Duration {
        self.ttl
    }

    /// Uses a TTL long enough for a busy machine, for tests that do not wait for session expiry.
    #[must_use]
    pub fn with_long_ttl(self) -> Self {
        // Five seconds are the longest that Paxos allows.
        let seconds = if self.setting.backend == Backend::Paxos { 5 } else { 10 };
        self.with_ttl(Duration::from_secs(seconds))
    }

    /// Uses that TTL.
    #[must_use]
    pub fn with_ttl(self, ttl: Duration) -> Self {
        Self { ttl, ..self }
    }

    /// If candidates [poll](Setting::polls), waits for another part of the poll interval each time. Otherwise every sample
    /// would start at the same phase.
    pub async fn shift_poll_phase(&self) {
        if self.setting.polls() {
            let phase = (f64::from(self.shifts.fetch_add(1, Ordering::Relaxed)) * GOLDEN).fract();
            tokio::time::sleep((self.ttl / 10).mul_f64(phase)).await;
        }
    }

    /// The coordinator of this process: for Raft, an embedded member.
    ///
    /// # Errors
    /// When it cannot connect.
    pub async fn local(&self) -> Result<Arc<dyn Coordinator>> {
        let connect = || async {
            match &self.servers {
                Running::Raft(group) => {
                    group.embed(&self.driver, self.ttl, |i| self.candidate(i, "members")).await
                }
                _ => self.remote().await,
            }
        };
        self.local.get_or_try_init(connect).await.cloned()
    }

    /// Moves Raft leadership back to this process if it was lost. Call it between samples.
    ///
    /// # Errors
    /// When the group has no leader.
    pub async fn reclaim_raft_leadership(&self) -> Result<()> {
        match &self.servers {
            Running::Raft(group) if self.local.initialized() => {
                group.lead_from_here(&self.driver, self.ttl, |i| self.candidate(i, "members")).await
            }
            _ => Ok(()),
        }
    }

    /// The index of an embedded group's Raft leader, from 0; `None` on other backends.
    ///
    /// # Errors
    /// When the group has no leader.
    pub async fn raft_leader(&self) -> Result<Option<usize>> {
        match &self.servers {
            Running::Raft(group) => group.leader(self.ttl).await.map(Some),
            _ => Ok(None),
        }
    }

    /// One more coordinator, with a connection and a session of its own, as another process would have.
    ///
    /// # Errors
    /// When it cannot connect.
    pub async fn remote(&self) -> Result<Arc<dyn Coordinator>> {
        self.connect(&self.leader).await
    }

    /// A coordinator behind a link that can be cut. Embedded Raft and the in-memory backend have no such link.
    ///
    /// # Errors
    /// When it cannot connect.
    pub async fn link(&self) -> Result<Link> {
        match &self.servers {
            Running::Memory(_) | Running::Raft(_) => {
                Ok(Link { coordinator: self.local().await?, proxy: None })
            }
            _ => {
                let proxy = Proxy::to(&self.leader).await?;
                Ok(Link { coordinator: self.connect(&proxy.endpoint()).await?, proxy: Some(proxy) })
            }
        }
    }

    async fn connect(&self, server: &str) -> Result<Arc<dyn Coordinator>> {
        match &self.servers {
            Running::Memory(service) => Ok(service.connect()),
            _ => Ok(election::connect(&self.url_at(server)?).await?),
        }
    }

    /// The URL of a [remote](Self::remote) coordinator. It has a query.
    ///
    /// # Errors
    /// On memory, which has none.
    pub fn url(&self) -> Result<String> {
        self.url_at(&self.leader)
    }

    fn url_at(&self, server: &str) -> Result<String> {
        let ttl = self.ttl().as_millis();
        let url = match &self.servers {
            Running::Memory(_) => bail!("memory has no URL"),
            Running::Etcd(_) => format!("etcd://{server}?ttl={ttl}ms"),
            Running::Zk(_) => format!("zk://{server}?ttl={ttl}ms"),
            Running::Postgres(_) => format!("postgres://postgres@{server}/postgres?ttl={ttl}ms&create=yes"),
            #[cfg(feature = "kubernetes")]
            Running::Kubernetes(kubernetes) => format!("{}&ttl={ttl}ms", kubernetes.access.at(server).url()?),
            #[cfg(feature = "redis")]
            Running::Redis(_) => format!("redis://{server}?ttl={ttl}ms"),
            #[cfg(feature = "s3")]
            Running::S3(minio) => minio.url(server, "bench", self.ttl),
            Running::Raft(group) => group.url(self.ttl),
        };
        Ok(url)
    }

    /// The URL of member `i` of an embedded group; `None` on other backends.
    #[must_use]
    pub fn member_url(&self, i: usize) -> Option<String> {
        match &self.servers {
            Running::Raft(group) => Some(group.member_url(i, self.ttl)),
            _ => None,
        }
    }

    /// The namespace on the API servers, for a competitor.
    #[cfg(feature = "kubernetes")]
    pub(crate) fn kubernetes(&self) -> Result<&testkit::kubernetes::Access> {
        match &self.servers {
            Running::Kubernetes(kubernetes) => Ok(&kubernetes.access),
            _ => bail!("{} is not on Kubernetes", self.setting),
        }
    }

    /// What a [`RustPeer`](testkit::peers::RustPeer) connects to: a URL, or the path of a kubeconfig.
    pub(crate) fn peer_address(&self) -> Result<String> {
        match &self.servers {
            Running::Postgres(postgres) => Ok(postgres.url()),
            #[cfg(feature = "kubernetes")]
            Running::Kubernetes(kubernetes) => Ok(kubernetes.kubeconfig().display().to_string()),
            #[cfg(feature = "redis")]
            Running::Redis(_) => Ok(format!("redis://{}", self.leader)),
            _ => bail!("no other Rust library is measured on {}", self.setting),
        }
    }

    /// The baseline on the same servers.
    ///
    /// # Errors
    /// When it cannot connect; always on memory and S3, which have none.
    pub async fn raw(&self) -> Result<Box<dyn Raw>> {
        match &self.servers {
            Running::Memory(_) => bail!("memory has no baseline"),
            Running::Etcd(_) => baseline::etcd(&self.leader).await,
            Running::Zk(_) => baseline::zk(&self.leader).await,
            Running::Postgres(postgres) => baseline::postgres(&postgres.url()).await,
            #[cfg(feature = "kubernetes")]
            Running::Kubernetes(kubernetes) => {
                Ok(Box::new(baseline::RawKubernetes::new(kubernetes.access.client()?)))
            }
            #[cfg(feature = "redis")]
            Running::Redis(_) => Ok(Box::new(baseline::RawRedis::connect(&self.leader).await?)),
            #[cfg(feature = "s3")]
            Running::S3(_) => bail!("S3 has no baseline"),
            Running::Raft(group) => Ok(Box::new(group.raw()?)),
        }
    }

    /// The servers' counters so far, minus the cost of reading them.
    ///
    /// # Errors
    /// If a server does not respond.
    pub async fn counters(&self) -> Result<Counters> {
        let pids: Vec<u32> = match &self.servers {
            Running::Memory(_) => Vec::new(),
            Running::Etcd(etcd) => (0..etcd.nodes()).filter_map(|i| etcd.node(i).id()).collect(),
            Running::Zk(zk) => (0..zk.nodes()).filter_map(|i| zk.node(i).id()).collect(),
            Running::Postgres(postgres) => {
                let servers = (0..postgres.nodes()).filter_map(|i| postgres.node(i).id());
                servers.flat_map(|server| children(server).into_iter().chain([server])).collect()
            }
            #[cfg(feature = "kubernetes")]
            Running::Kubernetes(kubernetes) => kubernetes.pids(),
            #[cfg(feature = "redis")]
            Running::Redis(redis) => Vec::from_iter(redis.node(0).id()),
            #[cfg(feature = "s3")]
            Running::S3(minio) => Vec::from_iter(minio.node(0).id()),
            Running::Raft(group) => group.pids().await,
        };
        let mut readings = self.readings.lock().await;
        let (begun, mut packets) = (Counters::of_processes(&pids), 0.0);
        let counted = match &self.servers {
            Running::Etcd(etcd) => counters::of_etcd(etcd).await?,
            Running::Zk(zk) => {
                // Each server counts the `mntr` request as one packet.
                packets = zk.nodes() as f64;
                counters::of_zk(zk).await?
            }
            #[cfg(feature = "kubernetes")]
            Running::Kubernetes(kubernetes) => kubernetes.counters().await?,
            #[cfg(feature = "redis")]
            Running::Redis(redis) => (Some(counters::requests_of_redis(redis).await?), None),
            #[cfg(feature = "s3")]
            Running::S3(_) => (None, None),
            Running::Postgres(postgres) => (Some(counters::requests_of_postgres(postgres).await?), None),
            Running::Raft(group) if self.local.initialized() => {
                (Some(group.progress(self.ttl).await?.1 as f64), Some(group.flushes().await? as f64))
            }
            Running::Memory(_) | Running::Raft(_) => (None, None),
        };
        let now = Counters { requests: counted.0, fsyncs: counted.1, ..begun } - *readings;
        let spent = Counters::of_processes(&pids) - begun;
        *readings = *readings + Counters { requests: Some(packets), ..spent.or_zero() };
        Ok(now)
    }

    /// The servers' version and settings.
    ///
    /// # Errors
    /// If a server does not report its version.
    pub async fn describe(&self) -> Result<Servers> {
        let software = match &self.servers {
            Running::Memory(_) => "memory of the process".to_owned(),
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
            Running::Kubernetes(kubernetes) => format!("Kubernetes {}", kubernetes.servers.version(0).await?),
            #[cfg(feature = "redis")]
            Running::Redis(redis) => format!("Redis {}", redis.info("redis_version").await?),
            #[cfg(feature = "s3")]
            Running::S3(minio) => {
                // Its startup banner has the version.
                let log = std::fs::read_to_string(minio.folder().join("log"))?;
                format!("MinIO {}", version(&log, "Version: ", ' ').unwrap_or("of an unknown version"))
            }
            Running::Raft(_) => {
                let engine = if self.setting.backend == Backend::Paxos { "Paxos" } else { "Raft" };
                format!("embedded {engine} {}", env!("CARGO_PKG_VERSION"))
            }
        };
        let flags = self.flags().await?;
        Ok(Servers { software, count: self.setting.servers, flags, ttl_ms: self.ttl.as_millis().try_into()? })
    }

    /// The servers' settings that bear on the figures.
    async fn flags(&self) -> Result<String> {
        Ok(match &self.servers {
            Running::Memory(_) => String::new(),
            Running::Etcd(_) => self.setting.server_tuning().etcd().describe(),
            Running::Zk(_) => self.setting.server_tuning().zk().describe(),
            Running::Postgres(postgres) => {
                let query = "SELECT string_agg(name || '=' || current_setting(name), ' ' ORDER BY name) \
                    FROM pg_settings \
                    WHERE name IN ('fsync', 'max_connections', 'shared_buffers', 'synchronous_standby_names')";
                postgres.sql(postgres.primary(), query).await?
            }
            #[cfg(feature = "kubernetes")]
            Running::Kubernetes(kubernetes) => kubernetes.flags.clone(),
            #[cfg(feature = "redis")]
            Running::Redis(_) => "no persistence".to_owned(),
            #[cfg(feature = "s3")]
            Running::S3(_) => "one drive, no TLS".to_owned(),
            Running::Raft(group) => {
                let disk = if self.setting.diskless { ", data in memory (tmpfs)" } else { "" };
                format!("{}, mutual TLS{disk}", group.describe(self.ttl)?)
            }
        })
    }

    /// The servers' client addresses, or the addresses of an embedded group's members.
    #[must_use]
    pub fn endpoints(&self) -> Vec<String> {
        match &self.servers {
            Running::Memory(_) => Vec::new(),
            Running::Etcd(etcd) => etcd.endpoints(),
            Running::Zk(zk) => zk.endpoints(),
            Running::Postgres(postgres) => postgres.endpoints(),
            #[cfg(feature = "kubernetes")]
            Running::Kubernetes(kubernetes) => kubernetes.servers.endpoints(),
            #[cfg(feature = "redis")]
            Running::Redis(redis) => redis.endpoints(),
            #[cfg(feature = "s3")]
            Running::S3(minio) => minio.endpoints(),
            Running::Raft(group) => group.endpoints(),
        }
    }

    /// Starts a `driver` as the `i`-th candidate; in an embedded group, in the network namespace of member `i`, if any.
    pub(crate) fn start_candidate(&self, i: usize, args: &[String]) -> Result<Driver> {
        match &self.servers {
            Running::Raft(group) => group.start(&self.driver, i, args),
            _ => Driver::start(&self.driver, args),
        }
    }

    /// Partitions member `i` of an embedded group from the others, until the returned fault is ended.
    ///
    /// # Errors
    /// When there is no such group, or its members are not [apart](Setting::apart).
    pub fn isolate(&self, i: usize) -> Result<NetworkFault> {
        match &self.servers {
            Running::Raft(group) => group.isolate(i),
            _ => bail!("{} has no members to cut off", self.setting),
        }
    }

    /// The arguments that make a `driver` the `i`-th candidate of `election` on these servers.
    #[must_use]
    pub fn candidate(&self, i: usize, election: &str) -> Vec<String> {
        self.driver_args("candidate", i, election, &self.endpoints())
    }

    /// The arguments of a `driver` that reaches the servers at `endpoints`, which may be proxies. A member of an
    /// embedded group ignores `endpoints`.
    #[must_use]
    pub fn driver_args(&self, verb: &str, i: usize, election: &str, endpoints: &[String]) -> Vec<String> {
        let (ttl, id) = (self.ttl.as_millis().to_string(), i.to_string());
        let args = [self.setting.backend.name(), verb, "--election", election, "--id", &id];
        let mut args: Vec<String> = args.map(str::to_owned).into();
        // Without a URL, a `driver` gives a member a tuned profile.
        if let Some(url) = self.member_url(i).filter(|_| self.setting.tuning.is_none()) {
            args.extend(["--url".into(), url]);
            return args;
        }
        args.extend(["--ttl-ms".into(), ttl]);
        match &self.servers {
            Running::Memory(_) => {}
            #[cfg(feature = "kubernetes")]
            Running::Kubernetes(kubernetes) => {
                let kubeconfig = kubernetes.kubeconfig().display().to_string();
                args.extend(["--endpoints".into(), endpoints.join(","), "--kubeconfig".into(), kubeconfig]);
            }
            Running::Raft(group) => args.extend(group.member_args(i)),
            _ => args.extend(["--endpoints".into(), endpoints.join(",")]),
        }
        args
    }
}

/// A description of the servers, stored with each result.
#[derive(Clone, Debug, Serialize)]
pub struct Servers {
    /// Name and version, e.g. `etcd 3.4.23`.
    pub software: String,
    /// The number of servers.
    pub count: usize,
    /// Their settings that bear on the figures.
    pub flags: String,
    /// The sessions' TTL.
    pub ttl_ms: u64,
}

/// A coordinator, and its link to the service.
pub struct Link {
    /// The coordinator.
    pub coordinator: Arc<dyn Coordinator>,
    proxy: Option<Proxy>,
}

impl Link {
    /// Cuts the link: nothing gets through any more.
    pub fn sever(&self) {
        if let Some(proxy) = &self.proxy {
            proxy.sever();
        }
    }

    /// Restores the link.
    ///
    /// # Errors
    /// As [`Proxy::heal`].
    pub async fn heal(&self) -> Result<()> {
        match &self.proxy {
            Some(proxy) => proxy.heal().await,
            None => Ok(()),
        }
    }
}

/// The text between `before` and `after`.
fn version<'a>(text: &'a str, before: &str, after: char) -> Option<&'a str> {
    let (_, rest) = text.split_once(before)?;
    rest.split_once(after).map(|(version, _)| version)
}
