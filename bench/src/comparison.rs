//! Selects and starts what the benchmarks compare: backends, their baselines and other libraries.
//!
//! The cargo features select the backends. `cargo xtask compare` passes its other options in these variables:
//!
//! - `BENCH_SCENARIOS`: the optional [`Scenario`]s, separated by commas, or `all`.
//! - `BENCH_LIBRARIES=1`: adds the other libraries.
//! - `BENCH_URL`: measures the cluster at this URL instead of local servers.

use std::{cell::OnceCell, env, process, rc::Rc, sync::LazyLock, time::Duration};

use anyhow::{Result, anyhow};
use clap::ValueEnum;
use criterion::Criterion;
use election::Coordinator;
use futures::future::try_join_all;
use testkit::Backend;
use tokio::runtime::Runtime;

use crate::{
    environment::{Environment, Setting, backend_of, settings},
    other_libraries::Library,
    throughput::campaign_and_resign,
};

/// The shortest TTL that ZooKeeper grants with its default settings.
const TTL: Duration = Duration::from_secs(4);

/// The conditions of a benchmark group. Unless a variant says otherwise, each backend has three servers with
/// default settings on loopback, and a TTL of 4 s.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Scenario {
    /// Always measured. This is the only scenario that runs in a user's cluster.
    #[value(skip)]
    Standard,
    /// A client of etcd, ZooKeeper or Raft holds elections for a long time. Always measured.
    #[value(skip)]
    Cost,
    /// Each backend uses its default TTL.
    DefaultTtl,
    /// The leader's machine dies, and each backend uses its default TTL.
    DeadMachine,
    /// A TTL of 500 ms on etcd and ZooKeeper, where the other libraries get the servers' minimum. On Raft, the TTL and the
    /// election timeout are 1 s, as in hashicorp/raft.
    Fastest,
    /// The benchmark also kills a server of etcd, ZooKeeper or Raft.
    ServerCrash,
    /// The leader's process is restarted after its crash.
    Restart,
    /// `elect` supervises the leader, which is a client.
    Elect,
    /// On etcd, ZooKeeper and Raft, all client links and all links between servers have a round trip of 10 ms.
    Latency,
    /// Clients of etcd, ZooKeeper, Raft and PostgreSQL use features at a large size.
    Scale,
}

impl Scenario {
    /// Returns everything that can be measured in this scenario, without starting any server. `driver` is the
    /// path of the `driver` binary.
    pub fn subjects(self, driver: &'static str) -> Vec<Subject> {
        let servers =
            |source| Rc::new(Servers { source, driver, running: OnceCell::new(), is_warm: OnceCell::new() });
        // Only `cargo bench` may use `BENCH_URL`. `cargo test` must never reach the user's cluster.
        if let Ok(url) = env::var("BENCH_URL")
            && env::args().any(|arg| arg == "--bench")
        {
            let cluster = Subject::new(Kind::Ours, servers(Source::Url(url)));
            return Vec::from_iter((self == Self::Standard).then_some(cluster));
        }
        let mut subjects = Vec::new();
        if !or_exit(self.is_selected()) {
            return subjects;
        }
        for mut setting in settings(3) {
            let is_main = matches!(setting.backend, Backend::Etcd | Backend::Zk | Backend::Raft);
            if !is_main && matches!(self, Self::Cost | Self::Fastest | Self::ServerCrash | Self::Latency) {
                continue;
            }
            if !is_main && setting.backend != Backend::Postgres && self == Self::Scale {
                continue;
            }
            setting.election_timeout =
                (self == Self::Fastest && setting.backend == Backend::Raft).then_some(Duration::from_secs(1));
            setting.fixed_ttl = match self {
                Self::DefaultTtl | Self::DeadMachine => None,
                Self::Fastest => setting.election_timeout.or(Some(Duration::from_millis(500))),
                _ => Some(TTL),
            };
            setting.delayed = self == Self::Latency;

            let dedicated = servers(Source::Local(Setting { dedicated: true, ..setting }));
            let mut kinds = vec![Kind::Ours];
            if is_main && self == Self::Standard {
                kinds.push(Kind::Baseline);
            }
            if matches!(self, Self::Standard | Self::DeadMachine | Self::Fastest)
                && env::var("BENCH_LIBRARIES").is_ok_and(|it| it == "1")
            {
                kinds.extend(Library::on(setting.backend).iter().copied().map(Kind::Library));
            }
            subjects.extend(kinds.into_iter().map(|kind| Subject::new(kind, dedicated.clone())));
            if setting.is_embedded() && !matches!(self, Self::Cost | Self::Elect | Self::Scale) {
                subjects.push(Subject::new(Kind::Ours, servers(Source::Local(setting))));
            }
        }
        subjects
    }

    fn is_selected(self) -> Result<bool> {
        let mut selected = vec![Self::Standard, Self::Cost];
        for name in env::var("BENCH_SCENARIOS").unwrap_or_default().split_terminator(',') {
            match Self::from_str(name, false) {
                Ok(scenario) => selected.push(scenario),
                Err(_) if name == "all" => selected.extend(Self::value_variants()),
                Err(_) => {
                    let problem = format!("`BENCH_SCENARIOS` has the unknown scenario `{name}`");
                    return Err(anyhow!("{problem}: see `--scenarios` in `cargo xtask compare --help`"));
                }
            }
        }
        Ok(selected.contains(&self))
    }
}

