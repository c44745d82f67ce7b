//! [`Footprint`]: the memory, tasks, open files and threads of this process. [`Sessions::round`] measures it while
//! elections are won, waited for, observed, cancelled and resigned, and [`Rounds`] checks it for leaks.

mod leak_check;

use std::{fmt, fs, ops::Range, sync::Arc, time::Duration};

use anyhow::{Context, Result, bail};
use election::{Candidate, Coordinator, Elector, LeaderEvent, Leadership};
use futures::{StreamExt, TryStreamExt, future::try_join_all, stream};
use peak_alloc::PeakAlloc;
use tokio::{runtime::Handle, sync::oneshot, task::JoinSet};

use crate::environment::Environment;
pub use leak_check::Rounds;

/// Counts live heap bytes. A program that measures its footprint must install it:
/// `#[global_allocator] static HEAP: PeakAlloc = footprint::HEAP;`.
pub static HEAP: PeakAlloc = PeakAlloc;

/// A snapshot of this process's resource use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Footprint {
    /// Live heap bytes allocated by Rust code; 0 unless [`HEAP`] is installed.
    pub heap: i64,
    /// The resident set in bytes, including pages that the allocator has cached.
    pub resident: i64,
    /// Live tasks of the runtime.
    pub tasks: i64,
    /// Open file descriptors.
    pub files: i64,
    /// Threads.
    pub threads: i64,
}

impl Footprint {
    /// Returns the current footprint. Must be called on a tokio runtime.
    ///
    /// # Errors
    /// If `/proc` cannot be read.
    pub fn now() -> Result<Self> {
        let status = fs::read_to_string("/proc/self/status")?;
        let field = |name: &str| {
            let line = status.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
            let value = line.and_then(|line| line.split_whitespace().next()?.parse::<i64>().ok());
            value.with_context(|| format!("/proc/self/status has no `{name}` field"))
        };
        Ok(Self {
            heap: i64::try_from(HEAP.current_usage())?,
            resident: field("VmRSS")? * 1024,
            tasks: i64::try_from(Handle::current().metrics().num_alive_tasks())?,
            // Exclude the descriptor used to list the directory.
            files: i64::try_from(fs::read_dir("/proc/self/fd")?.count())? - 1,
            threads: field("Threads")?,
        })
    }
}

/// The timeout for the process to become idle.
const REST_WITHIN: Duration = Duration::from_secs(60);

/// The polling interval, and how many consecutive polls must agree for the process to count as idle.
const POLL_EVERY: Duration = Duration::from_millis(50);
const STABLE_POLLS: u32 = 5;

/// The heap change tolerated between two polls, for a renewal in flight.
const HEAP_TOLERANCE: i64 = 16 * 1024;

/// The number of warm-up rounds, which run at twice the load. A connection keeps buffers for its peak number
/// of concurrent requests, so a higher peak after the warm-up would look like a leak.
const WARM_UP: usize = 2;

/// The workload of one round.
#[derive(Clone, Copy, Debug)]
pub struct Load {
    /// The number of elections that are won and held.
    pub elections: usize,
    /// The number of waiting candidates. Each waits in a different election.
    pub waiters: usize,
    /// The number of observers, all of which observe the first election.
    pub observers: usize,
    /// The maximum number of concurrent campaigns or resignations.
    pub concurrency: usize,
}

impl Load {
    fn twice(self) -> Self {
        let [elections, waiters, observers, concurrency] =
            [self.elections, self.waiters, self.observers, self.concurrency].map(|count| 2 * count);
        Self { elections, waiters, observers, concurrency }
    }
}

impl fmt::Display for Load {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { elections, waiters, observers, .. } = self;
        write!(f, "{elections} elections, {waiters} waiters, {observers} observers per round")
    }
}

/// The footprints measured during one round.
#[derive(Clone, Copy, Debug)]
pub struct Round {
    /// The round's load.
    pub load: Load,
    /// The idle footprint at the start of the round.
    pub rest: Footprint,
    /// The footprint after all elections have been won.
    pub held: Footprint,
    /// The footprint after the waiting candidates have been added.
    pub waiting: Footprint,
    /// The footprint after the observers have been added.
    pub observing: Footprint,
    /// The footprint after all of that load has been released, with one extra session that holds one
    /// election.
    pub session: Footprint,
    /// The idle footprint at the end of the round.
    pub after: Footprint,
}

/// The two coordinators of a run: one for the leaders, and one for the waiting candidates and the observers.
pub struct Sessions {
    local: Coordinator,
    remote: Coordinator,
}

impl Sessions {
    /// Connects, and warms up for rounds of this load.
    ///
    /// # Errors
    /// If connecting or a warm-up round fails.
    pub async fn new(environment: &Environment, load: Load) -> Result<Self> {
        let sessions = Self { local: environment.local().await?, remote: environment.remote().await? };
        for _ in 0..WARM_UP {
            sessions.round(environment, load.twice()).await?;
        }
        Ok(sessions)
    }

