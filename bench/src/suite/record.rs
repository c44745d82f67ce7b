//! [`Record`]: the file `figure.json` beside criterion's own, which `cargo xtask report` reads.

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

use super::{
    Figure,
    samples::{Samples, median},
};
use crate::{
    clock, competitor,
    environment::{Counters, Servers},
};

/// What a figure should be.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Goal {
    /// A rate: at least this part of the raw limit's.
    AtLeastOfRaw(f64),
    /// A rate: at least so many times that of another implementation.
    AtLeastOfCompetitor(f64),
    /// A time: at most so many times the raw limit's.
    AtMostOfRaw(f64),
    /// The median time.
    Within(Duration),
    /// The time of every sample.
    EachWithin(Duration),
}

/// A figure, and all that a reader must know to judge it.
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
    /// Of all samples.
    iterations: u64,
    /// How many single operations were timed, and within what time 99 of 100 were done.
    operations: usize,
    p99_ns: Option<f64>,
    /// The raw limit, per iteration, and our time over its.
    raw_ns: Option<f64>,
    times_raw: Option<f64>,
    /// Another implementation, and our time over its.
    competitor: Option<&'a str>,
    times_competitor: Option<f64>,
    goal: Option<Verdict>,
    /// Whether it was measured in a hurry.
    pub(super) quick: bool,
    pub(super) cost: Option<Cost>,
    pub(super) servers: Option<Servers>,
    /// Seconds since 1970 when it was done.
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
    /// `None` if what it is compared with was not measured.
    reached: Option<bool>,
}

/// What so many operations cost, preparations between them included.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Cost {
    pub(super) operations: u64,
    #[serde(flatten)]
    pub(super) spent: Counters,
    pub(super) held: Option<Held>,
}

/// What elections cost that are held and left in peace for some seconds.
#[derive(Clone, Debug, Serialize)]
pub struct Held {
    /// How long they were watched.
    pub seconds: f64,
    /// What was counted meanwhile.
    #[serde(flatten)]
    pub spent: Counters,
    /// Memory of the process for each of them, allocated and not given back.
    pub bytes_each: f64,
    /// Tasks of the runtime, more than before.
    pub tasks: i64,
    /// Threads of the process, more than before.
    pub threads: i64,
}

impl<'a> Record<'a> {
    /// Of samples that were compared with the raw limit (no name) and with other implementations.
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
            times_raw: raw.map(|i| samples.times_other(i)),
            competitor: other.and_then(|i| others[i].as_deref()),
            times_competitor: other.map(|i| samples.times_other(i)),
            goal: None,
            quick: false,
            cost: None,
            servers: None,
            ended: clock::unix_seconds(),
            context,
        };
        record.goal = figure.goal.map(|goal| record.verdict(goal));
        record
    }

    /// That of the other implementation, whose samples were taken by turns with ours.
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
            Goal::Within(limit) => time("", limit, self.median),
            Goal::EachWithin(limit) => time("each ", limit, self.slowest),
        }
    }

    /// Writes it to where criterion has written the figure.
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
        let Some(Verdict { aim, measured, reached, .. }) = &self.goal else { return Ok(()) };
        match reached {
            Some(true) => write!(f, ", {aim}: {measured}"),
            Some(false) => write!(f, ", {aim}: MISSED, {measured}"),
            None => write!(f, ", {aim}, which was not measured"),
        }
    }
}

/// Removes what was written of a figure, if something was: without it the report leaves the figure out.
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
    // As criterion makes folder names.
    let name = |part: &str| part.replace(['?', '"', '/', '\\', '*', '<', '>', ':', '|', '^'], "_");
    home.join(name(bench)).join(name(subject)).join(name(case)).join("figure.json")
}

/// A time with three digits and its unit.
fn time(nanos: f64) -> String {
    let units = [(1e9, "s"), (1e6, "ms"), (1e3, "µs")];
    let (size, unit) = units.into_iter().find(|(size, _)| nanos >= *size).unwrap_or((1.0, "ns"));
    let value = nanos / size;
    let digits = if value < 10.0 { 2 } else { usize::from(value < 100.0) };
    format!("{value:.digits$}\u{a0}{unit}")
}

/// The machine and the sources.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Context {
    /// Seconds since 1970 when this process started to measure: figures of one process have the same.
    started: u64,
    /// The commit, with `+` if the sources differ from it; `None` outside of a checkout.
    commit: Option<String>,
    processor: String,
    /// How many of them this process may use.
    cores: usize,
    kernel: String,
    /// The compiler, and the other implementations that are measured beside ours, with their versions.
    software: Vec<String>,
    /// How many processors were busy just before it began: with something else.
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
        Self {
            started: clock::unix_seconds(),
            commit: commit(),
            processor: processor().unwrap_or_else(|| "unknown".into()),
            cores,
            kernel: line("/proc/sys/kernel/osrelease").unwrap_or_else(|| "unknown".into()),
            software: output("rustc", &["--version"]).into_iter().chain(competitor::versions()).collect(),
            busy: busy(cores),
        }
    }
}

fn line(path: &str) -> Option<String> {
    Some(fs::read_to_string(path).ok()?.lines().next()?.to_owned())
}

/// How many processors are busy, seen for a moment. (The load average of Linux still knows the bench before.)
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

/// What a program prints; `None` if it fails or is not there.
pub(crate) fn output(program: &str, args: &[&str]) -> Option<String> {
    let output = Command::new(program).args(args).output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}

fn commit() -> Option<String> {
    let unchanged = output("git", &["status", "--porcelain", "--untracked-files=no"])?.is_empty();
    Some(output("git", &["rev-parse", "--short=10", "HEAD"])? + if unchanged { "" } else { "+" })
}

#[cfg(test)]
mod tests {
    use super::{super::samples::Sample, *};

    /// One sample of 100 ms, another of 60 ms; the other one took half of that.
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
        let within = Duration::from_millis(90);
        assert_eq!(verdict(Goal::Within(within), &[]), ("≤ 90.0\u{a0}ms".into(), Some(true)));
        assert_eq!(verdict(Goal::EachWithin(within), &[]), ("each ≤ 90.0\u{a0}ms".into(), Some(false)));
    }

    #[test]
    fn times_are_short() {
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
