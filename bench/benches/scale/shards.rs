//! The time that a shard group needs to rebalance when one member joins or crashes. It is compared with
//! simultaneous plain handovers, one for each shard that moves.
//!
//! The group has 1,000 shards and 10 members, or 64 shards and 4 members on Kubernetes and S3. Set
//! `BENCH_SHARDS=10000,50` to measure another size. Each member has its own session. The member that crashes
//! is a child process. All other members run in this process, and so share the library's thread.

use std::{env, future::pending, process::Command, rc::Rc, time::Duration};

use anyhow::{Context, Result, ensure};
use bench::{
    clock,
    driver_process::{Driver, bind_to_parent},
    environment::{Environment, GOLDEN, Setting, settings},
    footprint::Footprint,
    handover::{Handover, Pair, wait_for_queue},
    suite::{Figure, Held, LazyEnvironment, Suite},
};
use election::{Candidate, Coordinator, LeadershipHandle, shards::ShardGroup};
use futures::future::try_join_all;
use testkit::{Backend, READY_WITHIN, Tuning, until};
use tokio::{
    sync::{oneshot, watch},
    task::JoinSet,
    time::{sleep, timeout},
};

/// The first argument that makes this binary run as the member that crashes. The URL and the group's name
/// follow.
pub(crate) const MEMBER: &str = "--member";

pub(crate) async fn be_member(url: &str, name: &str) -> Result<()> {
    bind_to_parent();
    let group =
        ShardGroup::find(&election::connect(url).await?, name).await?.context("no such shard group")?;
    let group = group.settling_time(Duration::ZERO);
    let work = |_, _| pending::<election::Result<()>>();
    Ok(group.candidate(Candidate::new("victim")?).spawn(work)?.join().await?)
}

pub(crate) fn shards(suite: &mut Suite, given: Option<Size>) {
    for setting in settings(&suite.servers()) {
        let size = match (setting.backend, given, suite.is_smoke()) {
            (Backend::Memory, ..) => continue,
            (_, Some(given), _) => given,
            // A smoke run covers only Raft. The conformance and chaos tests run shard groups on the other
            // backends.
            (Backend::Raft, _, true) => Size { shards: 12, members: 3, label: "" },
            (.., true) => continue,
            (Backend::Kubernetes | Backend::S3, ..) => Size { shards: 64, members: 4, label: "" },
            _ => Size { shards: 1000, members: 10, label: "" },
        };
        joins(suite, setting, size);
        crashes(suite, setting, size);
    }
}

fn joins(suite: &mut Suite, setting: Setting, size: Size) {
    let environment = suite.environment(setting, true);
    compare_with_handovers(suite, &environment, size, |handovers| {
        let gaps = handovers.iter().map(|handover| handover.led.saturating_sub(handover.resigned));
        gaps.sum::<u64>() / handovers.len() as u64
    });
    let figure = size.figure(setting, "move");
    let start = async || Group::start(environment.get().await?, "move", size).await;
    suite.measure_each(&figure, start, async |group| Ok(group.join_and_leave().await?.mean_gap));

    // Also measure a group with half the members and the same number of shards per member. If a member's cost
    // depends only on its own shards, both groups have the same cost per member.
    let members = (size.members / 2).max(2);
    let small = Size { shards: members * size.moved(), members, label: " of a half" };
    for &size in suite.cases(&[size, small]) {
        compare_with_handovers(suite, &environment, size, first_to_last);
        let figure = size.figure(setting, "join");
        let (held, is_smoke) = (suite.held(), suite.is_smoke());
        let start = async || {
            let environment = environment.get().await?;
            let group = Group::start(environment, "join", size).await?;
            if !is_smoke {
                held.set(Some(Held::measure(environment, group.unjoined, size.shards as usize).await?));
            }
            Ok(group)
        };
        suite.measure_each(&figure, start, async |group| Ok(group.join_and_leave().await?.took));
    }
}

fn crashes(suite: &mut Suite, setting: Setting, size: Size) {
    // A smoke run may be on a busy machine, where sessions with a short TTL would expire.
    let setting = if suite.is_smoke() { setting.tuned(Tuning::Harsh) } else { setting };
    let environment = suite.environment(setting, false);
    compare_with_handovers(suite, &environment, size, first_to_last);
    let mut figure = size.figure(setting, "crash");
    figure.is_slow = true;
    let start = async || Group::start(environment.get().await?, "crash", size).await;
    suite.measure_each(&figure, start, async |group| group.crash(environment.get().await?).await);
}

#[derive(Clone, Copy, derive_more::Display)]
#[display("{shards} on {members}")]
pub(crate) struct Size {
    shards: u32,
    /// The number of members, including the member that joins or crashes.
    members: u32,
    /// A suffix for the case name, which distinguishes this size from the default size.
    label: &'static str,
}

