//! [`Machine`]: a simulated machine with one process, which can be paused, killed and restarted.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use election_embedded::testing::disk::SimulatedDisk;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::SetOnce;

use crate::clock::MachineClock;
use crate::host::ProcessContext;
use crate::journal::Recorder;
use crate::net::{MILLI, id_of};
use crate::roles::{self, Exit};
use crate::scenario::{Engine, Role};
use crate::shared::Shared;

/// A running process.
struct Process {
    runtime: Runtime,
    context: Arc<ProcessContext>,
    exit: Arc<Mutex<Option<Exit>>>,
    pid: u32,
}

/// How a process is ended from outside.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    /// SIGKILL: the machine keeps running.
    Kill,
    /// The machine loses power.
    PowerLoss,
}

pub(crate) struct Machine {
    pub(crate) index: usize,
    pub(crate) role: Role,
    pub(crate) name: String,
    shared: Shared,
    time: Arc<MachineClock>,
    disk: SimulatedDisk,
    /// Its clock's speed relative to true time.
    rate: f64,
    /// When its next millisecond begins, in true time and in its own.
    next: (f64, u64),
    /// While the process is paused: when it resumes, and whether the whole machine is suspended.
    resumes: Option<(u64, bool)>,
    process: Option<Process>,
    incarnation: u32,
    write: (u64, u64),
    /// How many writes the full disk had refused when the last process started.
    refusals: u64,
    /// Whether an earlier process on this disk has granted a vote.
    voted: bool,
    /// Whether it was removed and has tried to rejoin with an empty disk.
    pub(crate) tried_to_rejoin: bool,
    seed: u64,
}

impl Machine {
    pub(crate) fn new(index: usize, role: Role, shared: Shared, rate: f64, rng: &mut StdRng) -> Self {
        // Machines have different boot times.
        let own = rng.random_range(1_000_000..100_000_000) * MILLI;
        let phase = rng.random_range(0.0..1e6);
        let name = role.name(index);
        Self {
            index,
            role,
            name,
            shared,
            time: Arc::new(MachineClock::new(0, own)),
            disk: SimulatedDisk::default(),
            rate,
            next: (phase, own),
            resumes: None,
            process: None,
            incarnation: 0,
            write: (MILLI / 10, MILLI),
            refusals: 0,
            voted: false,
            tried_to_rejoin: false,
            seed: rng.random(),
        }
    }

    /// Whether it has never run a process.
    pub(crate) fn is_new(&self) -> bool {
        self.incarnation == 0
    }

    /// The true time at which its next millisecond begins; `None` without a process.
    pub(crate) fn next(&self) -> Option<u64> {
        self.process.as_ref()?;
        Some((self.next.0 as u64).max(self.resumes.map_or(0, |(at, _)| at)))
    }

    /// The id of the running process.
    pub(crate) fn pid(&self) -> Option<u32> {
        self.process.as_ref().map(|process| process.pid)
    }

    /// Sets the shortest and longest duration of a disk write.
    pub(crate) fn set_disk_latency(&mut self, write: (u64, u64)) {
        self.write = write;
        if let Some(process) = &self.process {
            *process.context.disk_latency.lock().unwrap_or_else(PoisonError::into_inner) = write;
        }
    }

    /// Sets the clock's speed.
    pub(crate) fn set_rate(&mut self, rate: f64) {
        self.rate = rate;
    }

    /// How far its wall clock is ahead, in nanoseconds.
    pub(crate) fn wall_clock_offset(&self) -> i64 {
        self.time.wall_offset.load(Ordering::SeqCst)
    }

    pub(crate) fn set_wall_clock_offset(&self, offset: i64) {
        self.time.wall_offset.store(offset, Ordering::SeqCst);
    }

    pub(crate) fn disk(&self) -> &SimulatedDisk {
        &self.disk
    }

    /// Whether the full disk refused a write of the last process, which then has good reason to stop.
    pub(crate) fn has_refused(&self) -> bool {
        self.disk.refusals() > self.refusals
    }

    /// Advances the clock to the true time `now`, and returns the milliseconds skipped.
    fn catch_up(&mut self, now: u64) -> u64 {
        let length = 1e6 / self.rate;
        let behind = ((now as f64 - self.next.0) / length).ceil().max(0.0);
        self.next.0 += behind * length;
        self.next.1 += behind as u64 * MILLI;
        behind as u64
    }

