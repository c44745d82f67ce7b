//! [`World`]: a simulated shard group with fault injection, and a ledger of the work that its processes do.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use election_core::clock::TokioClock;
use election_core::memory::Service;
use election_core::recipe::Mutex;
use election_core::{BoxError, Candidate, Coordinator, Health, LeadershipHandle, Result, memory};
use futures::FutureExt;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use super::lagging::Network;
use crate::shards::ShardGroup;

pub(super) const TTL: Duration = Duration::from_secs(9);
/// The settling time. It is less than the TTL, so that a crashed newcomer's record outlasts the settling
/// time.
pub(super) const SETTLING: Duration = Duration::from_secs(6);
pub(super) const WATCHDOG: Duration = Duration::from_secs(4);
/// Enough time for any rebalancing that does not wait for a timeout.
pub(super) const MOMENT: Duration = Duration::from_secs(1);

const NO_LIMIT: u32 = 1000;

pub(super) struct Process {
    pub(super) coordinator: Coordinator,
    pub(super) task: JoinHandle<Result<()>>,
    /// `None` once the process has been stopped or has crashed.
    shutdown: Option<oneshot::Sender<()>>,
    is_hung: watch::Sender<bool>,
    health: Health,
    limit: u32,
}

/// The processes and shards on which the simulated work fails.
#[derive(Default)]
pub(super) struct Defects {
    pub(super) processes: BTreeSet<usize>,
    pub(super) shards: BTreeSet<u32>,
    /// Pairs of a process and a shard, for shards that fail in that process only.
    pub(super) pairs: BTreeSet<(usize, u32)>,
    /// A shard that has nothing to do, and so never fails.
    pub(super) idle: Option<u32>,
    /// The work fails after 60% to 100% of this delay, depending on the shard.
    pub(super) delay: Duration,
}

#[derive(Default)]
struct Shard {
    /// The process and the leadership of the latest work.
    latest: Option<(usize, LeadershipHandle)>,
    /// When the latest work returned.
    stopped: Option<Instant>,
    /// The highest counter value whose save was confirmed. `sent` is the highest value whose save was
    /// attempted.
    confirmed: u64,
    sent: u64,
    stop_time: Duration,
}

impl Shard {
    fn worker(&self) -> Option<usize> {
        self.latest
            .as_ref()
            .filter(|(_, leadership)| leadership.ignoring_stop().check().is_ok())
            .map(|(process, _)| *process)
    }
}

#[derive(Default)]
struct Ledger {
    shards: Vec<Shard>,
    starts: u32,
    /// The number of starts in a different process from the shard's previous start.
    moves: u32,
    /// The longest time from the return of a shard's work to the start of the next.
    longest_gap: Duration,
    /// Violated invariants. They are collected here because a panic in the work would only be logged.
    violations: Vec<String>,
}

pub(super) struct World {
    pub(super) service: Service,
    pub(super) processes: Vec<Process>,
    pub(super) shards: u32,
    pub(super) defects: watch::Sender<Defects>,
    /// The candidate id of the processes that start from now on.
    pub(super) name: String,
    rng: StdRng,
    network: Arc<Network>,
    ledger: Arc<Mutex<Ledger>>,
}

impl World {
    pub(super) fn new(seed: u64, shards: u32) -> Self {
        let ledger = Ledger { shards: (0..shards).map(|_| Shard::default()).collect(), ..Ledger::default() };
        Self {
            service: Service::builder().ttl(TTL).clock(TokioClock::default()).build().unwrap(),
            processes: Vec::new(),
            shards,
            defects: watch::Sender::default(),
            name: "worker".to_owned(),
            rng: StdRng::seed_from_u64(seed),
            network: Arc::new(Network::new(seed)),
            ledger: Arc::new(Mutex::new(ledger)),
        }
    }

    /// Starts the members at short intervals, and checks that each shard is assigned exactly once.
    pub(super) async fn balanced(seed: u64, shards: u32, members: u32) -> Self {
        let mut world = Self::new(seed, shards);
        for _ in 0..members {
            world.start();
            sleep(world.up_to(SETTLING / 20).min(SETTLING / 2 / members)).await;
        }
        sleep(SETTLING / 10 + MOMENT).await;
        world.assert_balanced();
        assert_eq!(world.take_starts(), shards, "in the cold start");
        world
    }

    pub(super) fn draw(&mut self, range: RangeInclusive<u32>) -> u32 {
        self.rng.random_range(range)
    }

    pub(super) fn up_to(&mut self, longest: Duration) -> Duration {
        longest * self.draw(0..=1000) / 1000
    }

    /// Returns the processes that were not stopped and have not crashed.
    pub(super) fn running(&self) -> Vec<usize> {
        (0..self.processes.len()).filter(|&process| self.processes[process].shutdown.is_some()).collect()
    }