impl Size {
    pub(crate) fn parse(given: &str) -> Result<Self> {
        let numbers = given.split_once(',').and_then(|(a, b)| a.parse().ok().zip(b.parse().ok()));
        let size = numbers.map(|(shards, members)| Self { shards, members, label: " at scale" });
        size.filter(|size| (2..=size.shards).contains(&size.members)).with_context(|| {
            format!("invalid `BENCH_SHARDS` {given:?}: use `SHARDS,MEMBERS` with 2 to SHARDS members, as in `10000,50`")
        })
    }

    /// Returns the number of shards that move when the last member joins or crashes.
    fn moved(self) -> u32 {
        self.shards / self.members
    }

    fn figure(self, setting: Setting, event: &str) -> Figure {
        let figure = Figure::new(setting, format!("{event}{}, {self}", self.label));
        Figure { elements: self.moved().into(), is_slow: setting.polls(), ..figure }
    }
}

/// Compares the next figure with simultaneous plain handovers, one for each shard that moves. `nanos` reduces
/// those handovers to a single duration in nanoseconds.
fn compare_with_handovers(
    suite: &mut Suite,
    environment: &Rc<LazyEnvironment>,
    size: Size,
    nanos: fn(&[Handover]) -> u64,
) {
    let (name, environment) = (format!("handovers-{}", environment.setting()), environment.clone());
    let shared = environment.clone();
    let start = async move || Pairs::start(shared.get().await?, size.moved()).await;
    suite.compare_with(Some(name), start, async move |pairs, iters| {
        let mut sum = 0;
        for _ in 0..iters {
            environment.get().await?.shift_poll_phase().await;
            sum += nanos(&pairs.hand_over().await?);
        }
        Ok(Duration::from_nanos(sum))
    });
}

fn first_to_last(handovers: &[Handover]) -> u64 {
    let first = handovers.iter().map(|handover| handover.resigned).min();
    let last = handovers.iter().map(|handover| handover.led).max();
    last.zip(first).map_or(0, |(last, first)| last.saturating_sub(first))
}

/// Plain elections for the comparison, each handed back and forth between the same two sessions.
struct Pairs {
    coordinator: Coordinator,
    names: Vec<String>,
    pairs: Vec<Pair>,
}

impl Pairs {
    async fn start(environment: &Environment, count: u32) -> Result<Self> {
        let (one, other) = (environment.remote().await?, environment.remote().await?);
        let run = clock::now_ns();
        let names: Vec<_> = (0..count).map(|number| format!("plain-{run}-{number}")).collect();
        let start = async |name: &String| Pair::start([one.elector(name)?, other.elector(name)?]).await;
        let pairs = try_join_all(names.iter().map(start)).await?;
        let pairs = Self { coordinator: one, names, pairs };
        pairs.queued().await?;
        Ok(pairs)
    }

    async fn hand_over(&mut self) -> Result<Vec<Handover>> {
        let handovers = try_join_all(self.pairs.iter_mut().map(Pair::resign)).await?;
        self.pairs.iter_mut().for_each(Pair::queue_again);
        self.queued().await?;
        Ok(handovers)
    }

    async fn queued(&self) -> Result<()> {
        try_join_all(self.names.iter().map(|name| wait_for_queue(&self.coordinator, name, 2))).await.map(drop)
    }
}

/// The shard ownership that the members in this process have reported.
#[derive(Default)]
struct Owners {
    /// The number of shards that each member owns.
    shares: Vec<u32>,
    /// When each shard's work last stopped.
    stopped: Vec<u64>,
    /// For each start of a shard's work, the nanoseconds since that shard's work last stopped.
    gaps: Vec<u64>,
    last_start: u64,
}

/// A guard that records in `Owners` that a member works on a shard, until the guard is dropped.
struct Working {
    owners: watch::Sender<Owners>,
    member: usize,
    shard: usize,
}

impl Working {
    fn start(owners: watch::Sender<Owners>, member: usize, shard: usize) -> Self {
        owners.send_modify(|owners| {
            owners.shares[member] += 1;
            owners.last_start = clock::now_ns();
            owners.gaps.push(owners.last_start - owners.stopped[shard]);
        });
        Self { owners, member, shard }
    }
}

impl Drop for Working {
    fn drop(&mut self) {
        self.owners.send_modify(|owners| {
            owners.shares[self.member] -= 1;
            owners.stopped[self.shard] = clock::now_ns();
        });
    }
}

struct Join {
    /// The time from the start of the new member, which has no settling time, until the group is balanced.
    took: Duration,
    /// How long a shard that moved had no owner, on average.
    mean_gap: Duration,
}

/// A balanced shard group of all members but the last, which joins or crashes during the benchmark.
struct Group {
    size: Size,
    /// Each member's handle.
    handles: Vec<ShardGroup>,
    owners: watch::Sender<Owners>,
    founders: JoinSet<()>,
    /// The footprint after the members opened their sessions, but before they joined the group.
    unjoined: Footprint,
    crashes: u32,
}

