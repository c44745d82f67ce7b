//! How a coordinator starts a [`Worker`]: with the leader's work, or as a flag.

use std::future::{pending, ready};
use std::time::Duration;

use futures::FutureExt;
use tokio::time::timeout;

use super::handle::Worker;
use super::lead_until;
use crate::candidate::Candidate;
use crate::elector::Coordinator;
use crate::error::Result;
use crate::failure::BoxError;
use crate::leadership::LeadershipHandle;

/// The default time from the fall of a flag to the resignation.
const FLAG_PAUSE: Duration = Duration::from_secs(1);

/// The timeout of a flag's watchdog, in addition to its pause.
const FLAG_WATCHDOG: Duration = Duration::from_secs(30);

// Not in a trait, so that they need no import.
impl dyn Coordinator + '_ {
    /// Starts a [`Worker`] that runs `work` each time this process is elected in the election `name`.
    ///
    /// The work should return when [`check`](LeadershipHandle::check) fails. If the leadership is lost, it is dropped. If
    /// it returns, fails or panics, the worker resigns and campaigns again. [`lead_until`](crate::ElectorExt::lead_until)
    /// has the details: this runs that loop in a task of the current runtime, for the [default](Candidate::default) candidate.
    ///
    /// # Errors
    /// [`InvalidConfig`](crate::Kind::InvalidConfig) if the name is [invalid](crate::ElectionName), or outside a tokio
    /// runtime. [`Worker::shutdown`] returns later errors.
    pub fn spawn<W, F, E>(&self, name: &str, work: W) -> Result<Worker>
    where
        W: FnMut(LeadershipHandle) -> F + Send + 'static,
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<BoxError> + 'static,
    {
        self.spawn_with(name, Candidate::default(), work)
    }

    /// Like [`spawn`](#method.spawn), for a candidate with an id, a value, a priority or a health of its own.
    ///
    /// # Errors
    /// As [`spawn`](#method.spawn).
    pub fn spawn_with<W, F, E>(&self, name: &str, candidate: Candidate, work: W) -> Result<Worker>
    where
        W: FnMut(LeadershipHandle) -> F + Send + 'static,
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<BoxError> + 'static,
    {
        let elector = self.elector(name)?;
        Worker::spawn(
            self.clone_arc(),
            elector.election().clone(),
            candidate,
            |status, shutdown, candidate| {
                let (drain, pause) = (|_| ready(()), || ready(()));
                async move { lead_until(&*elector, Some(&status), shutdown, candidate, work, drain, pause).await }.boxed()
            },
        )
    }

    /// Starts a [`Worker`] without work, which only holds the leadership. Your own tasks ask it whether they lead.
    ///
    /// ```
    /// # tokio::runtime::Runtime::new().unwrap().block_on(async {
    /// # let coordinator = election_core::memory::Service::default().connect();
    /// # async fn send_report() {}
    /// let worker = coordinator.spawn_flag("billing")?;
    /// if worker.is_leader() {
    ///     println!("a short action");
    /// }
    /// if let Some(_guard) = worker.leadership() {
    ///     send_report().await; // a longer one: the next leader waits for it
    /// }
    /// worker.shutdown().await
    /// # }).unwrap();
    /// ```
    ///
    /// At a shutdown or a transfer, [`is_leader`](crate::WorkerStatus::is_leader) turns `false` first. The worker resigns
    /// after a pause of one second, in which an action that has just begun can finish. Only a
    /// [guard](crate::WorkerStatus::leadership) protects a longer action. A leadership that is lost has no pause.
    ///
    /// The worker sets a [watchdog](LeadershipHandle::restart_watchdog) of 30 s plus the pause, which gives up the leadership
    /// if the runtime hangs. It does not limit the wait for guards. To set such a limit, call `restart_watchdog` on a guard.
    /// All guards share that watchdog, so give the same timeout everywhere.
    ///
    /// # Errors
    /// As [`spawn`](#method.spawn).
    pub fn spawn_flag(&self, name: &str) -> Result<Worker> {
        self.spawn_flag_with(name, Candidate::default(), FLAG_PAUSE)
    }

    /// Like [`spawn_flag`](#method.spawn_flag), with this candidate and this pause. No process leads during the pause, so
    /// give zero if every action holds a guard.
    ///
    /// # Errors
    /// As [`spawn`](#method.spawn).
    pub fn spawn_flag_with(&self, name: &str, candidate: Candidate, pause: Duration) -> Result<Worker> {
        let status = self.elector(name)?.status();
        let runtime = self.profile()?.runtime;
        self.spawn_with(name, candidate, move |leadership| {
            // A guard on the library's runtime keeps the pause also if the worker or its runtime is dropped.
            if let Some(guard) = status.leadership() {
                runtime.spawn(async move {
                    guard.lost().await;
                    let _ = timeout(pause, guard.claim().lost()).await;
                });
            }
            leadership.restart_internal_watchdog(FLAG_WATCHDOG.saturating_add(pause));
            async move {
                let _ = leadership.idle(pending::<()>()).await;
                Ok::<(), BoxError>(())
            }
        })
    }
}
