//! Checks the observer laws, S5 and S6: observers see leaders in order and in time, and a new stream never
//! starts with an outdated leader.

use std::collections::HashMap;

use super::claim::Claim;
use super::run::{Campaign, Outcome, Run, Stream};
use super::run_metadata::RunMetadata;
use super::violation::{Law, Violation};
use crate::{Op, Phase, View};

/// Whether an observer was given wrong information, as opposed to late information.
pub(super) fn saw_wrong_state(run: &Run<'_>) -> bool {
    !misreported(run).is_empty()
}

/// S5: an observer sees an in-order subsequence of the true leaders, and eventually the current one.
///
/// The true leaders are the records that reached the head of the queue, even if their candidate was killed or cancelled
/// before it learned of its win. So an observed leader is matched to a campaign by its value, and its token is compared
/// only if the history shows that campaign's win.
pub(super) fn ordered_delivery(run: &Run<'_>, metadata: &RunMetadata) -> Vec<Violation> {
    let mut violations = misreported(run);
    violations.extend(undelivered(run, metadata));
    violations
}

/// Finds items that never were true or are out of order.
fn misreported(run: &Run<'_>) -> Vec<Violation> {
    let truth = Truth::of(run);
    let mut violations = Vec::new();
    for stream in &run.streams {
        let mut seen: Option<u64> = None;
        let mut vacant_since: Option<u64> = None;
        for (at, view) in &stream.items {
            let complaint = match view {
                View::Elected { value, token, .. } => truth
                    .backwards(run, *token, seen, vacant_since)
                    .or_else(|| truth.unknown_campaign(run, value, *token, *at))
                    .or_else(|| truth.older_still_leads(run, *token, *at)),
                View::Vacant => seen.and_then(|token| truth.still_leads(run, token, *at)),
                View::Disconnected { .. } => None,
            };
            match view {
                View::Elected { token, .. } => {
                    seen = seen.max(Some(*token));
                    vacant_since = None;
                }
                View::Vacant => vacant_since = vacant_since.or(Some(*at)),
                View::Disconnected { .. } => {}
            }
            if let Some(complaint) = complaint {
                violations.push(stream_violation(run, stream, *at, &complaint));
            }
        }
    }
    violations
}

fn stream_violation(run: &Run<'_>, stream: &Stream, at: u64, complaint: &str) -> Violation {
    let who = run.name(stream.process);
    let message = format!("the observer {who} saw at {} {complaint}", run.at(at));
    Violation {
        law: Law::S5,
        message,
        from_ns: stream.began.max(at.saturating_sub(100_000_000)),
        until_ns: at,
    }
}

/// The campaigns and claims that really happened.
struct Truth<'r> {
    /// The index of each campaign, by candidate value.
    campaigns: HashMap<String, usize>,
    /// Each claim, by token.
    claims: HashMap<u64, &'r Claim>,
}

impl<'r> Truth<'r> {
    fn of(run: &'r Run<'_>) -> Self {
        let value = |(index, campaign): (usize, &Campaign)| {
            (format!("{}/{}", run.name(campaign.process), campaign.number), index)
        };
        Self {
            campaigns: run.campaigns.iter().enumerate().map(value).collect(),
            claims: run.claims.iter().map(|claim| (claim.token, claim)).collect(),
        }
    }

    fn backwards(&self, run: &Run<'_>, token: u64, seen: Option<u64>, vacant: Option<u64>) -> Option<String> {
        let seen = seen?;
        if token < seen {
            return Some(format!("token {token} after token {seen}: tokens never decrease along a stream"));
        }
        let vacant = vacant.filter(|_| token == seen)?;
        Some(format!("token {token} come back after a vacancy at {}: an end is final", run.at(vacant)))
    }

