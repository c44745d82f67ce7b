//! A [`Figure`] and its result: the [`Record`] in `figure.json`, which `cargo xtask report` reads.

use std::{
    fmt, fs,
    path::{Path, PathBuf},
    process::Command,
    thread::{self, available_parallelism},
    time::Duration,
};

use anyhow::{Context as _, Result};
use serde::Serialize;
use testkit::peers::{self, RustPeer};

use super::{
    idle::IdleCost,
    samples::{Samples, median},
};
use crate::{
    clock, competitor,
    environment::{Counters, Environment, Servers},
    footprint::Footprint,
    peers::RUST_PEERS,
};

/// The definition of one measurement.
#[derive(Clone, Debug)]
pub struct Figure {
    /// The backend or competitor that is measured, such as `etcd-3`.
    pub subject: String,
    /// The parameters, e.g. the number of candidates.
    pub case: String,
    /// The number of elections or candidates that one iteration handles, for criterion's throughput.
    pub elements: u64,
    /// The number of samples, which must be at least 10.
    pub samples: usize,
    /// Whether an iteration mostly waits for a timer. If so, each sample is a single iteration.
    pub is_slow: bool,
    /// The approximate total sampling time.
    pub time: Duration,
    /// Whether the servers' request, fsync and CPU counters are read before and after each sample. This is
    /// optional, because reading them can take longer than the sample itself.
    pub has_cost: bool,
}

impl Figure {
    /// Returns a figure with criterion's minimum number of samples.
    pub fn new(subject: impl ToString, case: impl ToString) -> Self {
        let (subject, case) = (subject.to_string(), case.to_string());
        Self {
            subject,
            case,
            elements: 1,
            samples: 10,
            is_slow: false,
            time: Duration::from_secs(3),
            has_cost: true,
        }
    }
}

/// The result of a figure, with the conditions it was measured under.
#[derive(Clone, Serialize)]
pub(super) struct Record<'a> {
    bench: &'a str,
    subject: &'a str,
    case: &'a str,
    elements: u64,
    /// Nanoseconds per iteration.
    median: f64,
    fastest: f64,
    slowest: f64,
    samples: usize,
    /// The number of iterations, summed over all samples.
    iterations: u64,
    /// The number of individually timed operations, and their 99th percentile.
    operations: usize,
    p99_ns: Option<f64>,
    /// The baseline's time per iteration, and this library's time divided by the baseline's.
    raw_ns: Option<f64>,
    times_raw: Option<f64>,
    /// The first competitor's name, and this library's time divided by that competitor's.
    competitor: Option<&'a str>,
    times_competitor: Option<f64>,
    /// Whether criterion ran with `--quick`.
    quick: bool,
    pub(super) cost: Option<Cost>,
    pub(super) idle: Option<IdleCost>,
    pub(super) servers: Option<Servers>,
    /// The end of the measurement, in seconds since 1970.
    ended: u64,
    context: &'a Context,
}

/// The cost of `operations` operations, including the preparation between them.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Cost {
    pub(super) operations: u64,
    #[serde(flatten)]
    pub(super) spent: Counters,
    pub(super) held: Option<Held>,
}

/// The cost of holding idle elections for a few seconds.
#[derive(Clone, Debug, Serialize)]
pub struct Held {
    /// The length of the measurement.
    pub seconds: f64,
    /// The increase of the counters during the measurement.
    #[serde(flatten)]
    pub spent: Counters,
    /// Live heap bytes per election.
    pub bytes_each: f64,
    /// The number of tasks that holding the elections added.
    pub tasks: i64,
    /// The number of threads that holding the elections added.
    pub threads: i64,
}

impl Held {
    /// Measures the idle cost for one TTL. `before` is this process's footprint before it won the `count`
    /// elections.
    ///
    /// # Errors
    /// If the counters cannot be read.
    pub async fn measure(environment: &Environment, before: Footprint, count: usize) -> Result<Self> {
        let (start, counters) = (clock::now_ns(), environment.counters().await?);
        tokio::time::sleep(environment.ttl()).await;
        let after = Footprint::now()?;
        Ok(Self {
            seconds: clock::since(start).as_secs_f64(),
            spent: environment.counters().await? - counters,
            bytes_each: (after.heap - before.heap) as f64 / count as f64,
            tasks: after.tasks - before.tasks,
            threads: after.threads - before.threads,
        })
    }
}

impl<'a> Record<'a> {
    /// Computes a figure's statistics. `others` names the comparisons in the samples, with `None` for the
    /// baseline.
    pub(super) fn new(
        bench: &'a str,
        figure: &'a Figure,
        samples: &Samples,
        others: &'a [Option<String>],
        context: &'a Context,
    ) -> Self {
        let (times, Figure { subject, case, elements, .. }) = (samples.times(), figure);
        let raw = others.iter().position(Option::is_none);
        let other = others.iter().position(Option::is_some);
        // Fast samples are compared in pairs, which cancels out changes in the machine's speed. Slow samples
        // wait for timers, so pairing them would only add noise. Compare their medians instead.
        let ratio = |i| {
            if figure.is_slow {
                median(&times) / median(&samples.of_other(i).times())
            } else {
                samples.times_other(i)
            }
        };
        Self {
            bench,
            subject,
            case,
            elements: *elements,
            median: median(&times),
            fastest: times.first().copied().unwrap_or_default(),
            slowest: times.last().copied().unwrap_or_default(),
            samples: times.len(),
            iterations: samples.0.iter().map(|sample| sample.iters).sum(),
            operations: samples.0.iter().map(|sample| sample.each.len()).sum(),
            p99_ns: samples.p99(),
            raw_ns: raw.map(|i| median(&samples.of_other(i).times())),
            times_raw: raw.map(ratio),
            competitor: other.and_then(|i| others[i].as_deref()),
            times_competitor: other.map(ratio),
            quick: std::env::args().any(|arg| arg == "--quick"),
            cost: None,
            idle: None,
            servers: None,
            ended: clock::unix_seconds(),
            context,
        }
    }

