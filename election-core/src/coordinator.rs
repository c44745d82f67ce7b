//! [`Coordinator`]: a process's connection to the coordination service.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::{self, BoxStream};

use crate::backend::driver::Driver;
use crate::backend::shared::Shared;
use crate::backend::{Backend, BackendConfig};
use crate::candidate::ElectionName;
use crate::checkpoint::Checkpoint;
use crate::clock::Clock;
use crate::elector::{CandidateStatus, Elector};
use crate::error::{ErrorExt, Operation, Result};
use crate::leadership::LeadershipHandle;
use crate::leadership::leader::Leader;
use crate::session::timing::Timing;
use crate::worker::builder::WorkerBuilder;
use crate::worker::failure::BoxError;
use crate::worker::handle::Worker;

/// The connection and session shared by the electors of one process.
///
/// One session carries any number of elections and candidacies. The cost of a renewal does not depend on their number,
/// except on etcd, where each renewal rewrites every record. When the session expires, a new one is opened for later
/// campaigns.
///
/// Sessions are renewed on a [dedicated thread](crate::backend::runtime), so work that blocks the application's runtime
/// does not cost the leadership unless a [watchdog](crate::LeadershipHandle::restart_watchdog) fires. The simulated
/// processes of a [`memory::Service`](crate::memory::Service), and clients that the application created itself, run
/// on the application's runtime.
///
/// Clones share the connection and the session. The coordinator closes on [`close`](Self::close), or when all clones and
/// everything created from them (workers, electors, leaderships, observations) have been dropped.
///
/// To add a service, implement a [`backend`](crate::backend). In tests, use the [`memory`](crate::memory) backend in place of
/// a mock.
#[derive(Clone)]
pub struct Coordinator {
    pub(crate) driver: Arc<dyn Driver>,
}

impl Coordinator {
    /// Connects to the service that a backend's `Config` describes. To connect by URL, use `election::connect`.
    ///
    /// An unreachable service is not an error, because it may start after this process. After the
    /// [`timeout`](crate::SessionOptions::timeout), this logs the reason, returns the coordinator and keeps trying. Until it
    /// connects, campaigns fail with a retryable error, and observers see
    /// [`Disconnected`](crate::LeaderEvent::Disconnected).
    ///
    /// # Errors
    /// Only errors that are not retryable: [`InvalidConfig`](crate::ErrorKind::InvalidConfig) if a setting or a file cannot be
    /// used, or the servers are not one cluster; [`PermissionDenied`](crate::ErrorKind::PermissionDenied) if the service
    /// rejects the credentials.
    ///
    /// # Cancel safety
    /// Dropping the future stops what was started. A session that was being opened expires with its TTL.
    pub async fn connect<C: BackendConfig>(config: C) -> Result<Self> {
        Ok(Self { driver: Shared::<C::Backend>::connect(config).await? })
    }

    /// Starts a coordinator on the current runtime.
    pub(crate) fn start(backend: impl Backend, clock: Arc<dyn Clock>) -> Self {
        Self { driver: Shared::start(backend, clock) }
    }

    /// Starts a [`Worker`] that runs `work` each time this process is elected in the election `name`.
    ///
    /// The work should return when [`check`](LeadershipHandle::check) fails. If the leadership is lost, the work is dropped. If
    /// it returns, fails or panics, the worker resigns and campaigns again.
    ///
    /// This is short for `self.worker(name).spawn(work)`. [`WorkerBuilder::spawn`] has the details.
    ///
    /// # Errors
    /// [`InvalidConfig`](crate::ErrorKind::InvalidConfig) if the name is [invalid](ElectionName), or outside a tokio runtime;
    /// [`Closed`](crate::ErrorKind::Closed) after [`close`](Self::close). [`Worker::shutdown`] returns later errors.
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
        WorkerBuilder::try_new(self.elector(name))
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

    /// Lists the candidates of the election `name` in queue order: the first one leads, the others wait.
    ///
    /// The list reflects every change to the queue that completed before the call. It includes candidates of other
    /// clients (`etcdctl elect`, Curator's `LeaderLatch`). This reads all records; to track only the leader, use
    /// [`observe`](Elector::observe). To learn whether the leader is alive, use [`live_candidates`](Self::live_candidates).
    ///
    /// # Errors
    /// [`Unavailable`](crate::ErrorKind::Unavailable) or [`Timeout`](crate::ErrorKind::Timeout) if the service cannot be reached
    /// within a bounded time; `InvalidConfig` if the name is invalid; `PermissionDenied`; `Closed`.
    ///
    /// # Cancel safety
    /// Cancel safe: it only reads.
    pub async fn candidates(&self, name: &str) -> Result<Vec<CandidateStatus>> {
        self.driver.clone().candidates(self.name(name)?).await
    }

