//! A leader fails, and another process takes over: each candidate is a process of its own.

use std::{collections::VecDeque, fmt, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use futures::future::{select_all, try_join_all};
use testkit::{net::NetworkFault, proxy::Proxy};

use crate::{clock, environment::Environment, process::Driver};

/// How long a candidate gets to enter the queue: far more than a round trip.
const SETTLE: Duration = Duration::from_millis(300);

/// The golden ratio: the fractions of its multiples fill an interval evenly, however few they are.
const GOLDEN: f64 = 0.618_033_988_75;

/// How often a takeover is tried.
const ATTEMPTS: u32 = 10;

/// What happens to the leader's process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// SIGKILL: the kernel closes its connections.
    Crash,
    /// The same in an embedded group, whose Raft leader is another member: nobody else's leadership is touched.
    CrashAside,
    /// SIGSTOP: its connections stay open and say nothing.
    Pause,
    /// Its links to all servers swallow every byte, both ways: a proxy's doing. A member of an embedded group has links
    /// to its peers only, and a firewall does it, whose rules take some milliseconds: they count.
    Cut,
    /// It resigns, closes its session and ends.
    Exit,
}

impl Fault {
    /// All of them.
    pub const ALL: [Self; 5] = [Self::Crash, Self::CrashAside, Self::Exit, Self::Pause, Self::Cut];
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Crash => "crash",
            Self::CrashAside => "crash beside the Raft leader",
            Self::Pause => "pause",
            Self::Cut => "cut link",
            Self::Exit => "clean exit",
        })
    }
}

/// A leader's process in front, and behind it those that wait.
pub struct Candidates {
    fault: Fault,
    candidates: VecDeque<Candidate>,
    /// How many faults there were.
    faults: u32,
}

/// One process.
struct Candidate {
    id: usize,
    driver: Driver,
    /// Between it and the servers; none unless a link is to be cut.
    links: Vec<Proxy>,
    /// Around its host, once that is cut off.
    partition: Option<NetworkFault>,
}

impl Candidate {
    async fn start(environment: &Environment, id: usize, fault: Fault) -> Result<Self> {
        let mut links = Vec::new();
        let mut args = environment.candidate(id, "takeover");
        if fault == Fault::Cut && !environment.setting().is_embedded() {
            let endpoints = environment.endpoints();
            links = try_join_all(endpoints.iter().map(|endpoint| Proxy::to(endpoint))).await?;
            let endpoints: Vec<String> = links.iter().map(Proxy::endpoint).collect();
            args = environment.driver_args("candidate", id, "takeover", &endpoints);
        }
        Ok(Self { id, driver: environment.start_candidate(id, &args)?, links, partition: None })
    }

    async fn campaign(&mut self) -> Result<()> {
        self.driver.event("ready").await?;
        self.driver.send(&format!("campaign {}", self.id))
    }

    /// Makes it fail; what is left of it ends after the takeover.
    async fn fail(mut self, environment: &Environment, fault: Fault) -> Result<Option<Self>> {
        match fault {
            Fault::Crash | Fault::CrashAside => drop(self.driver.kill()?),
            Fault::Pause => self.driver.pause()?,
            Fault::Cut if self.links.is_empty() => self.partition = Some(environment.isolate(self.id)?),
            Fault::Cut => self.links.iter().for_each(Proxy::sever),
            Fault::Exit => {
                self.driver.quit().await?;
                return Ok(None);
            }
        }
        Ok(Some(self))
    }

    /// Ends it, and then the partition around its host, which must have kept something from it if this was a takeover.
    fn end(self, was_takeover: bool) -> Result<()> {
        self.driver.kill()?;
        if let Some(partition) = self.partition {
            let dropped = partition.end()?;
            ensure!(dropped > 0 || !was_takeover, "the links were cut, and nobody sent anything");
        }
        Ok(())
    }
}

