//! [`Figure`]: the result of one measurement, which `bench/src/suite/record.rs` writes to `figure.json`.

use std::{fs, path::Path, str::FromStr};

use anyhow::{Context, Result, ensure};
use serde::Deserialize;

/// The backends to choose from, and what a reader calls them.
pub(super) const BACKENDS: [(&str, &str); 8] = [
    ("etcd", "etcd"),
    ("zk", "ZooKeeper"),
    ("raft", "Raft"),
    ("paxos", "Paxos"),
    ("postgres", "PostgreSQL"),
    ("kubernetes", "Kubernetes"),
    ("redis", "Redis"),
    ("s3", "S3"),
];

#[derive(Debug, Clone, Deserialize)]
pub(super) struct Figure {
    pub(super) bench: String,
    /// What was measured: a backend with its tuning and number of servers, as `zk-fast-3`, or another implementation.
    pub(super) subject: String,
    pub(super) case: String,
    /// How many elections one iteration serves.
    pub(super) elements: f64,
    /// Nanoseconds per iteration.
    pub(super) median: f64,
    pub(super) fastest: f64,
    pub(super) slowest: f64,
    pub(super) samples: usize,
    pub(super) iterations: f64,
    /// How many operations were timed individually; zero if none were.
    #[serde(default)]
    pub(super) operations: usize,
    pub(super) p99_ns: Option<f64>,
    /// The baseline: the time of the same work without an election library, sampled alternately with this figure.
    /// `times_raw` is this figure's time divided by it.
    pub(super) raw_ns: Option<f64>,
    pub(super) times_raw: Option<f64>,
    /// Another implementation that was sampled in the same way, and this figure's time divided by its time.
    pub(super) competitor: Option<String>,
    pub(super) times_competitor: Option<f64>,
    pub(super) quick: bool,
    pub(super) cost: Option<Cost>,
    pub(super) idle: Option<Idle>,
    pub(super) servers: Option<Servers>,
    /// Seconds since 1970.
    pub(super) ended: u64,
    pub(super) context: Machine,
}

/// Totals of all operations.
#[derive(Debug, Clone, Deserialize)]
pub(super) struct Cost {
    pub(super) operations: f64,
    pub(super) requests: Option<f64>,
    pub(super) fsyncs: Option<f64>,
    pub(super) server_cpu_s: Option<f64>,
    pub(super) own_cpu_s: Option<f64>,
    pub(super) held: Option<Held>,
}

#[derive(Debug, Clone, Deserialize)]
pub(super) struct Held {
    pub(super) seconds: f64,
    pub(super) requests: Option<f64>,
    pub(super) server_cpu_s: Option<f64>,
    pub(super) own_cpu_s: Option<f64>,
    pub(super) bytes_each: f64,
    pub(super) tasks: f64,
    pub(super) threads: f64,
}

/// Of an idle process, whose figure is its processor time in a second.
#[derive(Debug, Clone, Deserialize)]
pub(super) struct Idle {
    /// In a second.
    wakeups: f64,
    /// Bytes.
    resident: f64,
}

#[derive(Debug, Clone, Deserialize)]
pub(super) struct Servers {
    pub(super) software: String,
    pub(super) count: u64,
    pub(super) flags: String,
    ttl_ms: f64,
}

impl Servers {
    /// `600 ms`, `2.5 s`.
    pub(super) fn ttl(&self) -> String {
        if self.ttl_ms < 1e3 { format!("{} ms", self.ttl_ms) } else { format!("{} s", self.ttl_ms / 1e3) }
    }
}

#[derive(Debug, Clone, Deserialize)]
pub(super) struct Machine {
    pub(super) started: u64,
    pub(super) commit: Option<String>,
    pub(super) processor: String,
    pub(super) cores: u64,
    pub(super) kernel: String,
    #[serde(default)]
    pub(super) software: Vec<String>,
    pub(super) busy: Option<f64>,
}

/// A quantity derived from a figure.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Measure {
    Time,
    P99,
    Rate,
    /// Per operation.
    Requests,
    Flushes,
    Processor,
    /// Per second while elections are held.
    HeldRequests,
    HeldProcessor,
    /// Per held election.
    HeldMemory,
    /// Of an idle process.
    Wakeups,
    Resident,
}

impl FromStr for Measure {
    type Err = minijinja::Error;

    fn from_str(name: &str) -> Result<Self, minijinja::Error> {
        let unknown =
            |_| minijinja::Error::new(minijinja::ErrorKind::InvalidOperation, format!("no measure {name}"));
        serde_json::from_value(name.into()).map_err(unknown)
    }
}

