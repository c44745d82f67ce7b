//! [`Record`]: a candidate's entry in the queue, which is stored under the election's key (its *cell*). The
//! entry is added when the candidate joins, gets a fencing token when it is first, and is removed when the
//! candidacy ends.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use election_core::backend::{CandidateRecord, Joined, Mailbox, RequestLimiter, log_waiting};
use election_core::{
    Candidate, Checkpoint, ElectionName, Error, ErrorKind, FencingToken, LeadershipHandle, Loss, Operation,
    Result,
};

use crate::cells::{ElectionCell, Entry, Saved};
use crate::election::{Candidacy, Edit, Watch, Watcher};
use crate::error::error;
use crate::observe;

/// A candidate's record.
pub struct Record {
    name: ElectionName,
    election: Arc<Watch>,
    /// The entry that is added to the queue when the candidate joins.
    entry: Entry,
    mailbox: Mailbox,
    /// Whether a write that adds this record to the queue may have been sent.
    has_joined: AtomicBool,
    /// Whether any attempt at removal has seen the record in the queue. That attempt may have taken effect
    /// even if it failed, so a later attempt must not report the missing record as an error.
    was_found: AtomicBool,
}

impl Record {
    pub(crate) fn new(session: &Arc<Watcher>, name: &ElectionName, candidate: &Candidate) -> Self {
        let entry = Entry {
            session: session.id.clone(),
            serial: session.serials.fetch_add(1, Ordering::SeqCst),
            id: candidate.id().to_string(),
            attributes: candidate.attributes(),
            token: None,
            value: candidate.value().clone().into(),
            request: None,
        };
        Self {
            name: name.clone(),
            election: Watch::of(session, name),
            entry,
            mailbox: Mailbox::default(),
            has_joined: false.into(),
            was_found: false.into(),
        }
    }

    fn place(&self, cell: &ElectionCell) -> Option<usize> {
        cell.place(&self.entry.session, self.entry.serial)
    }

    /// Assigns a token to the record in `cell` if the record may lead. The candidate only leads once the
    /// modified cell has been written successfully.
    fn take_token(&self, cell: &mut ElectionCell) -> Option<FencingToken> {
        let session = &self.election.session;
        if self.place(cell) != Some(0) || !session.generation.is_open() {
            return None;
        }
        cell.last_token = *cell.queue[0].token.get_or_insert_with(|| session.process.next_token());
        Some(FencingToken::new(cell.last_token))
    }

    async fn enqueue(&self) -> Result<Joined<()>> {
        let candidacy = Candidacy { mailbox: self.mailbox.clone(), delivered: None, leadership: None };
        self.election.candidacies.lock().entry(self.entry.serial).or_insert(candidacy);
        self.election.read().await?;
        let join = |cell: &mut ElectionCell| {
            if self.place(cell).is_none() {
                cell.queue.push(self.entry.clone());
                cell.check_size()?;
            }
            self.has_joined.store(true, Ordering::SeqCst);
            Ok(Edit::Write(self.take_token(cell).map_or(Joined::Behind(()), Joined::First)))
        };
        self.election.update(join).await
    }

    /// Waits until the record is first, or gone.
    async fn until_first(&self) {
        let mut copies = self.election.copy.subscribe();
        let ahead = |cell: &ElectionCell| Some(cell.queue[self.place(cell)?.checked_sub(1)?].clone());
        while let Some(entry) = ahead(&self.election.cell()) {
            let key = entry.key();
            let has_moved =
                |(cell, _): &(Arc<ElectionCell>, _)| ahead(cell).is_none_or(|now| now.key() != key);
            let moved = async { drop(copies.wait_for(has_moved).await) };
            let token = FencingToken::new(self.election.cell().last_token);
            log_waiting(self.name.as_str(), &entry.id, token, moved).await;
        }
    }
}

impl CandidateRecord for Record {
    type Position = ();