impl Candidates {
    /// Starts the processes; one leads when this returns. Of an embedded group, all members are candidates.
    ///
    /// # Errors
    /// When a process cannot be started, or does not lead.
    pub async fn start(environment: &Environment, fault: Fault) -> Result<Self> {
        let setting = environment.setting();
        let count = if setting.is_embedded() { setting.servers } else { 2 };
        // All at once: a Raft group is formed by a majority of its members.
        let starts = (0..count).map(|id| Candidate::start(environment, id, fault));
        let mut candidates = VecDeque::from(try_join_all(starts).await?);
        for candidate in &mut candidates {
            candidate.campaign().await?;
            tokio::time::sleep(SETTLE).await;
        }
        let mut all = Self { fault, candidates, faults: 0 };
        // On a busy machine the first to campaign may have lost its session by now.
        all.next_leads().await?;
        Ok(all)
    }

    /// One takeover: from the fault to the moment another process leads.
    ///
    /// On a machine too busy to renew its sessions the leader may be lost before it fails: that run did not exercise
    /// the fault, so it is repeated and not counted.
    ///
    /// # Errors
    /// When nobody takes over, or no leader lasts until it fails.
    pub async fn takeover(&mut self, environment: &Environment) -> Result<Duration> {
        for _ in 0..ATTEMPTS {
            if let Some(time) = self.attempt(environment).await? {
                return Ok(time);
            }
            eprintln!("{}: the leader was lost before that; once more", self.fault);
        }
        bail!("no leader lasted until it failed, {ATTEMPTS} times: this machine is too busy for such a TTL")
    }

    /// In an embedded group the process that fails is the Raft leader, too, unless the fault is to be beside that one. Another one that
    /// leads resigns until that is so.
    async fn lead_where_it_fails(&mut self, environment: &Environment) -> Result<()> {
        while let Some(place) = environment.raft_leader().await? {
            let mut leader = self.candidates.pop_front().context("no process")?;
            if (leader.id == place) != (self.fault == Fault::CrashAside) {
                self.candidates.push_front(leader);
                break;
            }
            leader.driver.send("resign")?;
            // An error if it has lost the leadership by now: then it leads no more, either.
            leader.driver.event("resigned").await.ok();
            self.next_leads().await?;
            leader.driver.send(&format!("campaign {}", leader.id))?;
            self.candidates.push_back(leader);
        }
        Ok(())
    }

    /// Puts in front who leads next, and returns since when. It can be any of them: one whose session was lost meanwhile
    /// went to the end of the queue.
    async fn next_leads(&mut self) -> Result<u64> {
        let followers = self.candidates.iter_mut().map(|candidate| Box::pin(candidate.driver.leads()));
        let (led, next, _) = select_all(followers).await;
        self.candidates.swap(0, next);
        led
    }

    /// `None` if the leader had lost its leadership before the fault.
    async fn attempt(&mut self, environment: &Environment) -> Result<Option<Duration>> {
        self.lead_where_it_fails(environment).await?;
        // The takeover before came at a beat of the servers, which look for expired sessions now and then: by the clock all
        // faults would come at the same few moments of that beat.
        self.faults += 1;
        let phase = (f64::from(self.faults) * GOLDEN).fract();
        tokio::time::sleep(SETTLE + environment.ttl().mul_f64(phase)).await;
        let mut leader = self.candidates.pop_front().context("no process")?;
        let lost = leader.driver.has_lost()?;
        let (id, failed) = (leader.id, clock::now_ns());
        let remains = leader.fail(environment, self.fault).await?;
        let led = self.next_leads().await?;
        // The server can be slower to notice a loss than the leader, and faster.
        let took = led.checked_sub(failed).filter(|_| !lost);
        remains.map_or(Ok(()), |remains| remains.end(took.is_some()))?;
        // A Raft member comes back on the same port and folder.
        let mut replacement = Candidate::start(environment, id, self.fault).await?;
        replacement.campaign().await?;
        self.candidates.push_back(replacement);
        Ok(took.map(Duration::from_nanos))
    }
}
