//! Checks the guarantees for scheduled jobs in `docs/safety.md`:
//!
//! - T1: an at-most-once job never starts a tick twice.
//! - T2: an at-least-once job with unlimited catch-up loses no tick, and repeats only interrupted ticks.
//! - T3: every tick is accounted for in the log, the metrics and the job's state.
//! - T4: a tick is recorded as finished only if its work succeeded.
//! - T5: a tick that fails or hangs causes a bounded number of attempts and waiting processes.
//!
//! The test injects deployments, crashes, outages, restores from backup and schedule changes, with work that
//! fails and hangs. `JOB_SEEDS` sets the number of seeds.

use std::collections::{BTreeMap, BTreeSet};

use election_core::Checkpoint;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

const HOSTS: usize = 2;
const FAULTS: usize = 24;
const PERIODS: [u64; 3] = [10, 15, 20];

/// The simulated processes of a job, and the facts that the test tracks independently of the job's saved
/// state.
struct Fleet {
    world: World,
    seed: u64,
    is_at_most_once: bool,
    is_one_shot: bool,
    loses_saves: bool,
    catch_up: u32,
    period: u64,
    second: u64,
    /// Whether the job is deployed, so that `pass` starts new processes.
    is_up: bool,
    /// The running processes. A one-shot process is paired with the tick for which it was started.
    hosts: Vec<(Option<Tick>, Host)>,
    stopping: Vec<(Option<Tick>, JoinHandle<Result<()>>)>,
    /// The ticks that the job must account for, according to the schedule that was in effect at each time.
    expected: BTreeSet<Tick>,
    is_in_force: bool,
    /// The tick of each successful run of the work, including repeats.
    succeeded: Arc<Mutex<Vec<Tick>>>,
    /// The ticks whose saves may have been prevented by an outage, or lost in a restore.
    unsaved: BTreeSet<Tick>,
    backup: Checkpoint,
}

async fn work(seed: u64, succeeded: Arc<Mutex<Vec<Tick>>>, run: Run) -> Done {
    match StdRng::seed_from_u64(seed << 32 | run.tick().seconds_since(at(0))).random_range(0..24) {
        0 => pending().await,
        1 | 2 => return Err("always"),
        3 | 4 if run.attempt() == 1 => return Err("at first"),
        5..8 if run.sleep(secs(18)).await.is_err() => return Ok(()),
        8 => sleep(secs(18)).await,
        _ => sleep(secs(3)).await,
    }
    succeeded.lock().push(run.tick());
    Ok(())
}

impl Fleet {
    fn new(seed: u64) -> Self {
        Self {
            world: World::new(),
            seed,
            is_at_most_once: seed & 1 != 0,
            is_one_shot: seed & 2 != 0,
            loses_saves: seed & 4 != 0,
            catch_up: [1, 3, u32::MAX][seed as usize % 3],
            period: PERIODS[0],
            second: 0,
            is_up: true,
            hosts: Vec::new(),
            stopping: Vec::new(),
            expected: BTreeSet::new(),
            is_in_force: false,
            succeeded: Arc::default(),
            unsaved: BTreeSet::new(),
            backup: Checkpoint::default(),
        }
    }

    fn start(&mut self, tick: Option<Tick>) {
        let job = self.world.job(&format!("@every {}s", self.period)).catch_up(self.catch_up);
        let job = if self.is_at_most_once { job.at_most_once() } else { job };
        let (seed, succeeded) = (self.seed, self.succeeded.clone());
        let work = self.world.recorded(move |run| work(seed, succeeded.clone(), run));
        let job = job.timeout(secs(22)).grace(secs(2));
        let host = self.world.spawn(job, async move |job, told| match tick {
            Some(_) => job.candidate(candidate()).stop_on(told).run_once(work).await.map(drop),
            None => job.candidate(candidate()).stop_on(told).run(work).await,
        });
        self.hosts.push((tick, host));
    }

    fn stop_all(&mut self) {
        self.stopping.extend(self.hosts.drain(..).map(|(tick, host)| (tick, host.task)));
    }