    async fn join(&self) -> ControlFlow<Result<Joined<()>>, Error> {
        match self.enqueue().await {
            Err(error) if matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::Timeout) => {
                ControlFlow::Continue(error)
            }
            joined => ControlFlow::Break(joined),
        }
    }

    async fn wait(&self, (): ()) -> Result<FencingToken> {
        let session = &self.election.session;
        self.until_first().await;
        session.generation.opened.wait().await;
        let lead = |cell: &mut ElectionCell| {
            self.take_token(cell).map(Edit::Write).ok_or_else(|| Loss::Deposed.during(Operation::Campaign))
        };
        session.run(|| self.election.update(lead)).await
    }

    fn elected(&self, leadership: LeadershipHandle) {
        if let Some(candidacy) = self.election.candidacies.lock().get_mut(&self.entry.serial) {
            candidacy.leadership = Some(leadership);
        }
        self.election.inform_candidacies();
    }

    async fn set_value(&self, value: Bytes) -> Result<()> {
        self.election.let_others_write().await;
        let set = |cell: &mut ElectionCell| {
            let place = self.place(cell).ok_or_else(gone)?;
            cell.queue[place].value = value.clone().into();
            cell.check_size().map(Edit::Write)
        };
        self.election.update(set).await
    }

    async fn load_checkpoint(&self) -> Result<Checkpoint> {
        Ok(observe::checkpoint_of(&self.election.session, &*self.election.read().await?))
    }

    async fn volatility(&self) -> Result<Option<&'static str>> {
        let connection = &self.election.session.process.connection;
        let link = connection.link().await?;
        Ok((!link.send(link.store.is_durable()).await?).then_some(connection.config.volatility))
    }

    async fn save_checkpoint(&self, token: FencingToken, sequence: u64, value: Bytes) -> Result<()> {
        self.election.let_others_write().await;
        let generation = self.election.session.generation.name.clone();
        let saved = Saved { generation, token: token.get(), sequence, value: value.into() };
        let save = |cell: &mut ElectionCell| {
            self.place(cell).filter(|place| *place == 0).ok_or_else(gone)?;
            cell.checkpoint = Some(saved.clone());
            Ok(Edit::Write(()))
        };
        self.election.update(save).await
    }

    fn key(&self) -> String {
        self.entry.key()
    }

    fn mailbox(&self) -> &Mailbox {
        &self.mailbox
    }

    async fn remove(&self) -> ControlFlow<Result<()>, Error> {
        self.was_found.fetch_or(self.place(&self.election.cell()).is_some(), Ordering::SeqCst);
        let was_found = self.was_found.load(Ordering::SeqCst);
        // From now on, any write of the cell by this session also removes this record. So a single write can
        // remove the records of many candidacies.
        self.election.candidacies.lock().remove(&self.entry.serial);
        let remove = |cell: &mut ElectionCell| {
            if let Some(place) = self.place(cell) {
                cell.queue.remove(place);
            }
            // Write even if the record is absent. The new version makes a join that is still in flight fail.
            Ok(Edit::Write(()))
        };
        if self.has_joined.load(Ordering::SeqCst) {
            let mut copies = self.election.copy.subscribe();
            let removed = tokio::select! {
                biased;
                _ = copies.wait_for(|(cell, _)| self.place(cell).is_none()), if was_found => Ok(()),
                removed = self.election.update(remove) => removed,
            };
            match removed {
                Err(error) if error.kind() != ErrorKind::SessionLost => {
                    self.election.failed(&error);
                    return ControlFlow::Continue(error);
                }
                _ => {}
            }
        }
        ControlFlow::Break(if was_found { Ok(()) } else { Err(gone()) })
    }

    fn limiter(&self, _: Operation) -> Option<&RequestLimiter> {
        Some(&self.election.session.process.limiter)
    }
}

fn gone() -> Error {
    error(
        ErrorKind::NotLeader,
        "the candidate is no longer in the election's queue: stop the work, and campaign again to lead",
    )
}
