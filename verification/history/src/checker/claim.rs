//! [`Claim`]: one leadership, from its first successful check to its end.
//!
//! The contract says that a claim lasts from the first successful check until its deadline passes, its
//! resignation starts or it is dropped, whichever comes first. A history shows only an interval ([`Bracket`])
//! around each of these instants. So the checker knows that a claim started between `start.earliest` and
//! `start.latest`, and lasted at least until [`sure_end`](Claim::sure_end). Two claims *certainly* overlapped
//! if each had started by the other's `sure_end`, so a reported overlap is never a false positive.
//!
//! The checker can only miss an overlap that is shorter than the interval around one check. That interval is
//! microseconds long, unless the process was paused during the check. A paused or killed leader cannot hide
//! an overlap by making no further checks, because its claim lasts until its deadline.

use std::collections::BTreeMap;

use super::faked_clocks::{Clocks, Deadline};
use crate::{Event, Op, Phase};

/// An instant known only by the timestamps before and after it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bracket {
    /// The lower bound.
    pub earliest: u64,
    /// The upper bound.
    pub latest: u64,
}

/// How a leader found out that it had lost its leadership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The first check that failed.
    pub check: Bracket,
    /// True if the deadline had passed; false if the service notified the leader first.
    pub lapsed: bool,
}

/// One leadership.
#[derive(Clone, Debug)]
pub struct Claim {
    /// The index of its process.
    pub process: usize,
    /// The number of its campaign within that process.
    pub campaign: u64,
    /// Its token.
    pub token: u64,
    /// Its first successful check.
    pub start: Bracket,
    /// Its last successful check.
    pub last_check: Bracket,
    /// A lower bound on the latest deadline that its checks reported, converted to `CLOCK_MONOTONIC`.
    pub promised: u64,
    /// A lower bound on when it was resigned, dropped or closed.
    pub given_up: Option<u64>,
    /// An upper bound on when it was resigned or dropped. A check with a later timestamp ran earlier and was recorded
    /// late.
    pub over: Option<u64>,
    /// How the leader noticed the loss. `None` if it never did, e.g. because it was killed.
    pub failed: Option<Failure>,
    /// If its process was paused right after the last successful check: a lower bound on the end of the pause. A paused
    /// process cannot learn of a loss, so the claim held until then, or until its deadline if that came first.
    pub stopped: Option<u64>,
    /// How many checks succeeded.
    pub checks: u64,
}

impl Claim {
    /// A lower bound on the end of the claim.
    pub(crate) fn sure_end(&self) -> u64 {
        let promised = self.promised.min(self.given_up.unwrap_or(u64::MAX));
        let end = match self.failed {
            // The service told the leader of the loss before its deadline. We do not know when, except that it was not
            // while the leader was paused.
            Some(failure) if !failure.lapsed => self.stopped.map_or(0, |until| until.min(promised)),
            // The leader found its deadline passed earlier than we computed, so its clock jumped at an unknown time.
            // Only the last successful check is certain.
            Some(failure) if failure.check.latest < promised => 0,
            _ => promised,
        };
        end.max(self.last_check.earliest)
    }

    /// An upper bound on the end of the claim, as its own process saw it.
    pub(crate) fn last_moment(&self) -> u64 {
        let noticed = self.failed.map_or(u64::MAX, |failure| failure.check.latest);
        let known = noticed.min(self.given_up.unwrap_or(u64::MAX));
        let end = if known == u64::MAX { self.promised } else { known };
        end.max(self.last_check.latest)
    }

    /// The interval in which both claims certainly held, if any.
    pub fn overlap(&self, other: &Self) -> Option<(u64, u64)> {
        let from = self.start.latest.max(other.start.latest);
        let until = self.sure_end().min(other.sure_end());
        (from <= until).then_some((from, until))
    }
}

/// Builds the claims from events in timestamp order.
pub(super) struct Builder<'c> {
    clocks: &'c Clocks,
    claims: BTreeMap<(usize, u64), Claim>,
}

impl<'c> Builder<'c> {
    pub(super) fn new(clocks: &'c Clocks) -> Self {
        Self { clocks, claims: BTreeMap::new() }
    }

    /// Adds the event at `index` of the run.
    pub(super) fn add(&mut self, index: usize, event: &Event, process: usize) {
        match (event.op, event.phase) {
            (Op::Check, Phase::Ok) => self.succeeded(index, event, process),
            (Op::Check, Phase::Fail) => {
                let reason = event.reason.as_deref();
                if let Some(claim) = self.claim(event, process)
                    && !event.is_release()
                {
                    let lapsed = reason == Some("Unproven");
                    claim.failed.get_or_insert(Failure { check: bracket(event), lapsed });
                }
            }
            (Op::Resign | Op::Drop, Phase::Invoke) => {
                if let Some(claim) = self.claim(event, process) {
                    claim.given_up.get_or_insert(event.mono_ns);
                }
            }
            (Op::Resign | Op::Drop, _) => {
                if let Some(claim) = self.claim(event, process) {
                    claim.over.get_or_insert(event.mono_ns);
                    claim.last_check.latest = claim.last_check.latest.min(event.mono_ns);
                }
            }
            (Op::Close, Phase::Invoke) => {
                for (_, claim) in self.claims.range_mut((process, 0)..=(process, u64::MAX)) {
                    claim.given_up.get_or_insert(event.mono_ns);
                }
            }
            _ => {}
        }
    }

    fn claim(&mut self, event: &Event, process: usize) -> Option<&mut Claim> {
        self.claims.get_mut(&(process, event.number?))
    }

    fn succeeded(&mut self, index: usize, event: &Event, process: usize) {
        let (Some(number), Some(token)) = (event.number, event.token) else { return };
        let deadline = self.clocks.deadline(index, event, process);
        let check = successful(event, deadline);
        let claim = self.claims.entry((process, number)).or_insert(Claim {
            process,
            campaign: number,
            token,
            start: check,
            last_check: check,
            promised: 0,
            given_up: None,
            over: None,
            failed: None,
            stopped: None,
            checks: 0,
        });
        claim.checks += 1;
        claim.promised = claim.promised.max(deadline.map_or(0, |deadline| deadline.at_least));
        // Two threads may check concurrently, and their events are ordered by completion, not by start.
        claim.start.earliest = claim.start.earliest.min(check.earliest);
        claim.start.latest = claim.start.latest.min(check.latest);
        claim.last_check.earliest = claim.last_check.earliest.max(check.earliest);
        let latest = check.latest.min(claim.over.unwrap_or(u64::MAX)).max(check.earliest);
        claim.last_check.latest = claim.last_check.latest.max(latest);
    }

    /// The claims in the order of their tokens.
    pub(super) fn build(self) -> Vec<Claim> {
        let mut claims: Vec<Claim> = self.claims.into_values().collect();
        claims.sort_by_key(|claim| (claim.token, claim.start.latest));
        claims
    }
}

fn bracket(event: &Event) -> Bracket {
    Bracket { earliest: event.earliest(), latest: event.mono_ns }
}

/// The bracket of a successful check, which cannot extend past the deadline it reported.
fn successful(event: &Event, deadline: Option<Deadline>) -> Bracket {
    let Bracket { earliest, latest } = bracket(event);
    let at_most = deadline.and_then(|deadline| deadline.at_most).unwrap_or(latest);
    Bracket { earliest, latest: latest.min(at_most.max(earliest)) }
}
