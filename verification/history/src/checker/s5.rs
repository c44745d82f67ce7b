//! S5: what an observer sees is an in-order subsequence of the truth, and ends equal to it.
//!
//! The true sequence is that of the records, of which a history knows the winners' tokens, and, by the values, whose campaign a
//! record belongs to: also that of one who was killed, or dropped his campaign, before he learned that he had won.

use std::collections::HashMap;

use super::{
    claim::Claim,
    metadata::RunMetadata,
    run::{Campaign, Outcome, Run, Stream},
    s1::describe,
    violation::{Law, Violation},
};
use crate::View;

/// Whether an observer was told what never was; to be told late is another thing.
pub(super) fn lied(run: &Run<'_>) -> bool {
    !misreported(run).is_empty()
}

pub(super) fn check(run: &Run<'_>, metadata: &RunMetadata) -> Vec<Violation> {
    let mut violations = misreported(run);
    violations.extend(undelivered(run, metadata));
    violations
}

/// Nothing is seen that was not, and nothing in another order.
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
                    .or_else(|| truth.nobody(run, value, *token, *at))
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
                violations.push(violation(run, stream, *at, &complaint));
            }
        }
    }
    violations
}

fn violation(run: &Run<'_>, stream: &Stream, at: u64, complaint: &str) -> Violation {
    let who = run.name(stream.process);
    let message = format!("the observer {who} saw at {} {complaint}", run.at(at));
    Violation {
        law: Law::S5,
        message,
        from_ns: stream.began.max(at.saturating_sub(100_000_000)),
        until_ns: at,
    }
}

/// Who campaigned with what, and who led.
struct Truth<'r> {
    /// From a candidate's value to its campaign.
    campaigns: HashMap<String, usize>,
    /// From a token to its claim.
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

    /// The leader that was seen is no campaign of this run, or not the one who won that token.
    fn nobody(&self, run: &Run<'_>, value: &str, token: u64, at: u64) -> Option<String> {
        let Some(campaign) = self.campaigns.get(value).map(|&index| &run.campaigns[index]) else {
            return Some(format!("{value:?} lead with token {token}, a value that nobody campaigned with"));
        };
        if campaign.began > at {
            return Some(format!("{value:?} lead, who began to campaign only at {}", run.at(campaign.began)));
        }
        match campaign.outcome {
            Outcome::Won(won) if won != token => {
                Some(format!("{value:?} lead with token {token}, who won with token {won}"))
            }
            _ => None,
        }
    }

    /// A vacancy after a leader whose claim had surely not ended.
    fn still_leads(&self, run: &Run<'_>, token: u64, at: u64) -> Option<String> {
        let claim = self.claims.get(&token).filter(|claim| claim.sure_end() >= at)?;
        let is_true = run.is_deposed(claim);
        (!is_true).then(|| format!("a vacancy, though token {token} still led: {}", describe(run, claim)))
    }

    /// A leader, though one with a lower token had surely not ended: his record is ahead in the queue.
    fn older_still_leads(&self, run: &Run<'_>, token: u64, at: u64) -> Option<String> {
        let older = run.claims.partition_point(|claim| claim.token < token);
        // Claims do not overlap (S1), so only the last of them can still hold.
        let claim = run.claims[..older].last().filter(|claim| claim.sure_end() >= at)?;
        let is_true = run.is_deposed(claim);
        (!is_true).then(|| {
            format!("token {token} lead, though token {} still led: {}", claim.token, describe(run, claim))
        })
    }
}

/// The newest state is always delivered, within the bound, when no fault is in the way.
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
            if let Some((at, saw)) = other_than(stream, claim.token, due, until) {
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
        violations.extend(no_end(run, metadata, stream));
    }
    violations
}

/// Who saw, at a moment between the two, something else than that token.
fn other_than(stream: &Stream, token: u64, from: u64, until: u64) -> Option<(u64, String)> {
    let after = stream.items.partition_point(|(at, _)| *at <= from);
    let is_it = |view: &View| matches!(view, View::Elected { token: seen, .. } if *seen == token);
    match after.checked_sub(1).map(|last| &stream.items[last].1) {
        None => return Some((from, "nothing".to_owned())),
        Some(view) if !is_it(view) => return Some((from, word(view))),
        Some(_) => {}
    }
    let later = stream.items[after..].iter().take_while(|(at, _)| *at <= until);
    later.filter(|(_, view)| !is_it(view)).map(|(at, view)| (*at, word(view))).next()
}

fn word(view: &View) -> String {
    match view {
        View::Elected { id, token, .. } => format!("{id} lead with token {token}"),
        View::Vacant => "a vacancy".to_owned(),
        View::Disconnected { .. } => "no service".to_owned(),
    }
}

/// When all campaigns had surely gone some time before the end of the stream, it ends with a vacancy.
fn no_end(run: &Run<'_>, metadata: &RunMetadata, stream: &Stream) -> Option<Violation> {
    let recovery = metadata.bounds.takeover.as_nanos() as u64;
    let gone = run.campaigns.iter().filter(|campaign| campaign.began <= stream.ended);
    let gone = gone.map(|campaign| run.gone_by(campaign, recovery)).max()?;
    let settled = run.settled(stream.ended, recovery)?;
    let due = gone.max(stream.began).max(settled) + metadata.bounds.observe.as_nanos() as u64;
    if due > stream.ended {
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
        last.map_or("nothing".to_owned(), word),
        run.at(gone),
    );
    Some(Violation { law: Law::S5, message, from_ns: gone, until_ns: stream.ended })
}
