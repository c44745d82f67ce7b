//! A client's view of the group: it finds the Raft leader and asks it.

mod error;
mod search;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use election_core::backend::{RequestLimiter, RequestPermit};
use election_core::{Backoff, ElectionName, Operation};
use futures::future::{self, BoxFuture};
use futures::stream::{self, BoxStream, StreamExt};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use super::channel::{CallError, Subscription};
use super::limits;
use super::link::NodeClient;
use super::roster::{Known, Roster};
use super::seen::Seen;
use super::server::Answer;
use super::tls::Security;
use super::wire::{Item, Request, Response, Status};
use crate::error as errors;
use crate::spawn;
use crate::state_machine::NodeId;
use crate::state_machine::{Command, Member, QueueEntry};
pub use error::ClusterError;

/// How long the stream of the members may take to be opened before it is tried anew.
const FOLLOW_PATIENCE: Duration = Duration::from_secs(10);

/// How long the first session waits for members that are slow to say who their group is.
const COMPARE: Duration = Duration::from_millis(250);

/// The member inside this very process.
pub trait LocalNode: Send + Sync {
    /// Whether it is the Raft leader and serves: then no message need leave the process.
    fn is_serving(&self) -> bool;

    /// Each Raft leader that it hears of from now on. Not the one that it knows: that one may be gone. It never ends.
    fn leaders(&self) -> BoxStream<'static, NodeId>;

    /// Serves a request.
    fn call(self: Arc<Self>, request: Request) -> BoxFuture<'static, Answer>;
}

/// The members, and who of them was the Raft leader last.
pub struct ClusterClient {
    known: Known,
    /// The member to ask first. A guess; a wrong one costs a round trip.
    leader: AtomicU64,
    /// The member that answered last.
    found: watch::Sender<NodeId>,
    has_answered: AtomicBool,
    /// The member in this process.
    local: Option<(NodeId, Arc<dyn LocalNode>)>,
    /// How long one member may take to answer before the next is asked.
    attempt: Duration,
    seen: Seen,
    /// Why the list is not one group.
    two_groups: OnceLock<Arc<str>>,
    /// Cancelled when the members of the list have been asked once.
    compared: CancellationToken,
    /// What this process writes and reads at once: a renewal finds no more of it in front of it, on its way and at the members.
    campaigns: RequestLimiter,
    /// Withdrawals do not wait behind campaigns, which may take long.
    withdrawals: RequestLimiter,
    /// After a change of the Raft leader every observation is begun anew.
    reads: RequestLimiter,
}

impl ClusterClient {
    /// The group as a client sees it, by the list that it was given; `local` is the member in this process.
    pub fn new(
        cluster: &str,
        members: &BTreeMap<NodeId, String>,
        local: Option<(NodeId, Arc<dyn LocalNode>)>,
        attempt: Duration,
        security: &Security,
    ) -> Self {
        let own = local.as_ref().map(|(own, _)| *own);
        let first = own.or(members.keys().next().copied()).unwrap_or(1);
        Self {
            known: Known::new(cluster, members, security),
            leader: AtomicU64::new(first),
            found: watch::Sender::new(first),
            has_answered: AtomicBool::new(false),
            local,
            attempt,
            seen: Seen::default(),
            two_groups: OnceLock::new(),
            compared: CancellationToken::new(),
            campaigns: RequestLimiter::new(limits::WRITES_AT_ONCE),
            withdrawals: RequestLimiter::new(limits::WRITES_AT_ONCE),
            reads: RequestLimiter::new(limits::READS_AT_ONCE),
        }
    }

    /// Every member and the connection to it.
    pub fn members(&self) -> Arc<Roster> {
        self.known.roster()
    }

    /// Takes in who the members are now.
    pub fn update_members(&self, members: &[Member]) {
        self.known.learn(members);
    }

