//! [`Report`]: the verdict on a run, with its violations and statistics.

use std::collections::BTreeMap;
use std::fmt;

use serde::Serialize;

use super::run::{Outcome, Run};
use super::violation::{Law, Violation};
use crate::{History, Op, Phase};

/// The result of checking a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum Verdict {
    /// The required faults took effect and no law was broken.
    Passed,
    /// A law was broken.
    Violated,
    /// No law was broken, but the required faults did not take effect: the run proves nothing.
    NotExercised,
}

/// The violations and statistics of a run.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// The broken laws, in the order of the laws.
    pub violations: Vec<Violation>,
    /// Whether any violation is more than a missed time bound.
    pub safety_broken: bool,
    /// What the run did not exercise.
    pub not_exercised: Vec<String>,
    /// The laws for which the run has no evidence.
    pub undecided: Vec<Law>,
    /// The statistics.
    pub counts: Counts,
    /// The smallest gap between two leaders, measured from the old leader's last successful check.
    pub margin: Option<Margin>,
    /// The smallest gap after an expired leadership, measured from the old leader's deadline.
    pub deadline_margin: Option<Margin>,
}

/// Statistics of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Counts {
    /// Candidate and observer processes started.
    pub processes: usize,
    /// Campaigns started.
    pub campaigns: usize,
    /// Campaigns dropped before they completed.
    pub cancelled: usize,
    /// Leaderships claimed.
    pub leaderships: usize,
    /// Changes of leader to a different process.
    pub takeovers: usize,
    /// Leaderships lost involuntarily.
    pub lost: usize,
    /// Checks made.
    pub checks: usize,
    /// Units of work committed.
    pub units: usize,
    /// Units of work refused by the fence.
    pub fenced: usize,
    /// Saves of the checkpoint that were acknowledged.
    pub saves: usize,
    /// Loads of the checkpoint.
    pub loads: usize,
    /// Attempts at ticks of scheduled jobs.
    pub ticks: usize,
    /// Leaderships of shards.
    pub shard_owners: usize,
    /// Units of shards' work whose save was acknowledged.
    pub shard_units: usize,
    /// Observation streams opened.
    pub observations: usize,
    /// Events that those streams delivered.
    pub seen: usize,
    /// Snapshots of the service's records.
    pub snapshots: usize,
    /// Lines truncated by a kill.
    pub torn: usize,
    /// Faults by kind.
    pub faults: BTreeMap<String, usize>,
}

impl Report {
    pub(super) fn new(history: &History, run: &Run<'_>) -> Self {
        let (margin, deadline_margin) = worst_margins(run);
        Self {
            violations: Vec::new(),
            safety_broken: false,
            not_exercised: Vec::new(),
            undecided: Vec::new(),
            counts: Counts::of(history, run),
            margin,
            deadline_margin,
        }
    }

    /// The overall verdict.
    pub fn verdict(&self) -> Verdict {
        if !self.violations.is_empty() {
            Verdict::Violated
        } else if !self.not_exercised.is_empty() {
            Verdict::NotExercised
        } else {
            Verdict::Passed
        }
    }
}

impl Counts {
    fn of(history: &History, run: &Run<'_>) -> Self {
        let mut counts = Self {
            processes: run.processes.len() - idle(run),
            campaigns: run.campaigns.len(),
            cancelled: run.campaigns.iter().filter(|campaign| campaign.outcome == Outcome::Dropped).count(),
            leaderships: run.claims.len(),
            takeovers: run.claims.windows(2).filter(|pair| pair[0].process != pair[1].process).count(),
            lost: run.claims.iter().filter(|claim| claim.failed.is_some()).count(),
            observations: run.streams.len(),
            seen: run.streams.iter().map(|stream| stream.items.len()).sum(),
            snapshots: run.snapshots.len(),
            torn: history.torn.len(),
            ..Self::default()
        };
        for event in &run.events {
            match (event.op, event.phase) {
                (Op::Check, _) => counts.checks += 1,
                (Op::Save, Phase::Ok) => counts.saves += 1,
                (Op::Load, _) => counts.loads += 1,
                (Op::Tick, Phase::Invoke) => counts.ticks += 1,
                (Op::Unit, Phase::Ok) => counts.units += 1,
                (Op::Unit, Phase::Fail) if event.reason.as_deref() == Some("fenced") => counts.fenced += 1,
                _ => {}
            }
        }
        for event in history.events.iter().filter(|event| event.shard.is_some() && event.phase == Phase::Ok) {
            counts.shard_owners += usize::from(event.op == Op::Campaign);
            counts.shard_units += usize::from(event.op == Op::Save);
        }
        for injected in &run.faults {
            *counts.faults.entry(injected.fault.kind.clone()).or_default() += 1;
        }
        counts
    }
}

