//! [`Registry`]: the workers of a coordinator, which must stop before it closes.

use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::tracker::{CandidacyTracker, TrackedCandidacy, Withdrawals};
use crate::candidate::ElectionName;
use crate::error::{Error, ErrorKind, Operation, Result};
use crate::session::deadline::Loss;
use crate::session::shutdowns::{ShutdownNotice, Shutdowns};
use crate::util::log_throttle::warn_while_waiting;
use crate::util::mutex::Mutex;
use crate::util::runtime::Process;
use crate::util::weak_map::WeakMap;

/// How long work may take to stop before the worker fails. A failed worker makes the process exit in the
/// middle of its work, which is no better than being killed. This timeout is therefore longer than the time
/// after which systemd (90 s) and Kubernetes (30 s) kill a stopping process by default.
pub(crate) const STOP_TIMEOUT: Duration = Duration::from_secs(300);

/// The coordinator state that workers need.
pub(crate) struct Registry {
    /// The backend's runtime.
    pub(crate) runtime: Handle,
    /// The timeout of an operation.
    pub(crate) timeout: Duration,
    pub(crate) withdrawals: Withdrawals,
    /// The channel on which workers announce that they are shutting down, if the backend needs to know.
    shutdowns: Option<watch::Sender<Shutdowns>>,
    workers: Mutex<Workers>,
    /// One tracker for each election that has an elector, a worker, a candidacy or an observer.
    trackers: WeakMap<ElectionName, CandidacyTracker>,
    process: Process,
}

#[derive(Default)]
struct Workers {
    all: Vec<Weak<Registration>>,
    /// The number of `close` calls that have begun and were not refused. New workers are rejected unless it
    /// is 0.
    closes: usize,
}

impl Registry {
    pub(crate) fn new(
        runtime: Handle,
        timeout: Duration,
        shutdowns: Option<watch::Sender<Shutdowns>>,
    ) -> Self {
        Self {
            runtime,
            timeout,
            withdrawals: Withdrawals::default(),
            shutdowns,
            workers: Mutex::default(),
            trackers: WeakMap::default(),
            process: Process::current(),
        }
    }

    pub(crate) fn tracker(&self, election: &ElectionName) -> Arc<CandidacyTracker> {
        self.trackers.get_or_create(election, |_| true, CandidacyTracker::new)
    }

    /// Tracks a candidacy in `election` until the returned value is dropped.
    pub(crate) fn track(&self, election: &ElectionName) -> Arc<TrackedCandidacy> {
        Arc::new(self.tracker(election).track(&self.withdrawals))
    }

    pub(crate) fn shutdown_notice(&self) -> ShutdownNotice {
        ShutdownNotice::new(self.shutdowns.clone())
    }

    /// Registers a worker. The coordinator cannot close until the registration is dropped.
    ///
    /// Fails once the coordinator has begun to close, and in the child of a `fork`.
    pub(crate) fn register(&self, election: ElectionName) -> Result<Arc<Registration>> {
        if !self.process.is_current() {
            return Err(Loss::Forked.during(Operation::Connect));
        }
        let mut workers = self.workers.lock();
        if workers.closes > 0 {
            return Err(Error::new(ErrorKind::Closed, Operation::Campaign).with_election(&election));
        }
        let (progress, alive) = Default::default();
        let worker = Arc::new(Registration { election, progress, alive });
        // Forget ended workers only when the list is full, and then leave room for as many again.
        if workers.all.len() == workers.all.capacity() {
            workers.all.retain(|worker| worker.strong_count() > 0);
            let running = workers.all.len();
            workers.all.shrink_to(running * 2);
            workers.all.reserve(running);
        }
        workers.all.push(Arc::downgrade(&worker));
        Ok(worker)
    }

