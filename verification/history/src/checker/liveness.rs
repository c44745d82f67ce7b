//! Checks the laws L1 to L5: failovers and handovers finish in time, no record is left behind, a resignation
//! ends the leadership, and no candidate leads without a record.

use std::collections::{HashMap, HashSet};

use super::claim::Claim;
use super::run::{Campaign, FaultSpan, Outcome, Run};
use super::run_metadata::{LeftoverRecord, RunMetadata};
use super::violation::{Law, Violation};
use crate::{Effect, Op, Phase};

/// L1: with a quorum and a live candidate, a claim exists within the takeover bound after the last fault ends.
pub(super) fn takeover(run: &Run<'_>, metadata: &RunMetadata) -> Vec<Violation> {
    let bound = metadata.bounds.takeover.as_nanos() as u64;
    let contending = contending(run);
    let mut violations = Vec::new();
    for (from, until) in leaderless(run).into_iter().flat_map(|gap| undisturbed(run, gap)) {
        let candidate = contending
            .iter()
            .find(|(_, began, ended)| until.min(*ended).saturating_sub(from.max(*began)) > bound);
        if let Some((process, began, ended)) = candidate {
            let (from, until) = (from.max(*began), until.min(*ended));
            let message = format!(
                "there was no leader from {} to {}, for {:.3} s, though {} was a live candidate and no fault was active: \
                 the bound is {:?}",
                run.at(from),
                run.at(until),
                (until - from) as f64 / 1e9,
                run.name(*process),
                metadata.bounds.takeover,
            );
            violations.push(Violation { law: Law::L1, message, from_ns: from, until_ns: until });
        }
    }
    violations
}

/// For each process, the interval from its first campaign until it stopped being a candidate.
fn contending(run: &Run<'_>) -> Vec<(usize, u64, u64)> {
    let span = |process: usize| {
        let own = run.campaigns.iter().filter(|campaign| campaign.process == process);
        let began = own.clone().map(|campaign| campaign.began).min()?;
        let last = own.max_by_key(|campaign| campaign.began)?;
        let ended = match last.outcome {
            // Its last campaign won, so it counts as a candidate until its process or the history ended.
            Outcome::Won(_) => run.processes[process].ended.map_or(run.span.1, |(at, _)| at),
            Outcome::Failed | Outcome::Dropped | Outcome::Open => last.ended,
        };
        Some((process, began, ended))
    };
    (0..run.processes.len()).filter_map(span).collect()
}

/// The intervals that certainly had no leader: the gaps between the outer bounds of the claims.
fn leaderless(run: &Run<'_>) -> Vec<(u64, u64)> {
    let mut led: Vec<(u64, u64)> =
        run.claims.iter().map(|claim| (claim.start.earliest, last_moment(run, claim))).collect();
    led.sort_unstable();
    let mut gaps = Vec::new();
    let mut since = run.span.0;
    for (from, until) in led {
        if from > since {
            gaps.push((since, from));
        }
        since = since.max(until);
    }
    if run.span.1 > since {
        gaps.push((since, run.span.1));
    }
    gaps
}

/// An upper bound on the end of a claim. For liveness, a kill ends it regardless of its deadline.
fn last_moment(run: &Run<'_>, claim: &Claim) -> u64 {
    let killed = run.processes[claim.process].ended.map_or(u64::MAX, |(_, at)| at);
    claim.last_moment().min(killed.max(claim.last_check.latest))
}

/// The parts of a gap in which no fault was active.
fn undisturbed(run: &Run<'_>, (from, until): (u64, u64)) -> Vec<(u64, u64)> {
    let mut faults: Vec<(u64, u64)> =
        run.faults.iter().map(|injected| (injected.began, injected.over)).collect();
    faults.sort_unstable();
    let mut parts = Vec::new();
    let mut since = from;
    for (began, over) in faults {
        if over < since || began > until {
            continue;
        }
        if began > since {
            parts.push((since, began));
        }
        since = since.max(over);
    }
    if until > since {
        parts.push((since, until));
    }
    parts
}

