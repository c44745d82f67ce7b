//! S2: tokens strictly increase with claim start; none is reused.

use std::collections::HashMap;

use super::claim::Claim;
use super::metadata::RunMetadata;
use super::run::{Outcome, Run};
use super::s1::excused;
use super::violation::{Law, Violation};

pub(super) fn check(run: &Run<'_>, metadata: &RunMetadata) -> Vec<Violation> {
    let mut violations = decreasing(run, metadata);
    violations.extend(reused(run));
    violations
}

/// Who began surely later has the larger token.
fn decreasing(run: &Run<'_>, metadata: &RunMetadata) -> Vec<Violation> {
    let mut begun: Vec<&Claim> = run.claims.iter().collect();
    begun.sort_by_key(|claim| claim.start.latest);
    let highest: Vec<u64> = begun
        .iter()
        .scan(0, |highest, claim| {
            *highest = claim.token.max(*highest);
            Some(*highest)
        })
        .collect();
    let mut violations = Vec::new();
    for claim in &run.claims {
        let before = begun.partition_point(|before| before.start.latest < claim.start.earliest);
        if before == 0 || highest[before - 1] <= claim.token {
            continue;
        }
        // One higher token may be excused and another not.
        let higher = begun[..before].iter().filter(|before| before.token > claim.token);
        if let Some(before) =
            higher.filter(|before| !excused(run, metadata, claim, before)).max_by_key(|before| before.token)
        {
            violations.push(Violation {
                law: Law::S2,
                message: format!(
                    "{} first claimed with token {} at {}, before {} with token {} at {}: the later one is lower",
                    run.name(before.process),
                    before.token,
                    run.at(before.start.latest),
                    run.name(claim.process),
                    claim.token,
                    run.at(claim.start.latest),
                ),
                from_ns: before.start.latest,
                until_ns: claim.start.latest,
            });
        }
    }
    violations
}

/// No two campaigns win the same token.
fn reused(run: &Run<'_>) -> Vec<Violation> {
    let mut winners: HashMap<u64, usize> = HashMap::new();
    let mut violations = Vec::new();
    for (index, campaign) in run.campaigns.iter().enumerate() {
        let Outcome::Won(token) = campaign.outcome else { continue };
        if let Some(first) = winners.insert(token, index) {
            let first = &run.campaigns[first];
            violations.push(Violation {
                law: Law::S2,
                message: format!(
                    "{} won token {token} at {}, and {} won it again at {}",
                    run.name(first.process),
                    run.at(first.ended),
                    run.name(campaign.process),
                    run.at(campaign.ended),
                ),
                from_ns: first.ended.min(campaign.ended),
                until_ns: first.ended.max(campaign.ended),
            });
        }
    }
    violations
}
