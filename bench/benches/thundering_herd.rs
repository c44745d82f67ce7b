//! Handover with a long queue: the time from `resign` until the next candidate leads. The old leader then queues again.
//! The time must not depend on the queue's length, and only the next candidate may be woken (no herd effect).
//!
//! Neighbours in the queue are on different sessions, because a process can take shortcuts within its own session.

use std::{sync::Arc, time::Duration};

use anyhow::{Context, Result};
use bench::clock;
use bench::environment::{Environment, settings};
use bench::suite::{Figure, Goal, Suite, run};
use election::{Candidate, Coordinator, Elector, Leadership};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::JoinSet;

/// The pause between two handovers, so that the old leader's write to rejoin the queue does not overlap the next one.
const REST: Duration = Duration::from_millis(10);

fn main() {
    run("herd", env!("CARGO_BIN_EXE_driver"), herd);
}

fn herd(suite: &mut Suite) {
    // With polling, this would only measure the poll interval.
    for setting in settings(&suite.servers()).into_iter().filter(|setting| !setting.polls()) {
        let environment = suite.environment(setting, true);
        for queue in suite.cases_or_expensive(&[10, 100], &[1000]) {
            if !setting.is_measured_with(queue) {
                continue;
            }
            let mut figure = Figure::new(setting, queue, Goal::AtMostOfRaw(setting.handover_goal()));
            figure.samples = 20;
            suite.compare_with_raw_pushes(&mut figure, &environment, REST);
            suite.measure_each(
                &figure,
                async || Herd::gather(environment.get().await?, queue).await,
                async |herd| herd.hand_over().await,
            );
        }
    }
}

/// A leader and its queue.
struct Herd {
    leader: Option<Leadership>,
    led: UnboundedReceiver<(Leadership, u64)>,
    sender: UnboundedSender<(Leadership, u64)>,
    candidates: JoinSet<Result<()>>,
    /// Electors on two sessions, used alternately.
    electors: [Arc<dyn Elector>; 2],
    _coordinators: [Arc<dyn Coordinator>; 2],
}

impl Herd {
    async fn gather(environment: &Environment, queue: usize) -> Result<Self> {
        let coordinators = [environment.local().await?, environment.remote().await?];
        let (sender, led) = unbounded_channel();
        // A separate election, because the previous case may still be withdrawing its candidates.
        let election = format!("herd-{queue}");
        let electors = [coordinators[0].elector(&election)?, coordinators[1].elector(&election)?];
        let (leader, candidates) = (None, JoinSet::new());
        let mut herd = Self { leader, led, sender, candidates, electors, _coordinators: coordinators };
        for _ in 0..=queue {
            herd.queue();
            // Stagger the campaigns: etcd scans the queue to find each predecessor, and on a slow machine the last of a
            // thousand would time out.
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        herd.leader = Some(herd.next().await?.0);
        // Nothing signals that a campaign has joined the queue, so wait as long as all the joins may take.
        tokio::time::sleep(Duration::from_millis(500) + Duration::from_millis(2) * u32::try_from(queue)?)
            .await;
        Ok(herd)
    }

    /// Adds a candidate to the end of the queue.
    fn queue(&mut self) {
        self.electors.reverse();
        let (elector, sender) = (self.electors[0].clone(), self.sender.clone());
        self.candidates.spawn(async move {
            let leadership = elector.campaign(Candidate::new("bench")?).await?;
            sender.send((leadership, clock::now_ns())).ok().context("the receiver was dropped")
        });
    }

    async fn next(&mut self) -> Result<(Leadership, u64)> {
        loop {
            tokio::select! {
                biased;
                Some(led) = self.led.recv() => return Ok(led),
                Some(ended) = self.candidates.join_next() => ended??,
            }
        }
    }

    async fn hand_over(&mut self) -> Result<Duration> {
        let leader = self.leader.take().context("an earlier handover failed")?;
        let resigning = tokio::spawn(async move {
            let resigned = clock::now_ns();
            leader.resign().await.map(|()| resigned)
        });
        let (leader, led) = self.next().await?;
        self.leader = Some(leader);
        let resigned = resigning.await??;
        self.queue();
        tokio::time::sleep(REST).await;
        Ok(Duration::from_nanos(led.saturating_sub(resigned)))
    }
}