    /// Keeps to the members of the present, for as long as it is polled.
    pub async fn follow_members(&self) {
        let mut backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(2));
        let mut leader = self.leader_changes();
        loop {
            if let Ok(mut items) = self.stream(Request::WatchMembers, FOLLOW_PATIENCE).await {
                leader.mark_unchanged();
                loop {
                    let item = tokio::select! {
                        item = items.next() => item,
                        // As for other streams: it may hang on a member that was stopped or cut off.
                        _ = leader.changed() => None,
                    };
                    let Some(Item::Members(members)) = item else { break };
                    backoff.reset();
                    self.update_members(&members);
                }
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    /// Asks each member of the list, until it has answered once, who its group's members are. Those of two groups would be two
    /// Raft leaders, and two leaders in each election. A member's own list was compared when the group was formed.
    pub async fn verify_single_cluster(&self) {
        let mut silent = if self.local.is_some() { Roster::new() } else { self.known.introductions() };
        // No member ever changes its address: where each one is, and who said so.
        let mut addresses = BTreeMap::<NodeId, (String, String)>::new();
        let mut backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));
        while !silent.is_empty() {
            let ask = |(id, link): (&NodeId, &NodeClient)| {
                let (id, link, attempt) = (*id, link.clone(), self.attempt);
                async move { (id, link.call(Request::Status, attempt).await) }
            };
            for (id, answer) in future::join_all(silent.iter().map(ask)).await {
                let Ok(Response::Status(Status { members, .. })) = answer else { continue };
                // It belongs to no group yet, or has not applied that.
                let Some(link) = silent.remove(&id).filter(|_| !members.is_empty()) else { continue };
                for Member { id, address, .. } in members {
                    let by = || (address.clone(), link.address().to_owned());
                    let (known, first) = addresses.entry(id).or_insert_with(by);
                    if *known != address {
                        self.refuse(format!(
                            "{first} and {} belong to two groups (node {id} is at {known} in one and at {address} in the \
                             other): give the members of one group",
                            link.address()
                        ));
                        return;
                    }
                }
            }
            self.compared.cancel();
            tokio::time::sleep(backoff.next_delay()).await;
        }
        self.compared.cancel();
    }

    fn refuse(&self, why: String) {
        tracing::error!("no elections, as they would have two leaders: {why}");
        self.two_groups.set(why.into()).ok();
        self.compared.cancel();
        // Streams begin anew with another leader, and are told then.
        self.found.send_modify(|_| {});
    }

    /// Waits until all members of the list that answer at once have been compared.
    pub async fn wait_verified(&self) {
        tokio::time::timeout(COMPARE, self.compared.cancelled()).await.ok();
    }

    /// # Errors
    ///
    /// When the list names members of two groups.
    pub fn check_single_cluster(&self) -> Result<(), ClusterError> {
        let refused = |why: &Arc<str>| Err(self.failed(Duration::ZERO, CallError::TwoClusters(why.clone())));
        self.two_groups.get().map_or(Ok(()), refused)
    }

    /// The members' addresses, for messages.
    pub fn addresses(&self) -> String {
        self.members().values().map(NodeClient::address).collect::<Vec<_>>().join(", ")
    }

    /// Asks the Raft leader, whoever that is, for no longer than `patience`, counted from its turn. The request may be sent
    /// several times, so it must do no harm twice.
    pub async fn call(&self, request: Request, patience: Duration) -> Result<Response, ClusterError> {
        self.call_tracking_retries(request, patience, &mut false).await
    }

    /// The same; sets `repeated` if an attempt before the one that was answered may have taken effect.
    pub async fn call_tracking_retries(
        &self,
        request: Request,
        patience: Duration,
        repeated: &mut bool,
    ) -> Result<Response, ClusterError> {
        // What ends a candidacy or a session is sent all the same.
        if !matches!(
            request,
            Request::Write { command: Command::Withdraw { .. } | Command::CloseSession { .. }, .. }
        ) {
            self.check_single_cluster()?;
        }
        let permit = self.permit(&request, patience).await?;
        let before = self.seen.newest();
        let response = self.ask(request, patience, repeated).await?;
        if let Some(permit) = permit {
            permit.answered();
        }
        if let Some(at) = response.at() {
            self.seen.answered(before, at).map_err(|last| self.failed(patience, last))?;
        }
        Ok(response)
    }

