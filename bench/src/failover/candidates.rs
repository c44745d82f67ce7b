//! [`Candidates`]: runs `driver` processes, injects a fault into the leader, and times the failover.

use std::{collections::VecDeque, time::Duration};

use anyhow::{Context, Result, bail};
use futures::future::{select_all, try_join_all};

use super::{Fault, delay_before_fault};
use crate::{PREFIX, clock, driver_process::Driver, environment::Environment};

/// How long to wait for a candidate to join the queue. This is far longer than a round trip.
const SETTLE: Duration = Duration::from_millis(300);

/// The maximum number of attempts at one failover.
const ATTEMPTS: u32 = 10;

/// The candidate processes of one election, with the leader first.
pub(super) struct Candidates {
    fault: Fault,
    election: String,
    candidates: VecDeque<Candidate>,
}

/// One candidate process.
struct Candidate {
    id: usize,
    driver: Driver,
}

impl Candidate {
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
}

impl Candidates {
    /// Starts the processes of the `index`-th election, and waits until one leads. In an embedded group every
    /// member is a candidate.
    pub(super) async fn start(environment: &Environment, fault: Fault, index: u32) -> Result<Self> {
        let setting = environment.setting();
        let count = if setting.is_embedded() { setting.servers } else { 2 };
        let mut all =
            Self { fault, election: format!("{PREFIX}.failover-{index}"), candidates: VecDeque::new() };
        // Start all processes before waiting for any: a Raft group needs a majority to form.
        all.candidates = (0..count).map(|id| all.spawn(environment, id)).collect::<Result<_>>()?;
        for candidate in &mut all.candidates {
            candidate.campaign().await?;
            tokio::time::sleep(SETTLE).await;
        }
        // Any candidate may win, because on a busy machine the first candidate may have lost its session by
        // now.
        all.next_leads().await?;
        Ok(all)
    }

    fn spawn(&self, environment: &Environment, id: usize) -> Result<Candidate> {
        // Candidates on separate machines could not detect a crash through lock files.
        let lock_dir = if self.fault == Fault::Restart { "/dev/shm" } else { "off" };
        Ok(Candidate { id, driver: environment.start_candidate(id, &self.election, lock_dir)? })
    }

    /// Runs one failover, and returns the time from the fault until another process leads.
    ///
    /// On an overloaded machine the leader may lose its session before the fault. Such an attempt is repeated and not
    /// counted.
    pub(super) async fn failover(&mut self, environment: &Environment, phase: f64) -> Result<Duration> {
        for _ in 0..ATTEMPTS {
            if let Some(time) = self.attempt(environment, phase).await? {
                return Ok(time);
            }
            eprintln!("the leadership was lost before the fault; retrying");
        }
        bail!(
            "TIMING: the leadership was lost before the fault in all {ATTEMPTS} attempts: the machine is too busy"
        )
    }

    /// Makes the processes close their sessions and exit.
    pub(super) async fn stop(self) -> Result<()> {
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
    async fn attempt(&mut self, environment: &Environment, phase: f64) -> Result<Option<Duration>> {
        self.position_leader(environment).await?;
        // A new candidate scans the lock files for dead processes during its first second. For `Restart`,
        // wait that second out, so that only the restarted process can detect the killed leader.
        let restarts = self.fault == Fault::Restart;
        tokio::time::sleep(
            SETTLE + Duration::from_secs(restarts.into()) + delay_before_fault(environment, phase),
        )
        .await;
        let kills_server =
            self.fault == Fault::CrashWithConsensusLeader && !environment.setting().is_embedded();
        let server = if kills_server { Some(environment.consensus_leader().await?) } else { None };
        let mut leader = self.candidates.pop_front().context("no candidate process is running")?;
        let lost = leader.driver.has_lost()?;
        let failed = clock::now_ns();
        match self.fault {
            Fault::Pause => leader.driver.pause()?,
            _ => drop(leader.driver.kill()?),
        }
        if restarts {
            self.replace(environment, leader.id).await?;
        }
        let led = match server {
            Some(server) => environment.without_server(server, self.next_leads()).await?,
            None => self.next_leads().await?,
        };
        // Discard the attempt if the leader had noticed a loss, or a successor was elected, before the fault.
        let took = led.checked_sub(failed).filter(|_| !lost);
        leader.driver.kill()?;
        if !restarts {
            self.replace(environment, leader.id).await?;
        }
        Ok(took.map(Duration::from_nanos))
    }

    /// Starts the candidate `id` again. A Raft member comes back with the same port and directory.
    async fn replace(&mut self, environment: &Environment, id: usize) -> Result<()> {
        let mut replacement = self.spawn(environment, id)?;
        replacement.campaign().await?;
        self.candidates.push_back(replacement);
        Ok(())
    }
}
