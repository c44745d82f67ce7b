//! The history checker: decides whether a recorded run satisfies the contract.
//!
//! [`check`] is a pure function that evaluates the laws S1–S6, L1–L5, C1–C4, T1, T2, G1 and G2 ([`Law`]) on a [`History`] and
//! the harness's [`RunMetadata`]. A law without evidence is reported as undecided, and a run whose faults did not take effect as
//! [`Verdict::NotExercised`]. `claim.rs` explains what a history proves about a [`Claim`], and why the checker has
//! neither false positives nor blind spots.
//!
//! [`render`] draws the time around a violation as SVG, and [`render_all`] a whole run.
//!
//! # Time
//! The safety laws (S) compare timestamps of one clock and need no bound. The liveness laws (L) use [`Bounds`], and
//! apply only while no fault is active.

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
#[must_use]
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
