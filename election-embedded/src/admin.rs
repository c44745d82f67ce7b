//! [`Admin`]: inspects a group and its elections, removes candidates and sessions, and changes its members.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use election_core::backend::ErrorExt;
use election_core::{ElectionName, Error, FencingToken, Operation, Result};

use crate::config::Group;
use crate::elector::read_queue;
use crate::error;
use crate::network::{CallError, ClusterClient, MembershipChange, NodeClient, Request, Response, Status};
use crate::state_machine::{CandidacyId, Command, ElectionSummary, Outcome, QueueEntry};

/// The minimum timeout of a membership change, which may have to copy the state to a new member.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(60);

/// An administrative client of a group, from the backend's `Config::admin`. It opens no session.
///
/// With TLS, changes need an administrator's certificate (`NAME.admin.CLUSTER`) or a member's, and reads accept a
/// client's. Without TLS there is no access control.
#[derive(Clone)]
pub struct Admin {
    backend: &'static str,
    group: Arc<ClusterClient>,
    timeout: Duration,
}

/// A candidate's record in an election's queue.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct CandidateRecord {
    /// The session it belongs to.
    pub session: u64,
    /// The number that distinguishes it from the other candidacies of that session.
    pub number: u64,
    /// The candidate's id.
    pub id: String,
    /// The token, if it leads.
    pub token: Option<FencingToken>,
}

/// A member's role in the group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Role {
    /// Votes, and counts towards the quorum.
    Voter,
    /// Receives the log, and does not vote yet.
    Learner,
    /// Listed in this process's configuration, but not a member according to the most up-to-date member that responded.
    Listed,
}

/// A member's progress, as it reports it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Progress {
    /// The group's leader it knows.
    pub leader: Option<u64>,
    /// Raft's term, or the round of the Paxos ballot that it has promised.
    pub term: u64,
    /// The index of the last entry in its log.
    pub last: u64,
    /// The index of the last entry that it knows to be committed.
    pub committed: u64,
    /// The index of the last entry that it has applied.
    pub applied: u64,
}

/// The status of one member.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct MemberStatus {
    /// Its id.
    pub id: u64,
    /// Its address.
    pub address: String,
    /// Its role.
    pub role: Role,
    /// Its progress, or why it did not respond.
    pub state: std::result::Result<Progress, String>,
    /// `Ok` if it has just completed a linearizable read: a quorum confirmed the group's leader, and this member has
    /// applied everything committed before. Otherwise the reason.
    pub confirmed: std::result::Result<(), String>,
}

/// The status of a group.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupStatus {
    /// The members by id, including listed ones that are not in the group.
    pub members: Vec<MemberStatus>,
    /// The group's leader, if a quorum has just confirmed it.
    pub leader: Option<u64>,
    /// The highest term of any member.
    pub term: u64,
    /// The index of the last entry that any member knows to be committed.
    pub committed: u64,
    /// How many sessions there are, according to the member that has applied the most entries.
    pub sessions: u64,
    /// How many elections have at least one candidate, according to the same member.
    pub elections: u64,
    /// How many observers the members serve: one for each process and election that it observes.
    pub observers: u64,
}

impl GroupStatus {
    /// How many committed entries a member has not applied yet. `None` if it did not respond.
    #[must_use]
    pub fn lag(&self, member: &MemberStatus) -> Option<u64> {
        member.state.as_ref().ok().map(|state| self.committed.saturating_sub(state.applied))
    }

    /// Whether a member is a voter and is [confirmed](MemberStatus::confirmed). A partitioned member is not ready,
    /// whatever it reports about itself.
    #[must_use]
    pub fn is_ready(&self, id: u64) -> bool {
        let member = self.members.iter().find(|member| member.id == id && member.role == Role::Voter);
        member.is_some_and(|member| member.confirmed.is_ok())
    }

    /// Whether the group works: a quorum has just confirmed the group's leader.
    #[must_use]
    pub fn is_healthy(&self) -> bool {
        self.leader.is_some()
    }
}

/// A summary of one election.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ElectionStatus {
    /// Its name.
    pub election: String,
    /// The leader's candidate id, if there is a leader.
    pub leader: Option<String>,
    /// The leader's fencing token.
    pub token: Option<FencingToken>,
    /// How many candidates wait.
    pub waiting: u64,
}

/// A member's own report, and the outcome of a linearizable read through it.
struct MemberReport {
    address: String,
    status: std::result::Result<Status, String>,
    confirmed: std::result::Result<(), String>,
}

type MemberReports = BTreeMap<u64, MemberReport>;