    /// Rejects new workers, and tells the existing workers to stop. Returns a future that waits until no
    /// worker can act as a leader, or `None` if there are no workers.
    pub(crate) fn close(self: &Arc<Self>) -> Option<impl Future<Output = Result<()>> + use<>> {
        let mut workers = self.workers.lock();
        workers.closes += 1;
        let stop = |worker: Arc<Registration>| {
            worker.progress.stop();
            (worker.election.clone(), worker.progress.clone(), worker.alive.subscribe())
        };
        let stopping: Vec<_> = workers.all.iter().filter_map(Weak::upgrade).map(stop).collect();
        if stopping.is_empty() {
            return None;
        }
        // Tell the backend that a shutdown has begun. A dropped worker does not send this notice itself,
        // although its guards may still delay the shutdown.
        let (registry, notice) = (self.clone(), self.shutdown_notice());
        notice.notify();
        Some(async move {
            let (_notice, deadline) = (notice, Instant::now() + STOP_TIMEOUT);
            for (election, progress, mut alive) in stopping {
                let stopped =
                    warn_while_waiting(&election, "closing: waiting for the worker to stop", alive.changed());
                tokio::select! {
                    biased;
                    stopped = timeout_at(deadline, stopped) => if stopped.is_ok() { continue },
                    _ = progress.timed_out() => {}
                }
                registry.workers.lock().closes -= 1;
                return Err(Error::new(ErrorKind::Refused, Operation::Close).with_election(&election).with_message(
                    "cannot close the coordinator, because a worker's work is still running or a leadership guard is still \
                     held: exit the process to release the leadership",
                ));
            }
            Ok(())
        })
    }
}

/// Represents a worker that may still act as a leader. Held by the worker's task, and kept alive for as long
/// as any guards outlive that task.
pub(crate) struct Registration {
    election: ElectionName,
    pub(crate) progress: Progress,
    /// The channel closes when the registration is dropped.
    alive: watch::Sender<()>,
}

/// A worker's lifecycle state: its phase, and whether its stop timeout has expired.
#[derive(Clone, Default)]
pub(crate) struct Progress(watch::Sender<State>);

/// The phases of a worker's lifecycle, in order.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    #[default]
    Running,
    /// The worker has stopped campaigning, and waits for its work to return.
    Stopping,
    /// The worker has shut down, has failed or was dropped.
    Ended,
}

#[derive(Default)]
struct State {
    phase: Phase,
    /// The number of this worker's leaderships that have neither been resigned nor exceeded their stop
    /// timeout.
    awaited: usize,
    /// The error of the first leadership that has passed its stop timeout.
    timeout_error: Option<Error>,
}

impl Progress {
    pub(crate) fn phase(&self) -> Phase {
        self.0.borrow().phase
    }

    pub(crate) fn advance(&self, phase: Phase) {
        self.0.send_modify(|state| state.phase = state.phase.max(phase));
    }

    /// Tells the worker to stop.
    pub(crate) fn stop(&self) {
        self.advance(Phase::Stopping);
    }

    /// Waits until the worker has reached `phase`.
    pub(crate) fn reached(&self, phase: Phase) -> impl Future<Output = ()> + use<> {
        let mut states = self.0.subscribe();
        async move { drop(states.wait_for(|state| state.phase >= phase).await) }
    }

    /// Counts one more active leadership, which delays [`timed_out`](Self::timed_out) until the returned
    /// guard is dropped.
    pub(crate) fn awaited(&self) -> Awaited<'_> {
        self.0.send_modify(|state| state.awaited += 1);
        Awaited(self)
    }

    /// Stops the worker, because a leadership has passed its stop timeout.
    pub(crate) fn time_out(&self, error: Error) {
        self.0.send_modify(|state| _ = state.timeout_error.get_or_insert(error));
        self.stop();
    }

    pub(crate) fn timeout_error(&self) -> Option<Error> {
        self.0.borrow().timeout_error.clone()
    }

    /// Waits until one leadership has exceeded its stop timeout, and every other leadership has either
    /// exceeded its stop timeout too or been resigned.
    pub(crate) async fn timed_out(&self) -> Error {
        let mut states = self.0.subscribe();
        loop {
            let error = Some(states.borrow_and_update())
                .filter(|state| state.awaited == 0)
                .and_then(|state| state.timeout_error.clone());
            match error {
                Some(error) => return error,
                None => drop(states.changed().await),
            }
        }
    }
}

/// A guard that counts a leadership whose resignation the worker's shutdown must wait for.
pub(crate) struct Awaited<'a>(pub(crate) &'a Progress);

impl Drop for Awaited<'_> {
    fn drop(&mut self) {
        self.0.0.send_modify(|state| state.awaited -= 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn ended_workers_are_forgotten_without_a_scan_for_each_new_one() -> Result<()> {
        let registry = Registry::new(Handle::current(), Duration::ZERO, None);
        let register = || registry.register(ElectionName::new("e")?);
        let _running = (0..1000).map(|_| register()).collect::<Result<Vec<_>>>()?;
        let listed = || registry.workers.lock().all.len();
        let mut scans = 0;
        for _ in 0..10_000 {
            let before = listed();
            drop(register()?);
            scans += usize::from(listed() <= before);
            assert!(listed() <= 4000);
        }
        assert!(scans <= 11, "{scans}");
        Ok(())
    }
}