impl Figure {
    pub(super) fn value(&self, measure: Measure) -> Option<f64> {
        let cost = self.cost.as_ref();
        let each = |total: fn(&Cost) -> Option<f64>| Some(total(cost?)? / cost?.operations);
        let held = |total: fn(&Held) -> Option<f64>| total(cost?.held.as_ref()?);
        let value = match measure {
            Measure::Time => Some(self.median),
            Measure::P99 => self.p99_ns.filter(|_| self.operations >= 100),
            Measure::Rate => Some(self.elements * 1e9 / self.median),
            Measure::Requests => each(|cost| cost.requests),
            Measure::Flushes => each(|cost| cost.fsyncs),
            Measure::Processor => {
                each(|cost| Some((cost.server_cpu_s.unwrap_or(0.0) + cost.own_cpu_s?) * 1e9))
            }
            // In an embedded group the request counter counts log entries, and a renewal writes none, so it would mislead.
            Measure::HeldRequests if self.is_embedded() => None,
            Measure::HeldRequests => held(|held| Some(held.requests? / held.seconds)),
            Measure::HeldProcessor => {
                held(|held| Some((held.server_cpu_s.unwrap_or(0.0) + held.own_cpu_s?) / held.seconds * 1e9))
            }
            Measure::HeldMemory => held(|held| Some(held.bytes_each)),
            Measure::Wakeups => self.idle.as_ref().map(|idle| idle.wakeups),
            Measure::Resident => self.idle.as_ref().map(|idle| idle.resident),
        };
        // Other readers also move the counters, so a difference can be negative.
        value.map(|value| value.max(0.0))
    }

    /// The fastest and the slowest sample, if the measure has samples.
    pub(super) fn range(&self, measure: Measure) -> Option<(f64, f64)> {
        match measure {
            Measure::Time => Some((self.fastest, self.slowest)),
            Measure::Rate => Some((self.elements * 1e9 / self.slowest, self.elements * 1e9 / self.fastest)),
            _ => None,
        }
    }

    /// Whether this figure belongs to `case`, ignoring what follows a comma: `crash` matches `crash, 64 on 4`.
    pub(super) fn is_case(&self, case: &str) -> bool {
        self.case.strip_prefix(case).is_some_and(|rest| rest.is_empty() || rest.starts_with(','))
    }

    pub(super) fn backend(&self) -> &str {
        without_setting(&self.subject)
    }

    /// The TTL, if the figure depends on it.
    pub(super) fn ttl(&self) -> Option<String> {
        let expires = ["crash", "crash with the consensus leader", "pause", "cut link"]
            .iter()
            .any(|case| self.is_case(case));
        self.servers.as_ref().filter(|_| expires).map(Servers::ttl)
    }

    /// The times of the fastest and the slowest sample.
    pub(super) fn spread(&self) -> String {
        format!("{} – {}", show(Measure::Time, self.fastest), show(Measure::Time, self.slowest))
    }

    /// How it compares with a competitor. `times` is its time divided by theirs.
    pub(super) fn verdict(&self, theirs: &Self, times: f64) -> String {
        let word = if times < 1.0 { "faster" } else { "**slower**" };
        let overlap = self.fastest <= theirs.slowest && theirs.fastest <= self.slowest;
        // Two series of the same library have differed by a tenth.
        let word = if overlap && (0.85..=1.15).contains(&times) { "about as fast" } else { word };
        format!("{word}{}", if overlap { " (the samples overlap)" } else { "" })
    }

    pub(super) fn is_embedded(&self) -> bool {
        ["raft", "paxos"].contains(&self.backend())
    }

    pub(super) fn is_tuned(&self) -> bool {
        !self.tuning().is_empty()
    }

    /// `short` for a short TTL, `fast` for the shortest on tuned servers, and empty for default settings.
    pub(super) fn tuning(&self) -> &'static str {
        ["short", "fast"].into_iter().find(|word| self.subject.contains(word)).unwrap_or_default()
    }

    /// How many servers or members.
    pub(super) fn size(&self) -> u32 {
        self.subject.rsplit_once('-').and_then(|(_, count)| count.parse().ok()).unwrap_or(1)
    }

    /// `ZooKeeper, 3 servers, tuned`.
    pub(super) fn title(&self) -> String {
        let backend = self.backend();
        let name = plain_name(backend);
        let what = if backend.ends_with("raft") || backend.ends_with("paxos") { "member" } else { "server" };
        match (self.size(), self.subject.ends_with(|c: char| c.is_ascii_digit())) {
            (_, false) => name,
            (n, _) => {
                let plural = if n == 1 { "" } else { "s" };
                format!("{name}, {n} {what}{plural}{}", if self.is_tuned() { ", tuned" } else { "" })
            }
        }
    }

    /// Shows a ratio of times. For the throughput benches it becomes a ratio of rates.
    pub(super) fn ratio(&self, times: f64) -> String {
        let is_rate = ["checkpoint", "cycle", "many"].contains(&self.bench.as_str());
        short(if is_rate { 1.0 / times } else { times })
    }

    /// `0.97 × baseline, 2.42 × hashicorp/raft`.
    pub(super) fn compared(&self) -> String {
        let both =
            [self.times_raw.zip(Some("baseline")), self.times_competitor.zip(self.competitor.as_deref())];
        let both = both
            .into_iter()
            .flatten()
            .map(|(times, id)| format!("{} × {}", self.ratio(times), plain_name(id)));
        both.collect::<Vec<_>>().join(", ")
    }
}