/// L2: when a leader resigns, a waiting candidate is elected within the handover bound. L1 covers the takeover from a
/// killed or paused leader.
///
/// `None` if no leader resigned in a fault-free period with a candidate already waiting.
pub(super) fn handover(run: &Run<'_>, metadata: &RunMetadata) -> Option<Vec<Violation>> {
    let bound = metadata.bounds.handover.as_nanos() as u64;
    let recovery = metadata.bounds.takeover.as_nanos() as u64;
    let (mut judged, mut violations) = (false, Vec::new());
    for (campaign, token) in run.campaigns.iter().filter_map(won) {
        let Some(gone) = campaign.gone.filter(|gone| *gone >= campaign.ended) else { continue };
        let due = gone + bound;
        if !run.is_quiet(gone, due, recovery) {
            continue;
        }
        let next = run.campaigns.iter().filter_map(won).find(|(_, next)| *next > token);
        let woken = run
            .campaigns
            .iter()
            .filter_map(won)
            .any(|(next, won_token)| won_token > token && next.ended <= due);
        let waited = |waiter: &&Campaign| {
            waiter.process != campaign.process && waiter.began + bound <= gone && waiter.ended > gone
        };
        judged |= run.campaigns.iter().any(|waiter| waited(&waiter));
        // A candidate that queued well before the resignation and was still waiting when the bound expired.
        let waiter = run.campaigns.iter().filter(waited).find(|waiter| waiter.ended > due);
        if let Some(waiter) = waiter.filter(|_| !woken) {
            let after = match next {
                Some((next, _)) => format!("the next win was at {}", run.at(next.ended)),
                None => "no candidate won afterwards".to_owned(),
            };
            let message = format!(
                "{} resigned token {token} by {}, and {}, waiting since {}, was not elected within {:?}: {after}",
                run.name(campaign.process),
                run.at(gone),
                run.name(waiter.process),
                run.at(waiter.began),
                metadata.bounds.handover,
            );
            violations.push(Violation { law: Law::L2, message, from_ns: gone, until_ns: due });
        }
    }
    judged.then_some(violations)
}

fn won(campaign: &Campaign) -> Option<(&Campaign, u64)> {
    match campaign.outcome {
        Outcome::Won(token) => Some((campaign, token)),
        Outcome::Failed | Outcome::Dropped | Outcome::Open => None,
    }
}

/// L3: cancelled, failed and killed campaigns and ended leaderships leave no record behind.
///
/// `None` if the harness never read the records.
pub(super) fn no_leftover_record(run: &Run<'_>, metadata: &RunMetadata) -> Option<Vec<Violation>> {
    if metadata.records.is_none() && run.snapshots.is_empty() {
        return None;
    }
    let left = metadata.records.iter().flatten();
    let mut violations: Vec<Violation> = left.map(|left| leftover_at_end(run, left)).collect();
    violations.extend(leftovers_in_snapshots(run, metadata));
    Some(violations)
}

fn leftover_at_end(run: &Run<'_>, left: &LeftoverRecord) -> Violation {
    let mut campaigns = run.campaigns.iter();
    let campaign = campaigns
        .find(|campaign| format!("{}/{}", run.name(campaign.process), campaign.number) == left.value);
    let (whose, from_ns) = match campaign {
        None => ("a value that no campaign used".to_owned(), run.span.1),
        Some(campaign) => {
            let how = match campaign.outcome {
                Outcome::Won(_) => "was won",
                Outcome::Failed => "failed",
                Outcome::Dropped => "was dropped",
                Outcome::Open => "was under way when its process ended",
            };
            (format!("of a campaign that {how} at {}", run.at(campaign.ended)), campaign.ended)
        }
    };
    let message =
        format!("the record with token {} and value {:?} was left behind, {whose}", left.token, left.value);
    Violation { law: Law::L3, message, from_ns, until_ns: run.span.1 }
}

