//! [`MemoryCoordinator`]: a simulated client process of a [`Service`], and the smallest example of a backend.

use std::convert::Infallible;
use std::fmt;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use async_trait::async_trait;
use bytes::Bytes;
use tokio::sync::Notify;
use tokio::time::sleep;

use super::connection::Connection;
use super::service::{Inner, Service};
use super::state::{SessionId, State, Status, Ticket};
use crate::backend::{
    Candidacy, CandidateRecord, LeaderFeed, Observe, Observers, SessionService, SessionState, Sessions,
    depose, malformed_handle, observe,
};
use crate::backoff::Backoff;
use crate::candidate::{Candidate, ElectionName};
use crate::deadline::Loss;
use crate::elector::{CandidateStatus, Coordinator, Elector, LeaderEvents};
use crate::error::{Error, Kind, Operation, Result};
use crate::fencing::FencingToken;
use crate::leadership::{Leadership, LeadershipHandle};
use crate::session_file::SessionFile;

const BACKEND: &str = "memory";

/// A simulated client process of a [`Service`], with its own connection and session.
///
/// Besides implementing [`Coordinator`], it can inject faults: cut and restore its connection, expire its session, or
/// crash. Its session is closed when it is dropped together with all its electors and leaderships.
pub struct MemoryCoordinator {
    connection: Arc<Connection>,
    sessions: Sessions<SessionClient>,
    observers: Observers,
    tickets: AtomicU64,
    /// Lets `elector` hand out strong references.
    this: Weak<Self>,
}

impl Service {
    /// Connects a new simulated process, with its own connection and session.
    ///
    /// # Panics
    /// If called outside a tokio runtime.
    #[must_use]
    pub fn connect(&self) -> Arc<MemoryCoordinator> {
        self.inner.start_reaper();
        MemoryCoordinator::new(self.inner.clone())
    }

    /// Like [`connect`](Self::connect), for a process that keeps its session in `file`.
    ///
    /// # Panics
    /// If called outside a tokio runtime.
    #[must_use]
    pub fn connect_with_session_file(&self, file: SessionFile) -> Arc<MemoryCoordinator> {
        self.inner.start_reaper();
        MemoryCoordinator::with_session_file(self.inner.clone(), Some(file))
    }

    /// Ends the session that a [session file](crate::session_file) names, unless it has already ended.
    ///
    /// # Errors
    /// [`InvalidConfig`](Kind::InvalidConfig) if `handle` is not one of this backend.
    pub fn end_session(&self, handle: &str) -> Result<()> {
        let id = handle.parse().map_err(|_| malformed_handle(BACKEND))?;
        self.inner.with_state(|state| state.close(id));
        Ok(())
    }
}

impl MemoryCoordinator {
    pub(super) fn new(service: Arc<Inner>) -> Arc<Self> {
        Self::with_session_file(service, None)
    }

    fn with_session_file(service: Arc<Inner>, file: Option<SessionFile>) -> Arc<Self> {
        let timeout = service.timing().attempt_timeout;
        let connection = Arc::new(Connection::new(service, timeout));
        Arc::new_cyclic(|this| Self {
            sessions: Sessions::start(SessionClient(connection.clone(), file), timeout),
            connection,
            observers: Observers::new(),
            tickets: AtomicU64::new(0),
            this: this.clone(),
        })
    }

    /// Cuts the connection without notifying either side: requests and responses are held back.
    pub fn sever(&self) {
        self.connection.sever();
    }

    /// Restores the connection, unless the process has crashed.
    pub fn heal(&self) {
        self.connection.heal();
    }

    /// Simulates a crash: the process sends nothing more, and its session is left to expire.
    pub fn crash(&self) {
        self.connection.crash();
        self.sessions.crash();
    }

    /// Expires this process's session in the service, as an administrator could. Returns `false` if it has none.
    pub fn expire(&self) -> bool {
        let session = self.sessions.get();
        session.is_some_and(|session| self.connection.service().with_state(|state| state.close(session.id)))
    }
}

impl fmt::Debug for MemoryCoordinator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemoryCoordinator").field("connection", &self.connection).finish_non_exhaustive()
    }
}

