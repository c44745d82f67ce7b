//! [`Record`]: the requests that queue a candidate, change its value and withdraw it.

use std::any::Any;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use election_core::backend::CandidateRecord;
use election_core::{Candidate, ElectionName, Error, FencingToken, Kind, Loss, Operation, Result};
use futures::future::pending;
use tokio::sync::watch;

use super::candidacies::CandidacyStatus;
use super::session::Session;
use crate::error;
use crate::network::{ClusterClient, Request, Response};
use crate::state_machine::{CandidacyId, Command, Outcome};

/// A candidate's record in the replicated queue.
pub(super) struct Record {
    group: Arc<ClusterClient>,
    session: Arc<Session>,
    election: ElectionName,
    pub(super) number: u64,
    /// Sequence number of the last `SetValue`, so that a delayed request cannot undo a later one.
    changes: AtomicU64,
    /// Whether an earlier withdrawal, whose response was lost, may have removed the record.
    withdrawn: AtomicBool,
    /// Keeps the coordinator alive.
    _owner: Arc<dyn Any + Send + Sync>,
}

impl Record {
    /// Registers a candidacy with the session. Sends no request.
    pub(super) fn new(
        group: Arc<ClusterClient>,
        session: Arc<Session>,
        election: &ElectionName,
        owner: Arc<dyn Any + Send + Sync>,
    ) -> (Self, watch::Receiver<CandidacyStatus>) {
        let (number, status) = session.candidacies.register();
        let record = Self {
            group,
            session,
            election: election.clone(),
            number,
            changes: AtomicU64::new(0),
            withdrawn: AtomicBool::new(false),
            _owner: owner,
        };
        (record, status)
    }

    /// Joins the queue and waits for the token.
    pub(super) async fn campaign(
        &self,
        candidate: &Candidate,
        mut status: watch::Receiver<CandidacyStatus>,
    ) -> Result<FencingToken> {
        let granted = async {
            match status.wait_for(|status| *status != CandidacyStatus::Waiting).await.map(|status| *status) {
                Ok(CandidacyStatus::Granted(token)) => Ok(FencingToken::new(token)),
                Ok(CandidacyStatus::Waiting | CandidacyStatus::Deposed) | Err(_) => {
                    Err(session_lost("the candidacy's record was deleted while it waited: campaign again"))
                }
            }
        };
        let elected = async {
            tokio::select! {
                biased;
                granted = granted => granted,
                // Completes only on error. Success arrives through `status`.
                error = self.enqueue(candidate) => Err(error),
            }
        };
        self.session.state.campaign(elected).await
    }

    fn annotate(&self, error: Error) -> Error {
        error.with_backend(self.session.backend).with_election(&self.election)
    }

    fn id(&self) -> CandidacyId {
        CandidacyId { session: self.session.id, number: self.number }
    }

    /// Sends the `Campaign` command. Returns only on error.
    async fn enqueue(&self, candidate: &Candidate) -> Error {
        let command = Command::Campaign {
            candidacy: self.id(),
            floor: self.session.candidacies.floor(),
            election: self.election.as_str().into(),
            id: candidate.id().as_str().into(),
            value: candidate.value().clone(),
        };
        let request = Request::Write { key: self.session.key, command };
        match self.group.call(request, self.session.timeout).await {
            Ok(Response::Written { outcome: Outcome::Queued { position, token }, .. }) => {
                self.session.candidacies.queued(self.number, position);
                if let Some(token) = token {
                    self.session.candidacies.granted(self.number, token);
                }
                pending().await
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
        }
    }
}

fn session_lost(why: impl Into<String>) -> Error {
    Error::new(Kind::SessionLost, Operation::Campaign).with_message(why)
}

impl CandidateRecord for Record {
    type Position = ();

    async fn set_value(&self, value: Bytes) -> Result<()> {
        let command = Command::SetValue {
            candidacy: self.id(),
            change: self.changes.fetch_add(1, Ordering::Relaxed) + 1,
            election: self.election.as_str().into(),
            value,
        };
        let request = Request::Write { key: self.session.key, command };
        let not_leader = || Error::new(Kind::NotLeader, Operation::SetValue);
        let error = match self.group.call(request, self.session.timeout).await {
            Ok(Response::Written { outcome: Outcome::Queued { .. }, .. }) => return Ok(()),
            Ok(Response::Written { outcome: Outcome::Absent, .. }) => not_leader(),
            Ok(Response::Written { outcome: Outcome::Refused(refusal), .. }) => {
                error::refusal(refusal, Operation::SetValue)
            }
            Ok(other) => error::unexpected(Operation::SetValue, other),
            Err(error) if self.session.end_if_rejected(&error) => not_leader(),
            Err(error) => error::group(&error, Operation::SetValue),
        };
        Err(self.annotate(error))
    }

    async fn remove(&self) -> ControlFlow<Result<()>, Error> {
        let command = Command::Withdraw {
            candidacy: self.id(),
            floor: self.session.candidacies.floor(),
            election: self.election.as_str().into(),
        };
        let request = Request::Write { key: self.session.key, command };
        let mut repeated = self.withdrawn.load(Ordering::Relaxed);
        let answer = self.group.call_tracking_retries(request, self.session.timing.ttl, &mut repeated).await;
        self.withdrawn.store(repeated, Ordering::Relaxed);
        let not_leader = |why: String| Err(Error::new(Kind::NotLeader, Operation::Resign).with_message(why));
        let outcome = match answer {
            Ok(Response::Written { outcome: Outcome::Removed, .. }) => Ok(()),
            Ok(Response::Written { outcome: Outcome::Absent, .. }) if repeated => Ok(()),
            Ok(Response::Written { outcome: Outcome::Absent, .. }) => {
                not_leader("the record was already removed".into())
            }
            // Refused: the record is not queued, and the session has no room for a tombstone. Without one, a campaign
            // request that is still in flight could create the record later. So retry.
            Ok(Response::Written { outcome: Outcome::Refused(refusal), .. }) => {
                return ControlFlow::Continue(self.annotate(error::refusal(refusal, Operation::Resign)));
            }
            Ok(other) => Err(error::unexpected(Operation::Resign, other)),
            Err(error) if self.session.end_if_rejected(&error) => not_leader(error.to_string()),
            Err(error) => {
                return ControlFlow::Continue(self.annotate(error::group(&error, Operation::Resign)));
            }
        };
        self.session.candidacies.remove(self.number);
        ControlFlow::Break(outcome.map_err(|error| self.annotate(error)))
    }
}