    /// Advances the time, and starts processes as cron or a process supervisor would.
    async fn pass(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.second += 1;
            self.world.until(self.second).await;
            let tick = self.second.is_multiple_of(self.period).then(|| at(self.second));
            self.expected.extend(tick.filter(|_| self.is_in_force));
            let ended = self.hosts.extract_if(.., |(_, host)| host.task.is_finished());
            self.stopping.extend(ended.map(|(tick, host)| (tick, host.task)));
            for (tick, task) in self.stopping.extract_if(.., |(_, task)| task.is_finished()) {
                match (tick, task.await.unwrap()) {
                    (Some(tick), Ok(())) => assert!(self.succeeded.lock().contains(&tick), "T4: {tick}"),
                    (Some(_), Err(_)) => {}
                    (None, ended) => {
                        assert!(ended.as_ref().err().is_none_or(|error| error.is_retryable()), "{ended:?}")
                    }
                }
            }
            // At most, the processes of three ticks are waiting, those of a fourth tick are giving up, and
            // one process is the leader.
            assert!(self.hosts.len() <= 5 * HOSTS + 1, "T5: {} processes", self.hosts.len());
            match tick {
                _ if !self.is_up => {}
                _ if !self.is_one_shot => (self.hosts.len()..HOSTS).for_each(|_| self.start(None)),
                Some(_) => (0..HOSTS).for_each(|_| self.start(tick)),
                None => {}
            }
        }
        // Let pending tasks run, because a fault between a save and its log line would lose the line.
        for _ in 0..200 {
            tokio::task::yield_now().await;
        }
    }

    async fn pass_until(&mut self, what: &str, is_reached: impl Fn(State) -> bool) {
        for _ in 0..1000 {
            self.pass(5).await;
            if State::read(&self.world.checkpoint().await).unwrap().is_some_and(&is_reached) {
                return;
            }
        }
        panic!("T5: no {what}: {:?}", self.world.state().await);
    }

    async fn deploy_schedule(&mut self, period: u64) {
        (self.period, self.is_up, self.is_in_force) = (period, true, false);
        self.pass_until("new schedule", |state| state.schedule == format!("@every {period}s")).await;
        self.is_in_force = true;
        self.backup = self.world.checkpoint().await;
    }

    async fn take_down(&mut self) {
        self.is_up = false;
        self.stop_all();
        self.pass(25).await;
        assert!(self.stopping.is_empty(), "T5: a process does not stop");
    }

    /// Stops the service for `seconds`. If `backup` is set, the service restarts from it in a new epoch.
    async fn outage(&mut self, seconds: u64, backup: Option<Checkpoint>) {
        let succeeded = self.succeeded.lock().len();
        self.world.service.stop();
        self.pass(seconds).await;
        self.unsaved.extend(&self.succeeded.lock()[succeeded..]);
        if let Some(backup) = backup {
            let due = State::read(&backup).unwrap().unwrap().due_tick();
            self.unsaved.extend(self.world.ticks().into_iter().map(at).filter(|tick| Some(*tick) >= due));
            self.world.service.roll_back_checkpoint(&ELECTION.parse().unwrap(), backup);
        }
        self.world.service.start();
    }

    async fn live(&mut self) {
        let mut random = StdRng::seed_from_u64(self.seed);
        self.deploy_schedule(self.period).await;
        for _ in 0..FAULTS {
            self.pass(random.random_range(1..40)).await;
            let (checkpoint, state) = (self.world.checkpoint().await, self.world.state().await);
            for tick in (0..=self.second).step_by(5).map(at) {
                let is_green = state.outcome(tick) == Some(Outcome::Finished);
                assert!(!is_green || self.succeeded.lock().contains(&tick), "T4: {tick} in {state:?}");
            }
            let earlier = std::mem::replace(&mut self.backup, checkpoint.clone());
            match random.random_range(0..7) {
                0..3 => self.stop_all(),
                3 => self.hosts.drain(..).for_each(|(_, host)| host.crash()),
                4 => self.outage(random.random_range(1..80), None).await,
                5 => {
                    self.outage(TTL.as_secs(), Some(if self.loses_saves { earlier } else { checkpoint }))
                        .await
                }
                _ => {
                    self.take_down().await;
                    self.pass(random.random_range(0..60)).await;
                    self.deploy_schedule(PERIODS[random.random_range(0..PERIODS.len())]).await;
                }
            }
        }
        self.is_in_force = false;
        let end = at(self.second);
        self.pass_until("progress", |state| state.due_tick() > Some(end)).await;
        self.take_down().await;
    }

    fn check_starts(&self) {
        let mut starts = BTreeMap::<Tick, usize>::new();
        self.world.ticks().into_iter().for_each(|tick| *starts.entry(at(tick)).or_default() += 1);
        for (tick, starts) in starts {
            assert!(!self.is_at_most_once || starts == 1, "T1: {tick}");
            let successes = self.succeeded.lock().iter().filter(|other| **other == tick).count();
            assert!(successes <= 1 || self.unsaved.contains(&tick), "T2: {tick} was repeated");
            assert!(starts < 3 + 5 || self.unsaved.contains(&tick), "T5: {starts} attempts at {tick}");
        }
    }

    /// Checks the logged outcomes, and returns their totals.
    fn check_log(&self) -> Counts {
        let mut counts = Counts::default();
        let mut reported = Vec::new();
        for line in test_log::text().lines() {
            let ticks: Vec<Tick> = line.split([' ', '=']).filter_map(|word| word.parse().ok()).collect();
            if line.contains("the tick has finished") {
                assert!(self.succeeded.lock().contains(&ticks[0]), "T4: {line}");
                counts.finished += 1;
            } else if let Some((outcome, count)) =
                line.split(" outcome=").nth(1).and_then(|end| end.split_once(" ticks="))
            {
                counts.add(serde_json::from_value(outcome.into()).unwrap(), count.parse().unwrap());
                let may_skip = self.is_at_most_once || self.catch_up < u32::MAX;
                // Full minutes are ticks of every schedule in this test, so no schedule change may drop them.
                let is_kept = |tick: &Tick| tick.unix_seconds() % 60 == 0;
                let is_lost = self.expected.range(ticks[0]..=ticks[ticks.len() - 1]).any(is_kept)
                    || line.contains("catch-up");
                assert!(outcome == "failed" || may_skip || !is_lost, "T2: {line}");
            } else {
                continue;
            }
            reported.push(ticks[0]..=ticks[ticks.len() - 1]);
        }
        for tick in &self.expected {
            let reports = reported.iter().filter(|ticks| ticks.contains(tick)).count();
            assert!(reports == 1 || (reports > 1 && self.loses_saves), "T3: {reports} reports of {tick}");
        }
        counts
    }
}

#[tokio::test(start_paused = true)]
async fn every_tick_is_accounted_for_whatever_happens_around_the_job() {
    let mut total = Counts::default();
    for seed in 0..std::env::var("JOB_SEEDS").map_or(8, |seeds| seeds.parse().unwrap()) {
        println!("seed {seed}");
        let recorder = metrics_exporter_prometheus::PrometheusBuilder::new().build_recorder();
        let _recording = metrics::set_default_local_recorder(&recorder);
        let mut fleet = Fleet::new(seed);
        fleet.live().await;
        fleet.check_starts();
        let logged = fleet.check_log();
        let recorded = fleet.world.state().await.counts;
        assert!(fleet.loses_saves || recorded == logged, "T3: {recorded:?}, but the log has {logged:?}");
        for (outcome, count) in logged.by_outcome() {
            let line = format!("outcome=\"{outcome}\"}} {count}\n");
            assert!(recorder.handle().render().contains(&line), "T3: the metrics lack {line}");
            total.add(outcome, count);
        }
    }
    println!("{total:?}");
    assert!(total.by_outcome().iter().all(|(_, count)| *count >= 3), "too little has happened");
}
