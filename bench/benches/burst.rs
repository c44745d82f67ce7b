//! The time until one process leads thousands of elections: at startup, and after an outage.

use std::{sync::Arc, time::Duration};

use anyhow::Result;
use bench::clock;
use bench::environment::{Environment, Link, settings};
use bench::suite::{Figure, Goal, Suite, run};
use election::{Candidate, Elector, ElectorExt};
use testkit::Backend;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

/// Longer than the TTL: every leadership is lost.
const OUTAGE: Duration = Duration::from_secs(15);

fn main() {
    run("burst", env!("CARGO_BIN_EXE_driver"), burst);
}

fn burst(suite: &mut Suite) {
    for setting in settings(&suite.servers()) {
        let environment = suite.environment(setting, true);
        let cases = suite.cases_or_expensive(&[(1_000, false)], &[(10_000, false), (10_000, true)]);
        for (elections, outage) in cases {
            if !setting.is_measured_with(elections as usize) {
                continue;
            }
            // The in-memory backend and an embedded Raft member have no client connection to cut.
            if outage
                && !matches!(
                    setting.backend,
                    Backend::Etcd | Backend::Zk | Backend::Postgres | Backend::Redis
                )
            {
                continue;
            }
            let when = if outage { "after an outage" } else { "at once" };
            let mut figure =
                Figure::new(setting, format!("{elections} {when}"), Goal::Within(Duration::from_secs(10)));
            figure.elements = elections;
            let setup = async || Burst::new(environment.get().await?, elections).await;
            suite.measure_each(&figure, setup, async |burst| burst.lead_all(outage).await);
        }
    }
}

struct Burst {
    electors: Vec<Arc<dyn Elector>>,
    link: Link,
}

impl Burst {
    async fn new(environment: &Environment, elections: u64) -> Result<Self> {
        let link = environment.link().await?;
        let elector = |i| Ok(link.coordinator.elector(&format!("burst-{i}"))?);
        Ok(Self { electors: (0..elections).map(elector).collect::<Result<_>>()?, link })
    }

    /// The time until every election is won, from the start or from the end of the outage.
    async fn lead_all(&mut self, outage: bool) -> Result<Duration> {
        let (leading, stop) = (Arc::new(watch::Sender::new(0)), watch::Sender::new(false));
        let mut start = clock::now_ns();
        let mut workers = JoinSet::new();
        for elector in &self.electors {
            workers.spawn(lead(elector.clone(), leading.clone(), stop.subscribe()));
        }
        let mut count = leading.subscribe();
        count.wait_for(|count| *count == self.electors.len()).await?;
        if outage {
            self.link.sever();
            sleep(OUTAGE).await;
            count.wait_for(|count| *count == 0).await?;
            self.link.heal().await?;
            start = clock::now_ns();
            count.wait_for(|count| *count == self.electors.len()).await?;
        }
        let time = clock::since(start);
        stop.send_replace(true);
        workers.join_all().await.into_iter().collect::<Result<()>>()?;
        Ok(time)
    }
}

/// Leads until told to stop, and campaigns again after each loss.
async fn lead(
    elector: Arc<dyn Elector>,
    leading: Arc<watch::Sender<usize>>,
    mut stop: watch::Receiver<bool>,
) -> Result<()> {
    while !*stop.borrow() {
        let led = elector.lead(Candidate::new("bench")?, async |_| {
            let _leads = LeadingGuard::begin(&leading);
            let _ = stop.wait_for(|stop| *stop).await;
        });
        match led.await {
            Err(error) if !error.is_retryable() => return Err(error.into()),
            _ => {}
        }
    }
    Ok(())
}

/// Counts a leadership for as long as its work runs.
struct LeadingGuard<'a>(&'a watch::Sender<usize>);

impl<'a> LeadingGuard<'a> {
    fn begin(leading: &'a watch::Sender<usize>) -> Self {
        leading.send_modify(|count| *count += 1);
        Self(leading)
    }
}

impl Drop for LeadingGuard<'_> {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}
