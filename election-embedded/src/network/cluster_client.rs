//! [`ClusterClient`]: sends requests to the group leader. It discovers the leader, follows redirects, and
//! retries.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use election_core::Backoff;
use election_core::backend::{Mutex, RequestLimiter, RequestPermit};
use election_core::clock::Instant;
use futures::future;
use futures::stream::StreamExt;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::client::NodeClient;
use super::client_connection::{Reply, Subscription};
use super::error::{CallError, ClusterError, MissingQuorum};
use super::limits;
use super::local_node::{LeaderChanges, LocalNode};
use super::member_list::{Clients, MemberList};
use super::protocol::{Answer, Failure, HandshakeError, Item, Request, Response};
use super::seed_reports::SeedReports;
use super::tls::Security;
use crate::state_machine::{Command, Member, NodeId};

/// The limit of campaigns in flight per process. Withdrawals have a separate limit of the same size. The
/// value matches the number of pending writes that a node accepts from one principal (certificate name or
/// address).
const MAX_WRITES: usize = limits::QUOTA_WRITES;
/// A request with a value counts against `MAX_WRITES` once for every `BYTES_PER_WRITE` bytes of the value, rounded up.
const BYTES_PER_WRITE: usize = 2048;
/// Reads in flight per process, including observations that are being opened.
const MAX_READS: usize = 256;
// Campaigns, withdrawals and reads together must not fill a connection: renewals must always find a free slot.
const _: () = assert!(2 * MAX_WRITES + MAX_READS < limits::MAX_IN_FLIGHT);

/// The timeout for opening the stream of membership changes.
const WATCH_MEMBERS_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the first session waits for [`ClusterClient::verify_single_cluster`].
const VERIFY_TIMEOUT: Duration = Duration::from_millis(250);
/// An attempt's timeout may grow to at most this multiple of the configured timeout.
const MAX_TIMEOUT_GROWTH: u32 = 8;
/// Every n-th redirect is ignored in favour of a member that has not been tried.
const IGNORE_EVERY_NTH_REDIRECT: u32 = 3;

/// A client of the whole cluster.
pub struct ClusterClient {
    members: MemberList,
    local: Option<(NodeId, Arc<dyn LocalNode>)>,
    /// The minimum time that a member gets to respond before the client tries the next member.
    attempt_timeout: Duration,
    /// How long the last write attempt took to succeed or time out. The next attempt may take twice as long,
    /// so that requests to a consistently slow group still succeed. Writes are tracked separately from reads
    /// (`last_read`), because only writes wait for disks.
    last_write: Mutex<Duration>,
    last_read: Mutex<Duration>,
    /// The member to try first. A wrong guess costs a round trip.
    leader_guess: AtomicU64,
    /// The member that last answered as leader.
    leader: watch::Sender<NodeId>,
    watermark: Watermark,
    /// If set, requests fail with this error. It is set if the configured member addresses belong to two
    /// clusters. It is also set while those members have different member lists, and could form two clusters.
    refusal: watch::Sender<Option<CallError>>,
    /// Used as a one-time signal: "cancelled" means that every configured member has been asked once for its
    /// member list.
    verified: CancellationToken,
    // The three limiters bound this process's requests in flight, so that its renewals never wait behind many
    // of them.
    campaigns: RequestLimiter,
    /// Separate, so that withdrawals do not wait behind campaigns.
    withdrawals: RequestLimiter,
    /// Limits reads, because a change of group leader reopens all observations at once.
    reads: RequestLimiter,
}

impl ClusterClient {
    /// Creates a client that starts from the configured member addresses, `seeds`. Does not connect yet.
    pub fn new(
        cluster: &str,
        seeds: &BTreeMap<NodeId, String>,
        local: Option<(NodeId, Arc<dyn LocalNode>)>,
        attempt_timeout: Duration,
        security: &Security,
    ) -> Self {
        let first = local.as_ref().map(|(own, _)| *own).or(seeds.keys().next().copied()).unwrap_or(1);
        Self {
            members: MemberList::new(cluster, seeds, security),
            local,
            attempt_timeout,
            last_write: Mutex::default(),
            last_read: Mutex::default(),
            leader_guess: AtomicU64::new(first),
            leader: watch::Sender::new(first),
            watermark: Watermark::default(),
            refusal: watch::Sender::default(),
            verified: CancellationToken::new(),
            campaigns: RequestLimiter::new(MAX_WRITES),
            withdrawals: RequestLimiter::new(MAX_WRITES),
            reads: RequestLimiter::new(MAX_READS),
        }
    }

