//! [`Memory`]: a simulated client process of a [`Service`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::Notify;

use super::campaign::{Record, Session};
use super::connection::Connection;
use super::service::Service;
use crate::backend::{
    Backend, BackendConfig, LeaderFeed, Revoke, SessionService, SessionState, Sessions, malformed_handle,
};
use crate::candidate::{Candidate, ElectionName};
use crate::checkpoint::Checkpoint;
use crate::coordinator::Coordinator;
use crate::driver::shared::Shared;
use crate::elector::CandidateStatus;
use crate::error::{Error, ErrorKind, Operation, Result};
use crate::leadership::leader::Leader;
use crate::session::deadline::Loss;
use crate::session::file::SessionFile;
use crate::session::options::{SessionOptions, SessionOptionsExt, SourceUrl};

/// The in-memory backend: a simulated client process of a [`Service`], with its own connection and session.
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
    pub fn connect(&self) -> Coordinator {
        Coordinator::start(Memory::of(self, None), self.clock())
    }

    /// Like [`connect`](Self::connect), but the process records its session in the session file `file`.
    ///
    /// # Panics
    /// If called outside a tokio runtime.
    #[must_use]
    pub fn connect_with_session_file(&self, file: SessionFile) -> Coordinator {
        Coordinator::start(Memory::of(self, Some(file)), self.clock())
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

fn process(coordinator: &Coordinator) -> &Shared<Memory> {
    coordinator.shared().expect("faults can only be injected into the memory backend")
}

/// Cuts a coordinator's connection without notifying either side: requests and responses are held back.
///
/// # Panics
/// Panics if the coordinator uses another backend. The other functions of this module panic in that case too.
pub fn sever(coordinator: &Coordinator) {
    process(coordinator).backend.connection.sever();
}

/// Restores a coordinator's connection, unless its process has crashed.
pub fn heal(coordinator: &Coordinator) {
    process(coordinator).backend.connection.heal();
}

/// Delays each request of a coordinator, and then its response, by the time that `delay` returns.
pub fn delay_requests(
    coordinator: &Coordinator,
    delay: impl Fn(Operation) -> Duration + Send + Sync + 'static,
) {
    *process(coordinator).backend.connection.delay.lock() = Some(Arc::new(delay));
}

/// Fails each request of a coordinator for which `fault` returns a kind of error. The request has no effect.
pub fn fail_requests(
    coordinator: &Coordinator,
    fault: impl Fn(Operation) -> Option<ErrorKind> + Send + Sync + 'static,
) {
    *process(coordinator).backend.connection.fault.lock() = Some(Arc::new(fault));
}

/// Simulates a crash of the coordinator's process: its work stops, it sends nothing more, and its session is
/// left to expire.
///
/// The work of its workers, jobs and shard groups, and of [`lead`](crate::ElectorExt::lead), is dropped at the
/// `await` where it is waiting, and is never started again. Work that is running during this call, or that
/// calls this function itself, continues until it next waits. The workers end with
/// [`Closed`](ErrorKind::Closed).
///
/// The library cannot stop code that it does not run: tasks and threads that the application has spawned, and code
/// that calls [`campaign`](crate::Elector::campaign) itself. Their [`check`](crate::LeadershipHandle::check) fails
/// from now on, but the test must abort them.
pub fn crash(coordinator: &Coordinator) {
    process(coordinator).backend.connection.crash();
    process(coordinator).sessions.crash();
}

/// Expires a coordinator's session in the service, as an administrator could. Returns `false` if the
/// coordinator has no session.
pub fn expire(coordinator: &Coordinator) -> bool {
    let Shared { backend, sessions, .. } = process(coordinator);
    sessions
        .get()
        .is_some_and(|session| backend.connection.service().with_state(|state| state.close(session.id)))
}

impl BackendConfig for Service {
    type Backend = Memory;
}

impl Memory {
    fn of(service: &Service, file: Option<SessionFile>) -> Self {
        service.inner.start_reaper();
        let timing = service.timing();
        Self {
            connection: Arc::new(Connection::new(service.inner.clone(), timing.attempt_timeout)),
            options: SessionOptions {
                file,
                lock_dir: None,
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
        self.connection.check_fault(Operation::Campaign)?;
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
                () = connection.broken() => return Err(Error::new(ErrorKind::Unavailable, Operation::Observe)),
            }
        }
    }

    async fn watch_queue(&self, _: &Sessions<Self>, election: &ElectionName, changed: &Notify) -> Result<()> {
        self.connection.check_fault(Operation::Observe)?;
        let mut changes = self.connection.service().with_state(|state| state.subscribe_to_queue(election));
        loop {
            changed.notify_one();
            tokio::select! {
                biased;
                _ = changes.changed() => {}
                () = self.connection.broken() => return Err(Error::new(ErrorKind::Unavailable, Operation::Observe)),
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

    async fn revoke(&self, _: &Session, handle: &str) -> Result<bool> {
        let id = handle.parse().map_err(|_| malformed_handle())?;
        self.connection.call(Operation::Close, move |state, _| state.close(id)).await.map(|_| true)
    }

    fn id(session: &Session) -> String {
        session.id.to_string()
    }

    fn handle(session: &Session) -> String {
        Self::id(session)
    }
}
