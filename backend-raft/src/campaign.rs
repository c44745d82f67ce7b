//! A campaign: join the queue, wait for the token, lead, and withdraw in the end.

use std::any::Any;
use std::convert::Infallible;
use std::fmt;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use election_core::backend::{Candidacy, CandidateRecord, log_waiting, observe};
use election_core::{
    Candidate, ElectionName, Elector, Error, FencingToken, Kind, LeaderEvents, Leadership, Loss, Operation,
    Result,
};
use futures::StreamExt;
use futures::future::pending;
use tokio::sync::watch;

use crate::candidacies::CandidacyStatus;
use crate::coordinator::Shared;
use crate::error::{self, BACKEND};
use crate::network::{ClusterClient, Request, Response};
use crate::session::Session;
use crate::state_machine::{CandidacyId, Command, Outcome};

/// After this time a waiting candidate logs who leads.
const LOG_AFTER: Duration = Duration::from_secs(1);

/// Access to one election.
pub(crate) struct RaftElector {
    pub(crate) election: ElectionName,
    pub(crate) shared: Arc<Shared>,
}

impl fmt::Debug for RaftElector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RaftElector").field("election", &self.election).finish()
    }
}

#[async_trait]
impl Elector for RaftElector {
    fn election(&self) -> &ElectionName {
        &self.election
    }

    async fn campaign(&self, candidate: Candidate) -> Result<Leadership> {
        let won = campaign(&self.shared, &self.election, candidate).await;
        won.map_err(|error| error.backend(BACKEND).during(Operation::Campaign).election(&self.election))
    }

    fn observe(&self) -> LeaderEvents {
        observe(self.shared.clone(), self.election.clone())
    }
}

/// Campaigns: see [`Elector::campaign`].
async fn campaign(shared: &Arc<Shared>, election: &ElectionName, candidate: Candidate) -> Result<Leadership> {
    let session = shared.sessions.current(Operation::Campaign).await?;
    let (record, status) = Record::new(shared.group.clone(), session.clone(), election, shared.clone());
    // Armed before the first request: from here on every way out withdraws it.
    let candidacy = Candidacy::new(session.state.clone(), session.timing.ttl, record);
    let token = tokio::select! {
        token = candidacy.record().elected(&candidate, status) => token?,
        never = log_leaders(shared, election) => match never {},
    };
    let number = candidacy.record().number;
    let leadership = candidacy.win(election.clone(), candidate, token)?;
    session.candidacies.won(number, leadership.handle());
    Ok(leadership)
}

/// Logs who leads while a candidate waits: the group does not tell who is directly ahead.
async fn log_leaders(shared: &Arc<Shared>, election: &ElectionName) -> Infallible {
    tokio::time::sleep(LOG_AFTER).await;
    let Ok(_permit) = shared.logged_waiters.try_acquire() else { return pending().await };
    let mut events = observe(shared.clone(), election.clone());
    let mut next = events.next().await;
    while let Some(Ok(event)) = next {
        next = match event.leader() {
            Some(leader) => log_waiting(election.as_str(), &leader.id, leader.token, events.next()).await,
            None => events.next().await,
        };
    }
    pending().await
}

/// A candidate's record in the replicated queue.
pub(crate) struct Record {
    group: Arc<ClusterClient>,
    session: Arc<Session>,
    election: ElectionName,
    number: u64,
    /// How often its value was to be changed.
    changes: AtomicU64,
    /// Whether a withdrawal whose answer was lost may have removed it.
    withdrawn: AtomicBool,
    /// The coordinator lives as long as the record.
    _owner: Arc<dyn Any + Send + Sync>,
}

