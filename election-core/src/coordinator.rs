//! [`Coordinator`]: a process's connection to the coordination service.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::{self, BoxStream};

use crate::backend::{Backend, BackendConfig};
use crate::candidate::ElectionName;
use crate::checkpoint::Checkpoint;
use crate::clock::Clock;
use crate::driver::Driver;
use crate::driver::shared::Shared;
use crate::elector::{CandidateStatus, Elector};
use crate::error::{ErrorExt, Operation, Result};
use crate::leadership::LeadershipHandle;
use crate::leadership::leader::Leader;
use crate::session::timing::Timing;
use crate::worker::builder::WorkerBuilder;
use crate::worker::context::Election;
use crate::worker::failure::BoxError;
use crate::worker::handle::Worker;

/// The connection and session shared by the electors of one process.
///
/// One session serves any number of elections and candidacies. The cost of renewing the session does not
/// depend on their number, except on etcd, where it takes two requests for each lease of about 128 candidacies. When the
/// session expires, the coordinator opens a new session for later campaigns.
///
/// Sessions are renewed on a [dedicated thread](crate::backend::runtime). Blocking the application's runtime
/// therefore does not end the leadership, unless a [watchdog](crate::LeadershipHandle::restart_watchdog)
/// fires. Two kinds of connection do depend on the application's runtime: the simulated processes of a
/// [`memory::Service`](crate::memory::Service), and clients that the application created itself.
///
/// Clones share the connection and the session. The coordinator closes on [`close`](Self::close), or when all clones and
/// everything created from them (workers, electors, leaderships, observations) have been dropped.
///
/// To support another coordination service, implement a [`backend`](crate::backend). In tests, use the
/// [`memory`](crate::memory) backend instead of a mock.
#[derive(Clone)]
pub struct Coordinator {
    pub(crate) driver: Arc<dyn Driver>,
}

impl Coordinator {
    /// Connects to the service that a backend's `Config` describes. To connect by URL, use `election::connect`.
    ///
    /// An unreachable service is not an error, because the service may start after this process. When the
    /// [`timeout`](crate::SessionOptions::timeout) expires, this method logs why it could not connect, and
    /// returns a coordinator that keeps trying in the background. Until the coordinator connects, campaigns
    /// fail with a retryable error, and observers see [`Disconnected`](crate::LeaderEvent::Disconnected).
    ///
    /// # Errors
    /// Only non-retryable errors are returned:
    ///
    /// - [`InvalidConfig`](crate::ErrorKind::InvalidConfig) if a setting or a file cannot be used, or if the
    ///   servers do not belong to the same cluster.
    /// - [`PermissionDenied`](crate::ErrorKind::PermissionDenied) if the service rejects the credentials.
    ///
    /// # Cancel safety
    /// Dropping the future cancels the connection attempt. If a session was being opened, it expires after
    /// its TTL.
    pub async fn connect<C: BackendConfig>(config: C) -> Result<Self> {
        Ok(Self { driver: Shared::<C::Backend>::connect(config).await? })
    }

    /// Starts a coordinator on the current runtime.
    pub(crate) fn start(backend: impl Backend, clock: Arc<dyn Clock>) -> Self {
        Self { driver: Shared::start(backend, clock) }
    }

    /// Starts a [`Worker`] that runs `work` each time this process is elected in the election `name`.
    ///
    /// The work should return when [`check`](LeadershipHandle::check) fails. If the leadership is lost, the
    /// worker drops the work's future. If the work returns, fails or panics, the worker resigns and campaigns
    /// again.
    ///
    /// This is shorthand for `self.worker(name).spawn(work)`. See [`WorkerBuilder::spawn`] for details.
    ///
    /// # Errors
    /// - [`InvalidConfig`](crate::ErrorKind::InvalidConfig) if the name is [invalid](ElectionName), or if
    ///   called outside a tokio runtime.
    /// - [`Closed`](crate::ErrorKind::Closed) if called after [`close`](Self::close).
    ///
    /// Errors that occur after the worker has started are returned by [`Worker::shutdown`].
    pub fn spawn<W, F, E>(&self, name: &str, work: W) -> Result<Worker>
    where
        W: FnMut(LeadershipHandle) -> F + Send + 'static,
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<BoxError> + 'static,
    {
        self.worker(name).spawn(work)
    }

