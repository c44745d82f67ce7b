//! [`Driver`]: implements the backend traits of `election_core` on top of a store.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use election_core::backend::{
    Backend, BackendConfig, ErrorExt, LeaderFeed, ListedQueue, Revoke, SessionService, Sessions,
    malformed_handle,
};
use election_core::clock::rounded;
use election_core::{
    Candidate, CandidateStatus, Checkpoint, ElectionName, Error, ErrorKind, Leader, Operation, Result,
    SessionOptions,
};
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::campaign::Record;
use crate::cells::SessionId;
use crate::config::{Config, Settings};
use crate::connection::Connection;
use crate::election::Watcher;
use crate::error::{error, log_failure};
use crate::session::{Process, Session};
use crate::store::Version;
use crate::{meta, observe, poller};

impl BackendConfig for Config {
    type Backend = Driver<Self>;
}

/// The backend implementation that all stores share. `C` is the `Config` type of one kind of store.
pub struct Driver<C> {
    process: Arc<Process>,
    settings: PhantomData<fn(C)>,
}

impl<C> fmt::Debug for Driver<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Driver").field(&self.process.connection.config).finish()
    }
}

impl<C: Settings> Driver<C> {
    /// Returns the current session for an observer. Fails if no session opens within the timeout, so that the
    /// observer learns of the outage in time.
    async fn observing(&self, sessions: &Sessions<Self>) -> Result<Arc<Watcher>> {
        let session = timeout(self.options().timeout, sessions.current(Operation::Observe)).await;
        session.map_err(|_| Error::new(ErrorKind::Unavailable, Operation::Observe))?
    }
}

impl<C: Settings> SessionService for Driver<C> {
    const BACKEND: &'static str = C::BACKEND;

    type Session = Watcher;

    async fn open(&self) -> Result<Watcher> {
        let (session, created) = Session::create(self.process.clone()).await?;
        let session = Watcher::new(session);
        if let Err(error) = prepare(&session, created).await {
            // If the deletion fails too, another process deletes the session's cell after its TTL.
            let _ = session.process.connection.delete(&session.id.key()).await;
            return Err(error);
        }
        session.process.is_tested.store(true, Ordering::SeqCst);
        Ok(session)
    }

    async fn renew(&self, session: &Watcher) -> Result<()> {
        let stuck_since = session.elections().iter().filter_map(|election| election.stuck_since()).min();
        let renewed = session.renew(stuck_since).await;
        renewed.map_err(|error| error.with_backend(C::BACKEND).during(Operation::Renew))
    }

    async fn watch(&self, session: &Arc<Watcher>) {
        poller::run(session).await;
    }

    /// Deletes the session's cell. This invalidates the session's records in all election queues. The next
    /// process that reads such a record removes it.
    async fn close(&self, session: Arc<Watcher>) -> Result<()> {
        self.process.connection.delete(&session.id.key()).await?;
        if let Err(error) = meta::save(&session).await {
            log_failure(
                "cannot save how long other sessions have gone without a renewal, so replacing a dead leader may take longer",
                &error,
            );
        }
        Ok(())
    }

    async fn revoke(&self, _: &Watcher, handle: &str) -> Result<bool> {
        self.process.connection.end_if_exists(handle).await
    }

    /// All elections share the store, its settings and its permissions.
    fn rejects_client(&self, error: &Error) -> bool {
        matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::InvalidConfig)
    }

    fn id(session: &Watcher) -> String {
        session.id.as_str().into()
    }

    fn handle(session: &Watcher) -> String {
        Self::id(session)
    }
}

/// Uses a new session to check that the store behaves correctly, and reads the session's initial state.
async fn prepare(session: &Watcher, created: Version) -> Result<()> {
    let version = if session.is_first { session.probe(created).await? } else { created };
    let listing = session.retry().run(|| poller::poll(session)).await?;
    if listing.get(&session.id.key()) != Some(&version) {
        // Renew the session before blaming the store. If the session has ended in the meantime, its cell is
        // rightly missing, and the renewal returns that error instead.
        session.retry().run(|| session.write()).await?;
        let why = "the store's listing omits a key that was just written, or shows another version of it: use a \
                   store with consistent listings, and without a cache in front of it";
        return Err(error(ErrorKind::InvalidConfig, why));
    }
    // After a loss of data, elections wait for `max_ttl`, so that earlier leaders have stopped. This read
    // starts that wait. It must follow a confirmed write of this session, because only such a write shows
    // that the old server no longer confirms renewals.
    session.retry().run(|| meta::read(session)).await?;
    if !session.generation.is_open() {
        tracing::warn!(
            wait = ?rounded(session.generation.left(session.now())),
            "the store is new, or may have lost data: no leader is elected until max_ttl has passed"
        );
    }
    Ok(())
}

