//! [`ShardGroup::spawn`]: runs the shards' work on the application's runtime, and maintains the process's
//! membership on the library's runtime.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use election_core::recipe::{
    CandidateExt, ErrorExt, Failure, LeadershipExt, Mutex, Profile, WorkerContext, profile, random,
    should_log,
};
use election_core::{
    Backoff, BoxError, Candidate, Error, ErrorKind, LeadershipHandle, MAX_NAME_BYTES, Result, StepDown,
    StopReason, Worker,
};
use futures::FutureExt;
use futures::future::FusedFuture;
use metrics::gauge;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::group::ShardGroup;
use super::member::{Assignment, Member};

/// The maximum length of a candidate id, which leaves room for the member's random suffix.
const MAX_ID_BYTES: usize = MAX_NAME_BYTES - ".01234567".len();

/// A probe that the watchdog sends to the application's runtime. The runtime responds by dropping the sender.
type Ping = oneshot::Sender<()>;

/// The latest leadership of each shard whose work this process has started.
type Started = Arc<Mutex<BTreeMap<u32, LeadershipHandle>>>;

impl ShardGroup {
    /// Starts a [`Worker`] that joins the group, and runs `work` in a separate task for each shard that this process owns.
    ///
    /// The work receives the shard's number and its leadership, and must meet the same requirements as for
    /// [`WorkerBuilder::spawn`](election_core::WorkerBuilder::spawn). When the shard has to move,
    /// [`check`](LeadershipHandle::check) fails, and the next owner starts once the work has returned.
    ///
    /// If the work returns, fails or panics at any other time, or its [watchdog](LeadershipHandle::restart_watchdog)
    /// fires, this process resigns the shard and takes it again, after a delay that grows to 30 s with repeated
    /// failures. If the work keeps failing, the process
    /// [gives the shard up](crate::shards#work-that-fails) to another member.
    ///
    /// Observers of a shard see the value of its owner's [candidate](Self::candidate). The process stays out of the group while it is
    /// [unfit](Candidate::with_health). If it loses its session, it rejoins as a new member. A shard cannot be
    /// [transferred](election_core::Coordinator::transfer).
    ///
    /// # Shutdown
    /// Each shard's work is told to stop as soon as another member is waiting for that shard, or after a third of the
    /// TTL at the latest. A slow shard does not delay the others.
    ///
    /// # Errors
    /// [`InvalidConfig`](ErrorKind::InvalidConfig) if the candidate has a priority or uses preemption, if its
    /// id is longer than 119 bytes, if the watchdog timeout is zero, or if called outside a tokio runtime.
    ///
    /// [`Worker::shutdown`] returns later errors, after the process has stopped all its shards and left the
    /// group. These include `InvalidConfig` if the group has a different number of shards, which is detected
    /// before any work starts. If several failures occur during the shutdown, the first is returned.
    pub fn spawn<W, F, E>(&self, work: W) -> Result<Worker>
    where
        W: FnMut(u32, LeadershipHandle) -> F + Send + 'static,
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<BoxError> + 'static,
    {
        let mut work = Box::new(work);
        let work = move |shard, leadership| Box::pin(work(shard, leadership));
        WorkerContext::spawn(self.worker.clone(), |context| {
            self.validate(context.candidate())?;
            Ok(self.clone().run(context, work))
        })
    }

    pub(super) fn validate(&self, candidate: &Candidate) -> Result<()> {
        let id = candidate.id();
        let length = id.as_str().len();
        if length > MAX_ID_BYTES {
            return Err(Error::invalid_config(format!(
                "the candidate id has {length} bytes, the limit in a shard group is {MAX_ID_BYTES}: shorten {id:?}"
            )));
        }
        let (priority, preempts) = (candidate.priority(), candidate.preempt_after().is_some());
        if priority > 0 || preempts {
            return Err(Error::invalid_config(format!(
                "the candidate {id:?} has the priority {priority}{}, but shard groups support neither priorities nor \
                 preemption: remove these settings, and use `limit` to give a member fewer shards",
                if preempts { " and uses preemption" } else { "" }
            )));
        }
        if self.watchdog == Some(Duration::ZERO) {
            return Err(Error::invalid_config("the shard group's watchdog timeout must be above zero"));
        }
        Ok(())
    }

    pub(super) async fn run<W, F, E>(self, context: WorkerContext, work: W) -> Result<()>
    where
        W: FnMut(u32, LeadershipHandle) -> F + Send + 'static,
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<BoxError> + 'static,
    {
        let profile = profile(&self.coordinator)?;
        let (assign, mut assignments) = mpsc::unbounded_channel();
        let (ping, mut pings) = mpsc::unbounded_channel();
        let (stop, stopped) = oneshot::channel::<()>();
        let started = Started::default();
        let supervisor = Supervisor {
            started: started.clone(),
            group: Arc::new(self.clone()),
            candidate: context.candidate().clone(),
            watchdog: self.watchdog.unwrap_or(profile.ttl * 2),
            profile: profile.clone(),
            assign,
            ping,
        };
        gauge!("election_shards", "group" => self.name().to_owned()).set(self.shards());
        let mut supervised = pin!(profile.run(supervisor.run(stopped)));
        let mut shutdown = pin!(context.stop_requested().map(|()| drop(stop)).fuse());
        let work = Arc::new(Mutex::new(work));
        let mut failure = None;
        let mut tasks = JoinSet::new();
        let outcome = loop {
            tokio::select! {
                biased;
                () = &mut shutdown => {}
                outcome = &mut supervised => break outcome,
                // Respond from a spawned task, because `block_on` polls this future even if all worker
                // threads hang.
                Some(ping) = pings.recv() => drop(tasks.spawn(async move { drop::<Ping>(ping); None })),
                Some(assignment) = assignments.recv() => {
                    started.lock().insert(assignment.shard, assignment.leadership.handle());
                    tasks.spawn(work_on(assignment, context.clone(), work.clone()));
                }
                Some(ended) = tasks.join_next() => if shutdown.is_terminated() {
                    failure = failure.or(ended.ok().flatten());
                },
            }
        };
        while let Some(ended) = tasks.join_next().await {
            failure = failure.or(ended.ok().flatten());
        }
        outcome.and(failure.map_or(Ok(()), Err))
    }
}