/// Whose code a benchmark measures.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// This library.
    Ours,
    /// [Plain writes](crate::baseline) without an election.
    Baseline,
    /// Another library.
    Library(Library),
}

/// One function of a benchmark group. Its servers start on first use, so a benchmark that criterion's filter
/// excludes costs nothing. The subjects of one backend share their servers, which stop when the last of these
/// subjects is dropped.
pub struct Subject {
    kind: Kind,
    servers: Rc<Servers>,
    is_built: OnceCell<()>,
}

impl Subject {
    fn new(kind: Kind, servers: Rc<Servers>) -> Self {
        Self { kind, servers, is_built: OnceCell::new() }
    }

    /// Returns whose code is measured.
    pub fn kind(&self) -> Kind {
        self.kind
    }

    /// Returns the subject's name in criterion's benchmark ids, such as `etcd`, `raft-embedded`, `zk-baseline`
    /// or `curator`.
    pub fn name(&self) -> String {
        match (self.kind, &self.servers.source) {
            (Kind::Library(library), _) => library.name().to_owned(),
            (_, Source::Url(url)) => or_exit(backend_of(url)).to_string(),
            (Kind::Baseline, Source::Local(setting)) => format!("{}-baseline", setting.backend),
            (_, Source::Local(setting)) if setting.is_embedded() => format!("{}-embedded", setting.backend),
            (_, Source::Local(setting)) => setting.backend.to_string(),
        }
    }

    /// Returns the servers. The first call starts them, and builds the program of another library.
    ///
    /// Prints the software's versions and the default TTL, which `cargo xtask compare` copies below its results.
    pub fn servers(&self) -> &Environment {
        if let Kind::Library(library) = self.kind {
            self.is_built.get_or_init(|| eprintln!("\nLibrary: {}", or_exit(library.build())));
        }
        self.servers.running.get_or_init(|| {
            let driver = self.servers.driver.as_ref();
            let environment = match &self.servers.source {
                Source::Local(setting) => block_on(Environment::start(*setting, driver)),
                Source::Url(url) => block_on(Environment::external(url, driver)),
            };
            eprintln!("\nServers: {}", block_on(environment.software()));
            if environment.setting().fixed_ttl.is_none() {
                eprintln!(
                    "Default TTL: {} {} s",
                    environment.setting().backend,
                    environment.ttl().as_secs_f64()
                );
            }
            environment
        })
    }

    /// Like [`servers`](Self::servers), but also prepares them for a sample of fast operations.
    pub fn warm_servers(&self) -> &Environment {
        let environment = self.servers();
        let is_local = matches!(self.servers.source, Source::Local(_));
        if is_local && environment.setting().backend == Backend::Zk && crate::is_measuring() {
            self.servers.is_warm.get_or_init(|| block_on(warm_up(environment)));
        }
        block_on(environment.restore_raft_leader());
        environment
    }
}

/// Warms up the JIT compiler of ZooKeeper's servers.
async fn warm_up(environment: &Environment) -> Result<()> {
    let mut raw = environment.raw().await?;
    raw.rounds(64, 100).await?;
    // Separate sessions send single requests, and one session sends batches.
    let sessions = try_join_all((0..32).map(|_| environment.remote())).await?;
    campaign_and_resign(&sessions, if environment.setting().delayed { 200 } else { 600 }).await?;
    try_join_all(sessions.iter().map(Coordinator::close)).await?;
    campaign_and_resign(&vec![environment.local().await?; 64], 100).await?;
    raw.pushes(if environment.setting().delayed { 100 } else { 1500 }, Duration::ZERO).await.map(drop)
}

enum Source {
    Local(Setting),
    Url(String),
}

struct Servers {
    source: Source,
    driver: &'static str,
    running: OnceCell<Environment>,
    is_warm: OnceCell<()>,
}

impl Drop for Servers {
    fn drop(&mut self) {
        if let Some(environment) = self.running.take() {
            block_on(environment.close());
        }
    }
}

/// A target time so short that the warm-up and each sample are one iteration.
pub const ONCE: Duration = Duration::from_nanos(1);

/// Returns a criterion with the given sample count and target times.
pub fn criterion(samples: usize, warm_up: Duration, measurement: Duration) -> Criterion {
    let criterion = Criterion::default().sample_size(samples).warm_up_time(warm_up);
    // With the default of 100,000 resamples, the statistics would take two seconds per benchmark.
    criterion.measurement_time(measurement).nresamples(10_000)
}

/// Runs one step of a benchmark. If the step fails or hangs, prints the error and exits the process, because
/// criterion's closures cannot return an error. The kernel then kills all child processes.
pub fn block_on<T>(step: impl Future<Output = Result<T>>) -> T {
    static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| Runtime::new().expect("a tokio runtime"));
    or_exit(RUNTIME.block_on(crate::bounded(step)))
}

fn or_exit<T>(result: Result<T>) -> T {
    result.unwrap_or_else(|error| {
        eprintln!("\nerror: {error:#}");
        process::exit(1)
    })
}