    /// Runs one round.
    ///
    /// # Errors
    /// When the service fails, or the process does not become idle.
    pub async fn round(&self, environment: &Environment, load: Load) -> Result<Round> {
        let rest = at_rest().await?;
        let leaderships = win(&self.local, load).await?;
        let held = at_rest().await?;
        // Half of the candidates are elected and resign; the others are cancelled.
        let resigning = self.queue(0..load.waiters / 2)?;
        let cancelled = self.queue(load.waiters / 2..load.waiters)?;
        let waiting = at_rest().await?;
        let observers = self.observe(load.observers).await?;
        let observing = at_rest().await?;
        drop((observers, cancelled));
        release(leaderships, load.concurrency).await?;
        resigning.join_all().await.into_iter().collect::<Result<()>>()?;
        let base = at_rest().await?;
        let session = session(environment).await?;
        let session = Footprint {
            // Subtract the idle heap's growth during this round, so that `session - rest` is the cost of the
            // session alone.
            heap: session.heap - base.heap + rest.heap,
            ..session
        };
        let after = at_rest().await?;
        Ok(Round { load, rest, held, waiting, observing, session, after })
    }

    /// Starts one waiting candidate on the remote coordinator in each of the given elections.
    fn queue(&self, elections: Range<usize>) -> Result<JoinSet<Result<()>>> {
        let mut waiters = JoinSet::new();
        for i in elections {
            let elector = self.remote.elector(&name(i))?;
            waiters.spawn(async move {
                elector.campaign(Candidate::new("waiter")?).await?.resign().await?;
                Ok(())
            });
        }
        Ok(waiters)
    }

    /// Starts observers and waits until each has seen the leader.
    async fn observe(&self, observers: usize) -> Result<JoinSet<()>> {
        let elector = self.remote.elector(&name(0))?;
        let mut tasks = JoinSet::new();
        let first = (0..observers).map(|_| {
            let mut events = elector.observe();
            let (sender, first) = oneshot::channel();
            tasks.spawn(async move {
                let mut sender = Some(sender);
                while let Some(event) = events.next().await {
                    // On a busy machine the first event may be `Disconnected`.
                    if let Ok(LeaderEvent::Elected(_)) = event
                        && let Some(sender) = sender.take()
                    {
                        let _ = sender.send(());
                    }
                }
            });
            first
        });
        try_join_all(first.collect::<Vec<_>>())
            .await
            .context("an observer ended before it saw the leader")?;
        Ok(tasks)
    }
}

fn name(i: usize) -> String {
    format!("soak-{i}")
}

async fn win(coordinator: &Coordinator, load: Load) -> Result<Vec<Leadership>> {
    let campaign = async |i| {
        let elector: Arc<dyn Elector> = coordinator.elector(&name(i))?;
        elector.campaign(Candidate::new("leader")?).await
    };
    Ok(stream::iter(0..load.elections).map(campaign).buffer_unordered(load.concurrency).try_collect().await?)
}

/// Resigns half of the leaderships and drops the others.
async fn release(leaderships: Vec<Leadership>, concurrency: usize) -> Result<()> {
    let release = async |(i, leadership): (usize, Leadership)| {
        if i % 2 == 0 {
            return leadership.resign().await;
        }
        drop(leadership);
        Ok(())
    };
    let all = stream::iter(leaderships.into_iter().enumerate()).map(release);
    Ok(all.buffer_unordered(concurrency).try_collect().await?)
}

/// Returns the footprint while one extra session holds one election.
async fn session(environment: &Environment) -> Result<Footprint> {
    let coordinator = environment.remote().await?;
    let leadership = coordinator.elector("soak-session")?.campaign(Candidate::new("visitor")?).await?;
    let footprint = at_rest().await?;
    leadership.resign().await?;
    coordinator.close().await?;
    Ok(footprint)
}

/// Waits until the footprint is stable, and returns it.
async fn at_rest() -> Result<Footprint> {
    let (mut last, mut same) = (Footprint::now()?, 0);
    for _ in 0..REST_WITHIN.as_millis() / POLL_EVERY.as_millis() {
        tokio::time::sleep(POLL_EVERY).await;
        let now = Footprint::now()?;
        let still = now.tasks == last.tasks
            && now.files == last.files
            && (now.heap - last.heap).abs() < HEAP_TOLERANCE;
        same = if still { same + 1 } else { 0 };
        last = now;
        // Require several stable polls, because a single one could fall between two steps of background work.
        if same >= STABLE_POLLS {
            return Ok(now);
        }
    }
    bail!("timed out after {REST_WITHIN:?} waiting for the process to become idle: {last:?}")
}
