//! [`Footprint`]: what this process holds: bytes, tasks, open files, threads. [`Rounds`] say whether it stays the same while
//! elections are won, waited for, observed, cancelled and given back.

mod verdict;

use std::{fmt, fs, ops::Range, sync::Arc, time::Duration};

use anyhow::{Context, Result, bail};
use election::{Candidate, Coordinator, Elector, LeaderEvent, Leadership};
use futures::{StreamExt, TryStreamExt, future::try_join_all, stream};
use peak_alloc::PeakAlloc;
use tokio::{runtime::Handle, sync::oneshot, task::JoinSet};

use crate::environment::Environment;
pub use verdict::Rounds;

/// Counts every byte that is allocated and not given back. The programs that look at it install it:
/// `#[global_allocator] static HEAP: PeakAlloc = memory::HEAP;`.
pub static HEAP: PeakAlloc = PeakAlloc;

/// A look at this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Footprint {
    /// Bytes that Rust code has allocated and not given back; 0 if the program has not installed [`HEAP`].
    pub heap: i64,
    /// Pages that are in memory, in bytes. The allocator keeps some that it does not need.
    pub resident: i64,
    /// Tasks of the runtime that have not ended.
    pub tasks: i64,
    /// Open file descriptors.
    pub files: i64,
    /// Threads.
    pub threads: i64,
}

impl Footprint {
    /// Of now. On a runtime.
    ///
    /// # Errors
    /// When the kernel does not tell.
    pub fn now() -> Result<Self> {
        let status = fs::read_to_string("/proc/self/status")?;
        let field = |name: &str| {
            let line = status.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
            let value = line.and_then(|line| line.split_whitespace().next()?.parse::<i64>().ok());
            value.with_context(|| format!("/proc/self/status has no {name}"))
        };
        Ok(Self {
            heap: i64::try_from(HEAP.current_usage())?,
            resident: field("VmRSS")? * 1024,
            tasks: i64::try_from(Handle::current().metrics().num_alive_tasks())?,
            // The one that reads the folder is in it.
            files: i64::try_from(fs::read_dir("/proc/self/fd")?.count())? - 1,
            threads: field("Threads")?,
        })
    }
}

/// How long the process may take to come to rest.
const REST_WITHIN: Duration = Duration::from_secs(60);

/// How often it is looked at, and how many looks in a row must see the same.
const LOOK_EVERY: Duration = Duration::from_millis(50);
const LOOKS: u32 = 5;

/// What a renewal under way may have allocated between two looks.
const STILL: i64 = 16 * 1024;

/// Rounds in which caches warm up, twice as large as those that count: a connection keeps room for the most requests
/// that ever waited at once, and a chance meeting of many of them would be a leak by its looks.
const WARM_UP: usize = 2;

/// How much is done in a round.
#[derive(Clone, Copy, Debug)]
pub struct Load {
    /// Elections that are held.
    pub elections: usize,
    /// Candidates that wait in the first of those.
    pub waiters: usize,
    /// Observers of the first of them.
    pub observers: usize,
    /// Campaigns and resignations that are under way at a time.
    pub at_a_time: usize,
}

impl Load {
    fn twice(self) -> Self {
        let [elections, waiters, observers, at_a_time] =
            [self.elections, self.waiters, self.observers, self.at_a_time].map(|count| 2 * count);
        Self { elections, waiters, observers, at_a_time }
    }
}

impl fmt::Display for Load {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { elections, waiters, observers, .. } = self;
        write!(f, "{elections} elections, {waiters} waiters, {observers} observers a round")
    }
}

/// What a round has seen.
#[derive(Clone, Copy, Debug)]
pub struct Round {
    /// What it did.
    pub load: Load,
    /// Before anything.
    pub rest: Footprint,
    /// With every election held.
    pub held: Footprint,
    /// The same, and candidates waiting.
    pub waiting: Footprint,
    /// The same, and observers.
    pub observing: Footprint,
    /// At rest, with one more session in which one election is held.
    pub session: Footprint,
    /// At the end.
    pub after: Footprint,
}

/// A process with two coordinators, as they last for its life.
pub struct Sessions {
    home: Arc<dyn Coordinator>,
    away: Arc<dyn Coordinator>,
}

impl Sessions {
    /// Connects, and warms up for rounds of this load.
    ///
    /// # Errors
    /// When that fails.
    pub async fn new(environment: &Environment, load: Load) -> Result<Self> {
        let sessions = Self { home: environment.home().await?, away: environment.away().await? };
        for _ in 0..WARM_UP {
            sessions.round(environment, load.twice()).await?;
        }
        Ok(sessions)
    }

