//! [`RaftAdmin`]: looking into a group, and intervening.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use election_core::{ElectionName, FencingToken, Operation, Result};

use crate::config::{BACKEND, RaftConfig};
use crate::error;
use crate::network::{CallError, ClusterClient, NodeClient, Request, Response, Status};
use crate::state_machine::{CandidacyId, Command, ElectionSummary, Outcome, QueueEntry};

/// An administrator's access to a group. It has no session and campaigns for nothing.
///
/// With TLS, changes need an administrator's certificate (for `NAME.admin.CLUSTER`) or a member's; to look,
/// a client's is enough. Without TLS, whoever reaches a member may do everything.
#[derive(Clone)]
pub struct RaftAdmin {
    pub(crate) group: Arc<ClusterClient>,
    pub(crate) patience: Duration,
}

/// A place in an election's queue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CandidateRecord {
    /// The session it belongs to.
    pub session: u64,
    /// Its number within the session.
    pub number: u64,
    /// The candidate's id.
    pub id: String,
    /// The token, if it leads.
    pub token: Option<FencingToken>,
}

/// What a member may do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Role {
    /// It votes: a majority of the voters decides.
    Voter,
    /// It gets a copy of everything, and does not vote yet.
    Learner,
    /// It is in this process's list, but not in the group, according to the most up-to-date member that answered.
    Listed,
}

/// How far a member is, by its own account.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Progress {
    /// The Raft leader it knows.
    pub leader: Option<u64>,
    /// Raft's term.
    pub term: u64,
    /// The index of the last entry in its log.
    pub last: u64,
    /// The index of the last entry that it knows to be decided.
    pub committed: u64,
    /// The index of the last entry that it has applied.
    pub applied: u64,
}

/// How a member is.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct MemberStatus {
    /// Its id.
    pub id: u64,
    /// Its address.
    pub address: String,
    /// What it may do.
    pub role: Role,
    /// How far it is, by its own account; an error if it does not answer.
    pub state: std::result::Result<Progress, String>,
    /// Whether a quorum has just confirmed the Raft leader to it, and it has applied all that was committed before; an
    /// error that says why not.
    pub confirmed: std::result::Result<(), String>,
}

/// How a group is.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupStatus {
    /// The members by id, with those in the list that are not in the group.
    pub members: Vec<MemberStatus>,
    /// The Raft leader, if a quorum has just confirmed it.
    pub leader: Option<u64>,
    /// The highest term of any member.
    pub term: u64,
    /// The index of the last entry that any member knows to be decided.
    pub committed: u64,
    /// How many sessions there are, according to the member that has applied the most entries.
    pub sessions: u64,
    /// How many elections have at least one candidate, according to the same member.
    pub elections: u64,
    /// How many observers the members serve: one for each process and election that it observes.
    pub observers: u64,
}

impl GroupStatus {
    /// How many decided entries a member has not applied yet; `None` if it does not answer.
    #[must_use]
    pub fn lag(&self, member: &MemberStatus) -> Option<u64> {
        member.state.as_ref().ok().map(|state| self.committed.saturating_sub(state.applied))
    }

    /// Whether a member votes, and the group works for it: see [`MemberStatus::confirmed`]. A member that is cut off from the
    /// others is not in step, whatever it says of itself.
    #[must_use]
    pub fn is_ready(&self, id: u64) -> bool {
        let member = self.members.iter().find(|member| member.id == id && member.role == Role::Voter);
        member.is_some_and(|member| member.confirmed.is_ok())
    }

    /// Whether the group works: a quorum has just confirmed the Raft leader.
    #[must_use]
    pub fn is_healthy(&self) -> bool {
        self.leader.is_some()
    }
}

/// An election in a list of them.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ElectionStatus {
    /// Its name.
    pub election: String,
    /// The leader's candidate id, if there is a leader.
    pub leader: Option<String>,
    /// Its token.
    pub token: Option<FencingToken>,
    /// How many candidates wait.
    pub waiting: u64,
}

/// What a member says of itself, and what a quorum says to it.
struct Answer {
    address: String,
    status: std::result::Result<Status, String>,
    confirmed: std::result::Result<(), String>,
}

type Answers = BTreeMap<u64, Answer>;

impl RaftAdmin {
    /// Access to the group that `config` names; nothing is sent yet.
    ///
    /// # Errors
    /// `InvalidConfig` as [`RaftConfig::validate`], or if a certificate file is not in order.
    pub fn new(config: &RaftConfig) -> Result<Self> {
        config.validate()?;
        // Time for three members, one of which hangs. Nobody's leadership waits for an administrator.
        let attempt = config.timeout / 3;
        let group = ClusterClient::new(&config.cluster, &config.by_id(), None, attempt, &config.security()?);
        Ok(Self { group: Arc::new(group), patience: config.timeout })
    }

