//! [`Backend`] and [`CandidateRecord`]: what the coordinator asks of a coordination service.

use std::collections::BTreeMap;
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

/// A coordination service, as a [`Coordinator`](crate::Coordinator) uses it: its requests, its proof of renewal and its errors.
///
/// All methods run on the backend's [`runtime`](Self::runtime), and go on if the application's is blocked. Their errors
/// need not name the backend, the operation or the election: the coordinator adds these.
///
/// The library has elections of its own, whose names begin with a dot, such as `.transfer.billing`. Treat them like any
/// other. It never uses the names `.checkpoints`, `.mailboxes` and `.sessions`, which are left to the backend.
pub trait Backend: SessionService + Sized {
    /// The settings.
    type Config: Send + 'static;

    /// A candidate's record in the service.
    type Record: CandidateRecord;

    /// How many leaderships one session renews easily. By default, a recipe takes no more than this in one process.
    const MAX_LEADERSHIPS: u32 = 1000;

    /// The longest value to which a waiting candidacy can change. At least 256.
    const MAX_WAITING_VALUE_BYTES: usize = crate::MAX_VALUE_BYTES;

    /// Whether the process polls the whole service, which keeps no watch for an election or a mailbox. The conformance law
    /// about watches then requires that an observer adds none.
    const POLLS: bool = false;

    /// Validates the settings and prepares the connections. It must not wait for the service.
    ///
    /// # Errors
    /// If the settings cannot be used.
    fn new(config: Self::Config) -> impl Future<Output = Result<Self>> + Send;

    /// Returns the session options of the settings.
    fn options(&self) -> &SessionOptions;

    /// Finds out whether the service accepts this process. By default, waits for the first session.
    ///
    /// # Errors
    /// A retryable error is only logged. Any other fails [`connect`](crate::Coordinator::connect).
    fn connected(&self, sessions: &Sessions<Self>) -> impl Future<Output = Result<()>> + Send {
        async { sessions.current(Operation::Connect).await.map(drop) }
    }

    /// Prepares a campaign on `session`. It may wait, for a connection say, but must leave nothing in the service: the
    /// future can be dropped at any point, and no removal follows.
    ///
    /// # Errors
    /// If the candidate cannot join.
    fn record(
        self: &Arc<Self>,
        session: &Arc<Self::Session>,
        election: &ElectionName,
        candidate: &Candidate,
    ) -> impl Future<Output = Result<Self::Record>> + Send;

    /// Reads the queue of an election, linearizably and within a bounded time. An entry whose owner receives requests to
    /// yield has its [key and attributes](CandidateStatus::with_key).
    ///
    /// # Errors
    /// As [`Coordinator::candidates`](crate::Coordinator::candidates).
    fn list(
        &self,
        sessions: &Sessions<Self>,
        election: &ElectionName,
    ) -> impl Future<Output = Result<Vec<CandidateStatus>>> + Send;

    /// Waits until an election's leader has been seen alive, and returns `true`; or until there is none, and returns
    /// `false`. A leader that is found dead must not be listed or observed by the calls that follow.
    ///
    /// The default suits a service that expires sessions by itself, where a leader's record is its sign of life.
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

    /// Watches an election for all its observers in the process. The future is dropped with the last observer. It must:
    ///
    /// - [publish](LeaderFeed::publish) each change that the service reports, in order;
    /// - respond to a [read request](LeaderFeed::read_requested) with a linearizable read, and
    ///   [publish its result](LeaderFeed::publish_read). A new observer needs this because the watch may lag, and not
    ///   yet show a leader that was elected before the observation began.
    ///
    /// It returns `Ok` if the watch has ended without an outage, as with its session. It is then called again.
    ///
    /// # Errors
    /// After a retryable error, observers see [`Disconnected`](crate::LeaderEvent::Disconnected), and it is called again
    /// with backoff. Any other error, and one that was passed to [`LeaderFeed::fail`], ends the observers' streams.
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
    /// It returns `Ok` if the watch has ended without an outage, as with its session. It is then called again.
    ///
    /// # Errors
    /// If the service cannot be reached, within a bounded time. After a retryable error it is called again with backoff.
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

    /// Returns the names of the elections that have a checkpoint, in any order.
    ///
    /// # Errors
    /// As [`list`](Self::list).
    fn checkpoints(
        &self,
        sessions: &Sessions<Self>,
    ) -> impl Future<Output = Result<Vec<ElectionName>>> + Send;

    /// Removes an election's checkpoint, if it has one, and returns `true`; or returns `false` and changes nothing, if the
    /// election has candidates. A request may arrive late or twice, even after its process has died. So the service must
    /// refuse it if there was a save after it was first sent, also by the same leadership: that gives `false` too.
    ///
    /// # Errors
    /// As [`list`](Self::list).
    fn remove_checkpoint(
        &self,
        sessions: &Sessions<Self>,
        election: &ElectionName,
    ) -> impl Future<Output = Result<bool>> + Send;