    /// Sends a request to the leader, and retries for up to `within` after the request limiter admits it. The request
    /// must be idempotent.
    pub async fn call(&self, request: Request, within: Duration) -> Result<Response, ClusterError> {
        Ok(self.send(request, within, &mut false).await?.0)
    }

    /// Like [`call`](Self::call), for a request that opens a stream.
    ///
    /// The stream ends when another request finds a new group leader, because a stream from the old leader
    /// may hang. The stream also ends when the configured members turn out to belong to two clusters.
    pub(crate) async fn stream(
        &self,
        request: Request,
        within: Duration,
    ) -> Result<Subscription, ClusterError> {
        let (_, Subscription(items)) = self.send(request, within, &mut false).await?;
        let mut leader = self.leader.subscribe();
        // Check again: the configured addresses may have turned out to belong to two clusters while the
        // request was in flight. The subscription above would have missed that notification.
        self.check_single_cluster()?;
        let changed = async move { leader.changed().await };
        Ok(Subscription(items.map(|items| items.take_until(changed).boxed())))
    }

    /// Tries one member after another until one answers as leader. Sets `maybe_applied` if an earlier attempt may have
    /// taken effect.
    pub(crate) async fn send(
        &self,
        request: Request,
        within: Duration,
        maybe_applied: &mut bool,
    ) -> Result<Reply, ClusterError> {
        let permit = self.admit(&request, within).await?;
        let position_before = self.watermark.get();
        let deadline = Instant::now() + within;
        let time_left = || deadline.saturating_duration_since(Instant::now());
        let mut leader = self.leader.subscribe();
        let mut target = match &self.local {
            Some((own, node)) if node.is_serving() => *own,
            _ => self.leader_guess.load(Ordering::Relaxed),
        };
        let mut backoff = Backoff::new(Duration::from_millis(4), Duration::from_millis(50));
        let mut attempts = 0;
        let mut redirects = 0;
        let mut visited = BTreeSet::new();
        let mut rejected_by = BTreeSet::new();
        let mut unanswered = BTreeSet::new();
        // `reported` is the error to return if time runs out. A handshake rejection is never stored in it,
        // because callers would treat the rejection as permanent. One member's rejection need not be
        // permanent: the other members may accept the request once they have elected a leader.
        let mut reported = CallError::Timeout(within);
        let mut changes = LeaderChanges::new(self.local.as_ref().map(|(_, node)| &**node));
        let reply = loop {
            attempts += 1;
            let client;
            (target, client) = self.members.get_or_next(target);
            let other_leader =
                async { while leader.changed().await.is_ok() && *leader.borrow() == target {} };
            let is_remote = self.local.as_ref().is_none_or(|(own, _)| *own != target);
            let error = tokio::select! {
                biased;
                result = self.attempt(target, &client, request.clone(), time_left()) => match result {
                    Ok(reply) => break reply,
                    Err(error) => error,
                },
                // Another request has found the leader elsewhere, so stop waiting for a member that may hang.
                () = other_leader => {
                    *maybe_applied = true;
                    target = *leader.borrow();
                    continue;
                }
                // Or the local member has learnt of one.
                leader = changes.other_than(Some(target)), if is_remote => {
                    (*maybe_applied, target) = (true, leader);
                    backoff.reset();
                    continue;
                }
            };
            visited.insert(target);
            if matches!(error, CallError::Connection(_) | CallError::Timeout(_)) {
                unanswered.insert(target);
            }
            let members = self.members();
            let retry = Retry::after(&error);
            if retry != Retry::Rejected && !is_less_informative(&error, &reported) {
                reported = error.clone();
            }
            let mut next = self.members.after(target);
            let mut fatal = false;
            match retry {
                Retry::NextMember => {}
                Retry::NextMemberMaybeApplied => *maybe_applied = true,
                Retry::Redirect(leader) => {
                    redirects += 1;
                    // A partitioned member names a stale leader forever, so some redirects are ignored. Most are
                    // followed: the named leader may just need a moment before it serves, and trying the other members
                    // instead would cost each of them a handshake with every client.
                    if redirects % IGNORE_EVERY_NTH_REDIRECT != 0 {
                        next = self.follow_redirect(target, &client, leader, time_left()).await;
                    } else if let Some(untried) = members.keys().find(|id| !visited.contains(*id)) {
                        next = *untried;
                    } else {
                        visited.clear();
                    }
                }
                Retry::SameMember => next = target,
                Retry::Rejected => {
                    rejected_by.insert(target);
                    fatal = members.keys().all(|id| rejected_by.contains(id));
                }
                Retry::Never => fatal = true,
            }
            // A new leader may not serve yet, but will in a moment. The next member may be the old leader, which hangs.
            if changes.within(self.attempt_timeout / 4) == Some(target) && !unanswered.contains(&target) {
                next = target;
            }
            self.replace_guess(target, next);
            target = next;
            // An attempt with no time left would only replace a useful error with a timeout.
            let time_left = time_left();
            if fatal || time_left < Duration::from_millis(1) {
                let missing_quorum = self.missing_quorum(&unanswered).filter(|_| !fatal);
                self.members.restore_seeds();
                let error = self.error(within, if fatal { error } else { reported });
                return Err(ClusterError { missing_quorum, ..error });
            }
            // Start to back off only after one attempt per member. An early failure is usually a redirect or
            // a crashed leader, and the next member may answer at once.
            if attempts >= members.len() {
                tokio::select! {
                    () = tokio::time::sleep(backoff.next_delay().min(time_left / 2)) => {}
                    leader = changes.other_than(None) => {
                        target = leader;
                        backoff.reset();
                    }
                }
            }
        };
        self.leader_guess.store(target, Ordering::Relaxed);
        self.leader.send_if_modified(|leader| std::mem::replace(leader, target) != target);
        if let Some(permit) = permit {
            permit.answered();
        }
        if let Response::Written { position: position @ 1.., .. } = reply.0 {
            self.watermark.check(position_before, position).map_err(|error| self.error(within, error))?;
        }
        Ok(reply)
    }

