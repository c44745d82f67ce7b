//! Implements the [`Backend`] and [`SessionService`] traits for ZooKeeper.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use election_core::backend::{
    Backend, BackendConfig, ErrorExt, LeaderFeed, ListedQueue, Revoke, SessionService, Sessions,
};
use election_core::{
    Candidate, CandidateStatus, Checkpoint, ElectionName, Error, ErrorKind, Leader, Loss, Operation, Result,
    SessionOptions,
};
use tokio::sync::{Mutex, Notify};
use tokio::time::timeout;

use crate::campaign::Record;
use crate::checkpoint::{self, CheckpointNode};
use crate::config::Config;
use crate::connect::SessionFactory;
use crate::diagnosis::requires_tls;
use crate::error::{BACKEND, ClientError, invalid};
use crate::revoker::{Revoker, delete_records, has_session, parse};
use crate::session::{self, Session, request_retry};
use crate::shared::Zk;
use crate::{eviction, listing, mailbox, observe, renewal};

/// How many elections' queues are read within one timeout, which then has to cover only a few round trips.
const ELECTIONS_PER_TIMEOUT: usize = 1024;

impl BackendConfig for Config {
    type Backend = Zk;
}

impl Zk {
    /// Retries `attempt` on the current session until it succeeds, fails permanently or times out.
    async fn request<T, F: Future<Output = Result<T>>>(
        &self,
        sessions: &Sessions<Self>,
        operation: Operation,
        attempt: impl Fn(Arc<Session>) -> F,
    ) -> Result<T> {
        let session = sessions.current(operation).await?;
        let done = request_retry().retry_if(Error::is_retryable).run(|| attempt(session.clone()));
        tokio::select! {
            loss @ Loss::Closed = session.state.ended() => Err(loss.during(operation)),
            done = timeout(self.config.session.timeout, done) => {
                done.unwrap_or_else(|_| Err(self.config.unanswered(operation)))
            }
        }
    }
}

impl Backend for Zk {
    type Config = Config;
    type Record = Record;

    async fn new(config: Config) -> Result<Self> {
        let factory = SessionFactory::new(config).await?;
        Ok(Self {
            config: factory.config.clone(),
            factory: Mutex::new(factory),
            attempted: AtomicBool::new(false),
            outage_is_permanent: AtomicBool::new(false),
        })
    }

    fn options(&self) -> &SessionOptions {
        &self.config.session
    }

    async fn record(
        self: &Arc<Self>,
        session: &Arc<Session>,
        election: &ElectionName,
        candidate: &Candidate,
    ) -> Result<Record> {
        if self.config.read_only {
            return Err(invalid("cannot campaign with `read_only=yes`: remove that parameter"));
        }
        Record::new(&self.config, session, election, candidate)
    }

    async fn list(&self, sessions: &Sessions<Self>, election: &ElectionName) -> Result<Vec<CandidateStatus>> {
        let path = &self.config.path(election);
        self.request(
            sessions,
            Operation::Observe,
            |session| async move { listing::queue(&session, path).await },
        )
        .await
    }

    async fn read_queues(
        &self,
        sessions: &Sessions<Self>,
        elections: &[ElectionName],
    ) -> Result<HashMap<ElectionName, ListedQueue>> {
        let mut queues = HashMap::new();
        for some in elections.chunks(ELECTIONS_PER_TIMEOUT) {
            let read = |session: Arc<Session>| async move {
                listing::queues(&session, &self.config.root, some).await
            };
            queues.extend(self.request(sessions, Operation::Observe, read).await?);
        }
        Ok(queues)
    }

    async fn confirm_leader(&self, sessions: &Sessions<Self>, election: &ElectionName) -> Result<bool> {
        let path = &self.config.path(election);
        loop {
            let caught_up = |session: Arc<Session>| async {
                session.catch_up(Operation::Observe).await.map(|()| session)
            };
            let session = self.request(sessions, Operation::Observe, caught_up).await?;
            tokio::select! {
                _ = session.state.ended() => {}
                confirmed = eviction::confirm_leader(&session, path) => return confirmed,
            }
        }
    }

    async fn follow(
        &self,
        sessions: &Sessions<Self>,
        election: &ElectionName,
        feed: &mut LeaderFeed,
    ) -> Result<()> {
        observe::follow(self, sessions, &self.config.path(election), feed).await
    }

    async fn watch_queue(
        &self,
        sessions: &Sessions<Self>,
        election: &ElectionName,
        changed: &Notify,
    ) -> Result<()> {
        let session = sessions.current(Operation::Observe).await?;
        let path = self.config.path(election);
        tokio::select! {
            biased;
            // Return as soon as the session ends, because our reference would delay closing it.
            _ = session.state.ended() => Ok(()),
            ended = listing::watch_queue(&self.config, &session, &path, changed) => ended,
        }
    }

