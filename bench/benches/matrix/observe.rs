//! The time from a leader's `resign` call until the last observer, on a third session, sees the next leader.

use std::{sync::Arc, time::Duration};

use anyhow::{Context, Result};
use bench::clock;
use bench::environment::{Environment, settings};
use bench::handover::Pair;
use bench::suite::{Figure, Suite};
use election::{Coordinator, Elector, FencingToken, LeaderEvent};
use futures::StreamExt;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::JoinSet;

/// The pause before each handover, which is long enough for the next candidate to join the queue.
const QUEUED_FOR: Duration = Duration::from_millis(30);

/// The timeout for observers. It is needed because some observers never see a leader that loses its session
/// early.
const TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) fn observe(suite: &mut Suite) {
    // Skip backends that poll, where this benchmark would only measure the poll interval.
    for setting in settings(&suite.servers()).into_iter().filter(|setting| !setting.polls()) {
        let environment = suite.environment(setting, true);
        for &observers in suite.cases(&[1, 100, 1000]) {
            let mut figure = Figure::new(setting, observers);
            figure.samples = 20;
            suite.compare_with_raw_pushes(&environment, QUEUED_FOR);
            let start = async || Observers::start(environment.get().await?, observers).await;
            suite.measure_each(&figure, start, async |all| Ok(all.change().await?.since_resigned));
            if observers == 100 {
                let case = "100 from the first to the last".to_owned();
                let figure = Figure { case, ..figure };
                suite.measure_each(&figure, start, async |all| Ok(all.change().await?.since_first));
            }
        }
    }
}

/// The leader that an observer saw, and the time at which it did.
struct Seen {
    token: FencingToken,
    at: u64,
}

/// The time until the last observer saw the new leader: since `resign`, and since the first observer saw it.
struct Latency {
    since_resigned: Duration,
    since_first: Duration,
}

struct Observers {
    pair: Pair,
    count: usize,
    seen: UnboundedReceiver<Seen>,
    /// Keeps the observers' session open.
    _coordinator: Coordinator,
    _observers: JoinSet<Result<()>>,
}

impl Observers {
    async fn start(environment: &Environment, count: usize) -> Result<Self> {
        let (local, remote, coordinator) =
            (environment.local().await?, environment.remote().await?, environment.remote().await?);
        let pair = Pair::start([local.elector("observe")?, remote.elector("observe")?]).await?;
        let (sender, seen) = unbounded_channel();
        let elector = coordinator.elector("observe")?;
        let observers = (0..count).map(|_| observer(elector.clone(), sender.clone())).collect();
        let mut all = Self { pair, count, seen, _coordinator: coordinator, _observers: observers };
        for _ in 0..count {
            all.next().await?;
        }
        Ok(all)
    }

    /// Runs one handover, and waits until every observer has seen the new leader.
    async fn change(&mut self) -> Result<Latency> {
        let handover = self.pair.hand_over(QUEUED_FOR).await?;
        let (mut left, mut first, mut last) = (self.count, u64::MAX, 0);
        while left > 0 {
            let seen = self.next().await?;
            if seen.token == handover.token {
                left -= 1;
                (first, last) = (first.min(seen.at), last.max(seen.at));
            }
        }
        Ok(Latency {
            since_resigned: Duration::from_nanos(last.saturating_sub(handover.resigned)),
            since_first: Duration::from_nanos(last - first),
        })
    }

    async fn next(&mut self) -> Result<Seen> {
        let seen = tokio::time::timeout(TIMEOUT, self.seen.recv()).await;
        seen.with_context(|| format!("not every observer saw the leader within {TIMEOUT:?}"))?
            .context("the observers have ended")
    }
}

async fn observer(elector: Arc<dyn Elector>, sender: UnboundedSender<Seen>) -> Result<()> {
    let mut events = elector.observe();
    while let Some(event) = events.next().await {
        let at = clock::now_ns();
        if let LeaderEvent::Elected(leader) = event? {
            sender.send(Seen { token: leader.token, at })?;
        }
    }
    Ok(())
}