    pub(crate) async fn ask(&self, request: Request, operation: Operation) -> Result<Response> {
        self.group.call(request, self.patience).await.map_err(|error| error::group(&error, operation))
    }

    async fn remove_record(&self, command: Command) -> Result<bool> {
        match self.ask(Request::Administer(command), Operation::Resign).await? {
            Response::Written { outcome: Outcome::Removed, .. } => Ok(true),
            Response::Written { outcome: Outcome::Absent, .. } => Ok(false),
            other => Err(error::unexpected(Operation::Resign, other)),
        }
    }

    /// Asks every member how it is, and whether a quorum confirms the Raft leader to it: those in the list, and those that
    /// they know. It also shows a group that does not work, but takes up to twice [`RaftConfig::timeout`] then.
    ///
    /// # Cancel safety
    /// Cancel safe: it changes nothing.
    pub async fn status(&self) -> GroupStatus {
        let mut answers = Answers::new();
        // Once for those who are known, once more for those who were learned of.
        for _ in 0..2 {
            let roster = self.group.members();
            let fresh = roster.iter().filter(|(id, _)| !answers.contains_key(id));
            let asked: Vec<_> = fresh.map(|(id, link)| self.one(*id, link.clone())).collect();
            answers.extend(futures::future::join_all(asked).await);
            let known = answers.values().filter_map(|answer| answer.status.as_ref().ok());
            if let Some(newest) = known.max_by_key(|status| status.applied) {
                self.group.update_members(&newest.members);
            }
        }
        summary(answers)
    }

    async fn one(&self, id: u64, link: NodeClient) -> (u64, Answer) {
        let unexpected = |other| error::unexpected(Operation::Connect, other).to_string();
        let status = async {
            match link.call(Request::Status, self.patience).await {
                Ok(Response::Status(status)) => Ok(status),
                Ok(other) => Err(unexpected(other)),
                Err(error) => Err(error.to_string()),
            }
        };
        let confirmed = async {
            match link.call(Request::Confirm, self.patience).await {
                Ok(Response::Confirmed(_)) => Ok(()),
                Ok(other) => Err(unexpected(other)),
                Err(CallError::Timeout(within)) => {
                    Err(format!("no quorum has confirmed a Raft leader to it within {within:?}"))
                }
                Err(error) => Err(error.to_string()),
            }
        };
        let (status, confirmed) = futures::future::join(status, confirmed).await;
        (id, Answer { address: link.address().to_owned(), status, confirmed })
    }

    /// Every election that has a candidate, by name, as of now.
    ///
    /// # Errors
    /// `Unavailable` or `Timeout` if the group does not answer.
    ///
    /// # Cancel safety
    /// Cancel safe: it changes nothing.
    pub async fn elections(&self) -> Result<Vec<ElectionStatus>> {
        let mut all: Vec<ElectionStatus> = Vec::new();
        loop {
            let after = all.last().map_or(String::new(), |last| last.election.clone());
            match self.ask(Request::Elections { after }, Operation::Observe).await? {
                Response::Elections(elections) if elections.is_empty() => return Ok(all),
                Response::Elections(elections) => all.extend(elections.into_iter().map(to_status)),
                other => return Err(error::unexpected(Operation::Observe, other)),
            }
        }
    }

    /// The queue of an election, the leader first, as of now.
    ///
    /// # Errors
    /// `Unavailable` or `Timeout` if the group does not answer.
    ///
    /// # Cancel safety
    /// Cancel safe: it changes nothing.
    pub async fn queue(&self, election: &ElectionName) -> Result<Vec<CandidateRecord>> {
        let candidates =
            self.group.candidates(election, self.patience).await.map_err(|error| error.backend(BACKEND))?;
        let place = |entry: QueueEntry| CandidateRecord {
            session: entry.candidacy.session,
            number: entry.candidacy.number,
            id: entry.id,
            token: entry.token.map(FencingToken::new),
        };
        Ok(candidates.into_iter().map(place).collect())
    }

    /// Removes a candidate's record from a queue: a leader is deposed, a waiting campaign fails. Returns false if there
    /// is no such record, which may also mean that a first request removed it and its answer was lost.
    ///
    /// # Errors
    /// `Unavailable` or `Timeout` if the group does not answer: it may then be removed or not;
    /// `PermissionDenied` if this process's certificate is a client's.
    ///
    /// # Cancel safety
    /// Dropping the future loses the answer; the record may be removed all the same.
    pub async fn remove(&self, election: &ElectionName, place: &CandidateRecord) -> Result<bool> {
        let candidacy = CandidacyId { session: place.session, number: place.number };
        self.remove_record(Command::Remove { candidacy, election: election.as_str().into() }).await
    }

