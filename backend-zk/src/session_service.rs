//! [`ZkSessions`]: renews, watches and closes sessions. `connect.rs` opens them.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use election_core::backend::SessionService;
use election_core::session_file::SessionFile;
use election_core::{Error, Kind, Loss, Operation, Result};
use tokio::time::{interval, sleep};
use zookeeper_client as zk;

use crate::connect::SessionFactory;
use crate::diagnosis::requires_tls;
use crate::error::{BACKEND, ClientError, kind};
use crate::session::Session;

/// Opens, renews and closes the sessions of a coordinator.
pub(crate) struct ZkSessions {
    /// Locked while a session is being opened, and then by `watch` for as long as that session lasts.
    factory: tokio::sync::Mutex<SessionFactory>,
    /// A session that was opened before the session task started.
    first: Mutex<Option<Session>>,
    /// Set once the first attempt to open a session has finished.
    attempted: AtomicBool,
    /// Whether opening a session will keep failing until the servers or the credentials are fixed.
    outage_is_permanent: Arc<AtomicBool>,
    session_file: Option<SessionFile>,
}

impl ZkSessions {
    pub(crate) fn new(factory: SessionFactory, first: Option<Session>) -> Self {
        Self {
            session_file: factory.config.session_file.clone(),
            factory: tokio::sync::Mutex::new(factory),
            first: Mutex::new(first),
            attempted: AtomicBool::new(false),
            outage_is_permanent: Arc::default(),
        }
    }

    pub(crate) fn outage_is_permanent(&self) -> Arc<AtomicBool> {
        self.outage_is_permanent.clone()
    }
}

impl SessionService for ZkSessions {
    const BACKEND: &'static str = BACKEND;

    type Session = Session;

    async fn open(&self) -> Result<Session> {
        let first = self.first.lock().unwrap_or_else(PoisonError::into_inner).take();
        let opened = match first {
            Some(session) => Ok(session),
            None => self.factory.lock().await.open().await,
        };
        let again = self.attempted.swap(true, Ordering::SeqCst);
        let is_permanent = |error: &Error| !error.is_retryable() || requires_tls(error);
        self.outage_is_permanent.store(opened.as_ref().is_err_and(is_permanent), Ordering::SeqCst);
        match opened {
            Ok(session) => {
                let (id, timeout) = (session.client.session_id(), session.timing.ttl);
                tracing::info!(session = %id, ?timeout, "ZooKeeper session opened");
                Ok(session)
            }
            // The first attempt did not reject our settings, so the servers must have changed since. They may change
            // back, so make the error retryable.
            Err(error) if again && error.kind() == Kind::InvalidConfig => {
                Err(Error::new(Kind::Unavailable, Operation::Connect).with_message(error.reason()))
            }
            Err(error) => Err(error),
        }
    }

    async fn renew(&self, session: &Session) -> Result<()> {
        let last = session.last_renewal();
        // Give the ensemble's leader time to learn of the previous renewal from our server: see `proof.md`.
        let earliest = last.answered + session.renewal_gap();
        while session.state.clock().now() < earliest {
            sleep(earliest.saturating_duration_since(session.state.clock().now())).await;
        }
        let committed = session.renew().await.map_err(|error| {
            if kind(&error) == Kind::SessionLost {
                session.state.end(Loss::SessionExpired);
            }
            Error::from(ClientError(Operation::Renew, error))
        })?;
        session.set_last_renewal(committed);
        // The proof is one renewal behind: this write shows that the previous renewal has reset the session's timeout
        // at the ensemble's leader. So the deadline counts from when that one was sent.
        session.state.prove(last.sent).map(drop).map_err(|loss| loss.during(Operation::Renew))
    }

    async fn watch(&self, session: &Arc<Session>) {
        let mut factory = self.factory.lock().await;
        let mut states = session.client.state_watcher();
        let foreign = factory.ensemble.find_foreign_server(session);
        tokio::pin!(foreign);
        let (mut renewal, mut ttl) = (interval(session.timing.renew_every), interval(session.timing.ttl));
        loop {
            tokio::select! {
                error = &mut foreign => {
                    tracing::error!(session = %session.client.session_id(), %error, "closing the ZooKeeper session");
                    return session.state.end(Loss::SessionExpired);
                }
                state = states.changed() => match state {
                    zk::SessionState::SyncConnected => drop(tokio::spawn(session.clone().remove_stale_records())),
                    state if is_terminal(state) => return session.state.end(Loss::SessionExpired),
                    _ => {}
                },
                _ = renewal.tick() => drop(tokio::spawn(session.clone().check_unwatched_records())),
                _ = ttl.tick() => drop(tokio::spawn(session.clone().warn_foreign_records())),
            }
        }
    }

    /// Dropping the last reference drops the client, which closes the session and thereby deletes its records.
    async fn close(&self, session: Arc<Session>) -> Result<()> {
        let mut states = session.client.state_watcher();
        // After this long without contact, the client reports `Expired` on its own, which confirms nothing.
        let given_up = session.last_renewal().answered + session.timing.ttl * 7 / 5;
        let clock = session.state.clock().clone();
        drop(session);
        let mut state = states.state();
        while !is_terminal(state) {
            state = states.changed().await;
        }
        let confirmed = state == zk::SessionState::Expired && clock.now() < given_up;
        if confirmed || state == zk::SessionState::Closed {
            return Ok(());
        }
        Err(Error::new(Kind::Unavailable, Operation::Close).with_message(
            "no server has confirmed the end of the session: its records expire one timeout after the servers are back",
        ))
    }

    fn session_file(&self) -> Option<&SessionFile> {
        self.session_file.as_ref()
    }

    fn handle(session: &Session) -> String {
        session.client.session_id().0.to_string()
    }
}

fn is_terminal(state: zk::SessionState) -> bool {
    matches!(state, zk::SessionState::Expired | zk::SessionState::AuthFailed | zk::SessionState::Closed)
}
