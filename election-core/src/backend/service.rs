//! [`Backend`] and [`CandidateRecord`]: the interface between the coordinator and a coordination service.

use std::collections::{BTreeMap, HashMap};
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use tokio::runtime::Handle;
use tokio::sync::Notify;

use super::{LeaderFeed, Mailbox, RequestLimiter, Revoke, SessionService, Sessions};
use crate::candidate::{Candidate, ElectionName};
use crate::checkpoint::Checkpoint;
use crate::elector::CandidateStatus;
use crate::error::{Error, Operation, Result};
use crate::fencing::FencingToken;
use crate::leadership::LeadershipHandle;
use crate::leadership::leader::Leader;
use crate::session::options::SessionOptions;
use crate::util::runtime::try_runtime;

/// The interface through which a [`Coordinator`](crate::Coordinator) uses a coordination service.
///
/// All methods run on the backend's [`runtime`](Self::runtime), so they continue if the application's runtime
/// is blocked. Their errors need not name the backend, the operation or the election: the coordinator adds
/// these.
///
/// A backend gives each error the kind that it would have at startup, and marks the few that are
/// [final](super::ErrorExt::into_final). Once an election has worked, the coordinator
/// [makes all others retryable](crate::ErrorKind#which-errors-end-a-worker).
///
/// The library runs internal elections whose names begin with a dot, such as `.transfer.billing`. Treat them
/// like any other election. The names `.checkpoints`, `.mailboxes` and `.sessions` are reserved for the
/// backend.
pub trait Backend: SessionService + Sized {
    /// The backend's configuration type.
    type Config: Send + 'static;

    /// A candidate's record in the service.
    type Record: CandidateRecord;

    /// The number of leaderships that one session can comfortably keep renewed. By default, a recipe takes no
    /// more than this in one process.
    const MAX_LEADERSHIPS: u32 = 1000;

    /// The maximum size of a new value that a candidate sets while it waits in the queue, in bytes. Must be
    /// at least 256.
    const MAX_WAITING_VALUE_BYTES: usize = crate::MAX_VALUE_BYTES;

    /// Whether the backend polls the whole service, instead of keeping a watch for each election or mailbox.
    /// If so, the conformance tests require that an observer adds no watch.
    const POLLS: bool = false;

    /// Validates the settings and prepares the connections. It must not wait for the service.
    ///
    /// # Errors
    /// If the settings cannot be used.
    fn new(config: Self::Config) -> impl Future<Output = Result<Self>> + Send;

    /// Returns the session options from the backend's configuration.
    fn options(&self) -> &SessionOptions;

    /// Checks that the service accepts this process. By default, waits for the first session.
    ///
    /// # Errors
    /// A retryable error is only logged. Any other error makes [`connect`](crate::Coordinator::connect) fail.
    fn connected(&self, sessions: &Sessions<Self>) -> impl Future<Output = Result<()>> + Send {
        async { sessions.current(Operation::Connect).await.map(drop) }
    }

    /// Prepares the record for a campaign on `session`. This may wait, for example for a connection, but must
    /// not create anything in the service: the future can be dropped at any point, and no removal follows.
    ///
    /// # Errors
    /// If the candidate cannot join.
    fn record(
        self: &Arc<Self>,
        session: &Arc<Self::Session>,
        election: &ElectionName,
        candidate: &Candidate,
    ) -> impl Future<Output = Result<Self::Record>> + Send;

    /// Reads the queue of an election, linearizably and within a bounded time. If a candidate can receive
    /// requests to yield, its entry must include its [key and attributes](CandidateStatus::with_key).
    ///
    /// # Errors
    /// As [`Coordinator::candidates`](crate::Coordinator::candidates).
    fn list(
        &self,
        sessions: &Sessions<Self>,
        election: &ElectionName,
    ) -> impl Future<Output = Result<Vec<CandidateStatus>>> + Send;

    /// Reads the queues of many elections as [`list`](Self::list) does, but in few requests. The coordinator lists each
    /// election that is left out, so leave out any that is difficult or unreadable. The default leaves out all.
    ///
    /// If a listed leader may be dead, either name [its session](ListedQueue::leader_session), or wait as
    /// [`confirm_leader`](Self::confirm_leader) does.
    ///
    /// # Errors
    /// As [`list`](Self::list).
    fn read_queues(
        &self,
        _sessions: &Sessions<Self>,
        _elections: &[ElectionName],
    ) -> impl Future<Output = Result<HashMap<ElectionName, ListedQueue>>> + Send {
        async { Ok(HashMap::new()) }
    }

