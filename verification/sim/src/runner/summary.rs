//! [`Summary`]: statistics over many runs.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use history::checker::Verdict;

use crate::outcome::Outcome;
use crate::scenario::{Backend, Kind};

/// This many runs should contain every kind of fault: the rarest occurs in one run of ten.
const MIN_RUNS_FOR_COVERAGE: u64 = 200;

/// Statistics over many runs.
#[derive(Clone, Debug, Default)]
pub struct Summary {
    /// Runs that passed.
    pub passed: u64,
    /// Runs that exercised too little to prove anything.
    pub idle: u64,
    /// The seeds with violations, and their messages.
    pub violated: Vec<(u64, Vec<String>)>,
    virtual_ms: u64,
    sums: BTreeMap<String, u64>,
    elections: usize,
    undecided: BTreeMap<String, usize>,
    faults: BTreeMap<String, usize>,
    margin_ns: Option<(i64, u64)>,
}

impl Summary {
    pub(super) fn add(&mut self, outcome: &Outcome) {
        match outcome.verdict() {
            Verdict::Passed => self.passed += 1,
            Verdict::NotExercised => self.idle += 1,
            Verdict::Violated => self.violated.push((outcome.seed, outcome.violations.clone())),
        }
        self.virtual_ms += outcome.virtual_ms;
        self.elections += outcome.elections;
        for (name, count) in [
            ("leaderships", outcome.leaderships as u64),
            ("takeovers", outcome.takeovers as u64),
            ("leaderships lost", outcome.lost as u64),
            ("checks", outcome.checks as u64),
            ("units of work", outcome.units.0 as u64),
            ("units fenced off", outcome.units.1 as u64),
            ("segments delivered", outcome.segments.0),
            ("segments late", outcome.segments.1),
        ] {
            *self.sums.entry(name.to_owned()).or_default() += count;
        }
        for (name, count) in &outcome.group {
            *self.sums.entry(name.clone()).or_default() += count;
        }
        let sums = [(&mut self.undecided, &outcome.undecided), (&mut self.faults, &outcome.faults)];
        for (sum, counts) in sums {
            for (name, count) in counts {
                *sum.entry(name.clone()).or_default() += count;
            }
        }
        let margin = outcome.margin_ns.map(|margin| (margin, outcome.seed));
        self.margin_ns = [self.margin_ns, margin].into_iter().flatten().min();
    }

    /// How many runs there were.
    pub fn runs(&self) -> u64 {
        self.passed + self.idle + self.violated.len() as u64
    }

    /// Coverage gaps: faults that no run had, and laws that no run decided. Empty if there were too few runs to tell.
    pub fn missing(&self, backend: Backend) -> Vec<String> {
        if self.runs() < MIN_RUNS_FOR_COVERAGE {
            return Vec::new();
        }
        let faults = Kind::of(backend).iter().map(|kind| kind.name()).filter(|name| self.count_of(name) == 0);
        let laws = self.undecided.iter().filter(|(_, count)| **count == self.elections);
        let faults = faults.map(|name| format!("no run had the fault {name}"));
        faults.chain(laws.map(|(law, _)| format!("{law} was judged in no run"))).collect()
    }

    /// How often this kind of fault was injected.
    pub(crate) fn count_of(&self, kind: &str) -> usize {
        self.faults.get(kind).copied().unwrap_or(0)
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let line =
            |f: &mut fmt::Formatter<'_>, name: &str, count: u64| writeln!(f, "  {name:<22} {count:>10}");
        line(f, "seeds passed", self.passed)?;
        line(f, "seeds without exercise", self.idle)?;
        line(f, "seeds with a violation", self.violated.len() as u64)?;
        line(f, "simulated seconds", self.virtual_ms / 1000)?;
        self.sums.iter().try_for_each(|(name, count)| line(f, name, *count))?;
        for (law, count) in &self.undecided {
            line(f, &format!("{law} was not judged"), *count as u64)?;
        }
        writeln!(f, "faults")?;
        self.faults.iter().try_for_each(|(kind, count)| line(f, kind, *count as u64))?;
        if let Some((margin, seed)) = self.margin_ns {
            let margin =
                Duration::from_nanos(margin.unsigned_abs()).as_secs_f64() * 1e3 * margin.signum() as f64;
            writeln!(f, "the smallest time between two claims: {margin:.3} ms, seed {seed}")?;
        }
        Ok(())
    }
}
