//! Clock faults: wrong rates, wall-clock steps and suspend in a leading worker, and wrong wall clocks in the
//! members that bootstrap a Paxos group.

use std::{fs, path::PathBuf, time::Duration};

use anyhow::{Context, Result};
use async_trait::async_trait;
use history::Stamp;
use rand::{rngs::StdRng, seq::index::sample};
use tokio::time::sleep;

use super::{Aim, Exercise, Fault, Injected, Role, Victim, names, no_target};
use crate::{
    Backend,
    cluster::{Clock, Cluster, SUSPEND_LIBRARY, Worker, step_wall_clock, steppable_wall_clock},
    net::{NetworkFault, Packets, Rule},
    until,
};

/// The timeout for a worker to be elected. Each candidate ahead of it leads for a few seconds.
const LEADS_WITHIN: Duration = Duration::from_secs(90);

/// How far the measured rate may be from the requested one.
const RATE_TOLERANCE: f64 = 0.05;

/// The steps of the wall clock, in seconds, and how exactly they must be seen.
const STEPS: [i64; 2] = [3600, -3600];
const STEP_TOLERANCE: f64 = 5.0;

/// The steps in a run with jobs: beyond their tolerance, yet so small that the ticks go on within the run.
const STEPS_WITH_JOBS: [i64; 2] = [15, -15];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ClockFault {
    /// All clocks run much too fast, which is safe: the leader only reaches its deadline sooner.
    Fast,
    /// All clocks run as slowly as the backend's largest drift bound allows.
    Slow,
    /// The wall clock is set an hour forward, then an hour back.
    Steps,
    /// The machine is suspended: `CLOCK_BOOTTIME` goes on, `CLOCK_MONOTONIC` and timers do not.
    Suspended,
}

impl ClockFault {
    fn rate(self, backend: Backend) -> f64 {
        match (self, backend) {
            (Self::Fast, _) => 1.5,
            // A larger drift bound would leave too small a gap between renewals for ZooKeeper's proof.
            (Self::Slow, Backend::Zk) => 0.76,
            (Self::Slow, _) => 0.66,
            (Self::Steps | Self::Suspended, _) => 1.0,
        }
    }

    fn clock(self, backend: Backend) -> Clock {
        match self {
            Self::Fast | Self::Slow => Clock::Rate(self.rate(backend)),
            Self::Steps => Clock::Steppable,
            Self::Suspended => Clock::Suspendable,
        }
    }
}

/// Restarts a waiting worker with a faked clock, and lets it become leader.
pub(super) struct FalseClock {
    what: ClockFault,
    victim: Option<Victim>,
    exercise: Exercise,
}

impl FalseClock {
    pub(super) fn boxed(what: ClockFault) -> Box<dyn Fault> {
        Box::new(Self { what, victim: None, exercise: no_target() })
    }
}

#[async_trait]
impl Fault for FalseClock {
    async fn aim(&mut self, cluster: &Cluster) -> Result<Aim> {
        let victim = self.victim.insert(Victim::find(cluster, Role::WaitingClient).await?);
        let clock = self.what.clock(cluster.settings().backend);
        Ok(Aim { target: format!("{}: {clock:?}", victim.worker(cluster)), ..Aim::default() })
    }

    async fn inject(&mut self, cluster: &Cluster) -> Result<()> {
        let Some(victim) = &self.victim else { return Ok(()) };
        restart(victim.worker(cluster), self.what.clock(cluster.settings().backend)).await
    }

    async fn hold(&mut self, cluster: &Cluster, lasts: Duration) -> Result<()> {
        let Some(victim) = &self.victim else { return Ok(()) };
        let worker = victim.worker(cluster);
        self.exercise = match self.what {
            ClockFault::Fast | ClockFault::Slow => {
                let since = Stamp::now();
                sleep(lasts).await;
                let leads = until("a worker to lead for a while", LEADS_WITHIN, || async {
                    worker.clock_rate(since)
                });
                let (seen, rate) = (leads.await?, self.what.rate(cluster.settings().backend));
                let cut = cut_off(cluster, worker).await?;
                let why = format!("the clock of its deadlines ran ×{seen:.2} and not ×{rate}");
                if (seen - rate).abs() <= RATE_TOLERANCE { cut } else { Exercise::Missed(why) }
            }
            ClockFault::Steps => {
                for seconds in if cluster.settings().jobs { STEPS_WITH_JOBS } else { STEPS } {
                    worker.step_clock(seconds)?;
                    let what = format!("{worker} to lead with its wall clock {seconds} s off");
                    until(&what, LEADS_WITHIN, || async {
                        let off = worker.wall_clock_off()?;
                        Ok(off.filter(|off| (off - seconds as f64).abs() <= STEP_TOLERANCE))
                    })
                    .await?;
                    sleep(lasts / 2).await;
                }
                cut_off(cluster, worker).await?
            }
            ClockFault::Suspended => suspend(worker, lasts).await?,
        };
        Ok(())
    }