    pub(super) fn any_running(&mut self) -> usize {
        let running = self.running();
        running[self.rng.random_range(0..running.len())]
    }

    pub(super) fn start(&mut self) -> usize {
        self.start_with_limit(NO_LIMIT)
    }

    pub(super) fn start_with_limit(&mut self, limit: u32) -> usize {
        let process = self.processes.len();
        let coordinator = self.service.connect();
        self.network.clone().connect(&coordinator);
        let group = ShardGroup::new(&coordinator, "billing", self.shards).unwrap();
        let group = group.limit(limit).settling_time(SETTLING).watchdog(WATCHDOG);
        let health = Health::new(Duration::ZERO);
        let candidate = Candidate::new(self.name.as_str()).unwrap().with_health(health.clone());
        let candidate = candidate.with_value(format!("10.0.0.{process}:80")).unwrap();
        let (shutdown, stopped) = oneshot::channel();
        let (is_hung, hangs) = watch::channel(false);
        let worker = Worker { process, limit, ledger: self.ledger.clone(), defects: self.defects.clone() };
        let work_hangs = hangs.clone();
        let work =
            move |shard, leadership| unless_hung(work_hangs.clone(), worker.clone().work(shard, leadership));
        let task = tokio::spawn(unless_hung(hangs, async move {
            group.candidate(candidate).stop_on(stopped).run_in_place(work).await
        }));
        self.processes.push(Process { coordinator, task, shutdown: Some(shutdown), is_hung, health, limit });
        process
    }

    pub(super) fn stop(&mut self, process: usize) {
        self.processes[process].shutdown = None;
    }

    pub(super) fn crash(&mut self, process: usize) {
        memory::crash(&self.processes[process].coordinator);
        self.processes[process].task.abort();
        self.stop(process);
    }

    /// Stops polling the application's futures, as a blocked runtime does. The library's tasks keep running.
    pub(super) fn hang(&self, process: usize) {
        self.processes[process].is_hung.send_replace(true);
    }

    pub(super) fn health(&self, process: usize) -> &Health {
        &self.processes[process].health
    }

    /// Ends all hangs, partitions, outages and defects, and makes all processes fit.
    pub(super) fn recover(&self) {
        self.defects.send_replace(Defects::default());
        self.service.start();
        for process in &self.processes {
            process.is_hung.send_replace(false);
            memory::heal(&process.coordinator);
            process.health.set_fit();
        }
    }

    /// Sets how long the work takes to return once it is told to stop.
    pub(super) fn set_stop_time(&self, time: Duration) {
        (0..self.shards).for_each(|shard| self.set_stop_time_of(shard, time));
    }

    pub(super) fn set_stop_time_of(&self, shard: u32, time: Duration) {
        self.ledger.lock().shards[shard as usize].stop_time = time;
    }

    pub(super) fn worker_of(&self, shard: u32) -> Option<usize> {
        self.ledger.lock().shards[shard as usize].worker()
    }

    pub(super) fn leadership_of(&self, process: usize) -> LeadershipHandle {
        let ledger = self.ledger.lock();
        let shard = ledger.shards.iter().find(|shard| shard.worker() == Some(process)).unwrap();
        shard.latest.clone().unwrap().1
    }

    /// Returns the number of shards on which each process works.
    pub(super) fn shares(&self) -> Vec<u32> {
        let mut shares = vec![0; self.processes.len()];
        self.ledger.lock().shards.iter().filter_map(Shard::worker).for_each(|process| shares[process] += 1);
        shares
    }

    /// Returns how often work has started since the last call.
    pub(super) fn take_starts(&self) -> u32 {
        std::mem::take(&mut self.ledger.lock().starts)
    }

    /// Like [`take_starts`](Self::take_starts), but does not count restarts in the same process.
    pub(super) fn take_moves(&self) -> u32 {
        std::mem::take(&mut self.ledger.lock().moves)
    }

    pub(super) fn requests(&self) -> u32 {
        self.network.requests()
    }

    pub(super) fn longest_gap(&self) -> Duration {
        self.ledger.lock().longest_gap
    }

    /// Returns the sum of the shards' confirmed counts.
    pub(super) fn counted(&self) -> u64 {
        self.ledger.lock().shards.iter().map(|shard| shard.confirmed).sum()
    }

    #[track_caller]
    pub(super) fn assert_balanced(&self) {
        assert_eq!(self.ledger.lock().violations, [""; 0]);
        let shares = self.shares();
        let running: Vec<_> =
            self.running().into_iter().map(|it| (shares[it], self.processes[it].limit)).collect();
        let capacity: u32 = running.iter().map(|(_, limit)| limit).sum();
        let owned: u32 = running.iter().map(|(share, _)| share).sum();
        assert_eq!(owned, capacity.min(self.shards), "shares and limits: {running:?}");
        let most = running.iter().map(|(share, _)| *share).max().unwrap_or(0);
        assert!(running.iter().all(|&(share, limit)| share == limit || share + 1 >= most), "{running:?}");
    }