    /// Like [`candidates`](Self::candidates), but never lists a leader that has been dead for longer than its TTL.
    ///
    /// The two differ only on PostgreSQL, Kubernetes and the stores (Redis, S3 or your own). These services do not
    /// expire sessions, so a process that has just started cannot tell a live leader from one that died long ago. This
    /// method therefore waits until it sees the leader renew its session, which it does every third of its TTL, or until
    /// a whole TTL has passed without a renewal.
    ///
    /// A running [observer](Elector::observe) detects it if the leader dies later. `candidates` on the same coordinator
    /// then stops listing that leader too.
    ///
    /// # Errors
    /// As [`candidates`](Self::candidates).
    ///
    /// # Cancel safety
    /// Cancel safe.
    pub async fn live_candidates(&self, name: &str) -> Result<Vec<CandidateStatus>> {
        self.driver.clone().live_candidates(self.name(name)?).await
    }

    /// Returns a stream of the election's queue, as [`candidates`](Self::candidates) lists it: the current one, and then a
    /// new one after each change. Intermediate states may be skipped, but the latest one never is.
    ///
    /// While the service is unreachable, the stream yields retryable errors and stays open. Any other error ends it.
    /// Each change costs a read of all records; to track only the leader, use [`observe`](Elector::observe).
    ///
    /// # Cancel safety
    /// Dropping the stream ends the observation.
    #[must_use]
    pub fn observe_candidates(&self, name: &str) -> BoxStream<'static, Result<Vec<CandidateStatus>>> {
        match self.name(name) {
            Ok(election) => self.driver.clone().observe_candidates(election),
            Err(error) => stream::iter([Err(error)]).boxed(),
        }
    }

    /// Returns the names of all elections that have a leader or a checkpoint, in order.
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

    /// Returns the leaders of all elections whose names begin with `prefix`. As with [`candidates`](Self::candidates), a
    /// leader [may be dead](Self::live_candidates) where the service does not expire sessions.
    ///
    /// # Errors
    /// As [`candidates`](Self::candidates).
    ///
    /// # Cancel safety
    /// Cancel safe: it only reads.
    pub async fn leaders(&self, prefix: &str) -> Result<BTreeMap<ElectionName, Leader>> {
        // No name begins with an invalid one, and backends need not escape it.
        if !prefix.is_empty() {
            self.name(prefix)?;
        }
        self.driver.clone().leaders(prefix.to_owned()).await
    }

    /// Reads the [`Checkpoint`] of the election `name`. It reflects every save that completed before the call.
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
    /// [`Refused`](crate::ErrorKind::Refused) if the election has candidates, or if a leader saved the checkpoint during
    /// this call; and those of [`candidates`](Self::candidates).
    ///
    /// # Cancel safety
    /// If the future is dropped, the checkpoint may or may not be removed. One that is saved later is not removed.
    pub async fn remove_checkpoint(&self, name: &str) -> Result<()> {
        self.driver
            .clone()
            .remove_checkpoint(self.name(name)?)
            .await
            .map_err(|error| error.with_election(name))
    }

    /// Moves the leadership of the election `name` to another candidate, and returns the new leader.
    ///
    /// `to` is the id of a waiting candidate, or `None` for the next one in the queue. The candidates ahead of it move
    /// to the back, and then the leader [steps down](crate::LeadershipHandle::step_down_requested). The new leader is
    /// elected only after the old one has resigned, so there are never two leaders. `timeout` must be long enough for
    /// the old leader's work to stop.
    ///
    /// The target itself asks the others to make way, so a transfer to a dead candidate changes nothing. An election
    /// has one transfer at a time, during which priorities are suspended.
    ///
    /// Before this returns, the new leader's process confirms that its campaign has returned and its leadership is
    /// valid. It does so even if `to` was already the leader. A leader that does not
    /// [take part in transfers](CandidateStatus::yields) cannot confirm that. It is returned with a warning in the log,
    /// and may have been dead for up to its TTL.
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
    /// If a candidate prevented the transfer, the message names it. After an error the old leader keeps leading, unless
    /// it has already begun to step down. In that case it still resigns, and priorities apply again.
    ///
    /// - [`Refused`](crate::ErrorKind::Refused) if:
    ///   - the election has no leader, or there is no candidate to transfer to;
    ///   - `to` is unknown or ambiguous, or leaves the queue and does not rejoin within a third of the TTL;
    ///   - `to`, the leader or a candidate between them does not [take part in transfers](CandidateStatus::yields);
    ///   - another candidate would preempt the new leader;
    ///   - another transfer is in progress;
    ///   - the new leader dies, hangs or resigns before it has confirmed that it leads;
    ///   - the leadership belongs to a recipe that moves it by itself.
    /// - [`Timeout`](crate::ErrorKind::Timeout) if the transfer is not complete within `timeout`.
    /// - Those of [`campaign`](Elector::campaign). A transfer needs the same permissions as a campaign.
    ///
    /// # Cancel safety
    /// Dropping the future ends the transfer, as the timeout does.
    pub async fn transfer(&self, name: &str, to: Option<&str>, timeout: Duration) -> Result<Leader> {
        let transferred = self.driver.clone().transfer(self.name(name)?, to, timeout).await;
        transferred.map_err(|error| error.within(self.backend_name(), Operation::Transfer, name))
    }

    /// Checks for a problem of the service that will stop elections later, and describes it for an operator. `name` is any
    /// election that this process may read.
    ///
    /// Only the etcd backend has such a check: whether the cluster compacts its history. It may measure the write rate
    /// for one TTL, at most 20 s. A process that campaigns logs the same warning without calling this method.
    ///
    /// # Errors
    /// As [`candidates`](Self::candidates).
    ///
    /// # Cancel safety
    /// Cancel safe: it only reads.
    pub async fn service_warning(&self, name: &str) -> Result<Option<String>> {
        self.driver.clone().service_warning(self.name(name)?).await
    }

    /// Stops this coordinator's workers, ends its leaderships, and removes its records and its session from the service. Call
    /// this before the process exits. It closes all clones.
    ///
    /// Workers that still run are told to stop, as by [`Worker::shutdown`]. Nothing is released until their work has returned
    /// and its [guards](crate::LeadershipGuard) are dropped, so the work itself must not await this method.
    ///
    /// A leadership from [`campaign`](Elector::campaign) or [`lead`](crate::ElectorExt::lead) then ends immediately. Its
    /// holder may be in the middle of an action, so the removal waits for the [margin](crate::Timing::margin). Resign first
    /// to hand over at once.
    ///
    /// If this process is a member of a Raft or Paxos group, it then keeps running for up to 20 s while other members
    /// need its vote to finish their own shutdown. A member's shutdown begins when one of its workers is told to
    /// stop, or else when it calls `close`.
    ///
    /// Later workers and campaigns fail with [`Closed`](crate::ErrorKind::Closed), and observations end with that error. `close` may be
    /// called more than once.
    ///
    /// # Errors
    /// - [`Refused`](crate::ErrorKind::Refused) if a worker has not stopped within five minutes, or has already failed because its
    ///   [work does not stop](Worker#work-that-does-not-stop). The coordinator stays open, and the process keeps that
    ///   leadership until it exits.
    /// - Any other error means that the service did not confirm the removal. The records then expire with the session.
    ///
    /// # Cancel safety
    /// Once the future has been polled, dropping it loses only the confirmation: the session is closed in the
    /// background.
    pub async fn close(&self) -> Result<()> {
        self.driver.clone().close().await
    }

    /// Returns the id of the current session, as the service's own tools show it, or `None` while there is no session.
    #[must_use]
    pub fn session_id(&self) -> Option<String> {
        Some(self.driver.session()?.0)
    }

    /// Returns the timing of the current session, with the TTL that the service granted, or `None` while there is no session.
    #[must_use]
    pub fn timing(&self) -> Option<Timing> {
        Some(self.driver.session()?.1)
    }

    /// Returns the backend if it is a `B`, for the methods that only that backend has. For example,
    /// `coordinator.backend::<election::raft::Raft>()` tells whether this process's member is ready.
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