    /// Sends a request to yield to the [`mailbox`](CandidateRecord::mailbox) of the waiting or leading candidacy with the
    /// [`key`](CandidateRecord::key) `to`. It is printable ASCII of at most [`MAX_REQUEST_BYTES`](super::MAX_REQUEST_BYTES),
    /// which the backend does not interpret.
    ///
    /// The sender repeats a request while it is needed, and the receiver checks it against the queue. So a request may be
    /// lost in an outage, come late or twice, or be replaced by a later one to the same candidacy. But each call must be
    /// delivered promptly while all is well, also if it repeats the last, and never to another candidacy. Receiving
    /// costs no requests while none is sent, unless the backend [polls](Self::POLLS), and a request stays in the service no
    /// longer than the sessions of both, or the record.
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

    /// Returns the runtime for the backend's requests. Only a simulation needs another than the library's.
    ///
    /// # Errors
    /// If it cannot be started.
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
    /// What [`join`](Self::join) has learned about the queue, for [`wait`](Self::wait).
    type Position: Send;

    /// Makes one attempt to create the record, and returns within a bounded time. Besides the candidate's id and value,
    /// the record has its [`attributes`](Candidate::attributes), and says that its owner receives requests to yield.
    ///
    /// It is **never cancelled** while the session lasts, and never runs at the same time as [`remove`](Self::remove).
    /// If the service answers that the session is gone, [`end`](super::SessionState::end) it: the campaign then joins on the
    /// next one.
    ///
    /// Return [`Break`](ControlFlow::Break) with the outcome, or [`Continue`](ControlFlow::Continue) if it is safe to
    /// try again. That is done with backoff, until the timeout has passed or the campaign is dropped.
    fn join(&self) -> impl Future<Output = ControlFlow<Result<Joined<Self::Position>>, Error>> + Send;

    /// Waits until the record is first in the queue, and returns the token. It is dropped when the campaign is, and when
    /// the session ends.
    ///
    /// # Errors
    /// [`SessionLost`](crate::ErrorKind::SessionLost) as soon as the record is known to be gone.
    fn wait(&self, position: Self::Position) -> impl Future<Output = Result<FencingToken>> + Send;

    /// Takes the leadership that the record has won. [`depose`](super::depose) it as soon as the record is gone, which
    /// it may be already. Keep watching for as long as the check of its [`claim`](LeadershipHandle::claim) succeeds.
    fn elected(&self, leadership: LeadershipHandle);

    /// Makes one attempt to replace the value of the record, which leads or waits. Calls never overlap, but can be dropped at any point.
    ///
    /// The request must be conditional on the record's identity, so that it neither changes a successor's record nor
    /// recreates a removed one. A delayed request must not overwrite a later one.
    ///
    /// # Errors
    /// [`NotLeader`](crate::ErrorKind::NotLeader) if the record is gone. After a retryable error it is called again.
    fn set_value(&self, value: Bytes) -> impl Future<Output = Result<()>> + Send;

    /// Makes one attempt to read the checkpoint for the leader, as [`Backend::checkpoint`] does. The record may remember
    /// what its first save will need.
    ///
    /// # Errors
    /// After a retryable error it is called again.
    fn load_checkpoint(&self) -> impl Future<Output = Result<Checkpoint>> + Send;

    /// Makes one attempt to save the checkpoint with the leadership's `token`, in one request and one commit if the last
    /// load or save was answered. Calls of this and of `load_checkpoint` never overlap, but can be dropped at any point.
    ///
    /// **The service must make the write conditional on this record leading**, and a delayed request must not overwrite
    /// one with a higher `sequence`, which counts the leadership's saves from 1. It writes also if the value is unchanged
    /// or empty, and must not hold up renewals.
    ///
    /// # Errors
    /// [`NotLeader`](crate::ErrorKind::NotLeader) if the record is gone. After a retryable error it is called again with the
    /// same arguments, and succeeds also if the earlier attempt has taken effect.
    fn save_checkpoint(
        &self,
        token: FencingToken,
        sequence: u64,
        value: Bytes,
    ) -> impl Future<Output = Result<()>> + Send;

    /// Returns the key by which [`Backend::list`] and [`Backend::send`] know this candidacy: at most 128 bytes of printable
    /// ASCII without spaces, which no other candidacy ever has. It is called only after a successful join.
    fn key(&self) -> String;

    /// Returns the mailbox into which the backend delivers requests to this candidacy, from its join until its removal.
    fn mailbox(&self) -> &Mailbox;

    /// Makes one attempt to remove the record, **only if it still belongs to this candidacy**. If a join got no response,
    /// its request may yet arrive, and must not leave a record either.
    ///
    /// Return [`Break`](ControlFlow::Break) when done: the record is gone, is certain to expire with its session, or
    /// was already gone ([`NotLeader`](crate::ErrorKind::NotLeader)). Return [`Continue`](ControlFlow::Continue) to be called again.
    fn remove(&self) -> impl Future<Output = ControlFlow<Result<()>, Error>> + Send;

    /// Returns the limiter, if any, for joins ([`Operation::Campaign`]), for [`Operation::SetValue`],
    /// for [`Operation::Checkpoint`] or for removals
    /// ([`Operation::Resign`]). Each is then sent with a permit, so that thousands of them cannot starve renewals.
    fn limiter(&self, operation: Operation) -> Option<&RequestLimiter> {
        let _ = operation;
        None
    }
}

/// Where a record stands after its join. There will be no third case.
#[derive(Debug)]
pub enum Joined<P> {
    /// It is first in the queue, with this token.
    First(FencingToken),
    /// It has to wait.
    Behind(P),
}
