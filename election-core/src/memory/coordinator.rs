//! [`MemoryCoordinator`]: a simulated client process of a [`Service`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Notify;

use super::campaign::{Record, Session};
use super::connection::Connection;
use super::service::Service;
use crate::backend::{
    Backend, GenericCoordinator, LeaderFeed, Revoke, SessionService, SessionState, Sessions, malformed_handle,
};
use crate::candidate::{Candidate, ElectionName};
use crate::checkpoint::Checkpoint;
use crate::deadline::Loss;
use crate::elector::CandidateStatus;
use crate::error::{Error, Kind, Operation, Result};
use crate::leader::Leader;
use crate::session_file::SessionFile;
use crate::session_options::{SessionOptions, SourceUrl};

/// A simulated client process of a [`Service`], with its own connection and session.
///
/// Besides being a [`Coordinator`](crate::Coordinator), it can inject faults: cut and restore its connection, expire its
/// session, or crash.
pub type MemoryCoordinator = GenericCoordinator<Memory>;

/// The backend of a [`MemoryCoordinator`].
#[derive(Debug)]
pub struct Memory {
    connection: Arc<Connection>,
    options: SessionOptions,
    tickets: AtomicU64,
}

impl Service {
    /// Connects a new simulated process, with its own connection and session. It runs on the current runtime and on the
    /// service's clock, so it works in paused time.
    ///
    /// # Panics
    /// If called outside a tokio runtime.
    #[must_use]
    pub fn connect(&self) -> Arc<MemoryCoordinator> {
        GenericCoordinator::start(Memory::of(self, None), self.clock())
    }

    /// Like [`connect`](Self::connect), for a process that keeps its session in `file`.
    ///
    /// # Panics
    /// If called outside a tokio runtime.
    #[must_use]
    pub fn connect_with_session_file(&self, file: SessionFile) -> Arc<MemoryCoordinator> {
        GenericCoordinator::start(Memory::of(self, Some(file)), self.clock())
    }
}

impl Revoke for Service {
    async fn exists(&self, handle: &str) -> Result<bool> {
        let id = handle.parse().map_err(|_| malformed_handle())?;
        Ok(self.inner.with_state(|state| state.has_session(id)))
    }

    async fn end(&self, handle: &str) -> Result<()> {
        let id = handle.parse().map_err(|_| malformed_handle())?;
        self.inner.with_state(|state| state.close(id));
        Ok(())
    }
}

impl MemoryCoordinator {
    /// Cuts the connection without notifying either side: requests and responses are held back.
    pub fn sever(&self) {
        self.backend().connection.sever();
    }

    /// Restores the connection, unless the process has crashed.
    pub fn heal(&self) {
        self.backend().connection.heal();
    }

    /// Simulates a crash: the process sends nothing more, and its session is left to expire.
    pub fn crash(&self) {
        self.backend().connection.crash();
        self.0.sessions.crash();
    }

    /// Expires this process's session in the service, as an administrator could. Returns `false` if it has none.
    pub fn expire(&self) -> bool {
        let service = self.backend().connection.service();
        self.0.sessions.get().is_some_and(|session| service.with_state(|state| state.close(session.id)))
    }
}

impl Memory {
    fn of(service: &Service, file: Option<SessionFile>) -> Self {
        service.inner.start_reaper();
        let timing = service.timing();
        Self {
            connection: Arc::new(Connection::new(service.inner.clone(), timing.attempt_timeout)),
            options: SessionOptions {
                file,
                url: SourceUrl(SourceUrl::MEMORY.into()),
                ..SessionOptions::new(timing.ttl, timing.attempt_timeout)
            },
            tickets: AtomicU64::new(0),
        }
    }
}

impl Backend for Memory {
    type Config = Service;
    type Record = Record;

    async fn new(service: Service) -> Result<Self> {
        Ok(Self::of(&service, None))
    }

    fn options(&self) -> &SessionOptions {
        &self.options
    }

    async fn record(
        self: &Arc<Self>,
        session: &Arc<Session>,
        election: &ElectionName,
        candidate: &Candidate,
    ) -> Result<Record> {
        let ticket = self.tickets.fetch_add(1, Ordering::Relaxed);
        Ok(Record::new(&self.connection, session, election, candidate, ticket))
    }

