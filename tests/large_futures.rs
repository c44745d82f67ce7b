//! Every function that accepts the application's future must run a large one on tokio's default stack, as
//! `tokio::spawn` does. In a debug build, each wrapper around an unboxed future copies it on the stack.
//!
//! The callbacks of a backend's `Config` are tested with their backends, through the same function `large`.
#![forbid(unsafe_code)]

use std::time::Duration;

use election::shards::ShardGroup;
use election::{Candidate, Coordinator, ElectorExt, LeadershipHandle, Result, memory};
use election_conformance::large;
use election_recipes::schedule::{Job, Manual};
use tokio::sync::watch;

/// Creates the large future, and reports that it has run.
struct Work {
    has_run: watch::Sender<bool>,
    /// Makes a closure that owns this value large too.
    _state: [u8; 64 * 1024],
}

impl Work {
    fn new() -> Self {
        Self { has_run: watch::Sender::new(false), _state: [0; 64 * 1024] }
    }

    fn future(&self) -> impl Future<Output = Result<()>> + use<> {
        let has_run = self.has_run.clone();
        large(async move {
            has_run.send_replace(true);
            Ok(())
        })
    }

    fn finished(&self) -> impl Future<Output = ()> + use<> {
        let mut has_run = self.has_run.subscribe();
        async move { drop(has_run.wait_for(|has_run| *has_run).await) }
    }
}

/// Defines one test for each entry point, which runs as a task on one of tokio's worker threads. The test keeps
/// what the entry point returns, such as a worker, until the large future has run.
macro_rules! entry_points {
    (|$coordinator:ident, $work:ident| $($name:ident: $start:expr,)*) => {$(
        #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
        async fn $name() -> Result<()> {
            let test = tokio::spawn(async {
                let $coordinator = &memory::Service::default().connect();
                let $work = Work::new();
                let finished = $work.finished();
                let _started = $start?;
                finished.await;
                Ok(())
            });
            test.await.unwrap()
        }
    )*};
}

entry_points! { |coordinator, work|
    coordinator_spawn: coordinator.spawn("e", move |_| work.future()),
    worker_spawn: coordinator.worker("e").spawn(move |_| work.future()),
    worker_run: coordinator.worker("e").stop_on(work.finished()).run(move |_| work.future()).await,
    worker_stop_on: coordinator.worker("e").stop_on(work.future()).run(wait).await,
    lead: coordinator.elector("e")?.lead(Candidate::default(), move |_| work.future()).await,
    idle: coordinator.elector("e")?.campaign(Candidate::default()).await?.idle(work.future()).await,
    run_until_lost: coordinator.elector("e")?.lead(Candidate::default(), |handle| guarded(handle, work)).await?,
    job_spawn: job(coordinator)?.spawn(move |_| work.future()),
    job_run: job(coordinator)?.stop_on(work.finished()).run(move |_| work.future()).await,
    job_run_once: job(coordinator)?.run_once(move |_| work.future()).await,
    job_run_manually: job(coordinator)?.run_manually(Manual::Now, move |_| work.future()).await,
    job_stop_on: job(coordinator)?.stop_on(work.future()).run(async |_| Result::<()>::Ok(())).await,
    shard_group_spawn: group(coordinator)?.spawn(move |_, _| work.future()),
    shard_group_stop_on: group(coordinator)?.stop_on(work.future()).spawn(|_, handle| wait(handle)),
}

async fn wait(leadership: LeadershipHandle) -> Result<()> {
    Err(leadership.cancelled().await.into())
}

async fn guarded(leadership: LeadershipHandle, work: Work) -> Result<()> {
    leadership.guard()?.run_until_lost(work.future()).await?
}

fn job(coordinator: &Coordinator) -> Result<Job> {
    Job::new(coordinator, "job", "* * * * * *".parse()?)
}

fn group(coordinator: &Coordinator) -> Result<ShardGroup> {
    Ok(ShardGroup::new(coordinator, "group", 1)?.settling_time(Duration::ZERO))
}
