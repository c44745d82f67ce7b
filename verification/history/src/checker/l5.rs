//! L5: no phantom: a candidate without a record never claims.

use super::claim::Claim;
use super::metadata::RunMetadata;
use super::run::{Outcome, Run, Trouble};
use super::violation::{Law, Violation};
use crate::{Effect, Op, Phase};

/// `None` if nobody looked into the service, and nothing made a record vanish.
pub(super) fn check(run: &Run<'_>, metadata: &RunMetadata) -> Option<Vec<Violation>> {
    let vanishes = |trouble: &Trouble| matches!(trouble.fault.effect, Effect::Deposes | Effect::Pauses);
    if run.snapshots.is_empty() && !run.troubles.iter().any(vanishes) {
        return None;
    }
    let mut violations = unrecorded(run, metadata);
    violations.extend(after_deletion(run, metadata));
    violations.extend(after_waiting(run, metadata));
    violations.extend(after_expiry(run, metadata));
    Some(violations)
}

/// A claim that held before and well after the harness looked, and had no record then.
fn unrecorded(run: &Run<'_>, metadata: &RunMetadata) -> Vec<Violation> {
    let depose = metadata.bounds.depose.as_nanos() as u64;
    let mut violations = Vec::new();
    for look in &run.snapshots {
        for claim in &run.claims {
            let held = claim.start.latest <= look.began && claim.last_check.earliest >= look.ended + depose;
            if held && !look.tokens.contains(&claim.token) {
                let message = format!(
                    "{} claimed with token {} from {} until {}, and had no record at {}, where the records were {:?}",
                    run.name(claim.process),
                    claim.token,
                    run.at(claim.start.latest),
                    run.at(claim.last_check.earliest),
                    run.at(look.began),
                    look.tokens,
                );
                violations.push(Violation {
                    law: Law::L5,
                    message,
                    from_ns: look.began,
                    until_ns: look.ended,
                });
            }
        }
    }
    violations
}

/// A check that succeeded when the word of the deletion must have arrived. One that perhaps never happened accuses nobody.
fn after_deletion(run: &Run<'_>, metadata: &RunMetadata) -> Vec<Violation> {
    let mut violations = Vec::new();
    let deletes = |trouble: &&Trouble| {
        trouble.fault.effect == Effect::Deposes && trouble.fault.exercised != Some(false)
    };
    for trouble in run.troubles.iter().filter(deletes) {
        let Some(token) = trouble.fault.token else { continue };
        let due = run.told_by(trouble, &metadata.bounds);
        let check = run.events.iter().zip(&run.writer).find(|(event, _)| {
            (event.op, event.phase, event.token) == (Op::Check, Phase::Ok, Some(token))
                && event.earliest() > due
        });
        let Some((event, &process)) = check else { continue };
        let message = format!(
            "{} still claimed with token {token} at {}, though its record was deleted by {}",
            run.name(process),
            run.at(event.earliest()),
            run.at(trouble.over),
        );
        violations.push(Violation { law: Law::L5, message, from_ns: trouble.began, until_ns: event.mono_ns });
    }
    violations
}

/// A win of a candidate that still waited when its record was taken away: the leader before it went on after that.
fn after_waiting(run: &Run<'_>, metadata: &RunMetadata) -> Vec<Violation> {
    let withdrawn = metadata.bounds.handover.as_nanos() as u64;
    let mut violations = Vec::new();
    let taken =
        |trouble: &&Trouble| trouble.fault.effect == Effect::Deposes && trouble.fault.exercised == Some(true);
    for trouble in run.troubles.iter().filter(taken) {
        let was_its = |claim: &&Claim| match trouble.fault.token {
            Some(token) => claim.token == token,
            // Of a campaign that had just begun it may have been the one before, on its way out.
            None => {
                let its = run.campaign_of(claim).filter(|its| its.began + withdrawn < trouble.began);
                its.is_some() && trouble.process(&run.processes) == Some(claim.process)
            }
        };
        for claim in run.claims.iter().filter(was_its) {
            let before = run.claims.iter().find(|before| {
                before.token < claim.token
                    && before.start.latest < trouble.began
                    && before.last_check.earliest > trouble.over
                    && !run.is_deposed(before)
            });
            let Some(before) = before else { continue };
            let message = format!(
                "{} claimed with token {} from {} on, though its record was deleted by {}, while {} led: it had no \
                 record when its turn came",
                run.name(claim.process),
                claim.token,
                run.at(claim.start.latest),
                run.at(trouble.over),
                run.name(before.process),
            );
            let until_ns = claim.last_check.earliest;
            violations.push(Violation { law: Law::L5, message, from_ns: trouble.began, until_ns });
        }
    }
    violations
}

/// A win of a candidate that was paused, while it waited, for longer than its session can live: the servers may have elected a
/// leader of their own meanwhile, who lets it live for a TTL more.
fn after_expiry(run: &Run<'_>, metadata: &RunMetadata) -> Vec<Violation> {
    let expiry = metadata.bounds.takeover.as_nanos() as u64;
    let mut violations = Vec::new();
    for trouble in run.troubles.iter().filter(|trouble| trouble.fault.effect == Effect::Pauses) {
        let Some((from, until)) = trouble.active.filter(|(from, until)| until - from > expiry) else {
            continue;
        };
        let paused = trouble.process(&run.processes);
        let won = run.campaigns.iter().find(|campaign| {
            let is_won = matches!(campaign.outcome, Outcome::Won(_));
            is_won
                && Some(campaign.process) == paused
                && campaign.began < trouble.began
                && campaign.ended > from
        });
        if let Some(campaign) = won.filter(|_| !run.is_joined(trouble, until)) {
            let message = format!(
                "{} waited since {}, was paused from {} to {}, for longer than its session lives, and won at {}: \
                 it had no record then",
                run.name(campaign.process),
                run.at(campaign.began),
                run.at(from),
                run.at(until),
                run.at(campaign.ended),
            );
            violations.push(Violation { law: Law::L5, message, from_ns: from, until_ns: campaign.ended });
        }
    }
    violations
}