impl Record {
    /// A candidacy in `election` under `session`, and its status. No request is sent yet.
    pub(crate) fn new(
        group: Arc<ClusterClient>,
        session: Arc<Session>,
        election: &ElectionName,
        owner: Arc<dyn Any + Send + Sync>,
    ) -> (Self, watch::Receiver<CandidacyStatus>) {
        let (number, status) = session.candidacies.enter();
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
    pub(crate) async fn elected(
        &self,
        candidate: &Candidate,
        mut status: watch::Receiver<CandidacyStatus>,
    ) -> Result<FencingToken> {
        let granted = async {
            match status.wait_for(|status| *status != CandidacyStatus::Waiting).await.map(|status| *status) {
                Ok(CandidacyStatus::Granted(token)) => Ok(FencingToken::new(token)),
                Ok(CandidacyStatus::Waiting | CandidacyStatus::Deposed) | Err(_) => {
                    Err(lost("the candidacy's record was deleted while it waited: campaign again"))
                }
            }
        };
        let elected = async {
            tokio::select! {
                biased;
                granted = granted => granted,
                // Only ever ends with an error: success is told by the status.
                error = self.join(candidate) => Err(error),
            }
        };
        self.session.state.campaign(elected).await
    }

    fn id(&self) -> CandidacyId {
        CandidacyId { session: self.session.id, number: self.number }
    }

    /// Asks for a place in the queue. On success it waits for ever.
    async fn join(&self, candidate: &Candidate) -> Error {
        let command = Command::Campaign {
            candidacy: self.id(),
            floor: self.session.candidacies.floor(),
            election: self.election.as_str().into(),
            id: candidate.id().as_str().into(),
            value: candidate.value().clone(),
        };
        let request = Request::Write { key: self.session.key, command };
        match self.group.call(request, self.session.patience).await {
            Ok(Response::Written { outcome: Outcome::Queued { position, token }, .. }) => {
                self.session.candidacies.seated(self.number, position);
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
                lost("the candidacy's record was deleted while it was being queued: campaign again")
            }
            Ok(Response::Written { outcome: Outcome::Refused(refusal), .. }) => {
                error::refusal(refusal, Operation::Campaign)
            }
            Ok(other) => error::unexpected(Operation::Campaign, other),
            Err(error) if self.session.end_if_disowned(&error) => lost(format!("{error}: campaign again")),
            Err(error) => error::group(&error, Operation::Campaign),
        }
    }
}

fn lost(why: impl Into<String>) -> Error {
    Error::new(Kind::SessionLost, Operation::Campaign).message(why)
}

impl CandidateRecord for Record {
    async fn set_value(&self, value: Bytes) -> Result<()> {
        let command = Command::SetValue {
            candidacy: self.id(),
            change: self.changes.fetch_add(1, Ordering::Relaxed) + 1,
            election: self.election.as_str().into(),
            value,
        };
        let not_leader = || Err(error::in_election(Kind::NotLeader, Operation::SetValue, &self.election));
        let request = Request::Write { key: self.session.key, command };
        match self.group.call(request, self.session.patience).await {
            Ok(Response::Written { outcome: Outcome::Queued { .. }, .. }) => Ok(()),
            Ok(Response::Written { outcome: Outcome::Absent, .. }) => not_leader(),
            Ok(Response::Written { outcome: Outcome::Refused(refusal), .. }) => {
                Err(error::refusal(refusal, Operation::SetValue))
            }
            Ok(other) => Err(error::unexpected(Operation::SetValue, other)),
            Err(error) if self.session.end_if_disowned(&error) => not_leader(),
            Err(error) => Err(error::group(&error, Operation::SetValue)),
        }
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
        let not_ours = |why: String| {
            Err(error::in_election(Kind::NotLeader, Operation::Resign, &self.election).message(why))
        };
        let outcome = match answer {
            Ok(Response::Written { outcome: Outcome::Removed, .. }) => Ok(()),
            Ok(Response::Written { outcome: Outcome::Absent, .. }) if repeated => Ok(()),
            Ok(Response::Written { outcome: Outcome::Absent, .. }) => {
                not_ours("the record had gone before".into())
            }
            // There is no record yet, and no room to note that it must not come: it may be on its way.
            Ok(Response::Written { outcome: Outcome::Refused(refusal), .. }) => {
                return ControlFlow::Continue(
                    error::refusal(refusal, Operation::Resign).election(&self.election),
                );
            }
            Ok(other) => Err(error::unexpected(Operation::Resign, other)),
            Err(error) if self.session.end_if_disowned(&error) => not_ours(error.to_string()),
            Err(error) => {
                return ControlFlow::Continue(
                    error::group(&error, Operation::Resign).election(&self.election),
                );
            }
        };
        self.session.candidacies.gone(self.number);
        ControlFlow::Break(outcome)
    }
}
