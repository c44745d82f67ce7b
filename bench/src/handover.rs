//! [`Pair`]: two sessions that hand one leadership to each other.

use std::{sync::Arc, time::Duration};

use anyhow::{Context, Result};
use election::{Candidate, Coordinator, Elector, FencingToken, Leadership};
use tokio::task::JoinSet;

use crate::{PREFIX, clock, environment::Environment};

/// A leader and a waiting candidate.
pub struct Pair {
    electors: [Arc<dyn Elector>; 2],
    /// The current leadership. It is `None` only after a handover has failed.
    leader: Option<Leadership>,
    /// The waiting campaigns. Each returns its leadership and the time of its win.
    followers: JoinSet<election::Result<(Leadership, u64)>>,
    /// When the last follower began to campaign.
    queued: u64,
}

/// The timestamps of one handover, read from [`crate::clock`].
#[derive(Clone, Copy, Debug)]
pub struct Handover {
    /// When the old leader called `resign`.
    pub resigned: u64,
    /// When the new leader's `campaign` returned.
    pub led: u64,
    /// The token of the new leadership.
    pub token: FencingToken,
}

impl Handover {
    /// Returns the time without a leader.
    pub fn latency(&self) -> Duration {
        Duration::from_nanos(self.led.saturating_sub(self.resigned))
    }
}

impl Pair {
    /// Starts a pair on the environment's local session and on a new session, whose coordinator is also returned.
    ///
    /// # Errors
    /// If connecting or a campaign fails.
    pub async fn connect(environment: &Environment) -> Result<(Self, Coordinator)> {
        let (local, remote) = (environment.local().await?, environment.remote().await?);
        let election = format!("{PREFIX}.handover");
        Ok((Self::start([local.elector(&election)?, remote.elector(&election)?]).await?, remote))
    }

    /// Waits until the follower is in the queue, however slow the network is, and then times one handover.
    ///
    /// # Errors
    /// If a request fails.
    pub async fn settle_and_hand_over(&mut self, environment: &Environment) -> Result<Duration> {
        wait_for_queue(&environment.local().await?, self.electors[0].election().as_str(), 2).await?;
        // After its record appears, the follower needs another round trip or two to watch the leader.
        let queued_for = (clock::since(self.queued) * 3).max(Duration::from_millis(30));
        environment.shift_poll_phase().await;
        Ok(self.hand_over(queued_for).await?.latency())
    }

    /// Elects a leader through the second elector, and starts a waiting candidate on the first.
    ///
    /// # Errors
    /// When a campaign fails.
    pub async fn start(electors: [Arc<dyn Elector>; 2]) -> Result<Self> {
        let leader = Some(electors[1].campaign(Candidate::new("bench")?).await?);
        let mut pair = Self { electors, leader, followers: JoinSet::new(), queued: 0 };
        pair.queue_again();
        Ok(pair)
    }

    /// Waits until the follower has been campaigning for `queued_for`, then hands over. The old leader
    /// rejoins the queue.
    ///
    /// # Errors
    /// When a campaign or the resignation fails.
    pub async fn hand_over(&mut self, queued_for: Duration) -> Result<Handover> {
        tokio::time::sleep(queued_for.saturating_sub(clock::since(self.queued))).await;
        let handover = self.resign().await?;
        self.queue_again();
        Ok(handover)
    }

    /// Hands over immediately. Call [`queue_again`](Self::queue_again) before the next handover.
    ///
    /// # Errors
    /// When the campaign or the resignation fails.
    pub async fn resign(&mut self) -> Result<Handover> {
        let leader = self.leader.take().context("no leader to resign: an earlier handover failed")?;
        // Resign in a spawned task, so that the resignation is scheduled in the same way as the campaigns.
        let resigning = tokio::spawn(async move {
            let resigned = clock::now_ns();
            leader.resign().await.map(|()| resigned)
        });
        let (leader, led) = self.followers.join_next().await.context("no candidate is waiting")???;
        let token = leader.token();
        self.leader = Some(leader);
        Ok(Handover { resigned: resigning.await??, led, token })
    }

    /// Adds a candidate to the queue, alternating between the two sessions.
    pub fn queue_again(&mut self) {
        self.electors.swap(0, 1);
        self.queued = clock::now_ns();
        let elector = self.electors[1].clone();
        self.followers
            .spawn(async move { Ok((elector.campaign(Candidate::new("bench")?).await?, clock::now_ns())) });
    }
}

/// Waits until an election has `count` candidates, including its leader.
///
/// # Errors
/// If a request fails, or a minute passes.
pub async fn wait_for_queue(coordinator: &Coordinator, election: &str, count: usize) -> Result<()> {
    let queued = || async { Ok((coordinator.candidates(election).await?.len() == count).then_some(())) };
    testkit::until(format!("{count} candidates in {election}"), testkit::READY_WITHIN, queued).await
}