    /// Waits for a permit from the request's limiter, if it has one. Keeps waiting for as long as earlier
    /// requests are being answered. Fails if the configured member addresses belong, or could belong, to two
    /// clusters.
    async fn admit(
        &self,
        request: &Request,
        within: Duration,
    ) -> Result<Option<RequestPermit<'_>>, ClusterError> {
        // Exempt withdrawals and session closes from the check for two clusters, because they cannot create a
        // second leader.
        if !matches!(
            request,
            Request::Write { command: Command::Withdraw { .. } | Command::CloseSession { .. }, .. }
        ) {
            // Differing member lists can be corrected, so wait up to the request timeout before failing.
            // Callers retry this error immediately, so failing at once would cause a busy loop.
            let may_pass = |refusal: &Option<CallError>| matches!(refusal, Some(CallError::ListsDiffer(_)));
            if may_pass(&self.refusal.borrow()) {
                timeout(within, self.refusal.subscribe().wait_for(|refusal| !may_pass(refusal))).await.ok();
            }
            self.check_single_cluster()?;
        }
        let (limiter, weight) = match request {
            Request::Write { command: Command::Withdraw { .. }, .. } => (&self.withdrawals, 1),
            Request::Write { command, .. } if command.value().is_some() => {
                (&self.campaigns, value_bytes(request).div_ceil(BYTES_PER_WRITE).max(1))
            }
            Request::Read { .. }
            | Request::Observe { .. }
            | Request::Queue { .. }
            | Request::WatchQueue { .. }
            | Request::Leaders { .. }
            | Request::Checkpoint { .. }
            | Request::Checkpoints { .. }
            | Request::Send { .. } => (&self.reads, 1),
            // Other requests are not limited. `CloseSession` removes all the session's candidacies, so it
            // need not queue behind their withdrawals.
            _ => return Ok(None),
        };
        let permit = limiter.acquire_many(weight, within).await;
        permit.map(Some).map_err(|_| self.error(within, CallError::Stalled(within)))
    }

    fn running_member(&self) -> Option<&(NodeId, Arc<dyn LocalNode>)> {
        self.local.as_ref().filter(|(_, node)| node.is_running())
    }

    /// Sends a request to one member, with a timeout that adapts to the duration of the last attempt.
    async fn attempt(
        &self,
        target: NodeId,
        client: &NodeClient,
        request: Request,
        time_left: Duration,
    ) -> Result<Reply, CallError> {
        // Give a large value all the remaining time, because it may be slow to send on a slow link. A retry
        // would queue behind the first copy and take even longer. The session's renewals still detect a hung
        // member.
        if value_bytes(&request) > BYTES_PER_WRITE {
            return self.send_to(target, client, request, time_left).await;
        }
        let is_write =
            matches!(request, Request::Open { .. } | Request::Write { .. } | Request::Administer(_));
        let last = if is_write { &self.last_write } else { &self.last_read };
        // Twice the last request's duration may be too short, because that request may have needed no quorum.
        // This request may need a quorum round, which may first have to wait for the response to a heartbeat.
        // So add two round trips to the minimum timeout.
        let least = self.attempt_timeout + client.round_trip() * 2;
        let within = (*last.lock() * 2).max(least).min(self.attempt_timeout * MAX_TIMEOUT_GROWTH);
        let sent = Instant::now();
        let reply = self.send_to(target, client, request, within.min(time_left)).await;
        let is_local = self.running_member().is_some_and(|(own, _)| *own == target);
        match reply {
            Ok(_) => *last.lock() = Instant::now().saturating_duration_since(sent),
            // Lengthen the next timeout only if the member is connected. Otherwise it is down rather than
            // slow.
            Err(CallError::Timeout(waited)) if waited == within && (is_local || client.is_connected()) => {
                *last.lock() = waited;
            }
            Err(_) => {}
        }
        reply
    }

    /// Sends a request to member `target`. If the target is the running local member, calls it in process.
    /// That also avoids a TLS handshake, and a process's first handshake takes tens of milliseconds.
    async fn send_to(
        &self,
        target: NodeId,
        client: &NodeClient,
        request: Request,
        within: Duration,
    ) -> Result<Reply, CallError> {
        let Some((_, node)) = self.running_member().filter(|(own, _)| *own == target) else {
            return client.send(request, within).await;
        };
        match timeout(within, node.clone().call(request)).await.map_err(|_| CallError::Timeout(within))? {
            Answer::Once(result) => Ok((result?, Subscription::default())),
            Answer::Stream(items) => Ok((Response::Done, Subscription(Some(items)))),
        }
    }

    /// Returns the member to try after member `from` has redirected a request to `leader`.
    ///
    /// If the leader's address is unknown, asks `from` for the address. Also offers `from` as a relay, in
    /// case the leader cannot be reached directly.
    async fn follow_redirect(
        &self,
        from: NodeId,
        client: &NodeClient,
        leader: NodeId,
        time_left: Duration,
    ) -> NodeId {
        if !self.members().contains_key(&leader)
            && let Ok(Response::Status(status)) =
                client.call(Request::Status, self.attempt_timeout.min(time_left)).await
        {
            self.update_members(&status.members);
        }
        let Some(to_leader) = self.members().get(&leader).cloned() else { return self.members.after(from) };
        // The local member is useless as a relay, because it has the same network path to the leader as this
        // client.
        if self.running_member().is_none_or(|(own, _)| *own != from) {
            to_leader.offer_relay(client);
        }
        leader
    }

    /// Changes the leader guess from `old` to `new`, unless another request has already changed the guess.
    fn replace_guess(&self, old: NodeId, new: NodeId) {
        self.leader_guess.compare_exchange(old, new, Ordering::Relaxed, Ordering::Relaxed).ok();
    }

    fn error(&self, within: Duration, last: CallError) -> ClusterError {
        ClusterError { members: self.addresses(), within, last, missing_quorum: None }
    }

    /// Returns the unreachable voters if the others are too few for a quorum. A voter is unreachable if it is in
    /// `unanswered` and has no open connection.
    ///
    /// Returns `None` if no voter is reachable. The fault is then more likely in this process's URL or network.
    fn missing_quorum(&self, unanswered: &BTreeSet<NodeId>) -> Option<Box<MissingQuorum>> {
        let voters = self.members.voters();
        let own = self.running_member().map(|(own, _)| *own);
        let unreachable: Vec<&str> = voters
            .iter()
            .filter(|(id, client)| unanswered.contains(id) && Some(**id) != own && !client.is_connected())
            .map(|(_, client)| client.address())
            .collect();
        let reachable = voters.len() - unreachable.len();
        let needed = voters.len() / 2 + 1;
        (1..needed).contains(&reachable).then(|| {
            Box::new(MissingQuorum {
                reachable,
                needed,
                voters: voters.len(),
                unreachable: unreachable.join(", "),
            })
        })
    }

    /// Makes later requests start with another member. Call it when the presumed leader is slow.
    pub(crate) fn suspect_leader(&self) {
        let guess = self.leader_guess.load(Ordering::Relaxed);
        self.replace_guess(guess, self.members.after(guess));
    }

    /// Replaces the connections that do not answer a ping within the given time. Checks the connections to
    /// all members, because a request may try any member first.
    pub(crate) fn replace_silent_connections(&self, within: Duration) {
        self.members().values().for_each(|client| client.replace_if_silent(within));
    }

    /// Raises the watermark (the highest log position seen) to a position that a stream or a read has reported.
    pub(crate) fn observe_position(&self, position: u64) {
        self.watermark.raise(position);
    }

    /// Returns a client for each known member.
    pub fn members(&self) -> Arc<BTreeMap<NodeId, NodeClient>> {
        self.members.current()
    }

    /// Returns the members' addresses as a comma-separated list, for use in messages.
    pub fn addresses(&self) -> String {
        self.members().values().map(NodeClient::address).collect::<Vec<_>>().join(", ")
    }

    /// Adopts the members that a node has reported.
    pub fn update_members(&self, members: &[Member]) {
        self.members.update(members);
    }

    /// Keeps the member list up to date. Never returns.
    pub(crate) async fn follow_members(&self) {
        let mut backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(2));
        loop {
            if let Ok(mut items) = self.stream(Request::WatchMembers, WATCH_MEMBERS_TIMEOUT).await {
                while let Some(Item::Members(members)) = items.next().await {
                    backoff.reset();
                    self.update_members(&members);
                }
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    /// Checks that all seeds (the configured members) belong to one cluster, because two clusters would each
    /// elect a leader. Returns once all seeds have answered and agree, or once two clusters are found.
    ///
    /// A process that runs a member skips this check, because members compare their member lists themselves.
    /// Raft members compare them when they bootstrap the cluster. Paxos members compare them in every
    /// handshake, including the handshakes of this client.
    pub(crate) async fn verify_single_cluster(&self) {
        if self.running_member().is_none()
            && let Err(why) = self.compare_seeds().await
        {
            self.set_refusal(Some(CallError::TwoClusters(why.into())));
        }
        self.verified.cancel();
    }

    /// Makes requests fail with `refusal`, or allows requests again if `refusal` is `None`.
    fn set_refusal(&self, refusal: Option<CallError>) {
        let why = refusal.as_ref().map(CallError::to_string);
        let before = self.refusal.send_replace(refusal);
        if let Some(why) = why.filter(|why| before.is_none_or(|before| before.to_string() != *why)) {
            tracing::error!(
                "this process refuses to take part in elections, because they could have two leaders: {why}"
            );
            // Signal a leader change, so that every stream is reopened and then fails with this error.
            self.leader.send_modify(|_| {});
        }
    }

    /// Asks the configured members (the seeds) for their member lists until the lists agree. Fails with the
    /// evidence if the seeds belong to two clusters.
    async fn compare_seeds(&self) -> Result<(), String> {
        let mut reports = SeedReports::default();
        let mut pending = Clients::new();
        let mut backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));
        let mut is_first_round = true;
        loop {
            self.members.keep_seed_clients(&mut pending, |id| !reports.agrees(id));
            if pending.is_empty() {
                return Ok(());
            }
            if !is_first_round {
                tokio::time::sleep(backoff.next_delay()).await;
            }
            let ask = |(id, seed): (&NodeId, &NodeClient)| {
                let (id, seed) = (*id, seed.clone());
                let mut must_know = reports.unknown_to(id);
                async move {
                    // A seed that does not know a member may just be lagging. The missing member is evidence
                    // of a second cluster only after the seed has completed a linearizable read.
                    if !must_know.is_empty()
                        && seed.call(Request::Confirm, self.attempt_timeout).await.is_err()
                    {
                        must_know.clear();
                    }
                    (id, must_know, seed.call(Request::Status, self.attempt_timeout).await)
                }
            };
            for (id, must_know, result) in future::join_all(pending.iter().map(ask)).await {
                if let Ok(Response::Status(status)) = result {
                    reports.add(id, pending[&id].address(), status, &must_know)?;
                } else {
                    reports.add_silence(id);
                }
            }
            self.set_refusal(reports.other_list().map(|why| CallError::ListsDiffer(why.into())));
            // `verified` lets the first session open. If the seeds disagree in the first round, one may just
            // be lagging, so hold the session back until a second round has run.
            if !is_first_round || pending.keys().all(|id| reports.unknown_to(*id).is_empty()) {
                self.verified.cancel();
            }
            is_first_round = false;
        }
    }

    /// Waits briefly for the first result of [`verify_single_cluster`](Self::verify_single_cluster).
    pub(crate) async fn wait_verified(&self) {
        timeout(VERIFY_TIMEOUT, self.verified.cancelled()).await.ok();
    }

    /// Fails if the configured member addresses are known to belong to two clusters, or if a member that has
    /// not joined a group yet reports a different member list.
    pub(crate) fn check_single_cluster(&self) -> Result<(), ClusterError> {
        let refusal = self.refusal.borrow().clone();
        refusal.map_or(Ok(()), |refusal| Err(self.error(Duration::ZERO, refusal)))
    }
}