    async fn leaders(
        &self,
        sessions: &Sessions<Self>,
        prefix: &str,
    ) -> Result<BTreeMap<ElectionName, Leader>> {
        self.request(sessions, Operation::Observe, |session| async move {
            listing::leaders(&session, &self.config.root, prefix).await
        })
        .await
    }

    async fn checkpoint(&self, sessions: &Sessions<Self>, election: &ElectionName) -> Result<Checkpoint> {
        self.request(sessions, Operation::Checkpoint, |session| async move {
            let permit = session.permit(&session.observing).await;
            let (checkpoint, _) =
                CheckpointNode::new(&session, &self.config.root, election.as_str()).load().await?;
            permit.answered();
            Ok(checkpoint)
        })
        .await
    }

    async fn read_checkpoints(
        &self,
        sessions: &Sessions<Self>,
        elections: &[ElectionName],
    ) -> Result<HashMap<ElectionName, Checkpoint>> {
        self.request(sessions, Operation::Checkpoint, |session| async move {
            checkpoint::read_many(&session, &self.config.root, elections).await
        })
        .await
    }

    async fn checkpoints(&self, sessions: &Sessions<Self>) -> Result<Vec<ElectionName>> {
        self.request(sessions, Operation::Checkpoint, |session| async move {
            checkpoint::elections(&session, &self.config.root).await
        })
        .await
    }

    async fn remove_checkpoint(&self, sessions: &Sessions<Self>, election: &ElectionName) -> Result<bool> {
        let path = &self.config.path(election);
        let first_seen = &OnceLock::new();
        self.request(sessions, Operation::Checkpoint, |session| async move {
            CheckpointNode::new(&session, &self.config.root, election.as_str()).remove(path, first_seen).await
        })
        .await
    }

    async fn send(&self, sessions: &Sessions<Self>, _: &ElectionName, to: &str, request: &str) -> Result<()> {
        self.request(sessions, Operation::Transfer, |session| async move {
            let permit = session.permit(&session.observing).await;
            mailbox::send(&session.client, &self.config.root, to, request).await?;
            permit.answered();
            Ok(())
        })
        .await
    }

    async fn revoker(config: Config) -> Result<impl Revoke> {
        Ok(Revoker::new(SessionFactory::new(config).await?))
    }
}

impl SessionService for Zk {
    const BACKEND: &'static str = BACKEND;

    type Session = Session;

    async fn open(&self) -> Result<Session> {
        let opened = self.factory.lock().await.open().await;
        let again = self.attempted.swap(true, Ordering::SeqCst);
        let is_permanent = |error: &Error| error.kind() == ErrorKind::InvalidConfig || requires_tls(error);
        self.outage_is_permanent.store(opened.as_ref().is_err_and(is_permanent), Ordering::SeqCst);
        match opened {
            // Our settings were not rejected when we first connected, so the servers' configuration must have
            // changed since then. It may change back, so make the error retryable.
            Err(error) if again && is_permanent(&error) => {
                Err(Error::new(ErrorKind::Unavailable, Operation::Connect).with_message(error.reason()))
            }
            opened => opened,
        }
    }

    async fn renew(&self, session: &Session) -> Result<()> {
        renewal::renew(session).await
    }

    async fn watch(&self, session: &Arc<Session>) {
        let mut factory = self.factory.lock().await;
        session::watch(session, factory.watch(session)).await;
    }

    async fn close(&self, session: Arc<Session>) -> Result<()> {
        session::close(session).await
    }

    async fn revoke(&self, current: &Session, handle: &str) -> Result<bool> {
        let (root, (id, nonce)) = (&self.config.root, parse(handle)?);
        let failed = |error| ClientError(Operation::Close, error);
        let found = has_session(current.client.clone(), root, id, nonce).await.map_err(failed)?;
        if found {
            delete_records(current.client.clone(), root, id).await.map_err(failed)?;
        }
        Ok(found)
    }

    /// Each znode has its own ACL, so only the rejection of a new session concerns the whole client.
    fn rejects_client(&self, error: &Error) -> bool {
        error.kind() == ErrorKind::PermissionDenied && error.operation() == Operation::Connect
    }

    /// Drops a provided client that was never adopted.
    async fn stop(&self) {
        self.factory.lock().await.provided = None;
    }

    fn id(session: &Session) -> String {
        format!("{:#x}", session.client.session_id().0)
    }

    fn handle(session: &Session) -> String {
        format!("{} {}", session.client.session_id().0, session.nonce)
    }
}