    fn failed(&self, within: Duration, last: CallError) -> ClusterError {
        ClusterError {
            members: self.addresses(),
            within,
            last,
            has_answered: self.has_answered.load(Ordering::Relaxed),
        }
    }

    /// Takes in how far the log is, as a stream has told.
    pub fn observe_position(&self, at: u64) {
        self.seen.learn(at);
    }

    /// Waits until few enough requests of its kind are under way, for as long as those are answered.
    async fn permit(
        &self,
        request: &Request,
        patience: Duration,
    ) -> Result<Option<RequestPermit<'_>>, ClusterError> {
        let (limiter, weight) = match request {
            Request::Write {
                command: Command::Campaign { value, .. } | Command::SetValue { value, .. },
                ..
            } => (&self.campaigns, value.len().div_ceil(limits::WRITE_BYTES).max(1)),
            Request::Write { command: Command::Withdraw { .. }, .. } => (&self.withdrawals, 1),
            Request::Read { .. } | Request::Observe { .. } | Request::Candidates { .. } => (&self.reads, 1),
            // The end of a session is one for all its records: it does not wait for their withdrawals.
            _ => return Ok(None),
        };
        let permit = limiter.acquire_many(weight, patience).await;
        permit.map(Some).map_err(|_| self.failed(patience, CallError::Stalled(patience)))
    }

    async fn ask(
        &self,
        request: Request,
        patience: Duration,
        repeated: &mut bool,
    ) -> Result<Response, ClusterError> {
        self.search(patience, repeated, |target, link, attempt| {
            let request = request.clone();
            async move {
                let Some(member) = self.at_home(target) else {
                    return link.call(request, attempt).await;
                };
                match ask(member, request, attempt).await? {
                    Answer::Once(answer) => answer.map_err(CallError::Failure),
                    Answer::Stream(_) => Err(CallError::Connection("a stream for an answer".into())),
                }
            }
        })
        .await
    }

    /// The member in this process, if that is the target: no message leaves it, and there need be no connection, the first
    /// of which costs a process tens of milliseconds with TLS.
    fn at_home(&self, target: NodeId) -> Option<Arc<dyn LocalNode>> {
        self.local.as_ref().filter(|(own, _)| *own == target).map(|(_, member)| member.clone())
    }

    /// Who leads from now on, as the member in this process is told before anybody can ask; nothing if there is none.
    fn leaders(&self) -> BoxStream<'static, NodeId> {
        self.local.as_ref().map_or_else(|| stream::pending().boxed(), |(_, member)| member.leaders())
    }

    /// The member to ask first.
    fn first(&self) -> NodeId {
        match &self.local {
            Some((own, local)) if local.is_serving() => *own,
            _ => self.leader.load(Ordering::Relaxed),
        }
    }

    /// Notes who has answered as leader.
    fn leads(&self, id: NodeId) {
        self.leader.store(id, Ordering::Relaxed);
        self.has_answered.store(true, Ordering::Relaxed);
        self.found.send_if_modified(|found| std::mem::replace(found, id) != id);
    }

    /// Asks `next` first from now on, unless somebody has found out better than `target` meanwhile.
    fn doubt(&self, target: NodeId, next: NodeId) {
        self.leader.compare_exchange(target, next, Ordering::Relaxed, Ordering::Relaxed).ok();
    }

    /// Lets the requests to come begin with another member: the one that is asked first is slow to answer.
    pub fn suspect_leader(&self) {
        let target = self.leader.load(Ordering::Relaxed);
        self.doubt(target, self.known.after(target));
    }

    /// The queue of an election, the leader first.
    pub async fn candidates(
        &self,
        election: &ElectionName,
        patience: Duration,
    ) -> election_core::Result<Vec<QueueEntry>> {
        let mut candidates: Vec<QueueEntry> = Vec::new();
        loop {
            let after = candidates.last().map_or(0, |last| last.position);
            let request = Request::Candidates { election: election.as_str().into(), after };
            let answer = self.call(request, patience).await;
            match answer.map_err(|failed| errors::group(&failed, Operation::Observe).election(election))? {
                Response::Candidates(more) if more.is_empty() => return Ok(candidates),
                Response::Candidates(mut more) => {
                    // One that was elected since the first answer is not the leader of this list.
                    more.iter_mut().skip(usize::from(after == 0)).for_each(|entry| entry.token = None);
                    candidates.extend(more);
                }
                other => return Err(errors::unexpected(Operation::Observe, other).election(election)),
            }
        }
    }

    /// Tells when another member has answered as Raft leader than before, whatever the request was.
    pub fn leader_changes(&self) -> watch::Receiver<NodeId> {
        self.found.subscribe()
    }

    /// Opens a stream from the Raft leader.
    pub async fn stream(&self, request: Request, patience: Duration) -> Result<Subscription, ClusterError> {
        self.check_single_cluster()?;
        let permit = self.permit(&request, patience).await?;
        let ask = |target, link: NodeClient, attempt| {
            let request = request.clone();
            async move {
                let Some(member) = self.at_home(target) else {
                    return link.stream(request, attempt).await;
                };
                match ask(member, request, attempt).await? {
                    Answer::Stream(items) => Ok(forward(items)),
                    Answer::Once(Err(failure)) => Err(CallError::Failure(failure)),
                    Answer::Once(Ok(_)) => Err(CallError::Connection("an answer for a stream".into())),
                }
            }
        };
        let items = self.search(patience, &mut false, ask).await?;
        if let Some(permit) = permit {
            permit.answered();
        }
        Ok(items)
    }
}