    /// Complains if the reported leader matches no campaign of this run, or its campaign won a different token.
    fn unknown_campaign(&self, run: &Run<'_>, value: &str, token: u64, at: u64) -> Option<String> {
        let Some(campaign) = self.campaigns.get(value).map(|&index| &run.campaigns[index]) else {
            return Some(format!("{value:?} lead with token {token}, a value that no campaign used"));
        };
        if campaign.began > at {
            return Some(format!(
                "{value:?} lead, but its campaign started only at {}",
                run.at(campaign.began)
            ));
        }
        // If a session ends before the response to a join arrives, the campaign joins again with a new record. The first
        // may have led without its candidate's knowledge.
        let is_disturbed =
            run.faults.iter().any(|it| it.began <= campaign.ended && it.over >= campaign.began);
        let may_have_rejoined = is_disturbed && !self.claims.contains_key(&token);
        match campaign.outcome {
            Outcome::Won(won) if won < token || won > token && !may_have_rejoined => {
                Some(format!("{value:?} lead with token {token}, but it won with token {won}"))
            }
            _ => None,
        }
    }

    /// Complains about a vacancy reported while the previous leader's claim certainly held.
    fn still_leads(&self, run: &Run<'_>, token: u64, at: u64) -> Option<String> {
        let claim = self.claims.get(&token).filter(|claim| claim.sure_end() >= at)?;
        let is_true = run.is_deposed(claim);
        (!is_true).then(|| format!("a vacancy, though token {token} still led: {}", run.describe(claim)))
    }

    /// Complains about a leader reported while a claim with a lower token, and so an earlier record, certainly held.
    fn older_still_leads(&self, run: &Run<'_>, token: u64, at: u64) -> Option<String> {
        let older = run.claims.partition_point(|claim| claim.token < token);
        // Claims do not overlap (S1), so only the last of them can still hold.
        let claim = run.claims[..older].last().filter(|claim| claim.sure_end() >= at)?;
        let is_true = run.is_deposed(claim);
        (!is_true).then(|| {
            format!("token {token} lead, though token {} still led: {}", claim.token, run.describe(claim))
        })
    }
}

/// Finds states not delivered within the bound although no fault was active.
fn undelivered(run: &Run<'_>, metadata: &RunMetadata) -> Vec<Violation> {
    let observe = metadata.bounds.observe.as_nanos() as u64;
    let recovery = metadata.bounds.takeover.as_nanos() as u64;
    let mut violations = Vec::new();
    for stream in &run.streams {
        for claim in &run.claims {
            let until = claim.sure_end().min(stream.ended);
            let since = claim.start.latest.max(stream.began);
            if since + observe > until {
                continue;
            }
            let Some(settled) = run.settled(until, recovery) else { continue };
            let due = since.max(settled) + observe;
            if due > until {
                continue;
            }
            let is_true = |lost, back| leader_shared_outage(run, metadata, claim, lost, back);
            if let Some((at, saw)) = other_than(stream, claim.token, due, until, is_true) {
                let message = format!(
                    "the observer {} saw {saw} at {}, and not token {}, which led from {} to {}: \
                     the newest state is delivered within {:?}",
                    run.name(stream.process),
                    run.at(at),
                    claim.token,
                    run.at(claim.start.latest),
                    run.at(claim.sure_end()),
                    metadata.bounds.observe,
                );
                let from_ns = claim.start.latest;
                violations.push(Violation { law: Law::S5, message, from_ns, until_ns: at });
            }
        }
        violations.extend(missing_vacancy(run, metadata, stream));
    }
    violations
}

/// The first time in the interval at which the stream showed something other than `token`, and what it showed. Skips the
/// outages whose start and end `is_true` accepts.
fn other_than(
    stream: &Stream,
    token: u64,
    from: u64,
    until: u64,
    is_true: impl Fn(u64, u64) -> bool,
) -> Option<(u64, String)> {
    let Some(first) = stream.items.partition_point(|(at, _)| *at <= from).checked_sub(1) else {
        return Some((from, "nothing".to_owned()));
    };
    let mut shown = stream.items.iter().enumerate().skip(first).take_while(|(_, (at, _))| *at <= until);
    shown.find_map(|(index, (at, view))| {
        let end = stream.items.get(index + 1).map_or(until, |(next, _)| until.min(*next));
        let is_right = match view {
            View::Elected { token: seen, .. } => *seen == token,
            View::Vacant => false,
            View::Disconnected { .. } => is_true(*at, end),
        };
        (!is_right).then(|| (from.max(*at), describe_view(view)))
    })
}

