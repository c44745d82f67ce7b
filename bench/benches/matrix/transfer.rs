//! The time without a leader during a transfer to the last of five candidates, compared with a plain
//! handover.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bench::{
    clock,
    environment::{Environment, settings},
    handover::Pair,
    suite::{Figure, Suite},
};
use election::{Candidate, Coordinator, LeadershipHandle};
use tokio::{sync::mpsc, task::JoinSet, time::sleep};

const CANDIDATES: usize = 5;

/// The pause before each transfer or handover.
const REST: Duration = Duration::from_millis(30);

pub(crate) fn transfer(suite: &mut Suite) {
    for setting in settings(&suite.servers()) {
        let environment = suite.environment(setting, true);
        let shared = environment.clone();
        let pair = async move || {
            let environment = shared.get().await?;
            let electors = [
                environment.remote().await?.elector("plain")?,
                environment.remote().await?.elector("plain")?,
            ];
            Pair::start(electors).await
        };
        let shared = environment.clone();
        suite.compare_with(Some(format!("handover-{setting}")), pair, async move |pair, iters| {
            let mut sum = Duration::ZERO;
            for _ in 0..iters {
                shared.get().await?.shift_poll_phase().await;
                sum += pair.hand_over(REST).await?.latency();
            }
            Ok(sum)
        });
        let mut figure = Figure::new(setting, "to the last of 5");
        (figure.samples, figure.is_slow) = if setting.polls() { (10, true) } else { (20, false) };
        let workers = async || Workers::start(environment.get().await?).await;
        suite.measure_each(&figure, workers, async |workers| workers.transfer().await);
    }
}

/// Workers with separate sessions, whose work returns as soon as it is cancelled.
struct Workers {
    operator: Coordinator,
    /// The timestamps at which the workers' work started and stopped. Starts and stops alternate.
    times: mpsc::UnboundedReceiver<u64>,
    _tasks: JoinSet<election::Result<()>>,
}

impl Workers {
    async fn start(environment: &Environment) -> Result<Self> {
        let operator = environment.local().await?;
        let (sender, mut times) = mpsc::unbounded_channel();
        let mut tasks = JoinSet::new();
        for number in 0..CANDIDATES {
            environment.shift_poll_phase().await;
            let worker = environment.remote().await?.worker("transfer");
            let candidate = Candidate::new(format!("worker-{number}"))?;
            let sender = sender.clone();
            let work = move |leadership: LeadershipHandle| {
                let sender = sender.clone();
                async move {
                    sender.send(clock::now_ns())?;
                    leadership.cancelled().await;
                    sender.send(clock::now_ns())
                }
            };
            tasks.spawn(worker.candidate(candidate).run(work));
        }
        times.recv().await.context("no worker has started")?;
        Ok(Self { operator, times, _tasks: tasks })
    }

    /// Runs one transfer, and returns the time from the end of the old leader's work to the start of the new
    /// leader's.
    async fn transfer(&mut self) -> Result<Duration> {
        let last = loop {
            sleep(REST).await;
            if let Some(last) = self.operator.candidates("transfer").await?.into_iter().nth(CANDIDATES - 1) {
                break last;
            }
        };
        self.operator.transfer("transfer", Some(&last.id), Duration::from_secs(30)).await?;
        let stopped = self.times.recv().await.context("the workers have ended")?;
        let started = self.times.recv().await.context("the workers have ended")?;
        ensure!(self.times.is_empty(), "an unexpected candidate led during the transfer");
        Ok(Duration::from_nanos(started.saturating_sub(stopped)))
    }
}