    async fn heal(&mut self, cluster: &Cluster, _injected: Injected) -> Result<Exercise> {
        if let Some(victim) = &self.victim {
            let worker = victim.worker(cluster);
            worker.with_node(|node| node.resume())?;
            restart(worker, Clock::True).await?;
        }
        Ok(self.exercise.clone())
    }
}

async fn restart(worker: &Worker, clock: Clock) -> Result<()> {
    worker.end().await?;
    worker.start(clock)
}

/// Cuts the leader off from the servers long enough for a takeover, so that only its deadline can end its claim.
async fn cut_off(cluster: &Cluster, worker: &Worker) -> Result<Exercise> {
    let fault = NetworkFault::begin(Rule::around(worker.host(), cluster.servers(), Packets::Dropped))?;
    let led = worker.led_at(Stamp::now())?.is_some();
    sleep(2 * cluster.ttl()).await;
    fault.end()?;
    Ok(Exercise::when(led, "it did not lead any more when it was cut off"))
}

async fn suspend(worker: &Worker, lasts: Duration) -> Result<Exercise> {
    until(&format!("{worker} to lead"), LEADS_WITHIN, || async { worker.led_at(Stamp::now()) }).await?;
    let pid = worker.pid().with_context(|| format!("{worker} does not run"))?;
    worker.with_node(|node| node.pause())?;
    let asleep = Stamp::now();
    let led = worker.led_at(asleep)?.is_some();
    let faked = fs::read_to_string(format!("/proc/{pid}/maps"))?.contains(SUSPEND_LIBRARY);
    sleep(lasts).await;
    worker.has_slept(Duration::from_nanos(Stamp::now().boot_ns - asleep.boot_ns))?;
    worker.with_node(|node| node.resume())?;
    // Let it run again. If it wrongly believes that it still leads, it now overlaps with its successor.
    sleep(lasts / 2).await;
    let why = if faked { "did not lead any more when it fell asleep" } else { "has true clocks" };
    Ok(Exercise::when(led && faked, format!("{worker} {why}")))
}

/// Restarts a majority of a Paxos group, and steps its wall clocks while it waits to found a new group. The clocks end
/// up an hour behind, so tokens go back unless the founders learn of them from the surviving members.
pub(super) struct SteppedFounding {
    pub(super) rng: StdRng,
    pub(super) servers: Vec<usize>,
}

fn founders_clock(cluster: &Cluster) -> PathBuf {
    cluster.settings().folder.join("founders.clock")
}

#[async_trait]
impl Fault for SteppedFounding {
    async fn aim(&mut self, cluster: &Cluster) -> Result<Aim> {
        let all = cluster.servers().len();
        self.servers = sample(&mut self.rng, all, all / 2 + 1).into_vec();
        Ok(Aim { target: names(cluster, &self.servers), ..Aim::default() })
    }

    async fn inject(&mut self, cluster: &Cluster) -> Result<()> {
        let nodes = || self.servers.iter().map(|i| cluster.service().node(*i));
        let variables = steppable_wall_clock(&founders_clock(cluster))?;
        // All die before any comes back, or the group could seat the first one again in between.
        nodes().try_for_each(|node| node.kill())?;
        nodes().try_for_each(|node| node.restart_with(&variables))
    }

    async fn hold(&mut self, cluster: &Cluster, lasts: Duration) -> Result<()> {
        for seconds in STEPS {
            step_wall_clock(&founders_clock(cluster), seconds)?;
            sleep(lasts / 2).await;
        }
        Ok(())
    }

    async fn heal(&mut self, cluster: &Cluster, _injected: Injected) -> Result<Exercise> {
        cluster.service().ready().await?;
        step_wall_clock(&founders_clock(cluster), 0)?;
        let is_faked = |i: &usize| {
            let pid = cluster.service().node(*i).id().unwrap_or(0);
            fs::read_to_string(format!("/proc/{pid}/maps")).is_ok_and(|maps| maps.contains("faketime"))
        };
        Ok(Exercise::when(self.servers.iter().all(is_faked), "a founder had true clocks"))
    }
}