/// Creates a client for a validated `group`. Sends nothing yet.
pub async fn admin(group: Group<'_>) -> Result<Admin> {
    let timeout = group.session.timeout;
    // Leaves time to try three members. No leadership waits on these requests, so attempts can be long.
    let client =
        ClusterClient::new(group.cluster, &group.by_id(), None, timeout / 3, &group.security().await?);
    Ok(Admin { backend: group.schemes.plain, group: Arc::new(client), timeout })
}

impl Admin {
    async fn call(&self, request: Request, operation: Operation) -> Result<Response> {
        let answer = self.group.call(request, self.timeout).await;
        answer.map_err(|error| error::group(&error, operation).with_backend(self.backend))
    }

    fn unexpected(&self, operation: Operation, response: Response) -> Error {
        error::unexpected(operation, response).with_backend(self.backend)
    }

    async fn remove_record(&self, command: Command) -> Result<bool> {
        match self.call(Request::Administer(command), Operation::Resign).await? {
            Response::Written { outcome: Outcome::Removed, .. } => Ok(true),
            Response::Written { outcome: Outcome::Absent, .. } => Ok(false),
            other => Err(self.unexpected(Operation::Resign, other)),
        }
    }

    /// Queries every member, listed or discovered, and checks that a quorum confirms the group's leader. It also reports
    /// on a group without a quorum, which takes up to twice the configured timeout.
    ///
    /// # Cancel safety
    /// Cancel safe: it changes nothing.
    pub async fn status(&self) -> GroupStatus {
        let mut reports = MemberReports::new();
        // The second round queries the members discovered in the first.
        for _ in 0..2 {
            let roster = self.group.members();
            let fresh = roster.iter().filter(|(id, _)| !reports.contains_key(id));
            let asked: Vec<_> = fresh.map(|(id, link)| self.query_member(*id, link.clone())).collect();
            reports.extend(futures::future::join_all(asked).await);
            let known = reports.values().filter_map(|report| report.status.as_ref().ok());
            if let Some(newest) = known.max_by_key(|status| status.applied) {
                self.group.update_members(&newest.members);
            }
        }
        summarize(reports)
    }

    async fn query_member(&self, id: u64, link: NodeClient) -> (u64, MemberReport) {
        let unexpected = |other| self.unexpected(Operation::Connect, other).to_string();
        let status = async {
            match link.call(Request::Status, self.timeout).await {
                Ok(Response::Status(status)) => Ok(status),
                Ok(other) => Err(unexpected(other)),
                Err(error) => Err(error.to_string()),
            }
        };
        let confirmed = async {
            match link.call(Request::Confirm, self.timeout).await {
                Ok(Response::Confirmed(_)) => Ok(()),
                Ok(other) => Err(unexpected(other)),
                Err(CallError::Timeout(within)) => {
                    Err(format!("no quorum has confirmed a leader to it within {within:?}"))
                }
                Err(error) => Err(error.to_string()),
            }
        };
        let (status, confirmed) = futures::future::join(status, confirmed).await;
        (id, MemberReport { address: link.address().to_owned(), status, confirmed })
    }