/// Finds records of leaderships that had ended long before a snapshot of the service.
fn leftovers_in_snapshots(run: &Run<'_>, metadata: &RunMetadata) -> Vec<Violation> {
    let recovery = metadata.bounds.takeover.as_nanos() as u64;
    let mut violations = Vec::new();
    for campaign in &run.campaigns {
        let Outcome::Won(token) = campaign.outcome else { continue };
        let gone = run.gone_by(campaign, recovery);
        let snapshot = run.snapshots.iter().find(|snapshot| {
            snapshot.began > gone
                && snapshot.tokens.contains(&token)
                && run.is_quiet(gone, snapshot.ended, recovery)
        });
        if let Some(snapshot) = snapshot {
            let message = format!(
                "the record of {} with token {token} still existed at {}, but should have been gone by {}",
                run.name(campaign.process),
                run.at(snapshot.began),
                run.at(gone),
            );
            violations.push(Violation { law: Law::L3, message, from_ns: gone, until_ns: snapshot.ended });
        }
    }
    violations
}

/// L4: a resignation ends the leadership whatever it returns, fails if the leadership was already lost, and never harms
/// a successor.
pub(super) fn resignation(run: &Run<'_>, metadata: &RunMetadata) -> Vec<Violation> {
    let mut violations = results_after_end(run);
    violations.extend(wrongful_deletions(run, metadata));
    violations
}

/// What the events of one leadership have shown so far.
#[derive(Default)]
struct Progress {
    /// When a check first failed for a reason other than a voluntary release.
    lost: Option<u64>,
    /// From this time on, every check must fail.
    ended: Option<u64>,
    /// When the resignation started.
    resigned: Option<u64>,
}

/// Checks the results that a leadership returns after its end.
fn results_after_end(run: &Run<'_>) -> Vec<Violation> {
    let mut progress: HashMap<(usize, Option<u64>), Progress> = HashMap::new();
    let mut violations = Vec::new();
    for (event, &process) in run.events.iter().zip(&run.writer) {
        if !matches!(event.op, Op::Check | Op::Resign | Op::Drop) {
            continue;
        }
        let progress = progress.entry((process, event.number)).or_default();
        let now = Some(event.mono_ns);
        let (complaint, from_ns) = match (event.op, event.phase) {
            (Op::Check, Phase::Fail) => {
                if !event.is_release() {
                    progress.lost = progress.lost.or(now);
                }
                continue;
            }
            (Op::Check, _) => match progress.ended.filter(|ended| *ended <= event.earliest()) {
                Some(at) => {
                    (format!("a check succeeded, though the leadership was released by {}", run.at(at)), at)
                }
                None => continue,
            },
            (Op::Resign, Phase::Invoke) => {
                progress.resigned = now;
                continue;
            }
            (Op::Resign, Phase::Info) if event.reason.as_deref() == Some("hangs") => {
                ("resign did not return".to_owned(), progress.resigned.unwrap_or(event.mono_ns))
            }
            (Op::Resign, Phase::Ok) => match progress.lost.filter(|lost| Some(*lost) < progress.resigned) {
                Some(at) => {
                    (format!("resign succeeded after the loss at {}: expected NotLeader", run.at(at)), at)
                }
                None => continue,
            },
            (Op::Resign, Phase::Info) | (Op::Drop, Phase::Ok) => {
                progress.ended = progress.ended.or(now);
                continue;
            }
            _ => continue,
        };
        let token = event.token.unwrap_or_default();
        let message =
            format!("{} with token {token}, at {}: {complaint}", run.name(process), run.at(event.mono_ns));
        violations.push(Violation { law: Law::L4, message, from_ns, until_ns: event.mono_ns });
    }
    violations
}