    /// Returns a builder for a [`Worker`] in the election `name`. An invalid name is reported when the worker starts.
    pub fn worker(&self, name: &str) -> WorkerBuilder {
        let registry = self.driver.registry();
        WorkerBuilder::new(self.elector(name).map(|elector| Election { elector, registry }))
    }

    /// Returns the name of the backend, such as `postgres`, `raft` or `memory`.
    #[must_use]
    pub fn backend_name(&self) -> &'static str {
        self.driver.backend_name()
    }

    /// Returns an elector for the election `name`. This sends no request.
    ///
    /// # Errors
    /// [`InvalidConfig`](crate::ErrorKind::InvalidConfig) if the name is invalid (see [`ElectionName`]).
    pub fn elector(&self, name: &str) -> Result<Arc<dyn Elector>> {
        Ok(self.driver.clone().elector(self.name(name)?))
    }

    /// Lists the candidates of the election `name` in queue order. The first candidate is the leader.
    ///
    /// The list reflects every change to the queue that completed before the call. It includes candidates of
    /// third-party clients, such as `etcdctl elect` and Curator's `LeaderLatch`.
    ///
    /// This method reads the records of all candidates. To track only the leader, use
    /// [`observe`](Elector::observe). To learn whether the leader is alive, use
    /// [`live_candidates`](Self::live_candidates).
    ///
    /// # Errors
    /// - [`Unavailable`](crate::ErrorKind::Unavailable) or [`Timeout`](crate::ErrorKind::Timeout) if the
    ///   service cannot be reached within a bounded time.
    /// - `InvalidConfig` if the name is invalid.
    /// - `PermissionDenied` if the service denies access, unless the election
    ///   [has worked before](crate::ErrorKind#which-errors-end-a-worker).
    /// - `Closed` if the coordinator is closed.
    ///
    /// # Cancel safety
    /// Cancel safe: it only reads.
    pub async fn candidates(&self, name: &str) -> Result<Vec<CandidateStatus>> {
        self.driver.clone().candidates(self.name(name)?).await
    }

    /// Like [`candidates`](Self::candidates), but never lists a leader that has been dead for longer than its TTL.
    ///
    /// The two methods differ mainly on PostgreSQL, Kubernetes and the store backends (Redis, S3 or a custom
    /// store). These services do not expire sessions, so a process that has just started cannot tell a live
    /// leader from a leader that died long ago. This method therefore waits until it sees the leader renew
    /// its session, or until a whole TTL has passed without a renewal. A leader renews three times per TTL.
    ///
    /// On ZooKeeper, this method waits in the same way, but only if the leader's last renewal is overdue by this
    /// host's wall clock. A process that may not delete the leader's record lists it until the servers expire it. On etcd,
    /// a dead leader is listed until its lease ends, even if the TTL is below the server's minimum.
    ///
    /// If the leader dies later, a running [observer](Elector::observe) detects that. `candidates` on the
    /// observer's coordinator then stops listing the dead leader too.
    ///
    /// # Errors
    /// As [`candidates`](Self::candidates).
    ///
    /// # Cancel safety
    /// Cancel safe.
    pub async fn live_candidates(&self, name: &str) -> Result<Vec<CandidateStatus>> {
        self.driver.clone().live_candidates(self.name(name)?).await
    }

    /// Returns a stream of snapshots of the election's queue, in the format of
    /// [`candidates`](Self::candidates).
    ///
    /// The stream yields the current queue first, and a new snapshot after each change. It may skip
    /// intermediate states, but never the latest state.
    ///
    /// While the service is unreachable, the stream yields retryable errors and stays open. Any other error
    /// ends the stream. Each change causes a read of all candidates' records, which the coordinator's streams of that
    /// election share. To track only the leader, use [`observe`](Elector::observe).
    ///
    /// # Cancel safety
    /// Dropping the stream ends the observation.
    pub fn observe_candidates(&self, name: &str) -> BoxStream<'static, Result<Vec<CandidateStatus>>> {
        match self.name(name) {
            Ok(election) => self.driver.clone().observe_candidates(election),
            Err(error) => stream::iter([Err(error)]).boxed(),
        }
    }

    /// Returns the sorted names of all elections that have a leader or a checkpoint.
    ///
    /// # Errors
    /// As [`candidates`](Self::candidates).
    ///
    /// # Cancel safety
    /// Cancel safe: it only reads.
    pub async fn elections(&self) -> Result<Vec<ElectionName>> {
        let mut names = BTreeSet::from_iter(self.driver.clone().checkpoints().await?);
        names.extend(self.leaders("").await?.into_keys());
        Ok(names.into_iter().collect())
    }

    /// Returns the leaders of all elections whose names begin with `prefix`.
    ///
    /// As with [`candidates`](Self::candidates), a listed leader [may be dead](Self::live_candidates) if the
    /// service does not expire sessions.
    ///
    /// # Errors
    /// As [`candidates`](Self::candidates).
    ///
    /// # Cancel safety
    /// Cancel safe: it only reads.
    pub async fn leaders(&self, prefix: &str) -> Result<BTreeMap<ElectionName, Leader>> {
        // An invalid prefix cannot match any name. Rejecting it here means that backends need not escape it.
        if !prefix.is_empty() {
            self.name(prefix)?;
        }
        self.driver.clone().leaders(prefix.to_owned()).await
    }

    /// Reads the [`Checkpoint`] of the election `name`. The result reflects every save that completed before
    /// the call.
    ///
    /// # Errors
    /// As [`candidates`](Self::candidates).
    ///
    /// # Cancel safety
    /// Cancel safe: it only reads.
    pub async fn checkpoint(&self, name: &str) -> Result<Checkpoint> {
        self.driver.clone().checkpoint(self.name(name)?).await.map_err(|error| error.with_election(name))
    }

    /// Removes the checkpoint, if any, of an election that is no longer used. Checkpoints never expire.
    ///
    /// # Errors
    /// [`Refused`](crate::ErrorKind::Refused) if the election has candidates, or if a leader saved the
    /// checkpoint during this call. The errors of [`candidates`](Self::candidates) also apply.
    ///
    /// # Cancel safety
    /// If the future is dropped, the checkpoint may or may not be removed. A checkpoint that is saved later
    /// is not removed.
    pub async fn remove_checkpoint(&self, name: &str) -> Result<()> {
        self.driver
            .clone()
            .remove_checkpoint(self.name(name)?)
            .await
            .map_err(|error| error.with_election(name))
    }

    /// Moves the leadership of the election `name` to another candidate, and returns the new leader.
    ///
    /// `to` is the id of the target, a waiting candidate. Pass `None` to choose the next candidate in the
    /// queue. The candidates that precede the target move to the back of the queue, and then the leader
    /// [steps down](crate::LeadershipHandle::step_down_requested). The target is elected only after the old
    /// leader has resigned, so there are never two leaders. `timeout` must be long enough for the old
    /// leader's work to stop.
    ///
    /// The target itself asks the other candidates to give up their places, so a transfer to a dead candidate
    /// changes nothing. An election allows one transfer at a time, and priorities are suspended during a
    /// transfer.
    ///
    /// Before this method returns, the new leader's process confirms that its campaign has returned and that
    /// its leadership is valid. This also happens if the target was already the leader. A leader that does
    /// not [take part in transfers](CandidateStatus::yields) cannot send this confirmation. The method then
    /// logs a warning and returns that leader, which may have been dead for up to one TTL.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # async fn drain(coordinator: &election_core::Coordinator) -> election_core::Result<()> {
    /// let leader = coordinator.transfer("billing", Some("worker-2"), Duration::from_secs(60)).await?;
    /// println!("{} leads", leader.id);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// If a candidate prevented the transfer, the error message names that candidate. After an error, the old
    /// leader keeps leading unless it has already begun to step down. In that case it still resigns, and
    /// priorities apply again.
    ///
    /// - [`Refused`](crate::ErrorKind::Refused) if:
    ///   - the election has no leader, or there is no candidate to transfer to;
    ///   - `to` is unknown or ambiguous, or leaves the queue and does not rejoin within a third of the TTL;
    ///   - `to`, the leader or a candidate between them does not [take part in transfers](CandidateStatus::yields);
    ///   - another candidate would preempt the new leader;
    ///   - another transfer is in progress;
    ///   - the new leader dies, hangs or resigns before it has confirmed that it leads;
    ///   - the leadership is managed by a recipe, such as a shard group, which chooses the leader itself.
    /// - [`Timeout`](crate::ErrorKind::Timeout) if the transfer is not complete within `timeout`.
    /// - The errors of [`campaign`](Elector::campaign). A transfer needs the same permissions as a campaign.
    ///
    /// # Cancel safety
    /// Dropping the future has the same effect as a timeout: it ends the transfer.
    pub async fn transfer(&self, name: &str, to: Option<&str>, timeout: Duration) -> Result<Leader> {
        let transferred = self.driver.clone().transfer(self.name(name)?, to, timeout).await;
        transferred.map_err(|error| error.within(self.backend_name(), Operation::Transfer, name))
    }

    /// Checks the service for a problem that will eventually stop elections, and returns a description for an
    /// operator. `name` can be any election that this process is allowed to read.
    ///
    /// Only the etcd backend has such a check: it tests whether the cluster compacts its history. The check
    /// may measure the cluster's write rate, which takes one TTL but no more than 20 s. A process that
    /// campaigns logs the same warning without calling this method.
    ///
    /// # Errors
    /// As [`candidates`](Self::candidates).
    ///
    /// # Cancel safety
    /// Cancel safe: it only reads.
    pub async fn service_warning(&self, name: &str) -> Result<Option<String>> {
        self.driver.clone().service_warning(self.name(name)?).await
    }

    /// Stops this coordinator's workers, ends its leaderships, and removes its records and its session from
    /// the service. Call this method before the process exits. It closes all clones of the coordinator.
    ///
    /// First, running workers are told to stop, as by [`Worker::shutdown`]. Nothing is released until their
    /// work has returned and all [guards](crate::LeadershipGuard) are dropped, so the work itself must not
    /// await `close`. A [guard](LeadershipHandle::guard) under [`lead`](crate::ElectorExt::lead) is told to stop and
    /// awaited in the same way.
    ///
    /// Next, any leadership obtained from [`campaign`](Elector::campaign) or
    /// [`lead`](crate::ElectorExt::lead) ends immediately. Its holder may be in the middle of an action, so
    /// `close` waits for the [safety margin](crate::Timing::margin) and the [linger](crate::Timing::linger) before it
    /// removes the record. To hand over without this delay, resign first.
    ///
    /// Finally, if this process is a member of a Raft or Paxos group, the member keeps running for up to 20 s
    /// while other members need its vote to finish their own shutdown. A member counts as shutting down once
    /// its process tells a worker to stop, or calls `close`.
    ///
    /// Afterwards, new workers and campaigns fail with [`Closed`](crate::ErrorKind::Closed), and observations
    /// end with the same error. `close` may be called more than once.
    ///
    /// # Errors
    /// - [`Refused`](crate::ErrorKind::Refused) if a worker has not stopped within five minutes, or has already failed because its
    ///   [work does not stop](Worker#work-that-does-not-stop). The coordinator stays open, and the process keeps that
    ///   leadership until it exits.
    /// - Any other error means that the service did not confirm the removal. The records then expire with the session.
    ///
    /// # Cancel safety
    /// Once the future has been polled, dropping it does not cancel the close. The session is closed in the
    /// background, and only the confirmation is lost.
    pub async fn close(&self) -> Result<()> {
        self.driver.clone().close().await
    }

    /// Returns the id of the current session, as the service's own tools show it, or `None` while there is no session.
    /// On etcd, this is the first of the session's leases.
    #[must_use]
    pub fn session_id(&self) -> Option<String> {
        Some(self.driver.session()?.0)
    }

    /// Returns the timing of the current session, with the TTL that the service granted, or `None` while there is no session.
    #[must_use]
    pub fn timing(&self) -> Option<Timing> {
        Some(self.driver.session()?.1)
    }

    /// Returns the backend if its type is `B`, which gives access to backend-specific methods.
    ///
    /// For example, use `coordinator.backend::<election::raft::Raft>()` to ask whether this process's Raft
    /// member is ready.
    #[must_use]
    pub fn backend<B: Backend>(&self) -> Option<&B> {
        Some(&self.shared::<B>()?.backend)
    }

    pub(crate) fn shared<B: Backend>(&self) -> Option<&Shared<B>> {
        <dyn Any>::downcast_ref(&*self.driver)
    }

    pub(crate) fn name(&self, name: &str) -> Result<ElectionName> {
        ElectionName::new(name).map_err(|error| error.with_backend(self.backend_name()))
    }
}

impl fmt::Debug for Coordinator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Coordinator")
            .field("backend", &self.backend_name())
            .field("session", &self.session_id())
            .finish_non_exhaustive()
    }
}