/// Runs the work for one assigned shard. Returns the error, if any, that the worker should report if it is
/// shutting down.
async fn work_on<W, F, E>(
    assignment: Assignment,
    context: WorkerContext,
    work: Arc<Mutex<W>>,
) -> Option<Error>
where
    W: FnMut(u32, LeadershipHandle) -> F + Send,
    F: Future<Output = Result<(), E>> + Send,
    E: Into<BoxError>,
{
    let Assignment { shard, elector, leadership, start, succeeded } = assignment;
    if Instant::now() < start {
        tokio::select! {
            biased;
            _ = leadership.cancelled() => return None,
            () = sleep_until(start) => {}
        }
    }
    let work = move |leadership: LeadershipHandle| async move {
        let work = work.lock()(shard, leadership.clone());
        let failure = work.await.err().map(Failure::new);
        if failure.is_none() {
            let _ = succeeded.send(());
        }
        failure.filter(|failure| !(failure.is_stop() && leadership.check().is_err()))
    };
    context.work_and_resign(&*elector, leadership, work).await
}

/// Keeps the process in the group while the process is fit and the application's runtime is responsive.
struct Supervisor {
    group: Arc<ShardGroup>,
    candidate: Candidate,
    profile: Profile,
    watchdog: Duration,
    started: Started,
    assign: mpsc::UnboundedSender<Assignment>,
    ping: mpsc::UnboundedSender<Ping>,
}

impl Supervisor {
    async fn run(self, shutdown: oneshot::Receiver<()>) -> Result<()> {
        let group = self.group.name();
        let shutdown = shutdown.map(drop).shared();
        let mut backoff = Backoff::default();
        loop {
            tokio::select! {
                biased;
                () = shutdown.clone() => return Ok(()),
                () = self.ready() => {}
            }
            let mut member = self.member()?;
            let leave = async {
                tokio::select! {
                    () = shutdown.clone() => StopReason::Shutdown,
                    reason = self.candidate.unfit() => {
                        tracing::warn!(group, reason, "the health check reports this process as unfit: leaving the shard group");
                        StopReason::StepDown(StepDown::Unfit)
                    }
                }
            };
            let left = tokio::select! {
                biased;
                () = self.hung() => None,
                left = member.run(leave) => Some(left),
            };
            match left {
                Some(Ok(())) => backoff.reset(),
                Some(Err(error)) if error.is_retryable() || error.kind() == ErrorKind::NotLeader => {
                    if should_log(&error.reason()) {
                        tracing::warn!(group, %error, "could not join or stay in the shard group, rejoining");
                    }
                    let _ = timeout(backoff.next_delay(), shutdown.clone()).await;
                }
                Some(Err(error)) => return Err(error),
                None => {
                    member.stall(self.watchdog);
                    tracing::warn!(group, timeout = ?self.watchdog, "the application's runtime is unresponsive: leaving the shard group");
                }
            }
        }
    }

    /// Creates a member whose id has a random suffix. The suffix distinguishes the member from other
    /// processes with the same candidate id, and from the records of a lost session. It is part of the id
    /// because the candidate's value belongs to the application.
    fn member(&self) -> Result<Member> {
        let id = format!("{}.{:08x}", self.candidate.id(), random() as u32);
        let candidate = Candidate::new(id)?.with_value(self.candidate.value().clone())?.managed();
        Ok(Member::new(self.group.clone(), candidate, &self.profile, self.watchdog, self.assign.clone()))
    }

    async fn ready(&self) {
        self.answered().await;
        if let Some(health) = self.candidate.health()
            && let Some(reason) = health.unfit_reason()
        {
            tracing::warn!(
                group = self.group.name(),
                reason,
                "the health check reports this process as unfit: not joining the shard group until it recovers"
            );
            self.candidate.fit().await;
        }
    }

    /// Waits until the application's runtime has run a task.
    async fn answered(&self) {
        let (ping, answer) = oneshot::channel();
        drop(self.ping.send(ping));
        let _ = answer.await;
    }

    async fn hung(&self) {
        loop {
            let (mut answered, sent) = (pin!(self.answered()), Instant::now());
            while timeout(self.watchdog / 4, &mut answered).await.is_err() {
                if sent.elapsed() >= self.patience() {
                    return;
                }
            }
            sleep(self.watchdog / 4).await;
        }
    }

    /// Returns how long the runtime may hang. Work that sets a watchdog may block for that long, and so delay the
    /// other shards' work before it can set its own.
    fn patience(&self) -> Duration {
        let started = self.started.lock();
        let own = started.values().filter_map(LeadershipExt::own_watchdog);
        // A watchdog that is switched off must not hide a hang of the other shards.
        let own = own.filter(|timeout| *timeout < Duration::MAX);
        self.group.watchdog.unwrap_or_else(|| own.fold(self.watchdog, Duration::max))
    }
}
