//! The scheduled jobs of a worker. The jobs run only while the worker leads the run's main election, so that
//! faults aimed at that leader also hit the jobs' leader.

use std::{sync::Arc, time::Duration};

use anyhow::{Context, Result};
use election::schedule::{Job, Run, Schedule};
use election_core::{Candidate, Coordinator, ErrorKind};
use futures::{FutureExt, future::try_join_all};
use history::{Event, Guarantee, Op, Phase, Recorder};
use tokio::time::sleep;

use super::Args;

/// How long a tick's work takes: so long that many faults interrupt one, and so short that missed ticks are soon made up.
const WORK: Duration = Duration::from_millis(300);

pub(super) struct Jobs<'a> {
    pub(super) args: &'a Args,
    pub(super) coordinator: &'a Coordinator,
    pub(super) recorder: &'a Arc<Recorder>,
}

impl Jobs<'_> {
    /// Runs both jobs, if the worker has them, until `shutdown`.
    pub(super) async fn run_until(&self, shutdown: impl Future<Output = ()> + Send + 'static) -> Result<()> {
        let shutdown = shutdown.shared();
        let guarantees =
            [Guarantee::AtMostOnce, Guarantee::AtLeastOnce].into_iter().filter(|_| self.args.jobs);
        try_join_all(guarantees.map(|guarantee| self.run(guarantee, shutdown.clone()))).await.map(drop)
    }

    async fn run(
        &self,
        guarantee: Guarantee,
        shutdown: impl Future<Output = ()> + Send + 'static,
    ) -> Result<()> {
        let election = format!("{}.{guarantee:?}", self.args.election);
        let job = Job::new(self.coordinator, &election, Schedule::every(Duration::from_secs(1))?)?;
        // All workers have one clock.
        let job = job.tolerance(Duration::from_secs(1));
        let job = match guarantee {
            Guarantee::AtMostOnce => job.at_most_once(),
            Guarantee::AtLeastOnce => job.attempts(u32::MAX).catch_up(u32::MAX),
        };
        let work = |run| work(self.recorder.clone(), guarantee, run);
        match job.candidate(Candidate::new(&self.args.id)?).stop_on(shutdown).run(work).await {
            // A fault has met the shutdown.
            Err(error) if error.kind() == ErrorKind::SessionLost => Ok(()),
            ended => ended.context("a scheduled job"),
        }
    }
}

async fn work(recorder: Arc<Recorder>, guarantee: Guarantee, run: Run) -> Result<()> {
    let event = |phase| Event {
        job: Some(guarantee),
        unit: Some(run.tick().unix_seconds().unsigned_abs()),
        token: Some(run.token().get()),
        ..Event::new(Op::Tick, phase)
    };
    recorder.record(event(Phase::Invoke))?;
    tokio::select! {
        () = sleep(WORK) => {
            run.complete();
            recorder.record(event(Phase::Ok))
        }
        _ = run.cancelled() => Ok(()),
    }
}
