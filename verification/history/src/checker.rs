//! The history checker, which decides whether a recorded run satisfies the election contract.
//!
//! [`check`] is a pure function of a [`History`] and the harness's [`RunMetadata`]. It evaluates a set of
//! properties, called *laws* ([`Law`]): safety (S1 to S6), liveness (L1 to L5), checkpoints (C1 to C4),
//! scheduled jobs (T1, T2) and shard groups (G1, G2).
//!
//! A law for which the history has no evidence is reported as undecided. A run whose faults did not take
//! effect is reported as [`Verdict::NotExercised`]. `claim.rs` explains what a history proves about one
//! leadership (a [`Claim`]), and why the checker has neither false positives nor blind spots.
//!
//! [`render`] draws the events around a violation as SVG, and [`render_all`] draws a whole run.
//!
//! # Time
//! The safety laws (S) compare timestamps of one clock and need no time bound. The liveness laws (L) use
//! [`Bounds`], and apply only while no fault is active.

mod checkpoints;
mod claim;
mod faked_clocks;
mod fault_coverage;
mod liveness;
mod observers;
mod report;
mod run;
mod run_metadata;
mod safety;
mod shards;
#[cfg(test)]
mod tests;
mod ticks;
mod timeline;
mod violation;

pub use claim::{Bracket, Claim, Failure};
pub use report::{Counts, Margin, Report, Verdict};
pub use run::{Campaign, FaultSpan, Outcome, Process, Run, Snapshot, Stream};
pub use run_metadata::{Bounds, Exercise, LeftoverRecord, Requirement, RunMetadata, SinkRow};
pub use timeline::{render, render_all};
pub use violation::{Law, Violation};

use crate::History;

/// Checks a run against the contract.
pub fn check(history: &History, metadata: &RunMetadata) -> Report {
    let run = Run::of(history, &metadata.election).with_restarts(metadata.has_lock_files);
    let mut report = Report::new(history, &run);
    let laws = [
        (Law::S1, Some(safety::mutual_exclusion(&run, metadata))),
        (Law::S2, Some(safety::token_order(&run, metadata))),
        (Law::S3, safety::fencing(&run, metadata)),
        (Law::S4, Some(safety::no_late_check(&run, metadata))),
        (Law::S5, (!run.streams.is_empty()).then(|| observers::ordered_delivery(&run, metadata))),
        (Law::S6, (!run.streams.is_empty()).then(|| observers::no_stale_start(&run))),
        (Law::L1, Some(liveness::takeover(&run, metadata))),
        (Law::L2, liveness::handover(&run, metadata)),
        (Law::L3, liveness::no_leftover_record(&run, metadata)),
        (Law::L4, Some(liveness::resignation(&run, metadata))),
        (Law::L5, liveness::no_claim_without_record(&run, metadata)),
    ];
    for (law, found) in laws {
        match found {
            Some(violations) => report.violations.extend(violations),
            None => report.undecided.push(law),
        }
    }
    // Only some runs have a checkpoint, jobs or shards, so these laws are never undecided: see the report's counts.
    report.violations.extend(checkpoints::check(&run));
    report.violations.extend(ticks::check(&run));
    report.violations.extend(shards::check(history, &run, metadata));
    report.safety_broken =
        report.violations.iter().any(|found| found.law.is_safety()) || observers::saw_wrong_state(&run);
    report.not_exercised = fault_coverage::check(&run, metadata);
    // The brackets of two claims overlap, so their order is unknown (see `claim.rs`) and the run proves nothing.
    if let Some(margin) = report.margin.filter(|margin| margin.nanos <= 0) {
        let message =
            format!("cannot determine whether a leader ended before its successor started: {margin}");
        report.not_exercised.push(message);
    }
    report
}