#[async_trait]
impl Coordinator for MemoryCoordinator {
    fn backend_name(&self) -> &'static str {
        BACKEND
    }

    fn elector(&self, name: &str) -> Result<Arc<dyn Elector>> {
        let election = ElectionName::new(name)?;
        let coordinator = self.this.upgrade().expect("`self` is in the Arc that `new` returned");
        Ok(Arc::new(MemoryElector { coordinator, election }))
    }

    async fn candidates(&self, name: &str) -> Result<Vec<CandidateStatus>> {
        let election = ElectionName::new(name)?;
        self.sessions.check_open(Operation::Observe).map_err(|error| error.with_election(&election))?;
        let listed = self.connection.call(Operation::Observe, |state, _| state.candidates(&election)).await;
        listed.map_err(|error| error.with_backend(BACKEND).with_election(&election))
    }

    async fn close(&self) -> Result<()> {
        self.sessions.close().await
    }
}

struct Session {
    id: SessionId,
    state: Arc<SessionState>,
}

impl AsRef<Arc<SessionState>> for Session {
    fn as_ref(&self) -> &Arc<SessionState> {
        &self.state
    }
}

struct SessionClient(Arc<Connection>, Option<SessionFile>);

impl SessionService for SessionClient {
    const BACKEND: &'static str = BACKEND;

    type Session = Session;

    async fn open(&self) -> Result<Session> {
        let service = self.0.service();
        let sent = service.clock().now();
        let id = self.0.call(Operation::Connect, |state, now| state.open(now)).await?;
        Ok(Session { id, state: SessionState::new(service.clock().clone(), *service.timing(), sent) })
    }

    async fn renew(&self, session: &Session) -> Result<()> {
        let (id, sent) = (session.id, self.0.service().clock().now());
        if self.0.call(Operation::Renew, |state, now| state.renew(now, id)).await? {
            // Fails only if the session has already ended, which the session task handles.
            let _ = session.state.prove(sent);
        } else {
            session.state.end(Loss::SessionExpired);
        }
        Ok(())
    }

    async fn close(&self, session: Arc<Session>) -> Result<()> {
        let id = session.id;
        self.0.call(Operation::Close, |state, _| state.close(id)).await.map(drop)
    }

    fn session_file(&self) -> Option<&SessionFile> {
        self.1.as_ref()
    }

    fn handle(session: &Session) -> String {
        session.id.to_string()
    }
}

#[derive(Debug)]
struct MemoryElector {
    coordinator: Arc<MemoryCoordinator>,
    election: ElectionName,
}

#[async_trait]
impl Elector for MemoryElector {
    fn election(&self) -> &ElectionName {
        &self.election
    }

    async fn campaign(&self, candidate: Candidate) -> Result<Leadership> {
        let won = self.run_campaign(candidate).await;
        won.map_err(|error| {
            error.with_backend(BACKEND).during(Operation::Campaign).with_election(&self.election)
        })
    }

    fn observe(&self) -> LeaderEvents {
        observe(self.coordinator.clone(), self.election.clone())
    }
}

impl MemoryElector {
    async fn run_campaign(&self, candidate: Candidate) -> Result<Leadership> {
        let coordinator = &self.coordinator;
        let (connection, election) = (&coordinator.connection, &self.election);
        let session = coordinator.sessions.current(Operation::Campaign).await?;
        let (id, state) = (session.id, session.state.clone());
        let ticket = coordinator.tickets.fetch_add(1, Ordering::Relaxed);
        let record = Record { coordinator: coordinator.clone(), session: id, ticket };
        // Armed before the first request, so that every exit path removes the record.
        let candidacy = Candidacy::new(state.clone(), connection.service().timing().validity(), record);
        let watch = Arc::new(Notify::new());
        let (joining, own_watch) = (candidate.clone(), watch.clone());
        let entry = QueueEntry { connection: connection.clone(), session, election: election.clone(), watch };
        let token = state.campaign(async {
            let joined = connection
                .call(Operation::Campaign, |state, _| state.join(id, ticket, election, joining, own_watch));
            let Some((token, status)) = joined.await? else {
                return Err(entry.lost(Loss::SessionExpired));
            };
            if status != Status::Leading {
                entry.wait(token).await?;
            }
            Ok(token)
        });
        let token = token.await?;
        let leadership = candidacy.win(election.clone(), candidate, token)?;
        state.spawn(entry.watch_leader(leadership.handle()));
        Ok(leadership)
    }
}