    /// Returns `true` once the election's leader has been seen alive, or `false` once there is no leader.
    /// After a leader has been found dead, later calls must not list or observe that leader.
    ///
    /// The default returns `true` immediately. This suits a service that expires sessions by itself, where
    /// the existence of a leader's record shows that the leader is alive.
    ///
    /// # Errors
    /// As [`list`](Self::list).
    fn confirm_leader(
        &self,
        sessions: &Sessions<Self>,
        election: &ElectionName,
    ) -> impl Future<Output = Result<bool>> + Send {
        let _ = (sessions, election);
        async { Ok(true) }
    }

    /// Watches an election for all its observers in the process. The future is dropped when the last observer
    /// is. An implementation must:
    ///
    /// - [publish](LeaderFeed::publish) each change that the service reports, in order;
    /// - respond to a [read request](LeaderFeed::read_requested) with a linearizable read, and
    ///   [publish its result](LeaderFeed::publish_read). A new observer needs this because the watch may lag, and not
    ///   yet show a leader that was elected before the observation began.
    ///
    /// Return `Ok` if the watch ends without an outage, for example because its session has ended. The
    /// coordinator then calls this method again.
    ///
    /// # Errors
    /// After a retryable error, observers see [`Disconnected`](crate::LeaderEvent::Disconnected), and the
    /// coordinator retries with backoff. Any other error ends the observers' streams, and so does an error
    /// that was passed to [`LeaderFeed::fail`].
    fn follow(
        &self,
        sessions: &Sessions<Self>,
        election: &ElectionName,
        feed: &mut LeaderFeed,
    ) -> impl Future<Output = Result<()>> + Send;

    /// Watches an election's queue. Calls `changed.notify_one()` once the watch is established, and then whenever the
    /// result of [`list`](Self::list) may have changed: a candidate has joined, left, died, been elected or changed its
    /// value. The coordinator then lists the queue. Renewals must not notify. The future can be dropped at any point.
    ///
    /// Return `Ok` if the watch ends without an outage, for example because its session has ended. The
    /// coordinator then calls this method again.
    ///
    /// # Errors
    /// Must fail within a bounded time if the service is unreachable. The coordinator retries a retryable
    /// error with backoff.
    fn watch_queue(
        &self,
        sessions: &Sessions<Self>,
        election: &ElectionName,
        changed: &Notify,
    ) -> impl Future<Output = Result<()>> + Send;

    /// Reads the leaders of all elections whose names begin with `prefix`, in as few requests as the service allows. Each
    /// entry is at least as recent as the call. Names that are not [valid](ElectionName::new) are left out.
    ///
    /// # Errors
    /// As [`list`](Self::list).
    fn leaders(
        &self,
        sessions: &Sessions<Self>,
        prefix: &str,
    ) -> impl Future<Output = Result<BTreeMap<ElectionName, Leader>>> + Send;

    /// Reads an election's checkpoint, linearizably and within a bounded time.
    ///
    /// # Errors
    /// As [`list`](Self::list).
    fn checkpoint(
        &self,
        sessions: &Sessions<Self>,
        election: &ElectionName,
    ) -> impl Future<Output = Result<Checkpoint>> + Send;

    /// Like [`read_queues`](Self::read_queues), for checkpoints.
    ///
    /// # Errors
    /// As [`list`](Self::list).
    fn read_checkpoints(
        &self,
        _sessions: &Sessions<Self>,
        _elections: &[ElectionName],
    ) -> impl Future<Output = Result<HashMap<ElectionName, Checkpoint>>> + Send {
        async { Ok(HashMap::new()) }
    }

    /// Returns the names of the elections that have a checkpoint, in any order.
    ///
    /// # Errors
    /// As [`list`](Self::list).
    fn checkpoints(
        &self,
        sessions: &Sessions<Self>,
    ) -> impl Future<Output = Result<Vec<ElectionName>>> + Send;

    /// Removes an election's checkpoint, if there is one, and returns `true`. If the election has candidates,
    /// changes nothing and returns `false`.
    ///
    /// The request may arrive late or twice, even after its sender has died. So the service must reject the
    /// request if the checkpoint has been saved since the request was first sent. This also applies if the
    /// new save has the same token as the previous save. Return `false` in that case too.
    ///
    /// # Errors
    /// As [`list`](Self::list).
    fn remove_checkpoint(
        &self,
        sessions: &Sessions<Self>,
        election: &ElectionName,
    ) -> impl Future<Output = Result<bool>> + Send;

