//! Runs a job with a tick every second on five hosts, while injecting crashes, partitions, shutdowns and
//! clock steps.

use std::collections::{BTreeMap, BTreeSet};

use election_conformance::assert_safe;
use election_core::memory;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

const HOSTS: usize = 5;
const SEEDS: u64 = 4;
const SECONDS: u64 = 1000;

/// How many ticks the faults must interrupt over all seeds. A seed fixes the faults, but not the library's jitter, so
/// the count varies between runs, and varies too much for a limit on each seed.
const MIN_INTERRUPTED: usize = 40;

/// The maximum clock skew in seconds. It deliberately exceeds the job's clock tolerance.
const MAX_SKEW: u64 = 20;

/// The events that the work and the fault injector have recorded. Ticks are in seconds after [`START`].
#[derive(Default)]
struct History {
    /// How often each tick was started.
    starts: BTreeMap<u64, usize>,
    /// The ticks whose work has reached its end.
    completed: BTreeSet<u64>,
    /// How often a fault has kept a host from saving that the tick has finished.
    interruptions: BTreeMap<u64, usize>,
    is_cut_off: [bool; HOSTS],
}

/// A guard that counts an interruption when dropped, unless the work ended on a host that can save its
/// outcome.
struct Call {
    history: Arc<Mutex<History>>,
    tick: u64,
    is_interrupted: bool,
}

impl Drop for Call {
    fn drop(&mut self) {
        *self.history.lock().interruptions.entry(self.tick).or_default() += usize::from(self.is_interrupted);
    }
}

async fn work(history: Arc<Mutex<History>>, host: usize, run: Run) -> Done {
    let tick = run.tick().seconds_since(at(0));
    let mut call = Call { history: history.clone(), tick, is_interrupted: true };
    *history.lock().starts.entry(tick).or_default() += 1;
    sleep(Duration::from_millis(400)).await;
    history.lock().completed.insert(tick);
    call.is_interrupted = history.lock().is_cut_off[host] || run.check().is_err();
    drop(call);
    Ok(())
}

async fn run_with_faults(seed: u64, configure: impl Fn(Job) -> Job) -> History {
    let mut random = StdRng::seed_from_u64(seed);
    let world = World::new();
    let history = Arc::new(Mutex::new(History::default()));
    let start = |host: usize| {
        let history = history.clone();
        history.lock().is_cut_off[host] = false;
        let job = configure(world.job("@every 1s").catch_up(u32::MAX));
        world.start(job, move |run| work(history.clone(), host, run))
    };
    let mut hosts: Vec<Host> = (0..HOSTS).map(start).collect();
    let cut_off = |hosts: &[Host], host: usize, is_cut_off| {
        history.lock().is_cut_off[host] = is_cut_off;
        if is_cut_off {
            memory::sever(&hosts[host].coordinator)
        } else {
            memory::heal(&hosts[host].coordinator)
        }
    };
    world.until(1).await;
    while world.began.elapsed() < secs(SECONDS) {
        sleep(Duration::from_millis(random.random_range(0..8000))).await;
        let leads = |host: &Host| host.status().is_leader();
        let leader = hosts.iter().position(leads).filter(|_| random.random_bool(0.8));
        let host = leader.unwrap_or(random.random_range(0..HOSTS));
        match random.random_range(0..6) {
            0 => std::mem::replace(&mut hosts[host], start(host)).crash(),
            1 => {
                let stopped = std::mem::replace(&mut hosts[host], start(host)).try_stop().await;
                assert!(stopped.as_ref().err().is_none_or(|error| error.is_retryable()), "{stopped:?}");
            }
            2 => {
                // Mark the host as cut off, because its work may end before it notices the session's expiry.
                history.lock().is_cut_off[host] = true;
                memory::expire(&hosts[host].coordinator);
                sleep(TTL).await;
                history.lock().is_cut_off[host] = false;
            }
            3 => {
                cut_off(&hosts, host, true);
                sleep(Duration::from_millis(random.random_range(0..6000))).await;
                cut_off(&hosts, host, false);
            }
            _ => {
                let skew = Duration::from_millis(random.random_range(0..2000 * MAX_SKEW));
                set(&hosts[host].clock, world.clock().now() + skew - secs(MAX_SKEW));
            }
        }
    }
    for host in &hosts {
        set(&host.clock, world.clock().now());
    }
    world.until(SECONDS + 200).await;
    assert_eq!(
        world.last().await,
        (at(SECONDS + 200), Outcome::Finished, 1),
        "seed {seed}: it has not caught up"
    );
    assert!(world.ticks().is_sorted(), "seed {seed}: a tick has started after a later one");
    let attempts: BTreeSet<_> = world.starts.lock().iter().map(|start| (start.tick, start.attempt)).collect();
    assert_eq!(attempts.len(), world.ticks().len(), "seed {seed}: two attempts have one number");
    for host in hosts {
        host.stop().await;
    }
    std::mem::take(&mut *history.lock())
}

fn set(clock: &WallClock, time: std::time::SystemTime) {
    match time.duration_since(clock.now()) {
        Ok(ahead) => clock.step_forward(ahead),
        Err(behind) => clock.step_back(behind.duration()),
    }
}

#[tokio::test(start_paused = true)]
async fn under_faults_at_most_once_starts_no_tick_twice() {
    let mut interrupted = 0;
    for seed in 0..SEEDS {
        let history = run_with_faults(seed, Job::at_most_once).await;
        for (tick, starts) in &history.starts {
            assert_safe!(*starts == 1, "seed {seed}: {tick} was started {starts} times");
        }
        assert!(history.starts.len() as u64 > SECONDS + 150, "seed {seed}: {}", history.starts.len());
        interrupted += history.starts.len() - history.completed.len();
    }
    assert!(interrupted >= MIN_INTERRUPTED, "not exercised: only {interrupted} ticks were interrupted");
}

#[tokio::test(start_paused = true)]
async fn under_faults_at_least_once_loses_no_tick_and_repeats_only_interrupted_ones() {
    let mut repeated = 0;
    for seed in 0..SEEDS {
        let history = run_with_faults(seed, |job| job.attempts(u32::MAX)).await;
        for tick in 1..=SECONDS + 200 {
            assert_safe!(history.completed.contains(&tick), "seed {seed}: {tick} is lost");
            assert_safe!(
                history.starts[&tick] <= 1 + history.interruptions[&tick],
                "seed {seed}: {tick} was repeated"
            );
        }
        repeated += history.starts.values().filter(|starts| **starts > 1).count();
    }
    assert!(repeated >= MIN_INTERRUPTED, "not exercised: only {repeated} ticks were repeated");
}