/// How to proceed after a failed attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Retry {
    /// The request had no effect. Another member may be the leader.
    NextMember,
    /// The request may have taken effect. Another member may be the leader.
    NextMemberMaybeApplied,
    /// The request had no effect, and the member named this leader.
    Redirect(NodeId),
    /// The leader has reached a limit, so retry there.
    SameMember,
    /// The member rejected the handshake. The other members may still be configured correctly.
    Rejected,
    /// Every member would give the same error.
    Never,
}

impl Retry {
    fn after(error: &CallError) -> Self {
        match error {
            CallError::Failure(failure) => match failure {
                Failure::NotLeader { leader: Some(leader) } => Self::Redirect(*leader),
                Failure::NotLeader { leader: None }
                | Failure::VotingSuspended
                | Failure::Unconfirmed { .. } => Self::NextMember,
                Failure::LimitExceeded { .. } => Self::SameMember,
                Failure::NoQuorum | Failure::OutcomeUnknown | Failure::Stopped { .. } => {
                    Self::NextMemberMaybeApplied
                }
                Failure::Forbidden { .. }
                | Failure::ChangeNotPossibleNow { .. }
                | Failure::InvalidChange { .. }
                | Failure::Removed(_) => Self::Never,
            },
            CallError::Connection(_) | CallError::WrongDataDirectory(_) | CallError::Timeout(_) => {
                Self::NextMemberMaybeApplied
            }
            CallError::Refused(
                HandshakeError::Unavailable { .. } | HandshakeError::TooManyConnections { .. },
            ) => Self::NextMember,
            CallError::Refused(_) | CallError::Tls(_) => Self::Rejected,
            // Raised by this client, never by an attempt.
            CallError::Stalled(_)
            | CallError::ClusterRecreated { .. }
            | CallError::TwoClusters(_)
            | CallError::ListsDiffer(_) => Self::Never,
        }
    }
}