/// `zk` for `zk-fast-3`.
fn without_setting(subject: &str) -> &str {
    // The digit of `s3` is not a number of servers.
    let id = subject.trim_end_matches(|c: char| c.is_ascii_digit()).strip_suffix('-').unwrap_or(subject);
    id.trim_end_matches("-fast").trim_end_matches("-short")
}

/// What a reader calls a subject: `bare campaigns on ZooKeeper` for `asking-zk-3`.
pub(crate) fn plain_name(subject: &str) -> String {
    let id = without_setting(subject);
    match id.split_once('-') {
        Some(("asking", backend)) => format!("bare campaigns on {}", plain_name(backend)),
        Some(("handover" | "handovers", backend)) => format!("handovers on {}", plain_name(backend)),
        Some(("advisory", "lock")) => "advisory lock".to_owned(),
        Some(("set", "nx")) => "SET NX".to_owned(),
        Some(("go", "etcd")) => "Go election on etcd".to_owned(),
        Some(("hashicorp", "raft")) => "hashicorp/raft".to_owned(),
        Some(("hashicorp", "paxos")) => "hashicorp/raft (2nd series)".to_owned(),
        _ => BACKENDS.iter().find(|(own, _)| *own == id).map_or(id, |(_, name)| *name).to_owned(),
    }
}

/// Every figure below criterion's folder: etcd, ZooKeeper, Raft, then what they are compared with.
pub(super) fn read(folder: &Path) -> Result<Vec<Figure>> {
    let mut figures = Vec::new();
    find(folder, &mut figures)?;
    ensure!(
        !figures.is_empty(),
        "{} has no figure: run cargo bench -p bench --features matrix, or cargo xtask bench",
        folder.display()
    );
    let order = |figure: &Figure| {
        let backend = BACKENDS.iter().position(|(backend, _)| *backend == figure.backend());
        (
            backend.unwrap_or(BACKENDS.len()),
            figure.is_tuned(),
            figure.size(),
            figure.case.parse::<u64>().unwrap_or(0),
        )
    };
    figures.sort_by_key(order);
    Ok(figures)
}

fn find(folder: &Path, figures: &mut Vec<Figure>) -> Result<()> {
    let mut entries: Vec<_> =
        fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path()).collect();
    entries.sort();
    for path in entries {
        if path.is_dir() {
            find(&path, figures)?;
        } else if path.ends_with("figure.json") {
            let figure = serde_json::from_slice(&fs::read(&path)?);
            let damaged = || format!("{} is damaged or of another version: measure again", path.display());
            figures.push(figure.with_context(damaged)?);
        }
    }
    Ok(())
}

/// A number with its unit.
pub(crate) fn show(measure: Measure, value: f64) -> String {
    match measure {
        Measure::Time | Measure::P99 | Measure::Processor | Measure::HeldProcessor => {
            let units = [(1e9, "s"), (1e6, "ms"), (1e3, "µs"), (1.0, "ns")];
            let (size, unit) = units.into_iter().find(|(size, _)| value >= *size).unwrap_or((1.0, "ns"));
            format!("{} {unit}", short(value / size))
        }
        Measure::Rate => format!("{}/s", short(value)),
        Measure::Requests | Measure::Flushes | Measure::HeldRequests | Measure::Wakeups => short(value),
        Measure::Resident => format!("{} MiB", short(value / 1024.0 / 1024.0)),
        Measure::HeldMemory if value < 1024.0 => format!("{value:.0} B"),
        Measure::HeldMemory => format!("{} KiB", short(value / 1024.0)),
    }
}

/// Three digits: 0.123, 1.23, 12.3, 123, 1,234.
pub(super) fn short(value: f64) -> String {
    match value {
        v if v >= 999.5 => format!("{},{:03.0}", (v.round() / 1e3).floor(), v.round() % 1e3),
        v if v == 0.0 || v >= 99.95 => format!("{v:.0}"),
        v if v >= 9.995 => format!("{v:.1}"),
        v if v >= 0.0995 => format!("{v:.2}"),
        v if v < 0.000_95 => format!("{v:.4}"),
        v => format!("{v:.3}"),
    }
}