impl Group {
    async fn start(environment: &Environment, event: &str, size: Size) -> Result<Self> {
        // On an embedded backend, this call starts the Raft or Paxos group.
        environment.local().await?;
        let name = format!("{event}-{}", size.shards);
        let mut handles = Vec::new();
        for _ in 0..size.members {
            let coordinator = environment.remote().await?;
            // Warm up, so that one-time allocations (pools, buffers) are not charged to the shards.
            let elector = coordinator.elector("first")?;
            let cycle = async || elector.campaign(Candidate::new("bench")?).await?.resign().await;
            until("a first leadership", READY_WITHIN, || async { Ok(cycle().await.ok()) }).await?;
            handles.push(ShardGroup::new(&coordinator, &name, size.shards)?);
        }
        let shares = vec![0; handles.len()];
        let owners = Owners { shares, stopped: vec![0; size.shards as usize], ..Owners::default() };
        let (owners, founders) = (watch::Sender::new(owners), JoinSet::new());
        let mut group = Self { size, handles, owners, founders, unjoined: Footprint::now()?, crashes: 0 };
        for member in 0..group.last() {
            let founder = group.member(member, Duration::from_secs(3), pending::<()>());
            group.founders.spawn(async { eprintln!("a member exited unexpectedly: {:?}", founder.await) });
        }
        group.balanced(size.members - 1, size.shards).await?;
        Ok(group)
    }

    fn last(&self) -> usize {
        self.handles.len() - 1
    }

    fn member<S: Future + Send + 'static>(
        &self,
        member: usize,
        settling_time: Duration,
        shutdown: S,
    ) -> impl Future<Output = election::Result<()>> + use<S> {
        let (group, owners) =
            (self.handles[member].clone().settling_time(settling_time), self.owners.clone());
        let work = move |shard: u32, leadership: LeadershipHandle| {
            let working = Working::start(owners.clone(), member, shard as usize);
            async move {
                leadership.cancelled().await;
                drop(working);
                anyhow::Ok(())
            }
        };
        async move {
            group
                .candidate(Candidate::new(format!("member-{member}"))?)
                .stop_on(shutdown)
                .spawn(work)?
                .join()
                .await
        }
    }

    /// Waits until this process owns at least `shards` shards, and every member but the last owns its fair
    /// share for a group of `members` members.
    async fn balanced(&self, members: u32, shards: u32) -> Result<()> {
        let fair = self.size.shards / members..=self.size.shards.div_ceil(members);
        self.wait_for(|shares| {
            shares.iter().sum::<u32>() >= shards
                && shares[..self.last()].iter().all(|share| fair.contains(share))
        })
        .await
    }

    async fn wait_for(&self, is_done: impl Fn(&[u32]) -> bool) -> Result<()> {
        let mut owners = self.owners.subscribe();
        let done = timeout(READY_WITHIN, owners.wait_for(|owners| is_done(&owners.shares))).await.map(drop);
        done.with_context(|| format!("TIMING: still unbalanced, with shares {:?}", owners.borrow().shares))
    }

    async fn join_and_leave(&self) -> Result<Join> {
        let Size { shards, members, .. } = self.size;
        self.owners.send_modify(|owners| owners.gaps.clear());
        let (leave, left) = oneshot::channel::<()>();
        let start = clock::now_ns();
        let newcomer = tokio::spawn(self.member(self.last(), Duration::ZERO, left));
        self.wait_for(|shares| shares[self.last()] >= self.size.moved()).await?;
        self.balanced(members, shards).await?;
        let join = {
            let Owners { gaps, last_start, .. } = &*self.owners.borrow();
            let (moved, due) = (gaps.len(), self.size.moved() as usize);
            ensure!(moved == due, "TIMING: {moved} shards have moved instead of {due}: was a session lost?");
            let mean_gap = Duration::from_nanos(gaps.iter().sum::<u64>() / gaps.len() as u64);
            Join { took: Duration::from_nanos(last_start - start), mean_gap }
        };
        drop(leave);
        newcomer.await??;
        self.balanced(members - 1, shards).await?;
        Ok(join)
    }

    /// Starts the last member as a process, and returns the time from its SIGKILL until every shard has an owner.
    async fn crash(&mut self, environment: &Environment) -> Result<Duration> {
        let Size { shards, members, .. } = self.size;
        let group = &self.handles[self.last()];
        let mut command = Command::new(env::current_exe()?);
        command.args([MEMBER, &environment.url()?, group.name()]);
        let victim = Driver::run(command)?;
        self.wait_for(|shares| shares.iter().sum::<u32>() <= shards - self.size.moved()).await?;
        self.balanced(members, 0).await?;
        let is_owned = || async { Ok(group.owners().await?.iter().all(Option::is_some).then_some(())) };
        until("an owner of each shard", READY_WITHIN, is_owned).await?;
        // Spread the crashes over the renewal interval.
        self.crashes += 1;
        sleep((environment.ttl() / 3).mul_f64((f64::from(self.crashes) * GOLDEN).fract())).await;
        let killed = clock::now_ns();
        victim.kill()?;
        self.balanced(members - 1, shards).await?;
        Ok(Duration::from_nanos(self.owners.borrow().last_start.saturating_sub(killed)))
    }
}
