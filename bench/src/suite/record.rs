//! A [`Figure`] with its [`Goal`], and its result: the [`Record`] in `figure.json`, which `cargo xtask report` reads.

use std::{
    fmt, fs,
    io::ErrorKind,
    path::{Path, PathBuf},
    process::Command,
    thread::{self, available_parallelism},
    time::Duration,
};

use anyhow::{Context as _, Result};
use serde::Serialize;
use testkit::peers::{self, RustPeer};

use super::{
    idle::{Idle, IdleCost},
    samples::{Samples, median},
};
use crate::{
    clock, competitor,
    environment::{Counters, Servers},
    peers::RUST_PEERS,
};

/// The definition of one measurement.
#[derive(Clone, Debug)]
pub struct Figure {
    /// What is measured, e.g. `etcd-3`.
    pub subject: String,
    /// The parameters, e.g. the number of candidates.
    pub case: String,
    /// The target, if any.
    pub goal: Option<Goal>,
    /// How many elections, or candidates, one iteration serves.
    pub elements: u64,
    /// How many samples are taken: at least 10, unless it is slow.
    pub samples: usize,
    /// Whether an iteration mostly waits. Each sample is then one iteration, without criterion and its warm-up.
    pub is_slow: bool,
    /// The approximate total sampling time.
    pub time: Duration,
    /// Whether the servers' counters are read around each sample. That can take longer than the sample.
    pub has_cost: bool,
}

impl Figure {
    /// A figure with criterion's minimum number of samples.
    #[must_use]
    pub fn new(subject: impl ToString, case: impl ToString, goal: impl Into<Option<Goal>>) -> Self {
        let (subject, case, goal) = (subject.to_string(), case.to_string(), goal.into());
        Self {
            subject,
            case,
            goal,
            elements: 1,
            samples: 10,
            is_slow: false,
            time: Duration::from_secs(3),
            has_cost: true,
        }
    }
}

/// The target of a figure.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Goal {
    /// A rate of at least this fraction of the baseline's.
    AtLeastOfRaw(f64),
    /// A rate of at least this multiple of the competitor's.
    AtLeastOfCompetitor(f64),
    /// A time of at most this multiple of the baseline's.
    AtMostOfRaw(f64),
    /// A time of at most this multiple of the competitor's.
    AtMostOfCompetitor(f64),
    /// A limit on the median time.
    Within(Duration),
    /// A limit on the time of every sample.
    EachWithin(Duration),
    /// Limits on the median time and on the 99th percentile.
    Percentiles(Duration, Duration),
    /// A limit on the wake-ups of an idle process in a second.
    Wakeups(f64),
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
    /// The total over all samples.
    iterations: u64,
    /// The number of individually timed operations, and their 99th percentile.
    operations: usize,
    p99_ns: Option<f64>,
    /// The baseline's time per iteration, and the ratio of ours to it.
    raw_ns: Option<f64>,
    times_raw: Option<f64>,
    /// The first competitor, and the ratio of our time to its time.
    competitor: Option<&'a str>,
    times_competitor: Option<f64>,
    goal: Option<Verdict>,
    /// Whether this was a `BENCH_QUICK` run.
    pub(super) quick: bool,
    pub(super) cost: Option<Cost>,
    idle: Option<IdleCost>,
    pub(super) servers: Option<Servers>,
    /// The end of the measurement, in seconds since 1970.
    ended: u64,
    context: &'a Context,
}

/// Whether a goal is reached.
#[derive(Clone, Debug, PartialEq, Serialize)]
struct Verdict {
    aim: String,
    measured: String,
    /// A time that must not be exceeded, in nanoseconds.
    at: Option<f64>,
    /// `None` if the baseline or competitor was not measured.
    reached: Option<bool>,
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
    /// The counters over that time.
    #[serde(flatten)]
    pub spent: Counters,
    /// Live heap bytes per election.
    pub bytes_each: f64,
    /// Additional tasks.
    pub tasks: i64,
    /// Additional threads.
    pub threads: i64,
}