    /// Sends a request to yield (to step down or requeue) to the [`mailbox`](CandidateRecord::mailbox) of the
    /// waiting or leading candidacy whose [`key`](CandidateRecord::key) is `to`. The request is opaque to the
    /// backend, and consists of at most [`MAX_REQUEST_BYTES`](super::MAX_REQUEST_BYTES) of printable ASCII.
    ///
    /// The sender repeats a request for as long as necessary, and the receiver validates it against the
    /// queue. So a request may be lost in an outage, arrive late or twice, or be replaced by a later request
    /// to the same candidacy. However:
    ///
    /// - Without faults, each request must be delivered promptly, even if it equals the previous one.
    /// - A request must never be delivered to another candidacy.
    /// - An idle mailbox must cause no traffic, unless the backend [polls](Self::POLLS).
    /// - A request must not outlive the sessions of sender and receiver, or the record.
    ///
    /// # Errors
    /// As [`list`](Self::list). A candidacy that is gone is not an error.
    fn send(
        &self,
        sessions: &Sessions<Self>,
        election: &ElectionName,
        to: &str,
        request: &str,
    ) -> impl Future<Output = Result<()>> + Send;

    /// Implements [`Coordinator::service_warning`](crate::Coordinator::service_warning). By default there is no warning.
    ///
    /// # Errors
    /// As [`list`](Self::list).
    fn service_warning(
        &self,
        _election: &ElectionName,
    ) -> impl Future<Output = Result<Option<String>>> + Send {
        async { Ok(None) }
    }

    /// Like [`new`](Self::new), for a supervisor that only ends the sessions of other processes.
    ///
    /// # Errors
    /// If the settings cannot be used.
    fn revoker(config: Self::Config) -> impl Future<Output = Result<impl Revoke>> + Send;

    /// Returns the runtime for the backend's requests. The default is the library's own runtime, and only
    /// simulations need to override it.
    ///
    /// # Errors
    /// If the runtime cannot be started.
    fn runtime() -> Result<Handle> {
        try_runtime()
    }
}

/// A backend's settings. Their type selects the backend in [`Coordinator::connect`](crate::Coordinator::connect).
pub trait BackendConfig: Send + Sized + 'static {
    /// The backend that these settings are for.
    type Backend: Backend<Config = Self>;
}

