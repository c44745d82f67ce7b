//! [`Record`]: a candidate's entry in a queue of the memory service, and its [`Session`].

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::Notify;

use super::connection::Connection;
use super::state::{SessionId, State, Status, Ticket, key};
use crate::backend::{CandidateRecord, Joined, Mailbox, Retry, SessionState, depose};
use crate::candidate::{Candidate, ElectionName};
use crate::checkpoint::Checkpoint;
use crate::error::{Error, ErrorKind, Operation, Result};
use crate::fencing::FencingToken;
use crate::leadership::LeadershipHandle;
use crate::session::deadline::Loss;

/// A session of the memory backend.
#[derive(Debug)]
pub struct Session {
    pub(super) id: SessionId,
    pub(super) state: Arc<SessionState>,
}

impl AsRef<Arc<SessionState>> for Session {
    fn as_ref(&self) -> &Arc<SessionState> {
        &self.state
    }
}

/// A record of the memory backend.
#[derive(Debug, Clone)]
pub struct Record {
    connection: Arc<Connection>,
    session: Arc<Session>,
    election: ElectionName,
    candidate: Candidate,
    ticket: Ticket,
    /// Notified when the record becomes the first, and when it is removed.
    watch: Arc<Notify>,
    mailbox: Mailbox,
}

impl Record {
    pub(super) fn new(
        connection: &Arc<Connection>,
        session: &Arc<Session>,
        election: &ElectionName,
        candidate: &Candidate,
        ticket: Ticket,
    ) -> Self {
        Self {
            connection: connection.clone(),
            session: session.clone(),
            election: election.clone(),
            candidate: candidate.clone(),
            ticket,
            watch: Arc::default(),
            mailbox: Mailbox::default(),
        }
    }

    /// Waits for a notification, then reads whether the record is first. Fails if it is gone.
    ///
    /// A single response shows both that the record exists and that it is first, so a candidate whose record
    /// was deleted cannot win.
    async fn is_first_after_change(&self, token: FencingToken) -> Result<bool> {
        self.watch.notified().await;
        let attempt = self.connection.attempt_timeout();
        let status = |state: &mut State, _| state.status(self.session.id, &self.election, token);
        let retry = Retry::forever().with_backoff(attempt / 16, attempt);
        match retry.run(|| self.connection.call(Operation::Campaign, status)).await? {
            Status::Leading => Ok(true),
            Status::Waiting => Ok(false),
            Status::RecordGone => Err(Loss::Deposed.during(Operation::Campaign)),
            Status::SessionGone => Err(self.session_expired()),
        }
    }

    fn session_expired(&self) -> Error {
        self.session.state.end(Loss::SessionExpired);
        Loss::SessionExpired.during(Operation::Campaign)
    }
}

impl CandidateRecord for Record {
    type Position = FencingToken;

    async fn join(&self) -> ControlFlow<Result<Joined<FencingToken>>, Error> {
        let Self { session, election, candidate, ticket, watch, mailbox, .. } = self;
        let join = |state: &mut State, _| {
            state.join(session.id, *ticket, election, candidate.clone(), watch.clone(), mailbox.clone())
        };
        ControlFlow::Break(match self.connection.call(Operation::Campaign, join).await {
            Ok(Some((token, Status::Leading))) => Ok(Joined::First(token)),
            Ok(Some((token, _))) => Ok(Joined::Behind(token)),
            Ok(None) => Err(self.session_expired()),
            Err(error) => Err(error),
        })
    }

    async fn wait(&self, token: FencingToken) -> Result<FencingToken> {
        while !self.is_first_after_change(token).await? {}
        Ok(token)
    }

    fn elected(&self, leadership: LeadershipHandle) {
        let record = self.clone();
        let leadership = leadership.ignoring_stop();
        tokio::spawn(async move {
            let gone = async { while record.is_first_after_change(leadership.token()).await.is_ok() {} };
            tokio::select! {
                _ = leadership.cancelled() => {}
                () = gone => depose(&leadership),
            }
        });
    }

    async fn set_value(&self, value: Bytes) -> Result<()> {
        let set = |state: &mut State, _| state.set_value(self.session.id, self.ticket, value);
        let exists = self.connection.call(Operation::SetValue, set).await?;
        if exists { Ok(()) } else { Err(Error::new(ErrorKind::NotLeader, Operation::SetValue)) }
    }

    async fn load_checkpoint(&self) -> Result<Checkpoint> {
        self.connection.call(Operation::Checkpoint, |state, now| state.checkpoint(&self.election, now)).await
    }

    async fn save_checkpoint(&self, token: FencingToken, sequence: u64, value: Bytes) -> Result<()> {
        let save = |state: &mut State, _| state.save(&self.election, token, sequence, value);
        let leads = self.connection.call(Operation::Checkpoint, save).await?;
        if leads { Ok(()) } else { Err(Error::new(ErrorKind::NotLeader, Operation::Checkpoint)) }
    }

    fn key(&self) -> String {
        key(self.session.id, self.ticket)
    }

    fn mailbox(&self) -> &Mailbox {
        &self.mailbox
    }

    async fn remove(&self) -> ControlFlow<Result<()>, Error> {
        let withdraw = |state: &mut State, _| state.withdraw(self.session.id, self.ticket);
        match self.connection.call(Operation::Resign, withdraw).await {
            Ok(()) => ControlFlow::Break(Ok(())),
            Err(error) => ControlFlow::Continue(error),
        }
    }
}
