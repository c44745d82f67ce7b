//! [`Record`]: the requests that queue a candidate, change its value, save its checkpoint and withdraw it.

use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use election_core::backend::{CandidateRecord, Joined, Mailbox, RequestLimiter, log_waiting};
use election_core::{
    Candidate, Checkpoint, ElectionName, Error, ErrorKind, FencingToken, LeadershipHandle, Loss, Operation,
    Result,
};
use futures::future::pending;
use tokio::sync::Semaphore;
use tokio::time::sleep;

use super::candidacies::CandidacyStatus;
use super::checkpoint;
use super::session::Session;
use crate::error;
use crate::network::limits::QUOTA_WRITES;
use crate::network::{ClusterClient, Item, Request, Response};
use crate::state_machine::{CandidacyId, Command, Outcome};

/// How long a candidate waits before it starts to log the leader.
const LOG_AFTER: Duration = Duration::from_secs(1);

/// How many waiting candidates may log the current leader at once. Each of them holds a stream from the
/// group.
const LOGGED_WAITERS: usize = 10;

/// The state that all campaigns of a coordinator share.
pub(super) struct Campaigns {
    group: Arc<ClusterClient>,
    /// Limits the concurrent `Campaign` requests. Campaigns wait here rather than in `ClusterClient`, so that
    /// a campaign that is cancelled while it waits sends no request at all.
    joins: RequestLimiter,
    logged_waiters: Semaphore,
    volatility: Option<&'static str>,
}

impl Campaigns {
    pub(super) fn new(group: Arc<ClusterClient>, volatility: Option<&'static str>) -> Self {
        Self {
            group,
            volatility,
            joins: RequestLimiter::new(QUOTA_WRITES),
            logged_waiters: Semaphore::new(LOGGED_WAITERS),
        }
    }
}

/// A candidate's record in the replicated queue.
pub struct Record {
    campaigns: Arc<Campaigns>,
    session: Arc<Session>,
    election: ElectionName,
    candidate: Candidate,
    /// The candidacy's number within the session, assigned on first use: see [`id`](Self::id).
    number: OnceLock<u64>,
    /// Sequence number of the last `SetValue`, so that a delayed request cannot undo a later one.
    changes: AtomicU64,
    /// Whether an earlier withdrawal, whose response was lost, may have removed the candidate from the queue.
    withdrawn: AtomicBool,
    mailbox: Mailbox,
}

impl Record {
    pub(super) fn new(
        campaigns: Arc<Campaigns>,
        session: Arc<Session>,
        election: &ElectionName,
        candidate: &Candidate,
    ) -> Self {
        Self {
            campaigns,
            session,
            election: election.clone(),
            candidate: candidate.clone(),
            number: OnceLock::new(),
            changes: AtomicU64::new(0),
            withdrawn: AtomicBool::new(false),
            mailbox: Mailbox::default(),
        }
    }

    /// Returns the candidacy's id, and registers the candidacy on the first call.
    ///
    /// The candidacy is registered only when its first request is sent. A `Record` that is dropped before
    /// then is never withdrawn, so an earlier registration would count as in flight forever. The group could
    /// then never forget the later candidacies that were withdrawn. It keeps a tombstone for each of them
    /// until no earlier request is in flight (see `Candidacies::floor`).
    fn id(&self) -> CandidacyId {
        let number = *self.number.get_or_init(|| self.session.candidacies.register(self.mailbox.clone()));
        CandidacyId { session: self.session.id, number }
    }

    /// Waits until the candidate is elected, and returns its token. The token arrives either in the response
    /// to the campaign or on the session's watch.
    async fn granted(&self) -> Result<FencingToken> {
        let deleted = || {
            session_lost(
                "the waiting candidate's record was deleted from the election's queue: campaign again",
            )
        };
        let mut status = self.session.candidacies.status(self.id().number).ok_or_else(deleted)?;
        match status.wait_for(|status| *status != CandidacyStatus::Waiting).await.map(|status| *status) {
            Ok(CandidacyStatus::Granted(token)) => Ok(FencingToken::new(token)),
            Ok(CandidacyStatus::Waiting | CandidacyStatus::Deposed) | Err(_) => Err(deleted()),
        }
    }

