//! [`Record`]: a row of `candidates`. It joins the queue, waits to be first, and is removed at the end.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use election_core::backend::{CandidateRecord, Joined, Mailbox, RequestLimiter, log_waiting};
use election_core::{
    Candidate, Checkpoint, ElectionName, Error, ErrorKind, FencingToken, LeadershipHandle, Loss, Operation,
    Result,
};
use tokio::sync::watch;

use crate::row::{Row, bytea, columns};
use crate::session_row::Session;
use crate::watches::{Ahead, Status, Subject, WatchGuard};
use crate::{batch, checkpoint, mailbox};

/// A candidate's row.
pub struct Record {
    pub(crate) session: Arc<Session>,
    election: ElectionName,
    candidate: Candidate,
    /// Identifies the row within the session.
    serial: u64,
    watch: WatchGuard,
    mailbox: Mailbox,
    predecessor: watch::Sender<Ahead>,
    /// Whether the join request is unanswered, and so may still take effect.
    join_pending: AtomicBool,
    /// Whether an earlier attempt may have removed the row.
    withdrawn: AtomicBool,
    /// The version of the last value that was set. It prevents a delayed request from overwriting a later value.
    version: AtomicU64,
}

impl Record {
    pub(crate) async fn new(
        session: &Arc<Session>,
        election: &ElectionName,
        candidate: &Candidate,
    ) -> Result<Self> {
        // Connect first, so that a connection failure leaves nothing to withdraw. Withdrawing after a join
        // request that got no response would write a tombstone row, which remains until the session ends.
        session.database.connect(Operation::Campaign).await?;
        let serial = session.next_serial();
        Ok(Self {
            session: session.clone(),
            election: election.clone(),
            candidate: candidate.clone(),
            serial,
            watch: session.watches.guard(election.as_str(), serial),
            mailbox: Mailbox::default(),
            predecessor: watch::Sender::default(),
            join_pending: true.into(),
            withdrawn: false.into(),
            version: 0.into(),
        })
    }

    async fn insert(&self) -> Result<Joined<(FencingToken, watch::Receiver<Status>)>> {
        columns! { struct Inserted { token: u64, leads: bool } }
        let Self { session, election, candidate, serial, .. } = self;
        let (id, value, attributes) = (candidate.id(), bytea(candidate.value()), candidate.attributes());
        let arguments = format!("{serial}, '{election}', '{id}', {value}, '{attributes}'");
        let highest = session.known.token.load(Ordering::SeqCst);
        let row: Inserted = Row::only(batch::join(session, election, &arguments).await?)?;
        self.join_pending.store(false, Ordering::SeqCst);
        let token = FencingToken::new(row.token);
        if token.get() <= highest {
            let evidence = format!(
                "the database's fencing tokens stopped increasing: the token {token} was issued after the token {highest}"
            );
            return Err(session.end_epoch(Operation::Campaign, &evidence).await);
        }
        session.known.token.fetch_max(token.get(), Ordering::SeqCst);
        let status = if row.leads { Status::Leading } else { Status::Waiting };
        let (mailbox, predecessor) = (self.mailbox.clone(), self.predecessor.clone());
        let subject = Subject::Candidate { token: token.get(), mailbox, delivered: 0, predecessor };
        let polls = session.watches.add(election.as_str(), *serial, subject, status);
        Ok(if status == Status::Leading { Joined::First(token) } else { Joined::Behind((token, polls)) })
    }

    async fn log_predecessors(&self) -> ! {
        let mut predecessor = self.predecessor.subscribe();
        loop {
            let ahead = predecessor.borrow_and_update().clone();
            let changed = predecessor.changed();
            // The sender lives as long as self.
            let _ = match ahead {
                Some((token, id)) => log_waiting(self.election.as_str(), &id, token, changed).await,
                None => changed.await,
            };
        }
    }
}

impl CandidateRecord for Record {
    /// The row's token, and a receiver for its status in each poll.
    type Position = (FencingToken, watch::Receiver<Status>);

    async fn join(&self) -> ControlFlow<Result<Joined<Self::Position>>, Error> {
        // A join is never sent twice: a late copy could recreate the row after its removal.
        ControlFlow::Break(self.insert().await)
    }

    async fn wait(&self, (token, mut polls): Self::Position) -> Result<FencingToken> {
        tokio::select! {
            biased;
            status = polls.wait_for(|status| *status != Status::Waiting) => match status.as_deref() {
                Ok(Status::Leading) => Ok(token),
                _ => Err(Loss::Deposed.during(Operation::Campaign)),
            },
            never = self.log_predecessors() => never,
        }
    }

    fn elected(&self, leadership: LeadershipHandle) {
        self.session.watches.elected(self.serial, leadership);
    }

    async fn set_value(&self, value: Bytes) -> Result<()> {
        let version = self.version.fetch_add(1, Ordering::SeqCst) + 1;
        let arguments = format!("{}, {version}, {}", self.serial, bytea(&value));
        let exists: bool = Row::only(self.session.call(Operation::SetValue, "set_value", &arguments).await?)?;
        if exists { Ok(()) } else { Err(Error::new(ErrorKind::NotLeader, Operation::SetValue)) }
    }

    async fn load_checkpoint(&self) -> Result<Checkpoint> {
        checkpoint::load(&self.session, &self.election).await
    }

    async fn save_checkpoint(&self, token: FencingToken, sequence: u64, value: Bytes) -> Result<()> {
        checkpoint::save(&self.session, &self.election, token, sequence, &value).await
    }

    fn key(&self) -> String {
        mailbox::key(self.session.id, self.serial)
    }

    fn mailbox(&self) -> &Mailbox {
        &self.mailbox
    }

    async fn remove(&self) -> ControlFlow<Result<()>, Error> {
        self.watch.remove();
        let is_retry = self.withdrawn.swap(true, Ordering::SeqCst);
        let join_pending = self.join_pending.load(Ordering::SeqCst);
        let response = batch::withdraw(&self.session, &self.election, self.serial, join_pending).await;
        let error = |kind, message| Error::new(kind, Operation::Resign).with_message(message);
        let gone = || error(ErrorKind::NotLeader, "this candidate had already been removed from the queue");
        match response.and_then(Row::only::<String>).as_deref() {
            Ok("fenced") => ControlFlow::Continue(error(
                ErrorKind::Timeout,
                "a transaction still holds this leader's fence lock: the next leader is elected once that transaction ends",
            )),
            Ok("absent") if !is_retry => ControlFlow::Break(Err(gone())),
            Ok(_) => ControlFlow::Break(Ok(())),
            Err(error) if error.kind() == ErrorKind::SessionLost => ControlFlow::Break(Err(gone())),
            Err(error) => ControlFlow::Continue(error.clone()),
        }
    }

    fn limiter(&self, operation: Operation) -> Option<&RequestLimiter> {
        Some(match operation {
            Operation::Campaign | Operation::Resign => &self.session.batches.limiter,
            _ => &self.session.database.limiter,
        })
    }
}