    /// Lists the elections that have a candidate, sorted by name.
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
            match self.call(Request::Elections { after }, Operation::Observe).await? {
                Response::Elections(elections) if elections.is_empty() => return Ok(all),
                Response::Elections(elections) => all.extend(elections.into_iter().map(to_status)),
                other => return Err(self.unexpected(Operation::Observe, other)),
            }
        }
    }

    /// Lists an election's queue, the leader first.
    ///
    /// # Errors
    /// `Unavailable` or `Timeout` if the group does not answer.
    ///
    /// # Cancel safety
    /// Cancel safe: it changes nothing.
    pub async fn queue(&self, election: &ElectionName) -> Result<Vec<CandidateRecord>> {
        let candidates = read_queue(&self.group, election, self.timeout)
            .await
            .map_err(|error| error.with_backend(self.backend))?;
        let record = |(entry, _): (QueueEntry, _)| CandidateRecord {
            session: entry.candidacy.session,
            number: entry.candidacy.number,
            id: entry.id,
            token: entry.token.map(FencingToken::new),
        };
        Ok(candidates.into_iter().map(record).collect())
    }

    /// Removes a candidate's record: a leader is deposed, a waiting campaign fails. Returns false if there is no such
    /// record, which may also mean that an earlier attempt removed it and the response was lost.
    ///
    /// # Errors
    /// `Unavailable` or `Timeout` if the group does not answer: the outcome is then unknown;
    /// `PermissionDenied` if this process's certificate is a client's.
    ///
    /// # Cancel safety
    /// If the future is dropped, the record may still be removed.
    pub async fn remove(&self, election: &ElectionName, record: &CandidateRecord) -> Result<bool> {
        let candidacy = CandidacyId { session: record.session, number: record.number };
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

    /// Adds `node` at `address` (`host:port`) to a Raft group, first as a learner and then as a voter. With `replaces`,
    /// that member is removed in the same step. The node must have been started with `join=wait` (or `join=yes`, with
    /// which it sends this request itself), an empty data directory, and an id that was never used.
    ///
    /// The group makes one change at a time. The request is idempotent. Returns the ids and addresses of the members
    /// afterwards.
    ///
    /// # Errors
    /// `InvalidConfig` if the change can never succeed: for example, the id was used before, the node belongs to
    /// another group, or this is a Paxos group, whose members are fixed. `Unavailable` if it cannot succeed now: another
    /// change is in progress, the node does not respond, or too few members are up. `PermissionDenied` with a client's
    /// certificate. `Timeout` if the outcome is unknown.
    ///
    /// # Cancel safety
    /// If the future is dropped, the change continues.
    pub async fn add_member(
        &self,
        node: u64,
        address: &str,
        replaces: Option<u64>,
    ) -> Result<Vec<(u64, String)>> {
        if replaces == Some(node) {
            let why = format!("node {node} cannot replace itself: a new member has a new id");
            return Err(Error::invalid_config(why).with_backend(self.backend));
        }
        self.change(MembershipChange::Add { node, address: address.into(), replaces, incarnation: None })
            .await
    }

    /// Removes the member `node` from a Raft group, whether it is up or not. It stops when it learns of that, and its id
    /// is never used again. If it is the Raft leader it first transfers the leadership, so no election loses its leader.
    ///
    /// With `force` it is removed even if the remaining members have no quorum. **The group is then unavailable until
    /// they do.**
    ///
    /// # Errors
    /// As [`add_member`](Self::add_member).
    ///
    /// # Cancel safety
    /// As [`add_member`](Self::add_member).
    pub async fn remove_member(&self, node: u64, force: bool) -> Result<Vec<(u64, String)>> {
        self.change(MembershipChange::Remove { node, force }).await
    }

    async fn change(&self, change: MembershipChange) -> Result<Vec<(u64, String)>> {
        let timeout = self.timeout.max(CHANGE_TIMEOUT);
        let answer = self.group.call(Request::ChangeMembership(change), timeout).await;
        match answer.map_err(|error| error::group(&error, Operation::Configure).with_backend(self.backend))? {
            Response::Members(members) => {
                self.group.update_members(&members);
                Ok(members.into_iter().map(|member| (member.id, member.address)).collect())
            }
            other => Err(self.unexpected(Operation::Configure, other)),
        }
    }
}

impl std::fmt::Debug for Admin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Admin").field("members", &self.group.addresses()).finish()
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

fn summarize(reports: MemberReports) -> GroupStatus {
    let known = || reports.values().filter_map(|report| report.status.as_ref().ok());
    let newest = known().max_by_key(|status| (status.applied, status.term)).cloned().unwrap_or_default();
    // Trust confirmed members only: a partitioned one reports the old leader forever.
    let confirmed = reports.values().filter(|report| report.confirmed.is_ok());
    let leading = confirmed.filter_map(|report| report.status.as_ref().ok()).max_by_key(|status| status.term);
    let leader = leading.and_then(|status| status.leader);
    let (term, committed) = known()
        .fold((0, 0), |(term, committed), status| (term.max(status.term), committed.max(status.committed)));
    let observers = known().map(|status| status.observers).sum();
    let role = |id: u64| match newest.members.iter().find(|member| member.id == id) {
        Some(member) if member.votes => Role::Voter,
        Some(_) => Role::Learner,
        None => Role::Listed,
    };
    let member = |(id, MemberReport { address, status, confirmed }): (u64, MemberReport)| {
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
        members: reports.into_iter().map(member).collect(),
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
    fn only_a_confirmed_leader_counts_and_non_members_are_marked() {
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
            let reports = [
                (1, Ok(status(Some(1), 5, 90, &[1, 2, 3]))),
                (2, Ok(status(Some(3), 6, 100, &[2, 3, 4]))),
                (3, Err("it is down".into())),
                (4, Ok(status(Some(3), 6, 97, &[2, 3, 4]))),
            ];
            let answer = |(id, status)| {
                let confirmed = confirmed.contains(&id).then_some(()).ok_or("no quorum".into());
                (id, MemberReport { address: "h:1".into(), status, confirmed })
            };
            summarize(reports.into_iter().map(answer).collect())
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