/// Finds records that vanished without an administrator's action: a process deleted a record it did not own.
fn wrongful_deletions(run: &Run<'_>, metadata: &RunMetadata) -> Vec<Violation> {
    let recent = metadata.bounds.takeover.as_nanos() as u64;
    let mut violations = Vec::new();
    let mut notified = HashSet::new();
    for (event, &process) in run.events.iter().zip(&run.writer) {
        // A check can notice the loss before the task awaiting `cancelled()` runs.
        let is_notified = event.op == Op::Lost || (event.op, event.phase) == (Op::Check, Phase::Fail);
        if !is_notified || event.reason.as_deref() != Some("Deposed") || !notified.insert(event.token) {
            continue;
        }
        let claim = run.claims.iter().find(|claim| Some(claim.token) == event.token);
        let Some(claim) = claim.filter(|claim| !run.is_deposed(claim)) else { continue };
        let suspects: Vec<String> = run
            .claims
            .iter()
            .filter(|other| other.token < claim.token)
            .filter(|other| {
                other.given_up.is_some_and(|at| at + recent >= event.mono_ns && at <= event.mono_ns)
            })
            .map(|other| format!("{} gave up token {}", run.name(other.process), other.token))
            .collect();
        let message = format!(
            "the record of {} with token {} was deleted by {}, and no administrator did it; shortly before: {}",
            run.name(process),
            claim.token,
            run.at(event.mono_ns),
            if suspects.is_empty() { "no known release".to_owned() } else { suspects.join(", ") },
        );
        let from_ns = claim.last_check.earliest;
        violations.push(Violation { law: Law::L4, message, from_ns, until_ns: event.mono_ns });
    }
    violations
}

/// L5: a candidate without a record never claims leadership.
///
/// `None` if the harness never read the records and no fault could have removed one.
pub(super) fn no_claim_without_record(run: &Run<'_>, metadata: &RunMetadata) -> Option<Vec<Violation>> {
    let vanishes = |injected: &FaultSpan| matches!(injected.fault.effect, Effect::Deposes | Effect::Pauses);
    if run.snapshots.is_empty() && !run.faults.iter().any(vanishes) {
        return None;
    }
    let mut violations = unrecorded(run, metadata);
    violations.extend(after_deletion(run, metadata));
    violations.extend(after_waiting(run, metadata));
    violations.extend(after_expiry(run, metadata));
    Some(violations)
}

/// Finds claims that held before and well after a snapshot of the service, but had no record in it.
fn unrecorded(run: &Run<'_>, metadata: &RunMetadata) -> Vec<Violation> {
    let depose = metadata.bounds.depose.as_nanos() as u64;
    let mut violations = Vec::new();
    for snapshot in &run.snapshots {
        for claim in &run.claims {
            let held =
                claim.start.latest <= snapshot.began && claim.last_check.earliest >= snapshot.ended + depose;
            // `after_deletion` judges these, and allows for faults that delay the notification.
            let deletes_it = |injected: &FaultSpan| {
                is_deletion(injected)
                    && injected.fault.token == Some(claim.token)
                    && injected.began <= snapshot.ended
            };
            if held && !snapshot.tokens.contains(&claim.token) && !run.faults.iter().any(deletes_it) {
                let message = format!(
                    "{} claimed with token {} from {} until {}, and had no record at {}, where the records were {:?}",
                    run.name(claim.process),
                    claim.token,
                    run.at(claim.start.latest),
                    run.at(claim.last_check.earliest),
                    run.at(snapshot.began),
                    snapshot.tokens,
                );
                violations.push(Violation {
                    law: Law::L5,
                    message,
                    from_ns: snapshot.began,
                    until_ns: snapshot.ended,
                });
            }
        }
    }
    violations
}

/// Whether the fault has deleted a record, or may have.
fn is_deletion(injected: &FaultSpan) -> bool {
    injected.fault.effect == Effect::Deposes && injected.fault.exercised != Some(false)
}