    /// Sends the `Campaign` command.
    async fn enqueue(&self) -> Result<Joined<()>> {
        let candidacy = self.id();
        let floor = self.session.candidacies.floor();
        let election = self.election.as_str().into();
        let id = self.candidate.id().as_str().into();
        let value = self.candidate.value().clone();
        let attributes = self.candidate.attributes();
        let command = Command::Campaign { candidacy, floor, election, id, value, attributes };
        let request = Request::Write { key: self.session.key, command };
        Err(match self.campaigns.group.call(request, self.session.timeout).await {
            Ok(Response::Written { outcome: Outcome::Queued { position, token }, .. }) => {
                self.session.candidacies.queued(candidacy.number, position);
                let Some(token) = token else { return Ok(Joined::Behind(())) };
                // Go through `candidacies` instead of returning the token, because the session's watch may
                // already have reported that the record was removed.
                self.session.candidacies.granted(candidacy.number, token);
                return self.granted().await.map(Joined::First);
            }
            Ok(Response::Written { outcome: Outcome::NoSession, .. }) => {
                self.session.state.end(Loss::SessionExpired);
                Loss::SessionExpired.during(Operation::Campaign)
            }
            Ok(Response::Written { outcome: Outcome::Withdrawn, .. }) => {
                session_lost("the candidacy's record was deleted while it was being queued: campaign again")
            }
            Ok(Response::Written { outcome: Outcome::Refused(refusal), .. }) => {
                error::refusal(refusal, Operation::Campaign)
            }
            Ok(other) => error::unexpected(Operation::Campaign, other),
            Err(error) if self.session.end_if_rejected(&error) => {
                session_lost(format!("{error}: campaign again"))
            }
            Err(error) => error::group(&error, Operation::Campaign),
        })
    }

    /// Sends a command that takes effect only while the candidate is in the election's queue.
    async fn update(&self, command: Command, operation: Operation) -> Result<()> {
        let request = Request::Write { key: self.session.key, command };
        let not_leader = || Error::new(ErrorKind::NotLeader, operation);
        Err(match self.campaigns.group.call(request, self.session.timeout).await {
            Ok(Response::Written { outcome: Outcome::Queued { .. } | Outcome::Saved, .. }) => return Ok(()),
            Ok(Response::Written { outcome: Outcome::Absent, .. }) => not_leader(),
            Ok(Response::Written { outcome: Outcome::Refused(refusal), .. }) => {
                error::refusal(refusal, operation)
            }
            Ok(other) => error::unexpected(operation, other),
            Err(error) if self.session.end_if_rejected(&error) => not_leader(),
            Err(error) => error::group(&error, operation),
        })
    }

    /// Logs the election's leader while the candidate waits. Other backends log the candidate's predecessor
    /// in the queue, but the group does not report the predecessor.
    async fn log_leaders(&self) -> ! {
        sleep(LOG_AFTER).await;
        let Ok(_permit) = self.campaigns.logged_waiters.try_acquire() else { pending().await };
        let election = self.election.as_str();
        loop {
            let request = Request::Observe { election: election.into() };
            let mut views =
                self.campaigns.group.stream(request, self.session.timeout).await.unwrap_or_default();
            let mut next = views.next().await;
            while let Some(Item::View(view)) = next {
                // This candidate may see itself as the leader just before its session reports the win. The
                // win cancels this future, so a delay keeps the candidate from logging that it waits for itself.
                if view.leader.as_ref().is_some_and(|leader| leader.id == self.candidate.id().as_str()) {
                    sleep(LOG_AFTER).await;
                }
                next = match view.leader {
                    Some(leader) => log_waiting(election, &leader.id, leader.token, views.next()).await,
                    None => views.next().await,
                };
            }
            sleep(LOG_AFTER).await;
        }
    }
}

fn session_lost(why: impl Into<String>) -> Error {
    Error::new(ErrorKind::SessionLost, Operation::Campaign).with_message(why)
}

