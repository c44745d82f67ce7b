//! [`Rounds`]: the workload of the throughput benchmarks.

use std::time::Duration;

use anyhow::Result;
use election::{Candidate, Coordinator};
use tokio::task::JoinSet;

use crate::{
    PREFIX, baseline::Raw, clock, comparison::Kind, environment::Environment, other_libraries::Workload,
};

/// A client whose candidates repeatedly win and resign their elections.
pub struct Rounds(Client);

enum Client {
    Ours(Coordinator),
    Baseline(Box<dyn Raw>),
    Library(Workload),
}

impl Rounds {
    /// Connects the client.
    ///
    /// # Errors
    /// If connecting fails.
    pub async fn start(environment: &Environment, kind: Kind) -> Result<Self> {
        Ok(Self(match kind {
            Kind::Ours => Client::Ours(environment.local().await?),
            Kind::Baseline => Client::Baseline(environment.raw().await?),
            Kind::Library(library) => Client::Library(Workload::start(library, environment).await?),
        }))
    }

    /// Returns the time until each of `candidates` concurrent candidates has won and resigned its own election
    /// `iters` times.
    ///
    /// # Errors
    /// If a campaign or a resignation fails.
    pub async fn run(&mut self, candidates: usize, iters: u64) -> Result<Duration> {
        match &mut self.0 {
            Client::Ours(coordinator) => {
                campaign_and_resign(&vec![coordinator.clone(); candidates], iters).await
            }
            Client::Baseline(raw) => raw.rounds(candidates, iters).await,
            Client::Library(workload) => workload.rounds(candidates, iters).await,
        }
    }
}

/// Runs one candidate on each coordinator, which may be clones.
pub(crate) async fn campaign_and_resign(coordinators: &[Coordinator], iters: u64) -> Result<Duration> {
    time_tasks(coordinators.iter().enumerate().map(|(i, coordinator)| {
        let elector = coordinator.elector(&format!("{PREFIX}.throughput-{i}"));
        async move {
            let (elector, candidate) = (elector?, Candidate::new("bench")?);
            for _ in 0..iters {
                elector.resign(elector.campaign(candidate.clone()).await?).await?;
            }
            Ok(())
        }
    }))
    .await
}

/// Spawns the tasks, and returns the time until all of them have finished.
pub(crate) async fn time_tasks<F>(tasks: impl Iterator<Item = F>) -> Result<Duration>
where
    F: Future<Output = Result<()>> + Send + 'static,
{
    let start = clock::now_ns();
    JoinSet::from_iter(tasks).join_all().await.into_iter().collect::<Result<()>>()?;
    Ok(clock::since(start))
}