/// Whether the leader got no answers either when an observer `lost` the service, and the observer was `back` in time.
/// A claim alone does not show that the service was up: it outlasts a short outage.
fn leader_shared_outage(run: &Run<'_>, metadata: &RunMetadata, claim: &Claim, lost: u64, back: u64) -> bool {
    let Some(silence) = metadata.outage_after else { return false };
    let silence = silence.as_nanos() as u64;
    let observe = metadata.bounds.observe.as_nanos() as u64;
    let answers = run.events.iter().filter(|event| {
        matches!((event.op, event.phase), (Op::Load | Op::Save, Phase::Ok))
            && event.token == Some(claim.token)
    });
    let mut times = vec![claim.start.latest];
    times.extend(answers.map(|event| event.mono_ns));
    times.push(claim.sure_end());
    times.iter().zip(&times[1..]).any(|(&last, &next)| {
        // The leader may find the service again a little before the observer gives up.
        next >= last + silence && (last..=next + silence).contains(&lost) && back <= next + observe
    })
}

fn describe_view(view: &View) -> String {
    match view {
        View::Elected { id, token, .. } => format!("{id} lead with token {token}"),
        View::Vacant => "a vacancy".to_owned(),
        View::Disconnected { .. } => "no service".to_owned(),
    }
}

/// Once all records must be gone, a stream that stays open for the `observe` bound must end with a vacancy.
fn missing_vacancy(run: &Run<'_>, metadata: &RunMetadata, stream: &Stream) -> Option<Violation> {
    let recovery = metadata.bounds.takeover.as_nanos() as u64;
    let gone = run.campaigns.iter().filter(|campaign| campaign.began <= stream.ended);
    let gone = gone.map(|campaign| run.gone_by(campaign, recovery)).max()?;
    let settled = run.settled(stream.ended, recovery)?;
    let observe = metadata.bounds.observe.as_nanos() as u64;
    let due = gone.max(stream.began).max(settled) + observe;
    if due > stream.ended {
        return None;
    }
    // No leader is left to confirm an outage, so the observer gets the time to recover from it.
    if let [.., (_, View::Vacant), (lost, View::Disconnected { .. })] = stream.items.as_slice()
        && metadata.outage_after.is_some()
        && stream.ended <= lost + observe
    {
        return None;
    }
    let last = stream.items.last().map(|(_, view)| view);
    if matches!(last, Some(View::Vacant)) {
        return None;
    }
    let message = format!(
        "the observer {} ended at {} with {}, though all campaigns had ended by {}: it never saw the vacancy",
        run.name(stream.process),
        run.at(stream.ended),
        last.map_or("nothing".to_owned(), describe_view),
        run.at(gone),
    );
    Some(Violation { law: Law::S5, message, from_ns: gone, until_ns: stream.ended })
}

/// S6: an observation started after a claim never reports an older leader as current, nor a vacancy while the claim
/// holds.
pub(super) fn no_stale_start(run: &Run<'_>) -> Vec<Violation> {
    let mut violations = Vec::new();
    for stream in &run.streams {
        let made = run.claims.iter().filter(|claim| claim.start.latest < stream.began);
        let Some(newest) = made.max_by_key(|claim| claim.token) else { continue };
        for (at, view) in &stream.items {
            let saw = match view {
                View::Elected { token, .. } if *token < newest.token => format!("the older token {token}"),
                View::Elected { .. } => break,
                View::Vacant if still_leads(run, newest, *at) => "a vacancy".to_owned(),
                View::Vacant | View::Disconnected { .. } => continue,
            };
            let message = format!(
                "the observation of {} that began at {} reported {saw} as present at {}, though {}",
                run.name(stream.process),
                run.at(stream.began),
                run.at(*at),
                run.describe(newest),
            );
            let from_ns = newest.start.latest.min(stream.began);
            violations.push(Violation { law: Law::S6, message, from_ns, until_ns: *at });
        }
    }
    violations
}

fn still_leads(run: &Run<'_>, claim: &Claim, at: u64) -> bool {
    claim.sure_end() >= at && !run.is_deposed(claim)
}
