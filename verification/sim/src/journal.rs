//! [`Journal`]: the events of a run, for the history checker and for printing.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use election_core::ElectionName;
use history::{Event, Fault, Op, Phase, Record};

use crate::clock::MachineClock;

/// Records events of one process, stamped by the clock of its machine.
#[derive(Clone)]
pub(crate) struct Recorder {
    pub(crate) journal: Journal,
    pub(crate) time: Arc<MachineClock>,
    pub(crate) pid: u32,
    pub(crate) id: String,
    pub(crate) incarnation: u32,
}

impl Recorder {
    /// Stamps and records an event.
    pub(crate) fn record(&self, election: &str, event: Event) {
        let (pid, incarnation, id) = (self.pid, self.incarnation, self.id.clone());
        // Convert the event's clock readings from the machine's time to true time; the distance to the deadline stays
        // the same. The history checker would otherwise infer the machine's clock from the process's `check()` calls,
        // which fails for a process that is killed after its first one (seed 324).
        let shift =
            |at: u64| (u128::from(at) + u128::from(self.time.now())).saturating_sub(self.time.own().into());
        let shift = |at: Option<u64>| at.map(|at| u64::try_from(shift(at)).unwrap_or(u64::MAX));
        let (clock_ns, valid_until) = (shift(event.clock_ns), shift(event.valid_until));
        let event = Event { clock_ns, valid_until, ..event };
        let event = Event { pid, incarnation, id, election: election.to_owned(), ..event };
        self.journal.enter(self.time.now(), event);
    }

    /// A recorder for the events of one election.
    pub(crate) fn of(&self, election: &ElectionName) -> ElectionRecorder {
        ElectionRecorder(self.clone(), election.clone())
    }

    /// Records a line of text that the checker ignores.
    pub(crate) fn note(&self, line: &str) {
        self.journal
            .note(self.time.now(), &format!("{:<12} {line}", format!("{}/{}", self.id, self.incarnation)));
    }
}

/// A [`Recorder`] for one election.
pub(crate) struct ElectionRecorder(Recorder, ElectionName);

impl Record for ElectionRecorder {
    fn record(&self, event: Event) -> anyhow::Result<()> {
        self.0.record(self.1.as_str(), event);
        Ok(())
    }

    fn now_ns(&self) -> u64 {
        self.0.time.now()
    }
}

#[derive(Default)]
struct Inner {
    events: Vec<Event>,
    digest: u64,
    violations: Vec<String>,
    faults: u64,
    verbose: bool,
}

/// Everything recorded in a run. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct Journal(Arc<Mutex<Inner>>);

impl Journal {
    /// If `verbose`, events are printed as they are recorded.
    pub(crate) fn new(verbose: bool) -> Self {
        Self(Arc::new(Mutex::new(Inner { verbose, ..Inner::default() })))
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn enter(&self, now: u64, mut event: Event) {
        let mut inner = self.lock();
        event.mono_ns = now;
        event.boot_ns = now;
        event.seq = inner.events.len() as u64;
        let line = serde_json::to_string(&event).unwrap_or_default();
        inner.mix(&line);
        if inner.verbose && !(event.op == Op::Check && event.phase == Phase::Ok) && event.op != Op::Records {
            println!("{} {}", stamp(now), describe(&event));
        }
        inner.events.push(event);
    }

    /// The number of the next fault.
    pub(crate) fn next_fault_number(&self) -> u64 {
        let mut inner = self.lock();
        inner.faults += 1;
        inner.faults
    }

    /// Records a phase of a fault that affects every election.
    pub(crate) fn fault(&self, now: u64, fault: &Fault, phase: Phase) {
        self.fault_in("", now, fault, phase);
    }

    /// Records a phase of a fault that affects one election.
    pub(crate) fn fault_in(&self, election: &str, now: u64, fault: &Fault, phase: Phase) {
        let election = election.to_owned();
        let (fault, id) = (Some(fault.clone()), "harness".into());
        self.enter(now, Event { fault, id, election, ..Event::new(Op::Fault, phase) });
    }

    /// Records a violation found by the simulation itself, not by the history checker.
    pub(crate) fn violation(&self, now: u64, message: String) {
        let mut inner = self.lock();
        inner.mix(&message);
        if inner.verbose {
            println!("{} VIOLATION {message}", stamp(now));
        }
        inner.violations.push(message);
    }

    /// Records a line of text. It counts towards the digest.
    pub(crate) fn note(&self, now: u64, line: &str) {
        let mut inner = self.lock();
        inner.mix(line);
        if inner.verbose {
            println!("{} {line}", stamp(now));
        }
    }

    /// Takes the events, the violations and the digest.
    pub(crate) fn take(&self) -> (Vec<Event>, Vec<String>, u64) {
        let mut inner = self.lock();
        (std::mem::take(&mut inner.events), std::mem::take(&mut inner.violations), inner.digest)
    }

    /// The recent successful check with the highest token: it identifies the current leader.
    pub(crate) fn last_leader_check(&self) -> Option<Event> {
        let inner = self.lock();
        let recent = inner.events.iter().rev().take(200);
        recent
            .filter(|event| event.op == Op::Check && event.phase == Phase::Ok)
            .max_by_key(|event| event.token)
            .cloned()
    }
}

impl Inner {
    fn mix(&mut self, line: &str) {
        let mut hasher = DefaultHasher::new();
        (self.digest, line).hash(&mut hasher);
        self.digest = hasher.finish();
    }
}

fn stamp(now: u64) -> String {
    format!("{:>12.6} s ", now as f64 / 1e9)
}

fn describe(event: &Event) -> String {
    let mut line = format!("{:<12} ", format!("{}/{}", event.id, event.incarnation));
    line += &format!("{} {} ", event.election, format!("{:?} {:?}", event.op, event.phase).to_lowercase());
    if let Some(fault) = &event.fault {
        line += &format!("{} on {} ", fault.kind, fault.target);
    }
    for (name, value) in [("number", event.number), ("token", event.token), ("unit", event.unit)] {
        if let Some(value) = value {
            line += &format!("{name} {value} ");
        }
    }
    if let Some(view) = &event.view {
        line += &format!("{view:?} ");
    }
    for text in [&event.reason, &event.note].into_iter().flatten() {
        line += &format!("{text} ");
    }
    line
}
