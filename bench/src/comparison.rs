//! Selects and starts the backends that the `failover`, `handover` and `throughput` benchmarks compare.

use std::{cell::OnceCell, env, process, sync::LazyLock, time::Duration};

use anyhow::Result;
use testkit::Backend;
use tokio::runtime::Runtime;

use crate::environment::{Environment, Setting, settings};

/// The shortest TTL that ZooKeeper grants with its default settings.
const TTL: Duration = Duration::from_secs(4);

/// The conditions of a benchmark group. All scenarios except `Standard` run only if `BENCH_FULL=1` is set,
/// and only on etcd, ZooKeeper and Raft.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scenario {
    /// Three servers with default settings on loopback, and a TTL of 4 s. If `BENCH_URL` is set, the cluster
    /// at that URL is measured instead.
    Standard,
    /// Each backend uses its default TTL.
    DefaultTtl,
    /// The benchmark also kills servers.
    ServerCrash,
    /// All client links and all links between servers have a round trip of 10 ms.
    Latency,
}

impl Scenario {
    /// Returns the backends to measure, without starting them. `driver` is the path of the `driver` binary.
    pub fn backends(self, driver: &'static str) -> Vec<Subject> {
        let subject = |source| Subject { source, driver, running: OnceCell::new() };
        // Only `cargo bench` may use `BENCH_URL`. `cargo test` must never reach the user's cluster.
        if let Ok(url) = env::var("BENCH_URL")
            && env::args().any(|arg| arg == "--bench")
        {
            return Vec::from_iter((self == Self::Standard).then(|| subject(Source::Url(url))));
        }
        let is_full = env::var("BENCH_FULL").is_ok_and(|value| value == "1");
        let selected = settings(&[3]).into_iter().filter(|setting| match setting.backend {
            Backend::Memory => false,
            Backend::Etcd | Backend::Zk | Backend::Raft if is_full => true,
            _ => self == Self::Standard,
        });
        let mut subjects = Vec::new();
        for mut setting in selected {
            setting.fixed_ttl = (self != Self::DefaultTtl).then_some(TTL);
            setting.delayed = self == Self::Latency;
            subjects.push(subject(Source::Local(Setting { dedicated: true, ..setting })));
            subjects.extend(setting.is_embedded().then(|| subject(Source::Local(setting))));
        }
        subjects
    }
}

enum Source {
    Local(Setting),
    Url(String),
}

/// One backend in a comparison. Its servers start on first use, so a benchmark that criterion's filter
/// excludes costs nothing. The servers stop when the subject is dropped.
pub struct Subject {
    source: Source,
    driver: &'static str,
    running: OnceCell<Environment>,
}

impl Subject {
    /// Returns this backend's name in criterion's benchmark ids, such as `etcd` or `raft-embedded`.
    pub fn name(&self) -> String {
        match self.source {
            Source::Local(setting) if setting.is_embedded() => format!("{}-embedded", setting.backend),
            Source::Local(setting) => setting.backend.to_string(),
            Source::Url(_) => "external".to_owned(),
        }
    }

    /// Returns the servers, and starts them on the first call.
    pub fn servers(&self) -> &Environment {
        self.running.get_or_init(|| {
            let environment = match &self.source {
                Source::Local(setting) => block_on(Environment::start(*setting, self.driver.as_ref())),
                Source::Url(url) => block_on(Environment::external(url, self.driver.as_ref())),
            };
            // `cargo xtask compare` copies this line below its table.
            eprintln!("\nServers: {}", block_on(environment.describe()).software);
            environment
        })
    }

    /// Like [`servers`](Self::servers), but also [prepares](Environment::prepare_sample) them for a sample of
    /// fast operations.
    pub fn warm_servers(&self) -> &Environment {
        block_on(self.servers().prepare_sample());
        self.servers()
    }
}

impl Drop for Subject {
    fn drop(&mut self) {
        if let Some(environment) = self.running.take() {
            block_on(environment.close());
        }
    }
}

/// Runs one step of a benchmark. If the step fails or hangs, prints the error and exits the process, because
/// criterion's closures cannot return an error. The kernel then kills all child processes.
pub fn block_on<T>(step: impl Future<Output = Result<T>>) -> T {
    static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| Runtime::new().expect("a tokio runtime"));
    RUNTIME.block_on(crate::bounded(step)).unwrap_or_else(|error| {
        eprintln!("\nerror: {error:#}");
        process::exit(1)
    })
}
