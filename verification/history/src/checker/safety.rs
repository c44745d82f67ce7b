//! Checks the safety laws for leaders, S1 to S4: mutual exclusion, increasing tokens, fencing, and no
//! successful check after a leadership has ended.

use std::collections::{HashMap, HashSet};

use super::claim::Claim;
use super::run::{FaultSpan, Outcome, Run};
use super::run_metadata::{RunMetadata, SinkRow};
use super::violation::{Law, Violation};
use crate::{Effect, Event, Op, Phase};

/// S1: claims never overlap in real time, and no leader starts before its predecessor's deadline.
pub(super) fn mutual_exclusion(run: &Run<'_>, metadata: &RunMetadata) -> Vec<Violation> {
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
                violations.push(overlap_violation(run, old, new, from, until));
            }
        }
    }
    violations.extend(run.claims.windows(2).filter_map(|pair| too_soon(run, &pair[0], &pair[1])));
    violations
}

/// Finds a successor that led before the old leader's deadline, although the claims did not overlap because the old
/// leader was notified in time. That was luck: unless an administrator intervened, the backend had moved the deadline
/// on a renewal that the service did not honour.
fn too_soon(run: &Run<'_>, old: &Claim, new: &Claim) -> Option<Violation> {
    let notified = old.failed.filter(|failure| !failure.lapsed)?;
    let refuses = |injected: &FaultSpan| {
        injected.fault.effect == Effect::RefusesRenewals
            && injected.began <= notified.check.latest
            && injected.over >= old.start.earliest
    };
    if old.given_up.is_some_and(|given_up| given_up < notified.check.earliest)
        || new.start.latest >= old.promised
        || old.overlap(new).is_some()
        || run.is_deposed(old)
        || run.faults.iter().any(refuses)
    {
        return None;
    }
    let message = format!(
        "{} led from {} on, before the deadline of {} at {}, and no administrator intervened. {}.",
        run.name(new.process),
        run.at(new.start.latest),
        run.name(old.process),
        run.at(old.promised),
        run.describe(old),
    );
    Some(Violation { law: Law::S1, message, from_ns: new.start.latest, until_ns: old.promised })
}

/// Whether an administrator deleted the old leader's record and the notification was still in flight. The old leader
/// may even have learned of its win only after the deletion.
fn excused(run: &Run<'_>, metadata: &RunMetadata, old: &Claim, new: &Claim) -> bool {
    run.depositions(old).any(|injected| {
        let notified = run.notified_by(injected, &metadata.bounds);
        new.start.latest >= injected.began && old.last_check.earliest <= notified
    })
}

fn overlap_violation(run: &Run<'_>, old: &Claim, new: &Claim, from: u64, until: u64) -> Violation {
    let lasted = (until - from) as f64 / 1e6;
    let message = format!(
        "{} and {} led at the same time for at least {lasted:.3} ms, from {} to {}. {}. {}.",
        run.name(old.process),
        run.name(new.process),
        run.at(from),
        run.at(until),
        run.describe(old),
        run.describe(new),
    );
    Violation { law: Law::S1, message, from_ns: from, until_ns: until }
}

/// S2: tokens strictly increase in the order in which claims start, and none is reused.
pub(super) fn token_order(run: &Run<'_>, metadata: &RunMetadata) -> Vec<Violation> {
    let mut violations = decreasing(run, metadata);
    violations.extend(reused(run));
    violations
}

/// A claim that certainly started later must have the higher token.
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
        // Report the highest earlier token that is not excused by an administrator's deletion of this claim's record.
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

/// S3: the sink accepts no token below its maximum, and no unit of work twice. `None` if the run had no sink.
pub(super) fn fencing(run: &Run<'_>, metadata: &RunMetadata) -> Option<Vec<Violation>> {
    let rows = metadata.sink.as_deref()?;
    let mut violations = accepted(run, rows);
    violations.extend(answered(run, rows));
    Some(violations)
}

/// Checks the rows that the sink accepted, in order.
fn accepted(run: &Run<'_>, rows: &[SinkRow]) -> Vec<Violation> {
    let mut highest: Option<&SinkRow> = None;
    let mut done: HashMap<u64, &SinkRow> = HashMap::new();
    let mut violations = Vec::new();
    for row in rows {
        if let Some(highest) = highest.filter(|highest| highest.token > row.token) {
            violations.push(row_violation(run, row, format!(
                "the sink accepted unit {} of {} under token {}, after unit {} of {} under the higher token {}",
                row.unit, row.writer, row.token, highest.unit, highest.writer, highest.token
            )));
        }
        if highest.is_none_or(|highest| row.token >= highest.token) {
            highest = Some(row);
        }
        if let Some(first) = done.insert(row.unit, row) {
            violations.push(row_violation(
                run,
                row,
                format!(
                    "unit {} was done twice: by {} under token {}, and by {} under token {}",
                    row.unit, first.writer, first.token, row.writer, row.token
                ),
            ));
        }
    }
    violations
}