/// Finds checks that succeeded after the notification of a deletion was due.
fn after_deletion(run: &Run<'_>, metadata: &RunMetadata) -> Vec<Violation> {
    let mut violations = Vec::new();
    for injected in run.faults.iter().filter(|injected| is_deletion(injected)) {
        let Some(token) = injected.fault.token else { continue };
        let due = run.notified_by(injected, &metadata.bounds);
        let check = run.events.iter().zip(&run.writer).find(|(event, _)| {
            (event.op, event.phase, event.token) == (Op::Check, Phase::Ok, Some(token))
                && event.earliest() > due
        });
        let Some((event, &process)) = check else { continue };
        let message = format!(
            "{} still claimed with token {token} at {}, though its record was deleted by {}",
            run.name(process),
            run.at(event.earliest()),
            run.at(injected.over),
        );
        violations.push(Violation {
            law: Law::L5,
            message,
            from_ns: injected.began,
            until_ns: event.mono_ns,
        });
    }
    violations
}

/// Finds wins by a candidate whose record was deleted while it waited, i.e. while its predecessor still led.
fn after_waiting(run: &Run<'_>, metadata: &RunMetadata) -> Vec<Violation> {
    let withdrawn = metadata.bounds.handover.as_nanos() as u64;
    let mut violations = Vec::new();
    let deleted = |injected: &&FaultSpan| {
        injected.fault.effect == Effect::Deposes && injected.fault.exercised == Some(true)
    };
    for injected in run.faults.iter().filter(deleted) {
        let is_target = |claim: &&Claim| match injected.fault.token {
            Some(token) => claim.token == token,
            // The fault names only a process. Skip a campaign that had just started: the deletion may have hit the
            // record of that process's previous campaign, not yet withdrawn.
            None => {
                let campaign =
                    run.campaign_of(claim).filter(|campaign| campaign.began + withdrawn < injected.began);
                campaign.is_some() && injected.process(&run.processes) == Some(claim.process)
            }
        };
        for claim in run.claims.iter().filter(is_target) {
            let before = run.claims.iter().find(|before| {
                before.token < claim.token
                    && before.start.latest < injected.began
                    && before.last_check.earliest > injected.over
                    && !run.is_deposed(before)
            });
            let Some(before) = before else { continue };
            let message = format!(
                "{} claimed with token {} from {} on, though its record was deleted by {}, while {} led: it had no \
                 record when its turn came",
                run.name(claim.process),
                claim.token,
                run.at(claim.start.latest),
                run.at(injected.over),
                run.name(before.process),
            );
            let until_ns = claim.last_check.earliest;
            violations.push(Violation { law: Law::L5, message, from_ns: injected.began, until_ns });
        }
    }
    violations
}

/// Finds wins by a candidate that was paused, while waiting, for longer than its session can survive. That is the
/// takeover bound, because a leader change among the servers extends the session by one TTL.
fn after_expiry(run: &Run<'_>, metadata: &RunMetadata) -> Vec<Violation> {
    let expiry = metadata.bounds.takeover.as_nanos() as u64;
    let mut violations = Vec::new();
    for injected in run.faults.iter().filter(|injected| injected.fault.effect == Effect::Pauses) {
        let Some((from, until)) = injected.active.filter(|(from, until)| until - from > expiry) else {
            continue;
        };
        let paused = injected.process(&run.processes);
        let won = run.campaigns.iter().find(|campaign| {
            let is_won = matches!(campaign.outcome, Outcome::Won(_));
            is_won
                && Some(campaign.process) == paused
                && campaign.began < injected.began
                && campaign.ended > from
        });
        if let Some(campaign) = won.filter(|_| !run.overlaps_other_fault(injected, until)) {
            let message = format!(
                "{} waited since {}, was paused from {} to {}, longer than its session can survive, and won at {}: \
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
