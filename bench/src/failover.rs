//! [`Candidates`]: runs candidate processes, injects a fault into the leader, and times the failover.

use std::{collections::VecDeque, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use futures::future::{select_all, try_join_all};
use testkit::{net::NetworkFault, proxy::Proxy};

use crate::{
    PREFIX, clock,
    driver_process::Driver,
    environment::{Environment, GOLDEN},
};

/// How long to wait for a candidate to join the queue. This is far longer than a round trip.
const SETTLE: Duration = Duration::from_millis(300);

/// The maximum number of attempts at one failover.
const ATTEMPTS: u32 = 10;

/// The fault that is injected into the leader's process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
pub enum Fault {
    /// SIGKILL, so the kernel closes the process's connections. In an embedded group, the process is a Raft
    /// follower.
    #[display("crash")]
    Crash,
    /// SIGKILL, followed by an immediate restart. The new process finds its predecessor's lock file and ends
    /// the dead session. All other faults disable lock files, because candidates on separate machines could
    /// not use them to detect a crash.
    #[display("crash and restart")]
    Restart,
    /// SIGKILL of both the leader and the servers' consensus leader. In an embedded group, they are the same
    /// process.
    #[display("crash with the consensus leader")]
    CrashWithConsensusLeader,
    /// SIGSTOP, so the process's connections stay open but silent, as if its machine had died.
    #[display("pause")]
    Pause,
    /// A proxy drops all of the process's traffic in both directions. A member of an embedded group is
    /// partitioned by firewall rules instead, and the measured time includes the milliseconds needed to
    /// install the rules.
    #[display("cut link")]
    Cut,
    /// The leader resigns, closes its session and exits.
    #[display("clean exit")]
    Exit,
}

impl Fault {
    /// All faults.
    pub const ALL: [Self; 6] =
        [Self::Crash, Self::Restart, Self::CrashWithConsensusLeader, Self::Exit, Self::Pause, Self::Cut];
}

/// The candidate processes of one election, with the leader first.
pub struct Candidates {
    fault: Fault,
    candidates: VecDeque<Candidate>,
    /// The number of faults injected so far.
    faults: u32,
}

/// One candidate process.
struct Candidate {
    id: usize,
    driver: Driver,
    /// Proxies to the servers; empty unless the fault is `Cut`.
    links: Vec<Proxy>,
    /// The firewall partition that isolates an embedded member, once `Fault::Cut` has been injected.
    partition: Option<NetworkFault>,
}

impl Candidate {
    async fn start(environment: &Environment, id: usize, fault: Fault) -> Result<Self> {
        let (mut links, mut endpoints) = (Vec::new(), environment.endpoints());
        if fault == Fault::Cut && !environment.setting().is_embedded() {
            links = try_join_all(endpoints.iter().map(|endpoint| Proxy::to(endpoint))).await?;
            endpoints = links.iter().map(Proxy::endpoint).collect();
        }
        let lock_dir = if fault == Fault::Restart { "/dev/shm" } else { "off" };
        let driver = environment.start_candidate(id, &format!("{PREFIX}.failover"), &endpoints, lock_dir)?;
        Ok(Self { id, driver, links, partition: None })
    }

    async fn campaign(&mut self) -> Result<()> {
        self.driver.event("ready").await?;
        self.driver.send(&format!("campaign {}", self.id))
    }

    async fn resign(&mut self) -> Result<()> {
        self.driver.send("resign")?;
        // An error means that the candidate had already lost the leadership, which serves the same purpose.
        self.driver.event("resigned").await.ok();
        Ok(())
    }

    /// Injects the fault. Returns the candidate if the caller must still call `end` on it after the failover.
    async fn fail(mut self, environment: &Environment, fault: Fault) -> Result<Option<Self>> {
        match fault {
            Fault::Crash | Fault::Restart | Fault::CrashWithConsensusLeader => drop(self.driver.kill()?),
            Fault::Pause => self.driver.pause()?,
            Fault::Cut if self.links.is_empty() => self.partition = Some(environment.isolate(self.id)?),
            Fault::Cut => self.links.iter().for_each(Proxy::sever),
            Fault::Exit => {
                // Resign first, as a worker does. Closing a session that still leads would wait for the
                // safety margin.
                self.resign().await?;
                self.driver.quit().await?;
                return Ok(None);
            }
        }
        Ok(Some(self))
    }

    /// Kills the process and heals its partition. If `was_failover` is set and the partition dropped no
    /// packet, returns an error, because the partition cannot have caused the failover.
    fn end(self, was_failover: bool) -> Result<()> {
        self.driver.kill()?;
        if let Some(partition) = self.partition {
            let dropped = partition.end()?;
            ensure!(dropped > 0 || !was_failover, "not exercised: the partition dropped no packet");
        }
        Ok(())
    }
}

impl Candidates {
    /// Starts the processes and waits until one leads. In an embedded group every member is a candidate.
    ///
    /// # Errors
    /// When a process cannot be started, or does not lead.
    pub async fn start(environment: &Environment, fault: Fault) -> Result<Self> {
        let setting = environment.setting();
        let count = if setting.is_embedded() { setting.servers } else { 2 };
        // Start them concurrently: a Raft group needs a majority to form.
        let starts = (0..count).map(|id| Candidate::start(environment, id, fault));
        let mut candidates = VecDeque::from(try_join_all(starts).await?);
        for candidate in &mut candidates {
            candidate.campaign().await?;
            tokio::time::sleep(SETTLE).await;
        }
        let mut all = Self { fault, candidates, faults: 0 };
        // Any candidate may win, because on a busy machine the first candidate may have lost its session by
        // now.
        all.next_leads().await?;
        Ok(all)
    }

    /// Runs one failover, and returns the time from the fault until another process leads.
    ///
    /// On an overloaded machine the leader may lose its session before the fault. Such an attempt is repeated and not
    /// counted.
    ///
    /// # Errors
    /// If no candidate takes over, or the leader loses its leadership before the fault in every attempt.
    pub async fn failover(&mut self, environment: &Environment) -> Result<Duration> {
        for _ in 0..ATTEMPTS {
            if let Some(time) = self.attempt(environment).await? {
                return Ok(time);
            }
            eprintln!("{}: the leadership was lost before the fault; retrying", self.fault);
        }
        bail!(
            "TIMING: the leadership was lost before the fault in all {ATTEMPTS} attempts: the machine is too busy"
        )
    }

    /// Makes the processes close their sessions and exit.
    ///
    /// # Errors
    /// If a process fails.
    pub async fn stop(self) -> Result<()> {
        try_join_all(self.candidates.into_iter().map(|candidate| candidate.driver.quit())).await.map(drop)
    }

    /// In an embedded group, makes leaders resign until the right member leads the election. That is a Raft
    /// follower for `Crash` and `Restart`, and the Raft leader for all other faults.
    async fn position_leader(&mut self, environment: &Environment) -> Result<()> {
        while environment.setting().is_embedded() {
            let raft_leader = environment.consensus_leader().await?;
            let mut leader = self.candidates.pop_front().context("no candidate process is running")?;
            if (leader.id == raft_leader) != matches!(self.fault, Fault::Crash | Fault::Restart) {
                self.candidates.push_front(leader);
                break;
            }
            leader.resign().await?;
            self.next_leads().await?;
            leader.driver.send(&format!("campaign {}", leader.id))?;
            self.candidates.push_back(leader);
        }
        Ok(())
    }

    /// Waits for the next leader, moves it to the front and returns the time of its win. Any candidate can be next,
    /// because a candidate that loses its session rejoins at the end of the queue.
    async fn next_leads(&mut self) -> Result<u64> {
        let followers = self.candidates.iter_mut().map(|candidate| Box::pin(candidate.driver.leads()));
        let (led, next, _) = select_all(followers).await;
        self.candidates.swap(0, next);
        led
    }

    /// Attempts one failover and returns its duration, or `None` if the leadership was lost before the fault.
    async fn attempt(&mut self, environment: &Environment) -> Result<Option<Duration>> {
        self.position_leader(environment).await?;
        // The previous failover was triggered by the servers' periodic expiry scan. With a fixed delay, every
        // fault would hit the same phase of the scan's period, so vary the delay.
        self.faults += 1;
        let phase = (f64::from(self.faults) * GOLDEN).fract();
        // Spread the delay over one full cycle of the timers. With a TTL of 4 s, ZooKeeper's scan (every 2 s)
        // and the renewals (three per TTL) realign once per TTL, so the cycle is the TTL. With a longer TTL,
        // one renewal interval is enough, because the scan's period fits into it.
        let ttl = environment.ttl();
        let period = if ttl > Duration::from_secs(4) { ttl / 3 } else { ttl };
        // A new candidate scans the lock files for dead processes during its first second. For `Restart`,
        // wait that second out, so that only the restarted process can detect the killed leader.
        let restarts = self.fault == Fault::Restart;
        tokio::time::sleep(SETTLE + Duration::from_secs(restarts.into()) + period.mul_f64(phase)).await;
        let kills_server =
            self.fault == Fault::CrashWithConsensusLeader && !environment.setting().is_embedded();
        let server = if kills_server { Some(environment.consensus_leader().await?) } else { None };
        let mut leader = self.candidates.pop_front().context("no candidate process is running")?;
        let lost = leader.driver.has_lost()?;
        let (id, failed) = (leader.id, clock::now_ns());
        let remains = leader.fail(environment, self.fault).await?;
        if restarts {
            self.replace(environment, id).await?;
        }
        let led = match server {
            Some(server) => environment.without_server(server, self.next_leads()).await?,
            None => self.next_leads().await?,
        };
        // Discard the attempt if the leader had noticed a loss, or a successor was elected, before the fault.
        let took = led.checked_sub(failed).filter(|_| !lost);
        remains.map_or(Ok(()), |remains| remains.end(took.is_some()))?;
        if !restarts {
            self.replace(environment, id).await?;
        }
        Ok(took.map(Duration::from_nanos))
    }

    /// Starts the candidate `id` again. A Raft member comes back with the same port and directory.
    async fn replace(&mut self, environment: &Environment, id: usize) -> Result<()> {
        let mut replacement = Candidate::start(environment, id, self.fault).await?;
        replacement.campaign().await?;
        self.candidates.push_back(replacement);
        Ok(())
    }
}