    async fn list(&self, _: &Sessions<Self>, election: &ElectionName) -> Result<Vec<CandidateStatus>> {
        self.connection.call(Operation::Observe, |state, _| state.candidates(election)).await
    }

    async fn follow(&self, _: &Sessions<Self>, election: &ElectionName, feed: &mut LeaderFeed) -> Result<()> {
        let connection = &self.connection;
        // Subscribe before the first read, so that no change is missed in between.
        let mut changes = connection.service().with_state(|state| state.subscribe(election));
        loop {
            changes.mark_unchanged();
            let ticket = feed.begin_read();
            let leader = connection.call(Operation::Observe, |state, _| state.leader(election)).await?;
            feed.publish_read(ticket, leader)?;
            tokio::select! {
                // Cannot fail: the service keeps an election while it has observers.
                _ = changes.changed() => {}
                () = feed.read_requested() => {}
                () = connection.broken() => return Err(Error::new(Kind::Unavailable, Operation::Observe)),
            }
        }
    }

    async fn watch_queue(&self, _: &Sessions<Self>, election: &ElectionName, changed: &Notify) -> Result<()> {
        let mut changes = self.connection.service().with_state(|state| state.subscribe_to_queue(election));
        loop {
            changed.notify_one();
            tokio::select! {
                biased;
                _ = changes.changed() => {}
                () = self.connection.broken() => return Err(Error::new(Kind::Unavailable, Operation::Observe)),
            }
        }
    }

    async fn leaders(&self, _: &Sessions<Self>, prefix: &str) -> Result<BTreeMap<ElectionName, Leader>> {
        self.connection.call(Operation::Observe, |state, _| state.leaders(prefix)).await
    }

    async fn checkpoint(&self, _: &Sessions<Self>, election: &ElectionName) -> Result<Checkpoint> {
        self.connection.call(Operation::Checkpoint, |state, now| state.checkpoint(election, now)).await
    }

    async fn checkpoints(&self, _: &Sessions<Self>) -> Result<Vec<ElectionName>> {
        self.connection.call(Operation::Checkpoint, |state, _| state.checkpoints()).await
    }

    async fn remove_checkpoint(&self, _: &Sessions<Self>, election: &ElectionName) -> Result<bool> {
        self.connection.call(Operation::Checkpoint, |state, _| state.remove_checkpoint(election)).await
    }

    async fn send(&self, _: &Sessions<Self>, election: &ElectionName, to: &str, request: &str) -> Result<()> {
        self.connection.call(Operation::Transfer, |state, _| state.send(election, to, request)).await
    }

    async fn revoker(service: Service) -> Result<impl Revoke> {
        Ok(service)
    }
}

impl SessionService for Memory {
    const BACKEND: &'static str = "memory";

    type Session = Session;

    async fn open(&self) -> Result<Session> {
        let service = self.connection.service();
        let sent = service.clock().now();
        let id = self.connection.call(Operation::Connect, |state, now| state.open(now)).await?;
        Ok(Session { id, state: SessionState::new(service.clock().clone(), *service.timing(), sent) })
    }

    async fn renew(&self, session: &Session) -> Result<()> {
        let sent = session.state.clock().now();
        if self.connection.call(Operation::Renew, |state, now| state.renew(now, session.id)).await? {
            // Fails only if the session has already ended, which the session task handles.
            let _ = session.state.prove(sent);
        } else {
            session.state.end(Loss::SessionExpired);
        }
        Ok(())
    }

    async fn close(&self, session: Arc<Session>) -> Result<()> {
        self.connection.call(Operation::Close, |state, _| state.close(session.id)).await.map(drop)
    }

    async fn revoke(&self, _: &Session, handle: &str) -> Result<()> {
        let id = handle.parse().map_err(|_| malformed_handle())?;
        self.connection.call(Operation::Close, move |state, _| state.close(id)).await.map(drop)
    }

    fn id(session: &Session) -> String {
        session.id.to_string()
    }

    fn handle(session: &Session) -> String {
        Self::id(session)
    }
}