    /// Replaces the disk with an empty one.
    pub(crate) fn replace_disk(&mut self) {
        self.disk = SimulatedDisk::default();
        self.voted = false;
    }

    /// Starts a process.
    pub(crate) fn start(&mut self, now: u64, pid: u32) {
        self.catch_up(now);
        self.incarnation += 1;
        self.shared.net.boot(self.index);
        self.shared.raft.on_restart(id_of(self.index));
        self.time.set(self.next.0 as u64, self.next.1);
        let embargo = match &self.shared.settings.engine {
            Engine::Raft { config, .. } => config.raft.election_max.as_nanos() as u64,
            Engine::Paxos(_) => 0,
        };
        let context = Arc::new(ProcessContext {
            machine: self.index,
            shared: self.shared.clone(),
            time: self.time.clone(),
            disk: self.disk.clone(),
            rng: Mutex::new(StdRng::seed_from_u64(self.seed ^ u64::from(self.incarnation))),
            disk_latency: Mutex::new(self.write),
            votes_from: self.voted.then_some(self.next.1 + embargo),
            voted: AtomicBool::new(false),
            member_stopped: SetOnce::new(),
        });
        let runtime = Builder::new_current_thread().enable_time().start_paused(true).build();
        // Cannot fail without the I/O driver.
        let runtime = runtime.expect("a runtime");
        let recorder = Recorder {
            journal: self.shared.journal.clone(),
            time: self.time.clone(),
            pid,
            id: self.name.clone(),
            incarnation: self.incarnation,
        };
        let exit = Arc::new(Mutex::new(None));
        let (done, seed) = (exit.clone(), self.seed.wrapping_add(u64::from(self.incarnation)));
        let main =
            roles::run(self.role, self.index, self.shared.clone(), recorder, StdRng::seed_from_u64(seed));
        runtime.spawn(async move {
            let how = main.await;
            *done.lock().unwrap_or_else(PoisonError::into_inner) = Some(how);
        });
        self.process = Some(Process { runtime, context, exit, pid });
        self.refusals = self.disk.refusals();
    }

    /// Runs the process for one of the machine's milliseconds. Returns its exit status if it has ended.
    pub(crate) fn run(&mut self) -> Option<Exit> {
        let mut leap = 0;
        if let Some((at, suspended)) = self.resumes.take() {
            leap = self.catch_up(at);
            if suspended {
                leap = 0;
            }
        }
        let process = self.process.as_ref()?;
        self.time.set(self.next.0 as u64, self.next.1);
        self.shared.net.deliver(self.index, self.time.now(), &self.time);
        process.context.enter(|| {
            process.runtime.block_on(async {
                if leap > 0 {
                    tokio::time::advance(Duration::from_millis(leap)).await;
                }
                tokio::time::sleep(Duration::from_millis(1)).await;
            });
        });
        self.next.0 += 1e6 / self.rate;
        self.next.1 += MILLI;
        let exit = process.exit.lock().unwrap_or_else(PoisonError::into_inner).take();
        if exit.is_some() {
            self.drop_process(true);
        }
        exit
    }

    /// Pauses the process until the true time `until`. With `suspended` the whole machine is suspended, so only the
    /// suspend-aware clock advances.
    pub(crate) fn pause(&mut self, until: u64, suspended: bool) {
        self.resumes = Some((until, suspended));
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.resumes.is_some()
    }

    /// Ends the process, if any. A power loss affects the disk even if no process runs.
    pub(crate) fn end(&mut self, how: End, now: u64) {
        self.time.set(now.max(self.time.now()), self.time.own());
        match how {
            End::Kill => {
                self.disk = self.disk.killed();
                self.drop_process(true);
            }
            End::PowerLoss => {
                self.seed = self.seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                self.disk = self.disk.after_power_loss(self.seed);
                self.drop_process(false);
            }
        }
    }

    fn drop_process(&mut self, powered: bool) {
        let Some(process) = self.process.take() else { return };
        self.resumes = None;
        self.shared.net.process_ended(self.index, powered, self.time.now());
        self.voted |= process.context.voted.load(Ordering::Relaxed);
        process.context.enter(|| drop(process.runtime));
        self.shared.paxos.on_left(id_of(self.index));
    }
}
