//! Many elections held on one session: how fast they are won and resigned, and what holding them costs while idle.

use std::sync::Arc;

use anyhow::Result;
use bench::clock;
use bench::environment::{CONCURRENCY, Environment, settings};
use bench::footprint::Footprint;
use bench::suite::{Figure, Held, Suite};
use election::{Candidate, Coordinator, Elector, Leadership};
use futures::{StreamExt, TryStreamExt, stream};

pub(crate) fn many(suite: &mut Suite) {
    for setting in settings(&suite.servers()) {
        let environment = suite.environment(setting, true);
        for &elections in suite.cases(&[1, 100, 1000, 10_000]) {
            if !setting.is_measured_with(elections) {
                continue;
            }
            let mut figure = Figure::new(setting, elections);
            figure.elements = elections as u64;
            let (held, is_smoke) = (suite.held(), suite.is_smoke());
            suite.measure(
                &figure,
                async || {
                    let all = Elections::new(environment.get().await?, elections).await?;
                    if !is_smoke {
                        held.set(Some(all.hold(environment.get().await?).await?));
                    }
                    Ok(all)
                },
                async |all, iters| {
                    let start = clock::now_ns();
                    for _ in 0..iters {
                        resign_all(all.win().await?).await?;
                    }
                    Ok(clock::since(start))
                },
            );
        }
    }
}

/// Many elections that share one session.
struct Elections {
    electors: Vec<Arc<dyn Elector>>,
    _coordinator: Coordinator,
}

impl Elections {
    async fn new(environment: &Environment, elections: usize) -> Result<Self> {
        let coordinator = environment.local().await?;
        let elector = |i| Ok(coordinator.elector(&format!("many-{i}"))?);
        // Warm up, so that one-time allocations (pools, buffers) are not charged to the elections.
        coordinator.elector("first")?.campaign(Candidate::new("bench")?).await?.resign().await?;
        let electors = (0..elections).map(elector).collect::<Result<_>>()?;
        Ok(Self { electors, _coordinator: coordinator })
    }

    async fn win(&self) -> Result<Vec<Leadership>> {
        let campaign = async |elector: Arc<dyn Elector>| elector.campaign(Candidate::new("bench")?).await;
        let won = stream::iter(self.electors.iter().cloned()).map(campaign).buffer_unordered(CONCURRENCY);
        Ok(won.try_collect().await?)
    }

    /// Wins all elections, measures the cost of holding them for one TTL, and resigns.
    async fn hold(&self, environment: &Environment) -> Result<Held> {
        // Let the background work of earlier resignations finish.
        tokio::time::sleep(environment.ttl() / 3).await;
        let before = Footprint::now()?;
        let held = self.win().await?;
        // Let the background work of the campaigns finish.
        tokio::time::sleep(environment.ttl() / 3).await;
        let cost = Held::measure(environment, before, held.len()).await?;
        held.iter().try_for_each(|leadership| leadership.check().map(drop))?;
        resign_all(held).await?;
        Ok(cost)
    }
}

async fn resign_all(held: Vec<Leadership>) -> Result<()> {
    let resigned = stream::iter(held).map(Leadership::resign).buffer_unordered(CONCURRENCY);
    Ok(resigned.try_collect().await?)
}
