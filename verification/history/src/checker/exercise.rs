//! Whether the run did to the system what it is about. A run that did not proves nothing, and is rejected.

use super::claim::Claim;
use super::metadata::{Exercise, Requirement, RunMetadata};
use super::run::{Run, Trouble};

/// One line for each requirement that is not met, and for a run in which nothing happened.
pub(super) fn check(run: &Run<'_>, metadata: &RunMetadata) -> Vec<String> {
    let mut missing = Vec::new();
    if run.claims.is_empty() {
        missing.push("nobody ever led: no check succeeded".to_owned());
    }
    missing.extend(metadata.required.iter().filter_map(|required| unmet(run, required)));
    missing
}

fn unmet(run: &Run<'_>, required: &Requirement) -> Option<String> {
    let Requirement { kind, times, exercise } = required;
    let of_kind: Vec<&Trouble> = run.troubles.iter().filter(|trouble| trouble.fault.kind == *kind).collect();
    let counted = of_kind.iter().filter(|trouble| is_exercised(run, trouble, *exercise)).count();
    let what = match exercise {
        Exercise::OutlastedDeadline => "hit a leader and outlasted its deadline",
        Exercise::Confirmed => "were confirmed by the harness",
    };
    let all = of_kind.len();
    (counted < *times)
        .then(|| format!("of {all} faults of the kind {kind:?} {counted} {what}, and {times} were required"))
}

fn is_exercised(run: &Run<'_>, trouble: &Trouble, exercise: Exercise) -> bool {
    match exercise {
        Exercise::OutlastedDeadline => {
            let outlasted = |claim: &Claim| {
                // A promise that was renewed meanwhile is a later one, and was not outlasted.
                trouble.active.is_some_and(|(_, until)| claim.promised < until)
            };
            trouble.fault.exercised != Some(false) && hit(run, trouble).is_some_and(outlasted)
        }
        Exercise::Confirmed => trouble.fault.exercised == Some(true),
    }
}

/// The claim of the fault's token or process that held when the fault began, as far as its process knew: one that was
/// paused may hear of its session's end before it sees that its deadline has passed.
fn hit<'r>(run: &'r Run<'_>, trouble: &Trouble) -> Option<&'r Claim> {
    let (active, _) = trouble.active.unwrap_or((trouble.began, trouble.began));
    let process = trouble.process(&run.processes);
    run.claims.iter().find(|claim| {
        let is_its = match (trouble.fault.token, process) {
            (Some(token), _) => token == claim.token,
            (None, process) => process == Some(claim.process),
        };
        is_its && claim.start.latest <= active && claim.last_moment() >= trouble.began
    })
}