fn value_bytes(request: &Request) -> usize {
    let Request::Write { command, .. } = request else { return 0 };
    command.value().map_or(0, bytes::Bytes::len)
}

/// Returns whether `error` is less useful to the user than the earlier error `than`. An exceeded limit says
/// more than a later "not leader" or timeout.
fn is_less_informative(error: &CallError, than: &CallError) -> bool {
    matches!(error, CallError::Failure(Failure::NotLeader { .. }) | CallError::Timeout(_))
        && matches!(
            than,
            CallError::Refused(HandshakeError::TooManyConnections { .. })
                | CallError::Failure(Failure::LimitExceeded { .. })
        )
}

/// The highest log position that this process has seen.
///
/// Log positions only grow, so a write gets a higher position than any seen before it was sent. A lower
/// position means that the cluster lost all its disks and was recreated. Fencing tokens are log positions, so
/// they have gone backwards too. This client rejects such responses until the operator raises the `epoch`
/// setting, which forms the high bits of every position.
#[derive(Debug, Default)]
struct Watermark {
    highest: AtomicU64,
    logged: AtomicBool,
}

impl Watermark {
    fn get(&self) -> u64 {
        self.highest.load(Ordering::SeqCst)
    }

    fn raise(&self, position: u64) {
        self.highest.fetch_max(position, Ordering::SeqCst);
    }

    /// Fails if a response's log `position` is below `before`, the highest position seen before the request
    /// was sent.
    fn check(&self, before: u64, position: u64) -> Result<(), CallError> {
        if position < before {
            let error = CallError::ClusterRecreated { before, now: position };
            if !self.logged.swap(true, Ordering::Relaxed) {
                tracing::error!("{error}");
            }
            return Err(error);
        }
        self.raise(position);
        Ok(())
    }
}
