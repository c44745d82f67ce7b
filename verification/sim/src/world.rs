//! [`World`]: the event loop of a run, which schedules machines and faults.

mod admin_faults;
mod faults;
mod paxos;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use history::checker::LeftoverRecord;
use history::{Event, Op, Phase};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::watch;

use crate::clock::MachineClock;
use crate::journal::{Journal, Recorder};
use crate::machine::Machine;
use crate::net::{MILLI, Net, id_of};
use crate::outcome::{self, Outcome};
use crate::paxos_checker::PaxosChecker;
use crate::roles::Exit;
use crate::scenario::{self, Backend, FAULTS_UNTIL, Settings};
use crate::shared::{Shared, StopSignal, Tasks};
use crate::sink::Sink;
use faults::Active;

/// How long the run continues after the last fault, at least.
const CALM: u64 = 1_600 * MILLI;
/// How long candidates get to stop, and after them all other processes.
const STOP_TIMEOUT: u64 = 900 * MILLI;
/// How often the elections' records are sampled.
const SAMPLE_INTERVAL: u64 = 50 * MILLI;
/// The delay before a process that exited is restarted, as by an init system.
const RESTART_DELAY: u64 = 40 * MILLI;

static STEPS: AtomicU64 = AtomicU64::new(0);

/// How many machine milliseconds this process has simulated. Stops growing if a task never yields.
pub fn steps() -> u64 {
    STEPS.load(Ordering::Relaxed)
}

/// All machines of a run.
pub(crate) struct World {
    pub(crate) seed: u64,
    shared: Shared,
    machines: Vec<Machine>,
    rng: StdRng,
    stop: watch::Sender<StopSignal>,
    /// Records the harness's own events.
    recorder: Recorder,
    now: u64,
    pids: u32,
    /// The faults that are active.
    active: Vec<Active>,
    /// Members whose removal was requested.
    leaving: BTreeSet<u64>,
    left: Vec<Vec<LeftoverRecord>>,
    /// Scheduled process starts: the time and the machine.
    starts: Vec<(u64, usize)>,
    /// For how long the schedule has stood still: see [`paxos`].
    postponed: u64,
    paxos: paxos::Paxos,
}

