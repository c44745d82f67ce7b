//! Tests of the checker, on small hand-written histories that satisfy or violate each law.

mod faked_clocks;
mod fault_coverage;
mod liveness;
mod observers;
mod once;
mod proptests;
mod safety;
mod scenario;
mod shards;
mod timeline;

use super::*;
use scenario::Scenario;

/// The laws that the history breaks.
fn broken(scenario: &Scenario) -> Vec<Law> {
    broken_with(scenario, &scenario.metadata())
}

fn broken_with(scenario: &Scenario, metadata: &RunMetadata) -> Vec<Law> {
    let report = check(&scenario.history(), metadata);
    let mut laws: Vec<Law> = report.violations.iter().map(|violation| violation.law).collect();
    laws.dedup();
    laws
}