impl<'a> Record<'a> {
    /// `others` names the comparisons in the samples; `None` is the baseline.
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
        // Timers do not follow the machine's speed, so pairing slow samples would only add noise.
        let ratio = |i| {
            if figure.is_slow {
                median(&times) / median(&samples.of_other(i).times())
            } else {
                samples.times_other(i)
            }
        };
        let mut record = Self {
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
            goal: None,
            quick: false,
            cost: None,
            idle: None,
            servers: None,
            ended: clock::unix_seconds(),
            context,
        };
        record.goal = figure.goal.map(|goal| record.verdict(goal));
        record
    }

    /// The competitor's record, from the samples that alternated with ours.
    pub(super) fn of_competitor(&self, name: &'a str, samples: &Samples) -> Self {
        let times = samples.times();
        Self {
            subject: name,
            median: median(&times),
            fastest: times[0],
            slowest: times[times.len() - 1],
            operations: 0,
            p99_ns: None,
            raw_ns: None,
            times_raw: None,
            competitor: None,
            times_competitor: None,
            goal: None,
            cost: None,
            servers: None,
            ..self.clone()
        }
    }

    /// Makes it the record of an idle process.
    pub(super) fn idle(mut self, idle: &Idle, goal: Option<Goal>) -> Self {
        self.idle = Some(idle.cost());
        self.goal = goal.map(|goal| self.verdict(goal));
        self
    }

    pub(super) fn name(&self) -> String {
        [self.bench, self.subject, self.case].join("/")
    }

    fn verdict(&self, goal: Goal) -> Verdict {
        let ratio = |aim: String, ratio: Option<f64>, is_reached: &dyn Fn(f64) -> bool| {
            let measured = ratio.map(|ratio| format!("{ratio:.2}")).unwrap_or_default();
            Verdict { aim, measured, at: None, reached: ratio.map(is_reached) }
        };
        let time = |prefix: &str, limit: Duration, measured: f64| {
            let limit = limit.as_secs_f64() * 1e9;
            let aim = format!("{prefix}≤ {}", time(limit));
            Verdict { aim, measured: self::time(measured), at: Some(limit), reached: Some(measured <= limit) }
        };
        let rate = |times: Option<f64>| times.map(|times| 1.0 / times);
        match goal {
            Goal::AtLeastOfRaw(part) => {
                ratio(format!("≥ {part} of raw"), rate(self.times_raw), &|it| it >= part)
            }
            Goal::AtLeastOfCompetitor(part) => {
                let aim = format!("≥ {part} × the rate of {}", self.competitor.unwrap_or("another"));
                ratio(aim, rate(self.times_competitor), &|it| it >= part)
            }
            Goal::AtMostOfRaw(times) => {
                ratio(format!("≤ {times} × raw"), self.times_raw, &|it| it <= times)
            }
            Goal::AtMostOfCompetitor(times) => {
                let aim = format!("≤ {times} × {}", self.competitor.unwrap_or("another"));
                ratio(aim, self.times_competitor, &|it| it <= times)
            }
            Goal::Wakeups(limit) => {
                ratio(format!("≤ {limit} wake-ups a second"), self.idle.map(|idle| idle.wakeups), &|it| {
                    it <= limit
                })
            }
            Goal::Within(limit) => time("", limit, self.median),
            Goal::EachWithin(limit) => time("each ", limit, self.slowest),
            Goal::Percentiles(median, p99) => {
                let median = time("", median, self.median);
                let p99 = time("99 % ", p99, self.p99_ns.unwrap_or(self.slowest));
                Verdict {
                    aim: format!("{}, {}", median.aim, p99.aim),
                    measured: format!("{}, {}", median.measured, p99.measured),
                    at: median.at,
                    reached: median.reached.min(p99.reached),
                }
            }
        }
    }

    /// Writes the record beside criterion's output for the figure.
    pub(super) fn write(&self, home: &Path) -> Result<()> {
        let path = path(home, self.bench, self.subject, self.case);
        if let Some(folder) = path.parent() {
            fs::create_dir_all(folder)?;
        }
        fs::write(&path, serde_json::to_vec_pretty(self)?)
            .with_context(|| format!("writing {}", path.display()))
    }
}

impl fmt::Display for Record<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", time(self.median))?;
        if let Some(IdleCost { wakeups, resident }) = self.idle {
            write!(f, " and {wakeups:.1} wake-ups a second, {} KiB", resident / 1024)?;
        }
        let Some(Verdict { aim, measured, reached, .. }) = &self.goal else { return Ok(()) };
        match reached {
            Some(true) => write!(f, ", {aim}: {measured}"),
            Some(false) => write!(f, ", {aim}: MISSED, {measured}"),
            None => write!(f, ", {aim}, which was not measured"),
        }
    }
}

