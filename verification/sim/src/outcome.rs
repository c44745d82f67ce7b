//! [`Outcome`]: the result of one run.

use std::collections::BTreeMap;
use std::time::Duration;

use election_embedded::state_machine::QueueEntry;
use history::checker::{Bounds, LeftoverRecord, Report, RunMetadata, Verdict, check};
use history::{History, Op, Phase};
use serde::{Deserialize, Serialize};

use crate::scenario::{Kind, Settings};
use crate::shared::Shared;

/// The result of one run, printed as one line of JSON.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Outcome {
    /// The run's seed.
    pub seed: u64,
    /// A message for each violation.
    pub violations: Vec<String>,
    /// Why the run exercised too little to prove anything; empty otherwise.
    pub idle: Vec<String>,
    /// The simulated duration, in milliseconds.
    pub virtual_ms: u64,
    /// How many elections were checked.
    pub elections: usize,
    /// For each law, the number of elections in which it could not be decided.
    pub undecided: BTreeMap<String, usize>,
    /// Leaderships claimed.
    pub leaderships: usize,
    /// Leaderships claimed by a different process than the previous one.
    pub takeovers: usize,
    /// Leaderships that were lost rather than resigned.
    pub lost: usize,
    /// Calls of `Leadership::check`.
    pub checks: usize,
    /// Units of work committed, and requests refused by the fence (even if their sender no longer waited).
    pub units: (usize, usize),
    /// What the members did, by name: entries applied, leaderships of the group, foundings and so on.
    pub group: BTreeMap<String, u64>,
    /// Segments delivered, and retransmissions.
    pub segments: (u64, u64),
    /// Faults by kind.
    pub faults: BTreeMap<String, usize>,
    /// The smallest time between an old leader's last valid check and the new one's first, in nanoseconds.
    pub margin_ns: Option<i64>,
    /// A digest of every event, segment and entry. Equal for equal seeds.
    pub digest: String,
}

/// The liveness bounds that apply once faults are over. Simulated machines are never busy, so the allowance for delays
/// only covers a retransmission and a failover of the group. The bounds must fit into the time after the last fault (`calm` in
/// `world.rs`), or the checker can never decide whether some liveness laws hold.
fn bounds(settings: &Settings) -> Bounds {
    Bounds::with_allowance(settings.session.ttl, Duration::from_millis(300))
}

/// The records of every election at this moment.
pub(crate) fn leftover_records(shared: &Shared) -> Vec<Vec<LeftoverRecord>> {
    let left = |election: &election_core::ElectionName| {
        let records = shared.group().records(election.as_str());
        let left = |QueueEntry { token, value, .. }| LeftoverRecord {
            token: token.unwrap_or_default(),
            value: String::from_utf8_lossy(&value).into_owned(),
        };
        records.into_iter().map(left).collect()
    };
    shared.settings.elections.iter().map(left).collect()
}

/// Runs the history checker on every election.
pub(crate) fn evaluate(seed: u64, shared: &Shared, left: Vec<Vec<LeftoverRecord>>, now: u64) -> Outcome {
    let (events, own, journal) = shared.journal.take();
    let (delivered, stalled, net) = shared.net.counts();
    let group = shared.group().findings();
    let mut outcome = Outcome {
        seed,
        violations: own,
        virtual_ms: now / crate::net::MILLI,
        units: (0, shared.sink.fenced()),
        group: group
            .required
            .iter()
            .chain(&group.others)
            .map(|(name, count)| ((*name).into(), *count))
            .collect(),
        segments: (delivered, stalled),
        digest: format!("{journal:016x}{net:016x}{:016x}", group.digest),
        ..Outcome::default()
    };
    outcome.violations.extend(group.violations);
    outcome.violations.extend(shared.sink.violations());
    let history = History::from_events(events);
    for event in history.events.iter().filter(|event| event.op == Op::Fault && event.phase == Phase::Invoke) {
        let kind = event.fault.as_ref().map(|fault| fault.kind.clone());
        *outcome.faults.entry(kind.unwrap_or_default()).or_default() += 1;
    }
    for (election, left) in shared.settings.elections.iter().zip(left) {
        let metadata = RunMetadata {
            records: Some(left),
            sink: Some(shared.sink.rows(election.as_str())),
            ..RunMetadata::new(election.as_str(), bounds(&shared.settings))
        };
        outcome.add(&check(&history, &metadata));
    }
    if outcome.faults.keys().all(|kind| kind == Kind::NoMajority.name()) {
        outcome.idle.push("no fault was injected".into());
    }
    for (name, _) in group.required.iter().filter(|(_, count)| *count == 0) {
        outcome.idle.push(format!("the members logged no {name}"));
    }
    if outcome.takeovers == 0 {
        outcome.idle.push("no process took over a leadership".into());
    }
    outcome
}

impl Outcome {
    fn add(&mut self, report: &Report) {
        let message = |it: &history::checker::Violation| format!("{:?}: {}", it.law, it.message);
        self.elections += 1;
        self.violations.extend(report.violations.iter().map(message));
        self.idle.extend(report.not_exercised.iter().cloned());
        for law in &report.undecided {
            *self.undecided.entry(format!("{law:?}")).or_default() += 1;
        }
        let counts = &report.counts;
        self.leaderships += counts.leaderships;
        self.takeovers += counts.takeovers;
        self.lost += counts.lost;
        self.checks += counts.checks;
        self.units.0 += counts.units;
        let margin = report.margin.as_ref().map(|margin| margin.nanos);
        self.margin_ns = [self.margin_ns, margin].into_iter().flatten().min();
    }

    /// Whether a law was broken, and whether the run exercised anything.
    pub fn verdict(&self) -> Verdict {
        if !self.violations.is_empty() {
            Verdict::Violated
        } else if self.idle.is_empty() {
            Verdict::Passed
        } else {
            Verdict::NotExercised
        }
    }
}