    /// Prints the record, and writes it to `figure.json` in criterion's directory for the figure.
    pub(super) fn write(&self, home: &Path) -> Result<()> {
        println!("{self}");
        let path = path(home, self.bench, self.subject, self.case);
        if let Some(dir) = path.parent() {
            fs::create_dir_all(dir)?;
        }
        fs::write(&path, serde_json::to_vec_pretty(self)?)
            .with_context(|| format!("writing {}", path.display()))
    }
}

impl fmt::Display for Record<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let median = Duration::from_secs_f64(self.median / 1e9);
        write!(f, "{}/{}/{}: median {median:.2?}", self.bench, self.subject, self.case)?;
        if let Some(IdleCost { wakeups, resident }) = self.idle {
            write!(f, " of CPU time and {wakeups:.1} wake-ups per second, {} KiB", resident / 1024)?;
        }
        let ratios = [self.times_raw.zip(Some("the baseline")), self.times_competitor.zip(self.competitor)];
        ratios.iter().flatten().try_for_each(|(ratio, other)| write!(f, ", {ratio:.2} × the time of {other}"))
    }
}

/// Returns whether a result is stored for `figure`.
pub(super) fn exists(home: &Path, bench: &str, figure: &Figure) -> bool {
    path(home, bench, &figure.subject, &figure.case).is_file()
}

/// Removes a figure's record, if any, so that the report omits the figure.
pub(super) fn remove(home: &Path, bench: &str, figure: &Figure) -> Result<()> {
    let path = path(home, bench, &figure.subject, &figure.case);
    let removed = if path.exists() { fs::remove_file(&path) } else { Ok(()) };
    removed.with_context(|| format!("removing {}", path.display()))
}

fn path(home: &Path, bench: &str, subject: &str, case: &str) -> PathBuf {
    // Sanitises names as criterion does for its directories.
    let name = |part: &str| part.replace(['?', '"', '/', '\\', '*', '<', '>', ':', '|', '^'], "_");
    home.join(name(bench)).join(name(subject)).join(name(case)).join("figure.json")
}

/// The machine and the source version that a result was measured with.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Context {
    /// When this process started measuring, in seconds since 1970. Identifies the figures of one run.
    started: u64,
    /// The Git commit, with `+` if the sources differ from it; `None` outside of a checkout.
    commit: Option<String>,
    processor: String,
    /// The number of cores available to this process.
    cores: usize,
    kernel: String,
    /// The versions of the compiler and the competitors.
    software: Vec<String>,
    /// How many cores were busy with other work just before the run.
    busy: Option<f64>,
}

impl Context {
    pub(super) fn now() -> Self {
        let cores = available_parallelism().map_or(1, usize::from);
        let processor = || {
            let info = fs::read_to_string("/proc/cpuinfo").ok()?;
            let name = info.lines().find(|line| line.starts_with("model name"))?.split_once(':')?.1;
            Some(name.trim().to_owned())
        };
        let packages = competitor::DEBIAN_PACKAGES.into_iter().flat_map(peers::package_version);
        let packages = packages.chain(RUST_PEERS.into_iter().flat_map(RustPeer::version));
        #[cfg(feature = "kubernetes")]
        let packages = packages.chain(testkit::kubernetes::ClientGo::version().ok());
        Self {
            started: clock::unix_seconds(),
            commit: testkit::commit(),
            processor: processor().unwrap_or_else(|| "unknown".into()),
            cores,
            kernel: line("/proc/sys/kernel/osrelease").unwrap_or_else(|| "unknown".into()),
            software: output("rustc", &["--version"]).into_iter().chain(packages).collect(),
            busy: busy(cores),
        }
    }
}

fn line(path: &str) -> Option<String> {
    Some(fs::read_to_string(path).ok()?.lines().next()?.to_owned())
}

/// Measures the number of busy cores over 300 ms. The system's load average is not used, because it would
/// still include the previous benchmark.
fn busy(cores: usize) -> Option<f64> {
    // The first line of /proc/stat is `cpu user nice system idle iowait irq softirq steal …`, in ticks of all
    // cores.
    let ticks = || -> Option<(u64, u64)> {
        let line = line("/proc/stat")?;
        let ticks: Vec<u64> = line.split_whitespace().skip(1).map_while(|ticks| ticks.parse().ok()).collect();
        Some((ticks.get(..8)?.iter().sum(), ticks[3] + ticks[4]))
    };
    let before = ticks()?;
    thread::sleep(Duration::from_millis(300));
    let after = ticks()?;
    let (all, idle) = (after.0.checked_sub(before.0)?, after.1.checked_sub(before.1)?);
    Some(cores as f64 * (1.0 - idle as f64 / all.max(1) as f64).max(0.0))
}

/// Runs a program and returns its standard output, or `None` if the program is missing or fails.
fn output(program: &str, args: &[&str]) -> Option<String> {
    let output = Command::new(program).args(args).output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}