impl CandidateRecord for Record {
    type Position = ();

    /// Queues the candidate. `ClusterClient` does the retrying, so this never asks the caller to retry.
    ///
    /// If the session's watch reports that the candidate was elected before the response arrives, the request
    /// is abandoned. A late copy of the request cannot queue the candidate again after it has resigned: the
    /// withdrawal leaves a tombstone, which makes the group refuse that copy.
    async fn join(&self) -> ControlFlow<Result<Joined<()>>, Error> {
        ControlFlow::Break(tokio::select! {
            biased;
            granted = self.granted() => granted.map(Joined::First),
            joined = self.enqueue() => joined,
        })
    }

    async fn wait(&self, (): ()) -> Result<FencingToken> {
        tokio::select! {
            biased;
            granted = self.granted() => granted,
            never = self.log_leaders() => never,
        }
    }

    fn elected(&self, leadership: LeadershipHandle) {
        self.session.candidacies.attach(self.id().number, leadership);
    }

    fn limiter(&self, operation: Operation) -> Option<&RequestLimiter> {
        (operation == Operation::Campaign).then_some(&self.campaigns.joins)
    }

    async fn set_value(&self, value: Bytes) -> Result<()> {
        let command = Command::SetValue {
            candidacy: self.id(),
            change: self.changes.fetch_add(1, Ordering::Relaxed) + 1,
            election: self.election.as_str().into(),
            value,
        };
        self.update(command, Operation::SetValue).await
    }

    async fn load_checkpoint(&self) -> Result<Checkpoint> {
        let drift = self.session.timing.drift;
        checkpoint::read(&self.campaigns.group, &self.election, self.session.timeout, drift).await
    }

    async fn volatility(&self) -> Result<Option<&'static str>> {
        Ok(self.campaigns.volatility)
    }

    /// Saves the checkpoint. The token is not sent, because the state machine reads it from the record.
    async fn save_checkpoint(&self, _: FencingToken, sequence: u64, value: Bytes) -> Result<()> {
        let election = self.election.as_str().into();
        let command = Command::SaveCheckpoint { candidacy: self.id(), sequence, election, value };
        self.update(command, Operation::Checkpoint).await
    }

    fn key(&self) -> String {
        self.id().to_string()
    }

    fn mailbox(&self) -> &Mailbox {
        &self.mailbox
    }

    async fn remove(&self) -> ControlFlow<Result<()>, Error> {
        let command = Command::Withdraw {
            candidacy: self.id(),
            floor: self.session.candidacies.floor(),
            election: self.election.as_str().into(),
        };
        let request = Request::Write { key: self.session.key, command };
        let mut repeated = self.withdrawn.load(Ordering::Relaxed);
        let answer = self.campaigns.group.send(request, self.session.timing.ttl, &mut repeated).await;
        self.withdrawn.store(repeated, Ordering::Relaxed);
        let not_leader =
            |why: String| Err(Error::new(ErrorKind::NotLeader, Operation::Resign).with_message(why));
        let outcome = match answer.map(|(response, _)| response) {
            Ok(Response::Written { outcome: Outcome::Removed, .. }) => Ok(()),
            Ok(Response::Written { outcome: Outcome::Absent, .. }) if repeated => Ok(()),
            Ok(Response::Written { outcome: Outcome::Absent, .. }) => {
                not_leader("the candidate had already been removed from the election's queue".into())
            }
            // The record is not queued, and the session has no room for a tombstone. Without a tombstone, a
            // campaign request that is still in flight could create the record later, so retry the
            // withdrawal.
            Ok(Response::Written { outcome: Outcome::Refused(refusal), .. }) => {
                return ControlFlow::Continue(error::refusal(refusal, Operation::Resign));
            }
            Ok(other) => Err(error::unexpected(Operation::Resign, other)),
            Err(error) if self.session.end_if_rejected(&error) => not_leader(error.to_string()),
            Err(error) => return ControlFlow::Continue(error::group(&error, Operation::Resign)),
        };
        self.session.candidacies.remove(self.id().number);
        ControlFlow::Break(outcome)
    }
}
