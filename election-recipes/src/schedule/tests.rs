//! Tests of scheduled jobs, on the memory backend in paused time.

mod chaos;
mod expressions;
mod laws;
mod one_shot;
mod outage;
mod record;
mod rerun;
mod resident;
mod stopping;

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use election_core::clock::TokioClock;
use election_core::memory::Service;
use election_core::recipe::Mutex;
use election_core::{Candidate, Coordinator, ElectorExt, ErrorKind, LeaderStatus, Loss, Result, memory};
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::*;
use crate::schedule::Job;
use crate::test_log::{self, assert_logged};

const ELECTION: &str = "job";

/// The simulated time at which every test begins.
const START: &str = "2027-01-04T00:00:00Z";

const MINUTELY: &str = "* * * * *";

const TTL: Duration = Duration::from_secs(3);

type Done = Result<(), &'static str>;

fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn tick(text: &str) -> Tick {
    text.parse().unwrap()
}

/// Returns the tick `seconds` after [`START`].
fn at(seconds: u64) -> Tick {
    tick(START).plus(seconds)
}

fn candidate() -> Candidate {
    Candidate::new("host").unwrap()
}

async fn succeed(_: Run) -> Done {
    Ok(())
}

async fn take_20s(_: Run) -> Done {
    sleep(secs(20)).await;
    Ok(())
}

async fn check_for_20s(run: Run) -> Done {
    for _ in (0..20).take_while(|_| run.check().is_ok()) {
        sleep(secs(1)).await;
    }
    Ok(())
}

/// One call of the work.
#[derive(Debug, Clone, Copy)]
struct Start {
    /// The tick, in seconds after [`START`].
    tick: u64,
    attempt: u32,
    /// The start time in seconds after [`START`], unaffected by the host's clock skew.
    time: u64,
}

struct World {
    service: Service,
    began: tokio::time::Instant,
    starts: Arc<Mutex<Vec<Start>>>,
}

/// A simulated process.
struct Host<T = ()> {
    coordinator: Coordinator,
    clock: WallClock,
    shutdown: oneshot::Sender<()>,
    task: JoinHandle<Result<T>>,
    /// `None` unless the host runs the job as a worker.
    status: Option<LeaderStatus>,
}

impl World {
    fn new() -> Self {
        test_log::start();
        let service = Service::builder().ttl(TTL).clock(TokioClock::new()).build().unwrap();
        Self { service, began: tokio::time::Instant::now(), starts: Arc::default() }
    }

    /// Returns a new clock that shows the true simulated time, without skew.
    fn clock(&self) -> WallClock {
        WallClock::starting_at(at(0).time() + self.began.elapsed())
    }

    fn job(&self, schedule: &str) -> Job {
        Job::new(&self.service.connect(), ELECTION, schedule.parse().unwrap()).unwrap().clock(self.clock())
    }

    /// Waits until half a second past `seconds`, so that everything due at `seconds` has happened.
    async fn until(&self, seconds: u64) {
        tokio::time::sleep_until(self.began + secs(seconds) + Duration::from_millis(500)).await;
    }

    fn recorded<W, F>(&self, work: W) -> impl Fn(Run) -> BoxFuture<'static, Done> + Send + use<W, F>
    where
        W: Fn(Run) -> F + Send + 'static,
        F: Future<Output = Done> + Send + 'static,
    {
        let starts = self.starts.clone();
        let began = self.began;
        move |run| {
            let tick = run.tick().seconds_since(at(0));
            starts.lock().push(Start { tick, attempt: run.attempt(), time: began.elapsed().as_secs() });
            work(run).boxed()
        }
    }

    fn start<F>(&self, job: Job, work: impl Fn(Run) -> F + Send + 'static) -> Host
    where
        F: Future<Output = Done> + Send + 'static,
    {
        let work = self.recorded(work);
        let mut status = None;
        let host = self.spawn(job, |job, told| {
            let worker = job.candidate(candidate()).stop_on(told).spawn(work).unwrap();
            status = Some(worker.status());
            worker.join()
        });
        Host { status, ..host }
    }

    fn start_once<F>(&self, job: Job, work: impl Fn(Run) -> F + Send + 'static) -> Host<Once>
    where
        F: Future<Output = Done> + Send + 'static,
    {
        let work = self.recorded(work);
        self.spawn(job, async move |job, told| job.candidate(candidate()).stop_on(told).run_once(work).await)
    }

    /// Runs `main` as a simulated host. The job gets a new coordinator, so that clones of one job can run on
    /// several hosts.
    fn spawn<T: Send + 'static, F: Future<Output = Result<T>> + Send + 'static>(
        &self,
        job: Job,
        main: impl FnOnce(Job, oneshot::Receiver<()>) -> F,
    ) -> Host<T> {
        let coordinator = self.service.connect();
        let (shutdown, told) = oneshot::channel();
        let clock = job.clock.clone();
        let task = tokio::spawn(main(
            Job {
                coordinator: coordinator.clone(),
                worker: coordinator.worker(job.election.as_str()),
                ..job
            },
            told,
        ));
        Host { coordinator, clock, shutdown, task, status: None }
    }

    fn ticks(&self) -> Vec<u64> {
        self.starts.lock().iter().map(|start| start.tick).collect()
    }

    fn times(&self) -> Vec<u64> {
        self.starts.lock().iter().map(|start| start.time).collect()
    }

    async fn checkpoint(&self) -> election_core::Checkpoint {
        self.service.connect().checkpoint(ELECTION).await.unwrap()
    }

    async fn state(&self) -> State {
        State::read(&self.checkpoint().await).unwrap().unwrap()
    }

    async fn gaps(&self) -> Vec<(u64, u64, Reason)> {
        let seconds = |tick: Tick| tick.seconds_since(at(0));
        self.state()
            .await
            .gaps
            .iter()
            .map(|gap| (seconds(gap.first), seconds(gap.last), gap.reason))
            .collect()
    }

    /// Returns the last tick, its outcome and its number of attempts.
    async fn last(&self) -> (Tick, Outcome, u32) {
        let last = self.state().await.last.unwrap();
        (last.tick, last.outcome, last.attempts)
    }
}

impl<T> Host<T> {
    fn status(&self) -> LeaderStatus {
        self.status.clone().expect("the host has a worker")
    }

    fn crash(self) {
        memory::crash(&self.coordinator);
        self.task.abort();
    }

    async fn stop(self) -> T {
        self.try_stop().await.unwrap()
    }

    async fn try_stop(self) -> Result<T> {
        self.shutdown.send(()).ok();
        self.task.await.unwrap()
    }

    async fn fails(self, kind: ErrorKind, words: &str) {
        let Err(error) = self.exit().await else { panic!("it has succeeded, instead of saying {words:?}") };
        assert!(error.kind() == kind && error.to_string().contains(words), "no {words:?} in {error}");
    }

    async fn exit(self) -> Result<T> {
        tokio::time::timeout(secs(3600), self.task).await.expect("it has not returned").unwrap()
    }
}
