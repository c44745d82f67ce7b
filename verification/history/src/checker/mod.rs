//! The checker: whether what the processes of a run recorded is what the contract allows.
//!
//! [`check`] decides the laws S1–S6 and L1–L5 of the contract on a [`History`] and what the harness knows besides
//! ([`RunMetadata`]). It is a pure function. Each law has a file of its own; [`claim`](Claim) says what a history proves about
//! a claim, and why there are neither false alarms nor blind spots. A law about which nothing is known is reported as
//! undecided, and a run that did not exercise its faults as [`Verdict::NotExercised`].
//!
//! [`render`] draws the time around a violation as SVG, and [`render_all`] a whole run.
//!
//! # What counts as a violation where time is involved
//! The safety laws (S) need no bound: they compare stamps of one clock. The liveness laws (L) speak of
//! bounds ([`Bounds`]), and only of times in which no fault is active.

mod claim;
mod clocks;
mod exercise;
mod l1;
mod l2;
mod l3;
mod l4;
mod l5;
mod metadata;
mod parse;
mod report;
mod run;
mod s1;
mod s2;
mod s3;
mod s4;
mod s5;
mod s6;
#[cfg(test)]
mod tests;
mod timeline;
mod violation;

pub use claim::{Bracket, Claim, Failure};
pub use metadata::{Bounds, Exercise, LeftoverRecord, Requirement, RunMetadata, SinkRow};
pub use report::{Counts, Margin, Report, Verdict};
pub use run::{Campaign, Outcome, Process, Run, Snapshot, Stream, Trouble};
pub use timeline::{render, render_all};
pub use violation::{Law, Violation};

use crate::History;

/// Checks a run against the contract.
#[must_use]
pub fn check(history: &History, metadata: &RunMetadata) -> Report {
    let run = Run::of(history, &metadata.election);
    let mut report = Report::new(history, &run);
    let laws = [
        (Law::S1, Some(s1::check(&run, metadata))),
        (Law::S2, Some(s2::check(&run, metadata))),
        (Law::S3, s3::check(&run, metadata)),
        (Law::S4, Some(s4::check(&run, metadata))),
        (Law::S5, (!run.streams.is_empty()).then(|| s5::check(&run, metadata))),
        (Law::S6, (!run.streams.is_empty()).then(|| s6::check(&run))),
        (Law::L1, Some(l1::check(&run, metadata))),
        (Law::L2, l2::check(&run, metadata)),
        (Law::L3, l3::check(&run, metadata)),
        (Law::L4, Some(l4::check(&run, metadata))),
        (Law::L5, l5::check(&run, metadata)),
    ];
    for (law, found) in laws {
        match found {
            Some(violations) => report.violations.extend(violations),
            None => report.undecided.push(law),
        }
    }
    report.safety_broken = report.violations.iter().any(|found| found.law.is_safety()) || s5::lied(&run);
    report.not_exercised = exercise::check(&run, metadata);
    // Known by brackets only: see `claim`. What cannot be told apart proves nothing.
    if let Some(margin) = report.margin.filter(|margin| margin.nanos <= 0) {
        let message =
            format!("it cannot be told whether a leader had ended before the next one began: {margin}");
        report.not_exercised.push(message);
    }
    report
}
