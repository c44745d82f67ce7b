//! [`Scenario`]: a builder for test histories, with times in milliseconds.

use std::collections::HashMap;
use std::time::Duration;

use crate::checker::{Bounds, RunMetadata};
use crate::{Effect, Event, Fault, History, Op, Phase, View};

pub(super) const MS: u64 = 1_000_000;

/// The session TTL.
pub(super) const TTL: u64 = 1000;

/// The time from a renewal to its deadline: less than the TTL.
pub(super) const VALID: u64 = 900;

/// A history under construction. All times are in milliseconds.
#[derive(Clone, Default)]
pub(super) struct Scenario {
    pub(super) events: Vec<Event>,
    seqs: HashMap<String, u64>,
    faults: u64,
}

/// A campaign: the process id, the campaign number, and the token that it wins.
#[derive(Clone, Copy, Debug)]
pub(super) struct Candidacy(pub(super) &'static str, pub(super) u64, pub(super) u64);

impl Scenario {
    pub(super) fn history(&self) -> History {
        History::from_events(self.events.clone())
    }

    /// A TTL of 1 s, a takeover bound of 2 s, and 0.5 s for the other bounds.
    pub(super) fn metadata(&self) -> RunMetadata {
        let half = Duration::from_millis(500);
        let ttl = Duration::from_millis(TTL);
        let bounds = Bounds { ttl, takeover: ttl * 2, handover: half, depose: half, observe: half };
        RunMetadata::new("e", bounds)
    }

    pub(super) fn add(&mut self, id: &str, at: u64, event: Event) -> &mut Self {
        let seq = self.seqs.entry(id.to_owned()).or_default();
        self.events.push(Event {
            mono_ns: at * MS,
            boot_ns: at * MS,
            pid: pid(id),
            incarnation: 1,
            seq: *seq,
            id: id.to_owned(),
            // A fault applies to every election.
            election: if event.op == Op::Fault { String::new() } else { "e".to_owned() },
            ..event
        });
        *seq += 1;
        self
    }

    fn of(&mut self, Candidacy(id, number, token): Candidacy, at: u64, op: Op, phase: Phase) -> &mut Self {
        let token = (op != Op::Campaign || phase == Phase::Ok).then_some(token);
        self.add(id, at, Event { number: Some(number), token, ..Event::new(op, phase) })
    }

    pub(super) fn campaigns(&mut self, of: Candidacy, at: u64) -> &mut Self {
        self.of(of, at, Op::Campaign, Phase::Invoke)
    }

    pub(super) fn wins(&mut self, of: Candidacy, at: u64) -> &mut Self {
        self.of(of, at, Op::Campaign, Phase::Ok)
    }

    pub(super) fn cancels(&mut self, of: Candidacy, at: u64) -> &mut Self {
        self.of(of, at, Op::Campaign, Phase::Info)
    }

    /// A successful check at `at` that reports the deadline `valid_until`.
    pub(super) fn checks(&mut self, of: Candidacy, at: u64, valid_until: u64) -> &mut Self {
        self.check_with(
            of,
            at,
            Event { valid_until: Some(valid_until * MS), ..Event::new(Op::Check, Phase::Ok) },
        )
    }

    pub(super) fn fails(&mut self, of: Candidacy, at: u64, reason: &str) -> &mut Self {
        self.check_with(
            of,
            at,
            Event { reason: Some(reason.to_owned()), ..Event::new(Op::Check, Phase::Fail) },
        )
    }

    /// A check with the given result.
    fn check_with(&mut self, Candidacy(id, number, token): Candidacy, at: u64, answer: Event) -> &mut Self {
        let (number, token) = (Some(number), Some(token));
        let (began_ns, clock_ns) = (Some(at * MS - 2000), Some(at * MS - 1000));
        self.add(id, at, Event { number, token, began_ns, clock_ns, ..answer })
    }

    pub(super) fn resigns(&mut self, of: Candidacy, at: u64) -> &mut Self {
        self.of(of, at, Op::Resign, Phase::Invoke).of(of, at, Op::Resign, Phase::Info).of(
            of,
            at + 1,
            Op::Resign,
            Phase::Ok,
        )
    }

    pub(super) fn drops(&mut self, of: Candidacy, at: u64) -> &mut Self {
        self.of(of, at, Op::Drop, Phase::Invoke).of(of, at, Op::Drop, Phase::Ok)
    }

    /// Wins at `from`, then checks every 100 ms and at `until`, each time with a renewed deadline.
    pub(super) fn leads(&mut self, of: Candidacy, from: u64, until: u64) -> &mut Self {
        self.wins(of, from);
        let mut at = from;
        while at < until {
            self.checks(of, at, at + VALID);
            at += 100;
        }
        self.checks(of, until, until + VALID)
    }

    /// Closes the coordinator and exits.
    pub(super) fn ends(&mut self, id: &str, at: u64) -> &mut Self {
        self.add(id, at, Event::new(Op::Close, Phase::Invoke))
            .add(id, at, Event::new(Op::Close, Phase::Ok))
            .add(id, at, Event::new(Op::Run, Phase::Ok))
    }

    pub(super) fn observes(&mut self, id: &str, number: u64, at: u64) -> &mut Self {
        self.add(id, at, Event { number: Some(number), ..Event::new(Op::Observe, Phase::Invoke) })
    }

    /// The observer sees that campaign as the leader.
    pub(super) fn sees(
        &mut self,
        id: &str,
        number: u64,
        at: u64,
        Candidacy(who, campaign, token): Candidacy,
    ) -> &mut Self {
        let view = View::Elected { id: who.into(), value: format!("{who}/1/{campaign}"), token };
        self.views(id, number, at, view)
    }

    pub(super) fn views(&mut self, id: &str, number: u64, at: u64, view: View) -> &mut Self {
        let view = Some(view);
        self.add(id, at, Event { number: Some(number), view, ..Event::new(Op::Observe, Phase::Info) })
    }

    pub(super) fn stops_observing(&mut self, id: &str, number: u64, at: u64) -> &mut Self {
        self.add(id, at, Event { number: Some(number), ..Event::new(Op::Observe, Phase::Ok) })
    }

    /// A fault on a process, certainly active from 1 ms after `from` to 1 ms before `until`.
    pub(super) fn fault(&mut self, kind: &str, effect: Effect, id: &str, from: u64, until: u64) -> &mut Self {
        self.fault_on(
            Fault { kind: kind.into(), effect, pid: Some(pid(id)), ..Fault::default() },
            from,
            until,
        )
    }

    pub(super) fn fault_on(&mut self, fault: Fault, from: u64, until: u64) -> &mut Self {
        self.faults += 1;
        let fault = Fault { number: self.faults, ..fault };
        let lines = [
            (from, Phase::Invoke),
            (from + 1, Phase::Info),
            (until.saturating_sub(1).max(from + 1), Phase::Info),
            (until.max(from + 2), Phase::Ok),
        ];
        for (at, phase) in lines {
            self.add("harness", at, Event { fault: Some(fault.clone()), ..Event::new(Op::Fault, phase) });
        }
        self
    }

    /// Marks the most recent fault as a deletion that found no record.
    pub(super) fn deletion_found_nothing(&mut self) {
        let fault = self.events.last_mut().and_then(|event| event.fault.as_mut());
        fault.expect("a fault").effect = Effect::Disturbs;
    }

    pub(super) fn snapshot(&mut self, at: u64, tokens: &[u64]) -> &mut Self {
        let event = Event {
            records: Some(tokens.to_vec()),
            began_ns: Some(at * MS - 1000),
            ..Event::new(Op::Records, Phase::Info)
        };
        self.add("harness", at, event)
    }
}

/// A pid derived from the id.
pub(super) fn pid(id: &str) -> u32 {
    id.bytes().fold(7, |sum: u32, byte| sum.wrapping_mul(31).wrapping_add(u32::from(byte)))
}