impl World {
    pub(crate) fn new(backend: Backend, seed: u64, verbose: bool) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let settings = Arc::new(Settings::draw(backend, &mut rng));
        let (stop, stop_receiver) = watch::channel(StopSignal::default());
        let shared = Shared {
            net: Net::new(settings.roles.len(), rng.random()),
            journal: Journal::new(verbose),
            raft: Arc::default(),
            paxos: Arc::new(PaxosChecker::new(settings.initial_members)),
            sink: Sink::new(rng.random()),
            settings: settings.clone(),
            tasks: Tasks::new(),
            stop: stop_receiver,
        };
        let machine =
            |(index, role)| Machine::new(index, role, shared.clone(), settings.rates[index], &mut rng);
        let machines: Vec<_> = settings.roles.iter().copied().enumerate().map(machine).collect();
        // Members and clients start in random order.
        let from_the_beginning = machines.iter().filter(|machine| !machine.role.starts_on_demand());
        let starts = from_the_beginning.map(|it| (rng.random_range(0..100 * MILLI), it.index)).collect();
        let recorder = Recorder {
            journal: shared.journal.clone(),
            time: Arc::new(MachineClock::new(0, 0)),
            pid: 1,
            id: "harness".into(),
            incarnation: 1,
        };
        let world = Self {
            seed,
            shared,
            machines,
            rng,
            stop,
            recorder,
            now: 0,
            pids: 1,
            active: vec![],
            leaving: BTreeSet::new(),
            left: vec![],
            starts,
            postponed: 0,
            paxos: paxos::Paxos::default(),
        };
        world.recorder.note(&format!(
            "seed {seed}: {} initial members, {} machines, session {:?}, drift {}",
            settings.initial_members,
            settings.roles.len(),
            settings.session.ttl,
            settings.session.drift
        ));
        world
    }

    /// Runs the simulation to its end and checks the result.
    pub(crate) fn run(mut self) -> Outcome {
        let backend = self.shared.settings.backend();
        let mut faults = scenario::draw_faults(backend, &mut self.rng).into_iter().peekable();
        let mut sample = SAMPLE_INTERVAL;
        self.harness(Phase::Invoke);
        let mut phase = 0;
        let session = &self.shared.settings.session;
        let calm = CALM.max(2 * session.ttl.as_nanos() as u64 + 1_000 * MILLI);
        // A candidate that drops its leadership keeps its record for the linger.
        let stopped = calm + STOP_TIMEOUT + session.lock_linger.min(session.ttl).as_nanos() as u64;
        loop {
            let end = self.faults_until() + [0, calm, stopped, stopped + STOP_TIMEOUT][phase];
            let fault = faults.peek().map_or(u64::MAX, |fault| fault.at + self.postponed);
            let (due, next_start) = (self.due(), self.next_start());
            let process = self.machines.iter().filter_map(|it| Some((it.next()?, it.index))).min();
            let window = process.map_or(u64::MAX, |(at, _)| at);
            let next = [fault, due, next_start, sample, end, window].into_iter().min().unwrap_or(0);
            self.now = next;
            self.recorder.time.set(next, 0);
            self.shared.sink.work(next);
            if next == end {
                phase += 1;
                if !self.enter_phase(phase) {
                    break;
                }
            } else if next == due {
                self.heal_due();
            } else if next == fault {
                if let Some(fault) = faults.next() {
                    self.inject(&fault);
                }
            } else if next == next_start {
                self.start_due();
            } else if next == sample {
                self.sample();
                if backend == Backend::Paxos {
                    self.watch_paxos();
                }
                sample += SAMPLE_INTERVAL;
            } else if let Some((_, index)) = process {
                self.step(index);
            }
        }
        self.harness(Phase::Ok);
        outcome::evaluate(self.seed, &self.shared, self.left, self.now)
    }

    /// When the schedule of faults ends, as far as is known now.
    fn faults_until(&self) -> u64 {
        FAULTS_UNTIL + self.postponed
    }

    /// Enters the next phase of the run. False after the last one.
    fn enter_phase(&mut self, phase: usize) -> bool {
        match phase {
            // Faults heal on their own schedule.
            1 => {}
            2 => self.signal_stop(|stop| stop.candidates = true),
            3 => {
                self.left = outcome::leftover_records(&self.shared);
                self.signal_stop(|stop| stop.all = true);
            }
            _ => return false,
        }
        true
    }

    fn signal_stop(&self, change: impl FnOnce(&mut StopSignal)) {
        self.stop.send_modify(change);
    }

    fn harness(&self, phase: Phase) {
        for election in &self.shared.settings.elections {
            self.recorder.record(election.as_str(), Event::new(Op::Run, phase));
        }
    }

    /// Records the tokens in every election's queue.
    fn sample(&self) {
        for election in &self.shared.settings.elections {
            let records = self.shared.group().records(election.as_str());
            let tokens = records.into_iter().filter_map(|record| record.token).collect();
            let event = Event {
                records: Some(tokens),
                began_ns: Some(self.now),
                ..Event::new(Op::Records, Phase::Info)
            };
            self.recorder.record(election.as_str(), event);
        }
    }

    fn next_start(&self) -> u64 {
        self.starts.iter().map(|(at, _)| *at).min().unwrap_or(u64::MAX)
    }

    fn start_due(&mut self) {
        let now = self.now;
        let due: Vec<_> = self.starts.extract_if(.., |(at, _)| *at <= now).collect();
        for (_, index) in due {
            if self.machines[index].pid().is_none() {
                self.pids += 1;
                self.machines[index].start(now, self.pids);
            }
        }
    }

    /// Runs one machine for one of its milliseconds.
    fn step(&mut self, index: usize) {
        STEPS.fetch_add(1, Ordering::Relaxed);
        let exit = self.machines[index].run();
        if self.machines[index].disk().is_dead() {
            self.complete_power_loss(index);
            return;
        }
        let stop = *self.stop.borrow();
        match exit {
            None => {}
            Some(Exit::Done) => {
                self.signal_stop(|stop| {
                    stop.drain.take_if(|drained| *drained == index);
                });
                // The process exited gracefully. Unless the run is ending, a `Drain` fault caused that: restart it.
                if !stop.all && !stop.candidates && !self.is_down(index) {
                    self.starts.push((self.now + RESTART_DELAY, index));
                }
            }
            Some(Exit::Failed(why)) => {
                let name = self.machines[index].name.clone();
                if self.shared.raft.was_removed(id_of(index)) {
                    self.recorder.note(&format!("{name} was removed, and ends: {why}"));
                    self.rejoin_under_old_id(index);
                    return;
                }
                if self.machines[index].has_refused() {
                    self.recorder.note(&format!("{name} ends: {why}"));
                } else {
                    self.shared.journal.violation(self.now, format!("{name} failed: {why}"));
                }
                if !self.is_down(index) {
                    self.starts.push((self.now + RESTART_DELAY, index));
                }
            }
        }
    }
}