/// A candidate's entry in a queue.
struct QueueEntry {
    connection: Arc<Connection>,
    session: Arc<Session>,
    election: ElectionName,
    /// Notified when the record becomes the first, and when it is removed.
    watch: Arc<Notify>,
}

impl QueueEntry {
    /// Waits until the record is first in the queue.
    ///
    /// A notification only triggers a read. One response shows both that the record exists and that it is first, so a
    /// candidate whose record is gone cannot win.
    async fn wait(&self, token: FencingToken) -> Result<()> {
        loop {
            match self.next_status(token).await {
                Status::Leading => return Ok(()),
                Status::Waiting => {}
                Status::RecordGone => return Err(Loss::Deposed.during(Operation::Campaign)),
                Status::SessionGone => return Err(self.lost(Loss::SessionExpired)),
            }
        }
    }

    /// Ends the leadership if its record is removed. Returns when the leadership ends.
    async fn watch_leader(self, leader: LeadershipHandle) {
        loop {
            let status = tokio::select! {
                _ = leader.ended() => return,
                status = self.next_status(leader.token()) => status,
            };
            match status {
                Status::Leading => {}
                Status::SessionGone => return drop(self.lost(Loss::SessionExpired)),
                Status::RecordGone => return depose(&leader),
                Status::Waiting => unreachable!("a record cannot be inserted ahead of the leader"),
            }
        }
    }

    /// Waits for a notification, then reads the status, retrying until the service answers.
    async fn next_status(&self, token: FencingToken) -> Status {
        self.watch.notified().await;
        let attempt = self.connection.attempt_timeout();
        let mut retry = Backoff::new(attempt / 16, attempt);
        loop {
            let read = |state: &mut State, _| state.status(self.session.id, &self.election, token);
            match self.connection.call(Operation::Campaign, read).await {
                Ok(status) => return status,
                Err(_) => sleep(retry.next_delay()).await,
            }
        }
    }

    /// Ends the session, and returns the campaign's error.
    fn lost(&self, loss: Loss) -> Error {
        self.session.state.end(loss);
        loss.during(Operation::Campaign)
    }
}

struct Record {
    /// Keeps the coordinator alive as long as the leadership.
    coordinator: Arc<MemoryCoordinator>,
    session: SessionId,
    ticket: Ticket,
}

impl CandidateRecord for Record {
    async fn set_value(&self, value: Bytes) -> Result<()> {
        let (session, ticket) = (self.session, self.ticket);
        let set = self
            .coordinator
            .connection
            .call(Operation::SetValue, |state, _| state.set_value(session, ticket, value));
        if set.await? {
            Ok(())
        } else {
            Err(Error::new(Kind::NotLeader, Operation::SetValue).with_backend(BACKEND))
        }
    }

    async fn remove(&self) -> ControlFlow<Result<()>, Error> {
        let (session, ticket) = (self.session, self.ticket);
        match self
            .coordinator
            .connection
            .call(Operation::Resign, |state, _| state.withdraw(session, ticket))
            .await
        {
            Ok(()) => ControlFlow::Break(Ok(())),
            Err(error) => ControlFlow::Continue(error),
        }
    }
}

impl Observe for MemoryCoordinator {
    const BACKEND: &'static str = BACKEND;

    fn observers(&self) -> &Observers {
        &self.observers
    }

    async fn closed(&self) {
        self.sessions.closed().await;
    }

    async fn follow(&self, election: &ElectionName, feed: &mut LeaderFeed) -> Result<Infallible> {
        let (connection, clock) = (&self.connection, self.connection.service().clock());
        // Subscribe before the first read, so that no change is missed in between.
        let mut changes = connection.service().with_state(|state| state.subscribe(election));
        loop {
            changes.mark_unchanged();
            let question = feed.begin_read();
            if let Ok(leader) = connection.call(Operation::Observe, |state, _| state.leader(election)).await {
                feed.publish_read(question, leader)?;
                tokio::select! {
                    // Cannot fail: the service keeps an election while it has observers.
                    _ = changes.changed() => continue,
                    () = feed.read_requested() => continue,
                    () = connection.broken() => {}
                }
            }
            feed.disconnected(clock.now());
            loop {
                tokio::select! {
                    () = connection.restored() => break,
                    () = feed.read_requested() => feed.disconnected(clock.now()),
                }
            }
        }
    }
}