/// Counts the processes that neither campaigned nor observed, such as the harness.
fn idle(run: &Run<'_>) -> usize {
    let is_idle = |process: &usize| {
        run.campaigns.iter().all(|campaign| campaign.process != *process)
            && run.streams.iter().all(|stream| stream.process != *process)
    };
    (0..run.processes.len()).filter(is_idle).count()
}

impl fmt::Display for Margin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.3} ms (token {} to {})", self.nanos as f64 / 1e6, self.old, self.new)
    }
}

/// The gap between two consecutive leaders.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Margin {
    /// From the old leader's end to the new leader's first check. Positive unless they may have overlapped.
    pub nanos: i64,
    /// The old leader's token.
    pub old: u64,
    /// The new leader's token.
    pub new: u64,
}

/// The smallest margin over all changes of leader, and the smallest over those where the old leader's *deadline* ended
/// its claim.
fn worst_margins(run: &Run<'_>) -> (Option<Margin>, Option<Margin>) {
    let mut by_checks: Option<Margin> = None;
    let mut by_deadline: Option<Margin> = None;
    for pair in run.claims.windows(2) {
        let (old, new) = (&pair[0], &pair[1]);
        if run.is_deposed(old) {
            continue;
        }
        let margin = |since: u64| Margin {
            nanos: (i128::from(new.start.earliest) - i128::from(since)) as i64,
            old: old.token,
            new: new.token,
        };
        keep_worst(&mut by_checks, margin(old.last_check.latest));
        if old.given_up.is_none() && old.failed.is_none_or(|failure| failure.lapsed) {
            keep_worst(&mut by_deadline, margin(old.sure_end()));
        }
    }
    (by_checks, by_deadline)
}

fn keep_worst(worst: &mut Option<Margin>, margin: Margin) {
    if worst.is_none_or(|worst| margin.nanos < worst.nanos) {
        *worst = Some(margin);
    }
}

/// How many violations of one law are printed.
const SHOWN: usize = 5;

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counts = &self.counts;
        let verdict = match self.verdict() {
            Verdict::Passed => "passed",
            // `cargo xtask test` searches for these words, and never lets a retry excuse a failure that has them.
            Verdict::Violated if self.safety_broken => "VIOLATED: SAFETY BROKEN",
            Verdict::Violated => "VIOLATED",
            Verdict::NotExercised => "NOT EXERCISED: this run proves nothing",
        };
        writeln!(f, "verdict        {verdict}")?;
        writeln!(f, "violations     {}", self.violations.len())?;
        writeln!(
            f,
            "leaderships    {} ({} takeovers, {} lost) from {} campaigns ({} cancelled) of {} processes",
            counts.leaderships,
            counts.takeovers,
            counts.lost,
            counts.campaigns,
            counts.cancelled,
            counts.processes
        )?;
        writeln!(f, "checks         {}", counts.checks)?;
        writeln!(f, "units of work  {} committed, {} fenced", counts.units, counts.fenced)?;
        if counts.loads > 0 {
            writeln!(f, "checkpoint     {} saves, {} loads", counts.saves, counts.loads)?;
        }
        if counts.ticks > 0 {
            writeln!(f, "ticks          {} started", counts.ticks)?;
        }
        if counts.shard_owners > 0 {
            writeln!(
                f,
                "shards         {} leaderships, {} units saved",
                counts.shard_owners, counts.shard_units
            )?;
        }
        writeln!(f, "observations   {}, which saw {} events", counts.observations, counts.seen)?;
        let faults: Vec<String> = counts.faults.iter().map(|(kind, n)| format!("{n} × {kind}")).collect();
        writeln!(
            f,
            "faults         {}",
            if faults.is_empty() { "none".to_owned() } else { faults.join(", ") }
        )?;
        for (name, margin) in [("by last check", self.margin), ("by deadline", self.deadline_margin)] {
            if let Some(margin) = margin {
                writeln!(f, "worst margin   {margin}, {name}")?;
            }
        }
        if counts.torn > 0 {
            writeln!(f, "torn lines     {} (of processes that were killed)", counts.torn)?;
        }
        for law in &self.undecided {
            writeln!(f, "not decided    {law}")?;
        }
        for missing in &self.not_exercised {
            writeln!(f, "not exercised  {missing}")?;
        }
        for law in Law::ALL {
            let broken: Vec<&Violation> = self.violations.iter().filter(|v| v.law == law).collect();
            for violation in broken.iter().take(SHOWN) {
                writeln!(f, "violation      {violation}")?;
            }
            if broken.len() > SHOWN {
                writeln!(f, "               and {} more of {law:?}", broken.len() - SHOWN)?;
            }
        }
        Ok(())
    }
}