async fn ask(member: Arc<dyn LocalNode>, request: Request, patience: Duration) -> Result<Answer, CallError> {
    tokio::time::timeout(patience, member.call(request)).await.map_err(|_| CallError::Timeout(patience))
}

/// Turns the stream of the member in this process into one that looks like a remote one.
fn forward(mut stream: super::server::ItemStream) -> Subscription {
    let (items, receiver) = mpsc::channel::<Item>(1);
    spawn(async move {
        loop {
            let item = tokio::select! {
                item = stream.next() => item,
                () = items.closed() => None,
            };
            let Some(item) = item else { return };
            if items.send(item).await.is_err() {
                return;
            }
        }
    });
    Subscription::local(receiver)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use super::*;
    use crate::network::{Failure, HandshakeError, testing};
    use crate::state_machine::View;

    fn read() -> Request {
        Request::Read { election: "e".into() }
    }

    fn elsewhere() -> HandshakeError {
        HandshakeError::Cluster { theirs: "b".into(), ours: "a".into() }
    }

    fn group(members: Vec<String>) -> ClusterClient {
        let members = (1..).zip(members).collect();
        ClusterClient::new("a", &members, None, Duration::from_secs(1), &Security::Plaintext)
    }

    #[tokio::test]
    async fn a_member_that_turns_us_away_does_not_speak_for_the_others() {
        let asked = AtomicUsize::new(0);
        // There is no leader yet, for longer than it takes to be turned away as often as there are members.
        let electing = move |_| match asked.fetch_add(1, Ordering::Relaxed) {
            0..10 => Err(Failure::NotLeader { leader: None }),
            _ => Ok(Response::View(View { at: 1, leader: None })),
        };
        let group = group(vec![testing::refusing(elsewhere()).await, testing::answering(electing).await]);
        group.call(read(), Duration::from_secs(30)).await.unwrap();
    }

    /// How many of a thousand requests that are never done a member sees before one that comes later.
    async fn before(last: Request, crowd: impl Fn(u64) -> Request) -> usize {
        let (asked, mut requests) = mpsc::unbounded_channel();
        let is_last = std::mem::discriminant(&last);
        let is_last = move |request: &Request| match request {
            Request::Write { command, .. } => matches!(command, Command::CloseSession { .. }),
            request => std::mem::discriminant(request) == is_last,
        };
        let answers = move |request| {
            let is_last = is_last(&request);
            asked.send(is_last).ok();
            // "Not now, ask again", for ever.
            if is_last {
                Ok(Response::Renewed(true))
            } else {
                Err(Failure::LimitExceeded { what: "busy".into() })
            }
        };
        let group = Arc::new(group(vec![testing::answering(answers).await]));
        let crowd = (0..1000).map(|number| {
            let (group, request) = (group.clone(), crowd(number));
            tokio::spawn(async move { group.call(request, Duration::from_secs(600)).await })
        });
        let crowd: Vec<_> = crowd.collect();
        assert_eq!(requests.recv().await, Some(false));
        group.call(last, Duration::from_secs(60)).await.unwrap();
        let mut before = 1;
        while requests.recv().await == Some(false) {
            before += 1;
        }
        crowd.iter().for_each(tokio::task::JoinHandle::abort);
        before
    }

    #[tokio::test]
    async fn a_renewal_finds_no_more_than_a_bounded_part_of_what_its_process_asks_before_it() {
        let key = crate::network::SessionKey::of(1);
        let candidacy = |number| crate::state_machine::CandidacyId { session: 1, number };
        let campaign = |number| Command::Campaign {
            candidacy: candidacy(number),
            floor: 0,
            election: "e".into(),
            id: "c".into(),
            value: vec![0; 64 * 1024].into(),
        };
        let renewal = Request::Renew { session: 1, key };
        // A few of them may have asked more than once.
        let campaigns = before(renewal.clone(), |number| Request::Write { key, command: campaign(number) });
        let campaigns = campaigns.await;
        assert!(campaigns < 200, "{campaigns} campaigns of a thousand were before it");
        let observations =
            before(renewal, |number| Request::Observe { election: format!("e-{number}") }).await;
        assert!(
            observations < 3 * limits::READS_AT_ONCE,
            "{observations} observations of a thousand were before it"
        );
    }

    /// One entry ends them all.
    #[tokio::test]
    async fn the_end_of_a_session_does_not_wait_for_the_withdrawals_of_its_records() {
        let key = crate::network::SessionKey::of(1);
        let write = |command| Request::Write { key, command };
        let withdraw = |number| {
            let candidacy = crate::state_machine::CandidacyId { session: 1, number };
            write(Command::Withdraw { candidacy, floor: 0, election: "e".into() })
        };
        let end = write(Command::CloseSession { session: 1 });
        assert!(before(end, withdraw).await < 3 * limits::WRITES_AT_ONCE);
    }

    /// Three are cut off: two name the leader of the past, and that one nobody.
    #[tokio::test]
    async fn who_names_a_leader_of_the_past_keeps_nobody_from_the_others() {
        let deposed = |_| Err(Failure::NotLeader { leader: None });
        let cut_off = |_| Err(Failure::NotLeader { leader: Some(1) });
        let leading = |_| Ok(Response::View(View { at: 1, leader: None }));
        let members = vec![
            testing::answering(deposed).await,
            testing::answering(cut_off).await,
            testing::answering(cut_off).await,
            testing::answering(leading).await,
        ];
        group(members).call(read(), Duration::from_secs(10)).await.unwrap();
    }

    /// Whoever is told of a wrong address gives up, for good.
    #[tokio::test]
    async fn an_outage_is_not_taken_for_the_one_member_that_turns_us_away() {
        let electing = |_| Err(Failure::NotLeader { leader: None });
        let members = vec![testing::answering(electing).await, testing::refusing(elsewhere()).await];
        let group = group(members);
        for _ in 0..10 {
            let error = group.call(read(), Duration::from_millis(50)).await.unwrap_err();
            assert!(!matches!(error.last, CallError::Refused(_)), "{error}");
        }
    }

    #[tokio::test]
    async fn to_be_turned_away_by_all_is_told_at_once() {
        let group = group(vec![testing::refusing(elsewhere()).await, testing::refusing(elsewhere()).await]);
        let asked =
            tokio::time::timeout(Duration::from_secs(10), group.call(read(), Duration::from_secs(3600)));
        let error = asked.await.expect("it is hopeless").unwrap_err();
        assert!(matches!(error.last, CallError::Refused(HandshakeError::Cluster { .. })), "{error}");
    }
}
