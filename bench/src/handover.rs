//! [`Handovers`]: the workload of the handover benchmarks.

use std::{sync::Arc, time::Duration};

use anyhow::{Context, Result};
use election::{Candidate, Coordinator, Elector, Leadership};
use rustix::process::Signal;
use tokio::task::JoinSet;

use crate::{
    PREFIX,
    baseline::Raw,
    clock,
    comparison::Kind,
    environment::{Environment, phase},
    other_libraries::{Library, LibraryCandidates, Workload},
};

/// The minimum time for which a candidate waits in the queue before a handover.
const QUEUED_FOR: Duration = Duration::from_millis(30);

/// Two candidates that pass one leadership back and forth.
pub struct Handovers(Candidates);

enum Candidates {
    Ours(Pair),
    Baseline(Box<dyn Raw>),
    /// Another library's program, which runs both candidates and times them itself.
    InOneProcess(Workload, Duration),
    /// Another library's candidate processes, and the number of handovers so far.
    InTwoProcesses(Box<LibraryCandidates>, u32),
}

impl Handovers {
    /// Starts a leader and a waiting candidate.
    ///
    /// # Errors
    /// If connecting or a campaign fails.
    pub async fn start(environment: &Environment, kind: Kind) -> Result<Self> {
        Ok(Self(match kind {
            Kind::Ours => Candidates::Ours(Pair::start(environment).await?),
            Kind::Baseline => Candidates::Baseline(environment.raw().await?),
            Kind::Library(library) if library.has_workload() => {
                // Go's recipe watches from a past revision, and etcd starts such a watch only every 100 ms. An
                // earlier handover would measure that delay, which a long-waiting candidate never sees.
                let queued_for = if library == Library::GoEtcd { 5 * QUEUED_FOR } else { QUEUED_FOR };
                Candidates::InOneProcess(Workload::start(library, environment).await?, queued_for)
            }
            Kind::Library(library) => {
                Candidates::InTwoProcesses(Box::new(LibraryCandidates::start(library, environment).await?), 0)
            }
        }))
    }

    /// Returns the total time without a leader in `iters` handovers.
    ///
    /// # Errors
    /// If a request fails.
    pub async fn run(&mut self, environment: &Environment, iters: u64) -> Result<Duration> {
        let mut sum = Duration::ZERO;
        for _ in 0..iters {
            sum += match &mut self.0 {
                Candidates::Ours(pair) => pair.hand_over(environment).await?,
                Candidates::Baseline(raw) => raw.pushes(1, QUEUED_FOR).await?,
                Candidates::InOneProcess(workload, queued_for) => workload.handovers(1, *queued_for).await?,
                Candidates::InTwoProcesses(candidates, count) => {
                    *count += 1;
                    candidates.replace_leader(environment, Signal::INT, phase(*count)).await?
                }
            };
        }
        Ok(sum)
    }

    /// Ends the candidates.
    ///
    /// # Errors
    /// If a session cannot be closed.
    pub async fn stop(self) -> Result<()> {
        match self.0 {
            Candidates::Ours(pair) => Ok(pair.second_session.close().await?),
            _ => Ok(()),
        }
    }
}

/// A leader and a waiting candidate of this library, on separate sessions.
struct Pair {
    /// The leader's elector, and the waiting candidate's.
    electors: [Arc<dyn Elector>; 2],
    second_session: Coordinator,
    /// The current leadership. It is `None` only after a handover has failed.
    leader: Option<Leadership>,
    /// The waiting campaign, which returns its leadership and the time of its win.
    follower: JoinSet<election::Result<(Leadership, u64)>>,
    /// When the waiting candidate began to campaign.
    queued: u64,
}

impl Pair {
    async fn start(environment: &Environment) -> Result<Self> {
        let election = format!("{PREFIX}.handover");
        let second_session = environment.remote().await?;
        let electors = [second_session.elector(&election)?, environment.local().await?.elector(&election)?];
        let leader = Some(electors[0].campaign(Candidate::new("bench")?).await?);
        let mut pair = Self { electors, second_session, leader, follower: JoinSet::new(), queued: 0 };
        pair.queue();
        Ok(pair)
    }

    /// Waits until the follower is in the queue, however slow the network is, and then times one handover.
    /// The old leader rejoins the queue.
    async fn hand_over(&mut self, environment: &Environment) -> Result<Duration> {
        wait_for_queue(&environment.local().await?, self.electors[0].election().as_str(), 2).await?;
        // After its record appears, the follower needs another round trip or two to watch the leader.
        let queued_for = (clock::since(self.queued) * 3).max(QUEUED_FOR);
        environment.shift_poll_phase().await;
        tokio::time::sleep(queued_for.saturating_sub(clock::since(self.queued))).await;

        let leader = self.leader.take().context("no leader to resign: an earlier handover failed")?;
        // Resign in a spawned task, so that the resignation is scheduled in the same way as the campaigns.
        let resigning = tokio::spawn(async move {
            let resigned = clock::now_ns();
            leader.resign().await.map(|()| resigned)
        });
        let (leader, led) = self.follower.join_next().await.context("no candidate is waiting")???;
        let resigned = resigning.await??;

        self.leader = Some(leader);
        self.electors.swap(0, 1);
        self.queue();
        Ok(Duration::from_nanos(led.saturating_sub(resigned)))
    }

    fn queue(&mut self) {
        self.queued = clock::now_ns();
        let elector = self.electors[1].clone();
        self.follower
            .spawn(async move { Ok((elector.campaign(Candidate::new("bench")?).await?, clock::now_ns())) });
    }
}

/// Waits until an election has `count` candidates, including its leader.
pub(crate) async fn wait_for_queue(coordinator: &Coordinator, election: &str, count: usize) -> Result<()> {
    let queued = || async { Ok((coordinator.candidates(election).await?.len() == count).then_some(())) };
    testkit::until(format!("{count} candidates in {election}"), testkit::READY_WITHIN, queued).await
}