    /// Ends a session and all its candidacies. Returns false if there is none: see [`remove`](Self::remove).
    ///
    /// # Errors
    /// As [`remove`](Self::remove).
    ///
    /// # Cancel safety
    /// As [`remove`](Self::remove).
    pub async fn end_session(&self, session: u64) -> Result<bool> {
        self.remove_record(Command::CloseSession { session }).await
    }
}

impl std::fmt::Debug for RaftAdmin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RaftAdmin").field("members", &self.group.addresses()).finish()
    }
}

fn to_status(election: ElectionSummary) -> ElectionStatus {
    ElectionStatus {
        waiting: election.candidates.saturating_sub(u64::from(election.leader.is_some())),
        election: election.election,
        token: election.leader.as_ref().map(|(_, token)| FencingToken::new(*token)),
        leader: election.leader.map(|(id, _)| id),
    }
}

fn summary(answers: Answers) -> GroupStatus {
    let known = || answers.values().filter_map(|answer| answer.status.as_ref().ok());
    let newest = known().max_by_key(|status| (status.applied, status.term)).cloned().unwrap_or_default();
    // What a member says of itself does not count: one that is cut off knows the old leader for ever.
    let confirmed = answers.values().filter(|answer| answer.confirmed.is_ok());
    let leading = confirmed.filter_map(|answer| answer.status.as_ref().ok()).max_by_key(|status| status.term);
    let leader = leading.and_then(|status| status.leader);
    let (term, committed) = known()
        .fold((0, 0), |(term, committed), status| (term.max(status.term), committed.max(status.committed)));
    let observers = known().map(|status| status.observers).sum();
    let role = |id: u64| match newest.members.iter().find(|member| member.id == id) {
        Some(member) if member.votes => Role::Voter,
        Some(_) => Role::Learner,
        None => Role::Listed,
    };
    let member = |(id, Answer { address, status, confirmed }): (u64, Answer)| {
        let state = status.map(|status| Progress {
            leader: status.leader,
            term: status.term,
            last: status.last,
            committed: status.committed,
            applied: status.applied,
        });
        MemberStatus { id, address, role: role(id), state, confirmed }
    };
    GroupStatus {
        members: answers.into_iter().map(member).collect(),
        leader,
        term,
        committed,
        sessions: newest.sessions,
        elections: newest.elections,
        observers,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state_machine::Member;

    #[test]
    fn only_a_confirmed_leader_counts_and_who_is_no_member_is_told_apart() {
        let members = |ids: &[u64]| -> Vec<Member> {
            ids.iter().map(|id| Member { id: *id, address: "h:1".into(), votes: *id != 4 }).collect()
        };
        let status = |leader, term, applied, ids: &[u64]| Status {
            leader,
            term,
            committed: applied,
            applied,
            members: members(ids),
            ..Status::default()
        };
        let group = |confirmed: &[u64]| {
            let answers = [
                (1, Ok(status(Some(1), 5, 90, &[1, 2, 3]))),
                (2, Ok(status(Some(3), 6, 100, &[2, 3, 4]))),
                (3, Err("it is down".into())),
                (4, Ok(status(Some(3), 6, 97, &[2, 3, 4]))),
            ];
            let answer = |(id, status)| {
                let confirmed = confirmed.contains(&id).then_some(()).ok_or("no quorum".into());
                (id, Answer { address: "h:1".into(), status, confirmed })
            };
            summary(answers.into_iter().map(answer).collect())
        };
        let cut_off = group(&[]);
        assert!(cut_off.leader.is_none() && !cut_off.is_healthy() && !cut_off.is_ready(2));
        let group = group(&[2, 4]);
        assert_eq!((group.leader, group.term, group.committed), (Some(3), 6, 100));
        let roles: Vec<_> = group.members.iter().map(|member| member.role).collect();
        assert_eq!(roles, [Role::Listed, Role::Voter, Role::Voter, Role::Learner]);
        let lags: Vec<_> = group.members.iter().map(|member| group.lag(member)).collect();
        assert_eq!(lags, [Some(10), Some(0), None, Some(3)]);
        assert!(group.is_healthy());
        assert!(group.is_ready(2) && [1, 3, 4, 5].iter().all(|id| !group.is_ready(*id)));
    }
}