    /// Everything once.
    ///
    /// # Errors
    /// When the service fails, or the process does not come to rest.
    pub async fn round(&self, environment: &Environment, load: Load) -> Result<Round> {
        let rest = at_rest().await?;
        let leaderships = win(&*self.home, load).await?;
        let held = at_rest().await?;
        // Some are elected and resign, the others give up.
        let patient = self.queue(0..load.waiters / 2)?;
        let impatient = self.queue(load.waiters / 2..load.waiters)?;
        let waiting = at_rest().await?;
        let observers = self.observe(load.observers).await?;
        let observing = at_rest().await?;
        drop((observers, impatient));
        give_back(leaderships, load.at_a_time).await?;
        patient.join_all().await.into_iter().collect::<Result<()>>()?;
        let base = at_rest().await?;
        let session = session(environment).await?;
        let session = Footprint {
            // Counted from the process at rest, which this round may have left a little larger.
            heap: session.heap - base.heap + rest.heap,
            ..session
        };
        let after = at_rest().await?;
        Ok(Round { load, rest, held, waiting, observing, session, after })
    }

    /// Candidates of the other coordinator, behind the leaders of the first elections.
    fn queue(&self, elections: Range<usize>) -> Result<JoinSet<Result<()>>> {
        let mut waiters = JoinSet::new();
        for i in elections {
            let elector = self.away.elector(&name(i))?;
            waiters.spawn(async move {
                elector.campaign(Candidate::new("waiter")?).await?.resign().await?;
                Ok(())
            });
        }
        Ok(waiters)
    }

    /// Observers that know the present leader.
    async fn observe(&self, observers: usize) -> Result<JoinSet<()>> {
        let elector = self.away.elector(&name(0))?;
        let mut tasks = JoinSet::new();
        let first = (0..observers).map(|_| {
            let mut events = elector.observe();
            let (sender, first) = oneshot::channel();
            tasks.spawn(async move {
                let mut sender = Some(sender);
                while let Some(event) = events.next().await {
                    // The first may be `Disconnected`, on a busy machine.
                    if let Ok(LeaderEvent::Elected(_)) = event
                        && let Some(sender) = sender.take()
                    {
                        let _ = sender.send(());
                    }
                }
            });
            first
        });
        try_join_all(first.collect::<Vec<_>>()).await.context("an observer ended")?;
        Ok(tasks)
    }
}

fn name(i: usize) -> String {
    format!("soak-{i}")
}

async fn win(coordinator: &dyn Coordinator, load: Load) -> Result<Vec<Leadership>> {
    let campaign = async |i| {
        let elector: Arc<dyn Elector> = coordinator.elector(&name(i))?;
        elector.campaign(Candidate::new("leader")?).await
    };
    Ok(stream::iter(0..load.elections).map(campaign).buffer_unordered(load.at_a_time).try_collect().await?)
}

/// Some leaders resign, the others drop their leadership.
async fn give_back(leaderships: Vec<Leadership>, at_a_time: usize) -> Result<()> {
    let give_back = async |(i, leadership): (usize, Leadership)| {
        if i % 2 == 0 {
            return leadership.resign().await;
        }
        drop(leadership);
        Ok(())
    };
    let all = stream::iter(leaderships.into_iter().enumerate()).map(give_back);
    Ok(all.buffer_unordered(at_a_time).try_collect().await?)
}

/// A session that comes, leads once, and goes.
async fn session(environment: &Environment) -> Result<Footprint> {
    let coordinator = environment.away().await?;
    let leadership = coordinator.elector("soak-session")?.campaign(Candidate::new("visitor")?).await?;
    let footprint = at_rest().await?;
    leadership.resign().await?;
    coordinator.close().await?;
    Ok(footprint)
}

/// The process once nothing changes any more.
async fn at_rest() -> Result<Footprint> {
    let (mut last, mut same) = (Footprint::now()?, 0);
    for _ in 0..REST_WITHIN.as_millis() / LOOK_EVERY.as_millis() {
        tokio::time::sleep(LOOK_EVERY).await;
        let now = Footprint::now()?;
        let still =
            now.tasks == last.tasks && now.files == last.files && (now.heap - last.heap).abs() < STILL;
        same = if still { same + 1 } else { 0 };
        last = now;
        // Sooner it would be the state between two steps of the same work.
        if same >= LOOKS {
            return Ok(now);
        }
    }
    bail!("the process did not come to rest within {REST_WITHIN:?}: {last:?}")
}