/// Compares the results that the writers got with the sink's rows.
fn answered(run: &Run<'_>, rows: &[SinkRow]) -> Vec<Violation> {
    let taken: HashSet<(u64, u64)> = rows.iter().map(|row| (row.unit, row.token)).collect();
    let mut violations = Vec::new();
    for (event, &process) in run.events.iter().zip(&run.writer).filter(|(event, _)| event.op == Op::Unit) {
        let (Some(unit), Some(token)) = (event.unit, event.token) else { continue };
        let is_taken = taken.contains(&(unit, token));
        let message = match event.phase {
            Phase::Ok if !is_taken => "got a success for a write that the sink does not have",
            Phase::Fail if is_taken => "got a refusal for a write that the sink has",
            _ => continue,
        };
        let message = format!("{} {message}: unit {unit} under token {token}", run.name(process));
        violations.push(Violation { law: Law::S3, message, from_ns: event.mono_ns, until_ns: event.mono_ns });
    }
    violations
}

/// A violation located at the events that wrote `row`.
fn row_violation(run: &Run<'_>, row: &SinkRow, message: String) -> Violation {
    let mut events = run.events.iter().filter(|event| {
        event.op == Op::Unit && event.unit == Some(row.unit) && event.token == Some(row.token)
    });
    let from_ns = events.next().map_or(run.span.0, |event| event.mono_ns);
    let until_ns = events.next_back().map_or(from_ns, |event| event.mono_ns);
    Violation { law: Law::S3, message, from_ns, until_ns }
}

/// S4: no check succeeds after the deadline, after a failed check, or after a pause longer than the TTL.
pub(super) fn no_late_check(run: &Run<'_>, metadata: &RunMetadata) -> Vec<Violation> {
    let pauses = long_pauses(run, metadata);
    let won: HashMap<(usize, Option<u64>), u64> = run
        .campaigns
        .iter()
        .map(|campaign| ((campaign.process, Some(campaign.number)), campaign.ended))
        .collect();
    let mut failed: HashMap<(usize, Option<u64>), u64> = HashMap::new();
    let mut violations = Vec::new();
    let checks = run.events.iter().zip(&run.writer).filter(|(event, _)| event.op == Op::Check);
    for (event, &process) in checks {
        let key = (process, event.number);
        if event.phase == Phase::Fail {
            let first = failed.entry(key).or_insert(event.mono_ns);
            *first = event.mono_ns.min(*first);
            continue;
        }
        let complaint = after_deadline(event)
            .or_else(|| after_failure(run, event, failed.get(&key).copied()))
            .or_else(|| after_pause(event, process, *won.get(&key)?, &pauses));
        if let Some((complaint, from_ns)) = complaint {
            let message = format!(
                "a check of {} under token {} succeeded between {} and {}, {complaint}",
                run.name(process),
                event.token.unwrap_or_default(),
                run.at(event.earliest()),
                run.at(event.mono_ns),
            );
            violations.push(Violation { law: Law::S4, message, from_ns, until_ns: event.mono_ns });
        }
    }
    violations
}

/// The clock was read before the check, so a reading past the deadline proves that the check was late.
fn after_deadline(event: &Event) -> Option<(String, u64)> {
    let late = event.clock_ns?.checked_sub(event.valid_until?)?;
    Some((format!("{:.3} ms after its deadline", late as f64 / 1e6), event.earliest()))
}

fn after_failure(run: &Run<'_>, event: &Event, failed: Option<u64>) -> Option<(String, u64)> {
    let failed = failed.filter(|failed| *failed <= event.earliest())?;
    Some((format!("though one had failed by {}: loss is final", run.at(failed)), failed))
}

/// The process pauses that exceeded the TTL.
fn long_pauses(run: &Run<'_>, metadata: &RunMetadata) -> Vec<(usize, (u64, u64))> {
    let ttl = metadata.bounds.ttl.as_nanos() as u64;
    let long = |injected: &FaultSpan| {
        let (from, until) = injected.active.filter(|(from, until)| until - from > ttl)?;
        let process = injected.process(&run.processes)?;
        (injected.fault.effect == Effect::Pauses).then_some((process, (from, until)))
    };
    run.faults.iter().filter_map(long).collect()
}

/// Detects a leadership that survived a long pause. The process cannot run while it is paused, so a check that began
/// after the pause started must have run after the pause ended.
fn after_pause(
    event: &Event,
    process: usize,
    won: u64,
    pauses: &[(usize, (u64, u64))],
) -> Option<(String, u64)> {
    let (_, (from, until)) = pauses
        .iter()
        .find(|(paused, (from, _))| *paused == process && won <= *from && event.earliest() > *from)?;
    let seconds = |nanos: u64| nanos as f64 / 1e9;
    let (lasted, since) = (seconds(until - from), seconds(event.earliest() - from));
    let message =
        format!("{since:.6} s after the start of a pause of {lasted:.3} s, which is longer than the TTL");
    Some((message, *from))
}