/// Whether a figure has a record.
pub(super) fn exists(home: &Path, bench: &str, figure: &Figure) -> bool {
    path(home, bench, &figure.subject, &figure.case).is_file()
}

/// Removes a figure's record, if any, so that the report omits the figure.
pub(super) fn remove(home: &Path, bench: &str, figure: &Figure) -> Result<()> {
    let path = path(home, bench, &figure.subject, &figure.case);
    match fs::remove_file(&path) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(error).with_context(|| format!("removing {}", path.display()))
        }
        _ => Ok(()),
    }
}

fn path(home: &Path, bench: &str, subject: &str, case: &str) -> PathBuf {
    // Sanitises names as criterion does for its directories.
    let name = |part: &str| part.replace(['?', '"', '/', '\\', '*', '<', '>', ':', '|', '^'], "_");
    home.join(name(bench)).join(name(subject)).join(name(case)).join("figure.json")
}

/// Formats a time with three significant digits and a unit.
fn time(nanos: f64) -> String {
    let units = [(1e9, "s"), (1e6, "ms"), (1e3, "µs")];
    let (size, unit) = units.into_iter().find(|(size, _)| nanos >= *size).unwrap_or((1.0, "ns"));
    let value = nanos / size;
    let digits = if value < 10.0 { 2 } else { usize::from(value < 100.0) };
    format!("{value:.digits$}\u{a0}{unit}")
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

/// The number of busy cores over 300 ms. The load average would still include the previous bench.
fn busy(cores: usize) -> Option<f64> {
    // cpu user nice system idle iowait irq softirq steal …, in ticks of all processors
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

/// A program's standard output; `None` if it is missing or fails.
fn output(program: &str, args: &[&str]) -> Option<String> {
    let output = Command::new(program).args(args).output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::{super::samples::Sample, *};

    /// Two samples, of 60 and 100 ms. Each comparison took half as long.
    fn verdict(goal: Goal, others: &[Option<String>]) -> (String, Option<bool>) {
        let sample = |ms| Sample {
            iters: 1,
            time: Duration::from_millis(ms),
            others: others.iter().map(|_| Duration::from_millis(ms / 2)).collect(),
            ..Sample::default()
        };
        let (figure, context) = (Figure::new("etcd-1", "8", goal), Context::now());
        let verdict = Record::new("b", &figure, &Samples(vec![sample(60), sample(100)]), others, &context)
            .goal
            .unwrap();
        (verdict.aim, verdict.reached)
    }

    #[test]
    fn rates_and_times_are_compared_the_right_way_round() {
        let (raw, other) = ([None], [Some("other".to_owned())]);
        assert_eq!(verdict(Goal::AtLeastOfRaw(0.5), &raw), ("≥ 0.5 of raw".into(), Some(true)));
        assert_eq!(verdict(Goal::AtLeastOfRaw(0.6), &raw).1, Some(false));
        assert_eq!(verdict(Goal::AtMostOfRaw(1.5), &raw), ("≤ 1.5 × raw".into(), Some(false)));
        assert_eq!(verdict(Goal::AtMostOfRaw(2.0), &raw).1, Some(true));
        assert_eq!(verdict(Goal::AtLeastOfCompetitor(0.4), &other).1, Some(true));
        assert_eq!(verdict(Goal::AtLeastOfCompetitor(0.4), &raw).1, None);
        assert_eq!(verdict(Goal::AtMostOfCompetitor(3.0), &other), ("≤ 3 × other".into(), Some(true)));
        assert_eq!(verdict(Goal::AtMostOfCompetitor(1.5), &other).1, Some(false));
        let within = Duration::from_millis(90);
        assert_eq!(verdict(Goal::Within(within), &[]), ("≤ 90.0\u{a0}ms".into(), Some(true)));
        assert_eq!(verdict(Goal::EachWithin(within), &[]), ("each ≤ 90.0\u{a0}ms".into(), Some(false)));
    }

    #[test]
    fn times_have_three_digits_and_a_unit() {
        for (nanos, shown) in [
            (12.34, "12.3\u{a0}ns"),
            (4_560.0, "4.56\u{a0}µs"),
            (123.4e6, "123\u{a0}ms"),
            (2.5e9, "2.50\u{a0}s"),
        ] {
            assert_eq!(time(nanos), shown);
        }
    }
}
