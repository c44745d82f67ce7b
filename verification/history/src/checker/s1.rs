//! S1: claims never overlap in real time, and nobody leads before a deadline that his predecessor was promised.

use super::claim::Claim;
use super::metadata::RunMetadata;
use super::run::Run;
use super::violation::{Law, Violation};

pub(super) fn check(run: &Run<'_>, metadata: &RunMetadata) -> Vec<Violation> {
    let mut claims: Vec<&Claim> = run.claims.iter().collect();
    claims.sort_by_key(|claim| claim.start.latest);
    let mut violations = Vec::new();
    for (index, first) in claims.iter().enumerate() {
        let end = first.sure_end();
        for second in claims[index + 1..].iter().take_while(|second| second.start.latest <= end) {
            let (old, new) = if first.token <= second.token { (first, second) } else { (second, first) };
            if let Some((from, until)) = first.overlap(second)
                && !excused(run, metadata, old, new)
            {
                violations.push(violation(run, old, new, from, until));
            }
        }
    }
    violations.extend(run.claims.windows(2).filter_map(|pair| too_soon(run, &pair[0], &pair[1])));
    violations
}

/// Nobody but an administrator ends a session before the deadline that its owner was promised. If he is told of the end in
/// time to stop, nothing overlaps; but a renewal was taken for proven that was not, and the next one may be told too late.
fn too_soon(run: &Run<'_>, old: &Claim, new: &Claim) -> Option<Violation> {
    let told = old.failed.filter(|failure| !failure.lapsed)?;
    if old.given_up.is_some_and(|given_up| given_up < told.check.earliest)
        || new.start.latest >= old.promised
        || old.overlap(new).is_some()
        || run.is_deposed(old)
    {
        return None;
    }
    let message = format!(
        "{} led from {} on, though {} had been promised {}, and no administrator had a hand in it. {}.",
        run.name(new.process),
        run.at(new.start.latest),
        run.name(old.process),
        run.at(old.promised),
        describe(run, old),
    );
    Some(Violation { law: Law::S1, message, from_ns: new.start.latest, until_ns: old.promised })
}

/// An administrator took the record of the old leader away, and the word was on its way to him, who may even have heard
/// only then that he led.
pub(super) fn excused(run: &Run<'_>, metadata: &RunMetadata, old: &Claim, new: &Claim) -> bool {
    run.depositions(old).any(|trouble| {
        let told = run.told_by(trouble, &metadata.bounds);
        new.start.latest >= trouble.began && old.last_check.earliest <= told
    })
}

fn violation(run: &Run<'_>, old: &Claim, new: &Claim, from: u64, until: u64) -> Violation {
    let lasted = (until - from) as f64 / 1e6;
    let message = format!(
        "{} and {} led at the same time for at least {lasted:.3} ms, from {} to {}. {}. {}.",
        run.name(old.process),
        run.name(new.process),
        run.at(from),
        run.at(until),
        describe(run, old),
        describe(run, new),
    );
    Violation { law: Law::S1, message, from_ns: from, until_ns: until }
}

/// One claim in words.
pub(super) fn describe(run: &Run<'_>, claim: &Claim) -> String {
    let end = match (claim.given_up, claim.failed) {
        (_, Some(failure)) if failure.lapsed => {
            format!("and its deadline had passed at the check at {}", run.at(failure.check.latest))
        }
        (_, Some(failure)) => format!("and learned of its end by {}", run.at(failure.check.latest)),
        (Some(at), None) => format!("and gave up at {}", run.at(at)),
        (None, None) => "and said nothing more".to_owned(),
    };
    format!(
        "{} claimed with token {} from {} on, checked with success until {}, was promised {} {end}",
        run.name(claim.process),
        claim.token,
        run.at(claim.start.latest),
        run.at(claim.last_check.earliest),
        run.at(claim.promised),
    )
}