    /// Asserts that the group is balanced and sends no requests, that no candidate is left waiting, and that
    /// only the stopped processes have exited.
    pub(super) async fn assert_balanced_and_silent(&self) {
        self.assert_balanced();
        let before = (self.network.requests(), self.ledger.lock().starts);
        sleep(MOMENT * 2).await;
        assert_eq!((self.network.requests(), self.ledger.lock().starts), before, "requests and starts");
        let records = |name: String| self.service.records(&name.parse().unwrap());
        assert_eq!(records("billing.shards".to_owned()), self.running().len());
        for shard in 0..self.shards {
            assert_eq!(records(format!("billing.shards.{shard}")), self.worker_of(shard).iter().count());
        }
        assert!(
            self.processes.iter().all(|process| process.task.is_finished() == process.shutdown.is_none())
        );
    }
}

pub(super) async fn unless_hung<F: Future>(mut is_hung: watch::Receiver<bool>, future: F) -> F::Output {
    let mut future = pin!(future);
    loop {
        tokio::select! {
            biased;
            true = is_hung.wait_for(|is_hung| *is_hung).map(|changed| changed.is_ok()) => {}
            output = &mut future => return output,
        }
        drop(is_hung.wait_for(|is_hung| !is_hung).await);
    }
}

#[derive(Clone)]
struct Worker {
    process: usize,
    limit: u32,
    ledger: Arc<Mutex<Ledger>>,
    defects: watch::Sender<Defects>,
}

impl Worker {
    /// Increments the counter in the shard's checkpoint once at the start, and once after being told to stop.
    async fn work(self, shard: u32, leadership: LeadershipHandle) -> Result<(), BoxError> {
        let failure = self.failure(shard);
        let shard = shard as usize;
        leadership.ignoring_stop().check()?;
        self.begin(shard, &leadership);
        let loaded = leadership.load_checkpoint().await?.value;
        let count = str::from_utf8(&loaded).unwrap().parse().unwrap_or(0);
        self.count(shard, count, &leadership).await?;
        tokio::select! {
            biased;
            _ = leadership.cancelled() => {}
            () = failure => return Err("a defect".into()),
        }
        let stop_time = self.ledger.lock().shards[shard].stop_time;
        if !stop_time.is_zero() {
            sleep(stop_time).await;
        }
        self.count(shard, count + 1, &leadership).await?;
        self.ledger.lock().shards[shard].stopped = Some(Instant::now());
        Ok(())
    }

    async fn failure(&self, shard: u32) {
        let applies = |it: &Defects| {
            let is_broken = it.processes.contains(&self.process) || it.pairs.contains(&(self.process, shard));
            it.idle != Some(shard) && (is_broken || it.shards.contains(&shard))
        };
        let delay = self.defects.subscribe().wait_for(applies).await.unwrap().delay;
        sleep(delay * (6 + shard % 5) / 10).await;
    }

    fn begin(&self, number: usize, leadership: &LeadershipHandle) {
        let ledger = &mut *self.ledger.lock();
        ledger.starts += 1;
        let shard = &mut ledger.shards[number];
        ledger.moves += u32::from(shard.latest.as_ref().is_some_and(|(process, _)| *process != self.process));
        if let Some((_, before)) = shard.latest.replace((self.process, leadership.clone()))
            && (before.ignoring_stop().check().is_ok() || before.token() >= leadership.token())
        {
            ledger.violations.push(format!("{leadership:?} began beside {before:?}"));
        }
        let gap = shard.stopped.take().map(|stopped| stopped.elapsed());
        ledger.longest_gap = ledger.longest_gap.max(gap.unwrap_or_default());
        if self.limit < NO_LIMIT
            && ledger.shards.iter().filter(|shard| shard.worker() == Some(self.process)).count()
                > self.limit as usize
        {
            ledger.violations.push(format!("process {} is above its limit of {}", self.process, self.limit));
        }
    }

    /// Saves the counter value `done + 1`. Records a violation if that repeats a confirmed value or skips a
    /// value.
    async fn count(&self, number: usize, done: u64, leadership: &LeadershipHandle) -> Result<()> {
        leadership.ignoring_stop().check()?;
        {
            let ledger = &mut *self.ledger.lock();
            let shard = &mut ledger.shards[number];
            if !(shard.confirmed..=shard.sent).contains(&done) {
                ledger
                    .violations
                    .push(format!("shard {number} goes on after {done}, not {}", shard.confirmed));
            }
            shard.sent = shard.sent.max(done + 1);
        }
        leadership.save_checkpoint((done + 1).to_string()).await?;
        self.ledger.lock().shards[number].confirmed = done + 1;
        Ok(())
    }
}
