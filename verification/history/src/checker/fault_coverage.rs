//! Checks that the required faults took effect. Otherwise the run proves nothing, and is rejected.

use super::claim::Claim;
use super::run::{FaultSpan, Run};
use super::run_metadata::{Exercise, Requirement, RunMetadata};

/// Returns one message per unmet requirement, and one if no candidate ever led.
pub(super) fn check(run: &Run<'_>, metadata: &RunMetadata) -> Vec<String> {
    let mut missing = Vec::new();
    if run.claims.is_empty() {
        missing.push("no candidate ever led: no check succeeded".to_owned());
    }
    missing.extend(metadata.required.iter().filter_map(|required| unmet(run, required)));
    missing
}

fn unmet(run: &Run<'_>, required: &Requirement) -> Option<String> {
    let Requirement { kind, times, exercise } = required;
    let of_kind: Vec<&FaultSpan> =
        run.faults.iter().filter(|injected| injected.fault.kind == *kind).collect();
    let counted = of_kind.iter().filter(|injected| is_exercised(run, injected, *exercise)).count();
    let what = match exercise {
        Exercise::OutlastedDeadline => "hit a leader and outlasted its deadline",
        Exercise::Confirmed => "were confirmed by the harness",
    };
    let all = of_kind.len();
    (counted < *times).then(|| format!("{counted} of {all} {kind:?} faults {what}; {times} required"))
}

fn is_exercised(run: &Run<'_>, injected: &FaultSpan, exercise: Exercise) -> bool {
    match exercise {
        Exercise::OutlastedDeadline => {
            let outlasted = |claim: &Claim| {
                // A renewal during the fault moves the deadline; the fault must outlast the final one.
                injected.active.is_some_and(|(_, until)| claim.promised < until)
            };
            injected.fault.exercised != Some(false) && hit(run, injected).is_some_and(outlasted)
        }
        Exercise::Confirmed => injected.fault.exercised == Some(true),
    }
}

/// The claim that the fault hit: it has the fault's token or process, and that process believed it led when the fault
/// began. How the claim ended does not matter: a paused leader may learn that its session ended before it sees that its
/// deadline has passed.
fn hit<'r>(run: &'r Run<'_>, injected: &FaultSpan) -> Option<&'r Claim> {
    let (active, _) = injected.active.unwrap_or((injected.began, injected.began));
    let process = injected.process(&run.processes);
    run.claims.iter().find(|claim| {
        let is_target = match (injected.fault.token, process) {
            (Some(token), _) => token == claim.token,
            (None, process) => process == Some(claim.process),
        };
        is_target && claim.start.latest <= active && claim.last_moment() >= injected.began
    })
}