impl<C: Settings> Backend for Driver<C> {
    type Config = C;
    type Record = Record;

    const POLLS: bool = true;

    async fn new(config: C) -> Result<Self> {
        let process = Process::new(config.into_config().await?, C::clock())?;
        Ok(Self { process: Arc::new(process), settings: PhantomData })
    }

    fn options(&self) -> &SessionOptions {
        &self.process.connection.config.session
    }

    async fn record(
        self: &Arc<Self>,
        session: &Arc<Watcher>,
        election: &ElectionName,
        candidate: &Candidate,
    ) -> Result<Record> {
        meta::check_max_ttl(session).await?;
        Ok(Record::new(session, election, candidate))
    }

    async fn list(&self, sessions: &Sessions<Self>, election: &ElectionName) -> Result<Vec<CandidateStatus>> {
        observe::list(&sessions.current(Operation::Observe).await?, election).await
    }

    async fn read_queues(
        &self,
        sessions: &Sessions<Self>,
        elections: &[ElectionName],
    ) -> Result<HashMap<ElectionName, ListedQueue>> {
        observe::queues(&*sessions.current(Operation::Observe).await?, elections).await
    }

    async fn confirm_leader(&self, sessions: &Sessions<Self>, election: &ElectionName) -> Result<bool> {
        observe::confirm_leader(&sessions.current(Operation::Observe).await?, election).await
    }

    async fn follow(
        &self,
        sessions: &Sessions<Self>,
        election: &ElectionName,
        feed: &mut LeaderFeed,
    ) -> Result<()> {
        observe::follow(&self.observing(sessions).await?, election, feed).await
    }

    async fn watch_queue(
        &self,
        sessions: &Sessions<Self>,
        election: &ElectionName,
        changed: &Notify,
    ) -> Result<()> {
        observe::watch_queue(&self.observing(sessions).await?, election, changed).await
    }

    async fn leaders(
        &self,
        sessions: &Sessions<Self>,
        prefix: &str,
    ) -> Result<BTreeMap<ElectionName, Leader>> {
        observe::leaders(&*sessions.current(Operation::Observe).await?, prefix).await
    }

    async fn checkpoint(&self, sessions: &Sessions<Self>, election: &ElectionName) -> Result<Checkpoint> {
        observe::checkpoint(&sessions.current(Operation::Checkpoint).await?, election).await
    }

    async fn read_checkpoints(
        &self,
        sessions: &Sessions<Self>,
        elections: &[ElectionName],
    ) -> Result<HashMap<ElectionName, Checkpoint>> {
        observe::read_checkpoints(&*sessions.current(Operation::Checkpoint).await?, elections).await
    }

    async fn checkpoints(&self, sessions: &Sessions<Self>) -> Result<Vec<ElectionName>> {
        observe::checkpoints(&*sessions.current(Operation::Checkpoint).await?).await
    }

    async fn remove_checkpoint(&self, sessions: &Sessions<Self>, election: &ElectionName) -> Result<bool> {
        observe::remove_checkpoint(&sessions.current(Operation::Checkpoint).await?, election).await
    }

    async fn send(
        &self,
        sessions: &Sessions<Self>,
        election: &ElectionName,
        to: &str,
        request: &str,
    ) -> Result<()> {
        observe::send(&sessions.current(Operation::Transfer).await?, election, to, request).await
    }

    async fn revoker(config: C) -> Result<impl Revoke> {
        Connection::new(config.into_config().await?)
    }

    fn runtime() -> Result<Handle> {
        C::runtime()
    }
}

impl Revoke for Connection {
    async fn exists(&self, handle: &str) -> Result<bool> {
        let key = session_key(handle)?;
        let attempt = || async {
            let link = self.link().await?;
            link.send(link.store.get(&key)).await
        };
        Ok(self.retry().run(attempt).await?.is_some())
    }

    async fn end(&self, handle: &str) -> Result<()> {
        self.delete(&session_key(handle)?).await
    }
}

fn session_key(handle: &str) -> Result<String> {
    Ok(SessionId::parse(handle).ok_or_else(malformed_handle)?.key())
}