/// The requests that create, update and remove a candidate's record in the coordination service.
///
/// A candidate has won when the service has shown, at a single revision, that its record exists **and** is first in the
/// queue. The record is dropped after its removal, or when its session ends.
pub trait CandidateRecord: Send + Sync + 'static {
    /// The information about the queue that [`join`](Self::join) passes on to [`wait`](Self::wait).
    type Position: Send;

    /// Makes one attempt to create the record, and returns within a bounded time. The record must contain the
    /// candidate's id, value and [`attributes`](Candidate::attributes), and must indicate that the candidate
    /// can receive requests to yield.
    ///
    /// The future is **never cancelled** while the session lasts, and never runs at the same time as
    /// [`remove`](Self::remove). If the service answers that the session is gone, call
    /// [`end`](super::SessionState::end) on the session. The campaign then joins again on the next session.
    ///
    /// Return [`Break`](ControlFlow::Break) with the outcome, or [`Continue`](ControlFlow::Continue) if it is
    /// safe to try again. The coordinator retries with backoff, until the timeout has passed or the campaign
    /// is dropped.
    fn join(&self) -> impl Future<Output = ControlFlow<Result<Joined<Self::Position>>, Error>> + Send;

    /// Waits until the record is first in the queue, and returns the token. The future is dropped when the
    /// campaign is dropped or the session ends.
    ///
    /// # Errors
    /// [`SessionLost`](crate::ErrorKind::SessionLost) as soon as the record is known to be gone.
    fn wait(&self, position: Self::Position) -> impl Future<Output = Result<FencingToken>> + Send;

    /// Called with the leadership that the record has won. Call [`depose`](super::depose) on the leadership
    /// as soon as the record is gone, which may already be the case. Keep watching the record until the
    /// leadership has ended, even after its work has been told to stop: that is, for as long as `check`
    /// succeeds on the handle that [`ignoring_stop`](LeadershipHandle::ignoring_stop) returns.
    fn elected(&self, leadership: LeadershipHandle);

    /// Makes one attempt to replace the value of the record, which may be leading or waiting. Calls never
    /// overlap, but can be dropped at any point.
    ///
    /// The request must take effect only if this candidacy's own record still exists, so that it neither
    /// changes a successor's record nor recreates a removed one. A delayed request must not overwrite a later
    /// one.
    ///
    /// # Errors
    /// [`NotLeader`](crate::ErrorKind::NotLeader) if the record is gone. The coordinator retries a retryable
    /// error.
    fn set_value(&self, value: Bytes) -> impl Future<Output = Result<()>> + Send;

    /// Makes one attempt to read the checkpoint for the leader, as [`Backend::checkpoint`] does. The record
    /// may cache any state that its first save will need.
    ///
    /// # Errors
    /// The coordinator retries a retryable error.
    fn load_checkpoint(&self) -> impl Future<Output = Result<Checkpoint>> + Send;

    /// Returns how the service can lose checkpoints in ordinary operation, such as a restart, and how to prevent that.
    /// The coordinator then refuses the application's checkpoints, unless the settings
    /// [accept the risk](SessionOptions::accept_data_loss). By default the service is durable.
    ///
    /// # Errors
    /// The coordinator retries a retryable error.
    fn volatility(&self) -> impl Future<Output = Result<Option<&'static str>>> + Send {
        async { Ok(None) }
    }

    /// Makes one attempt to save the checkpoint with the leadership's `token`. If the previous load or save
    /// was answered, this takes one request and one commit. Calls to this method and to `load_checkpoint`
    /// never overlap, but can be dropped at any point.
    ///
    /// **The service must make the write conditional on this record being the leader.** `sequence` numbers
    /// the leadership's saves from 1, and a delayed request must not overwrite a save with a higher
    /// `sequence`. The write must happen even if the value is unchanged or empty, and must not delay
    /// renewals.
    ///
    /// # Errors
    /// [`NotLeader`](crate::ErrorKind::NotLeader) if the record is gone. The coordinator retries a retryable
    /// error with the same arguments, and the retry must succeed even if the earlier attempt has taken
    /// effect.
    fn save_checkpoint(
        &self,
        token: FencingToken,
        sequence: u64,
        value: Bytes,
    ) -> impl Future<Output = Result<()>> + Send;

    /// Returns the key that identifies this candidacy in [`Backend::list`] and [`Backend::send`]: at most 128
    /// bytes of printable ASCII without spaces, never used by any other candidacy. Called only after a
    /// successful join.
    fn key(&self) -> String;

    /// Returns the mailbox into which the backend delivers requests to this candidacy, from its join until its removal.
    fn mailbox(&self) -> &Mailbox;

    /// Makes one attempt to remove the record, **only if it still belongs to this candidacy**. If a join got no response,
    /// its request may yet arrive, and must not leave a record either.
    ///
    /// Return [`Break`](ControlFlow::Break) when done: the record is gone, is certain to expire with its session, or
    /// was already gone ([`NotLeader`](crate::ErrorKind::NotLeader)). Return [`Continue`](ControlFlow::Continue) to be called again.
    fn remove(&self) -> impl Future<Output = ControlFlow<Result<()>, Error>> + Send;

    /// Returns the limiter, if any, for joins ([`Operation::Campaign`]), value updates
    /// ([`Operation::SetValue`]), checkpoints ([`Operation::Checkpoint`]) or removals
    /// ([`Operation::Resign`]). Each such request then waits for a permit, so that thousands of requests
    /// cannot starve renewals.
    fn limiter(&self, operation: Operation) -> Option<&RequestLimiter> {
        let _ = operation;
        None
    }
}

/// The position of a record after it has joined the queue. This enum will not gain variants.
#[derive(Debug)]
pub enum Joined<P> {
    /// The record is first in the queue, and has this token.
    First(FencingToken),
    /// The record has to wait behind other records.
    Behind(P),
}

/// One of the queues that [`Backend::read_queues`] returns.
#[derive(Debug, Default)]
pub struct ListedQueue {
    /// The result of [`Backend::list`].
    pub candidates: Vec<CandidateStatus>,
    /// Identifies the leader's session, if [`Backend::confirm_leader`] must check that it is alive. The coordinator checks
    /// only one leader of each session.
    pub leader_session: Option<String>,
}
