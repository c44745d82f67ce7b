//! The [`Elector`] and [`Coordinator`] traits, and the types that observers receive.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::BoxStream;
use tokio::runtime::Handle;

use crate::candidate::{Candidate, ElectionName};
use crate::checkpoint::Checkpoint;
use crate::clock::Instant;
use crate::error::Result;
use crate::fencing::FencingToken;
use crate::leader::Leader;
use crate::leader_status::LeaderStatus;
use crate::leadership::Leadership;
use crate::timing::Timing;

/// A process's handle to one election.
///
/// Get one from [`Coordinator::elector`]. Most applications start a [`Worker`](crate::Worker)
/// instead of using `campaign` and `resign` directly.
///
/// Candidates wait in a queue, and the first one leads. The coordination service stores an entry for each, called its
/// *record*. A record belongs to its process's *session*, which expires unless it is renewed within its time to live
/// (TTL).
///
/// # Contract
/// Every implementation guarantees the following, and the `conformance` suite tests it:
///
/// 1. **At most one valid claim at any instant of real time.** A claim lasts from the first successful
///    [`check`](crate::LeadershipHandle::check) until the deadline, the call to `resign`, the drop or the death of
///    the process, whichever comes first. This holds under pauses, crashes, partitions, clock steps, and clock rates
///    that differ by no more than the configured drift.
/// 2. **Tokens strictly increase** from one leadership of an election to the next.
/// 3. **Loss is final, and nothing leaks.** A failed or dropped campaign leaves no record, and the records of a
///    killed process expire with its session.
/// 4. **Candidates are elected in order of arrival**, without a thundering herd. A candidate that gives up its place
///    for a [transfer](Coordinator::transfer) or a higher [priority](Candidate::with_priority) rejoins at the back.
/// 5. **Observers see leaders in order**, starting with the current state, and never miss the latest one. See
///    [`observe`](Self::observe).
///
/// # Implementing
/// For another service, implement a [`backend`](crate::backend), not this trait.
///
/// The trait is used as `Arc<dyn Elector>`. A wrapper must delegate all methods; otherwise the default `resign`
/// bypasses the inner elector's.
#[async_trait]
pub trait Elector: fmt::Debug + Send + Sync {
    /// Returns the name of the election.
    fn election(&self) -> &ElectionName;

    /// Joins the election's queue and waits until elected.
    ///
    /// A process may run several concurrent campaigns in one election. Each is a separate candidacy.
    ///
    /// The candidate keeps its place even while the future is not polled. But if it is elected and the future is then
    /// not polled for one TTL, for example because the runtime hangs, the next candidate is elected and this returns
    /// `SessionLost`.
    ///
    /// While the future is polled, the candidate lets others go ahead as [transfers](Coordinator::transfer) and
    /// [priorities](Candidate::with_priority) require. It stays out of the queue while it is
    /// [unfit](Candidate::with_health).
    ///
    /// # Errors
    /// Retryable: [`Unavailable`](crate::Kind::Unavailable) or [`Timeout`](crate::Kind::Timeout) if the service cannot
    /// be reached within a bounded time; [`SessionLost`](crate::Kind::SessionLost) if the session or this candidacy's
    /// record disappeared while it waited. [`ElectorExt::lead`](crate::ElectorExt::lead) retries these.
    ///
    /// Not retryable: `PermissionDenied`, `InvalidConfig`, `Closed`. Every error withdraws the candidacy.
    ///
    /// # Cancel safety
    /// Dropping the future at any point withdraws the candidacy: within a round trip if the service is reachable,
    /// otherwise within the TTL.
    async fn campaign(&self, candidate: Candidate) -> Result<Leadership>;

    /// Campaigns only if the election has no leader. Returns `None` if another candidate leads or is elected first, or
    /// if this one is [unfit](Candidate::with_health).
    ///
    /// Where the service does not expire sessions, it first waits to see whether the leader is alive, as
    /// [`live_candidates`](Coordinator::live_candidates) does, and replaces one that is not.
    ///
    /// Of several concurrent calls in an empty election exactly one wins, even if their candidates share an id. If a
    /// previous record is still being removed, concurrent calls with the same id may all return `None`.
    ///
    /// # Errors
    /// Those of [`campaign`](Self::campaign) and [`observe`](Self::observe).
    ///
    /// # Cancel safety
    /// As [`campaign`](Self::campaign).
    async fn try_campaign(&self, candidate: Candidate) -> Result<Option<Leadership>>;

    /// Ends a leadership. It ends even if this returns an error: see [`Leadership::resign`].
    ///
    /// # Errors
    /// [`NotLeader`](crate::Kind::NotLeader) if the leadership had already ended. Any other error means that the
    /// service did not confirm the removal of the record.
    ///
    /// # Cancel safety
    /// Dropping the future does not cancel the resignation; only the confirmation is lost.
    async fn resign(&self, leadership: Leadership) -> Result<()> {
        leadership.resign().await
    }

    /// Returns a stream of the election's leaders.
    ///
    /// - The first item is the current state. If a leader's `check` succeeded before this call, the item is no older
    ///   than that leader's election.
    /// - Tokens never decrease. A leader that [changes its value](crate::LeadershipHandle::set_value) is reported
    ///   again, with the same token.
    /// - Intermediate states may be skipped, but the latest one never is.
    /// - While the service is unreachable, the stream yields [`Disconnected`](LeaderEvent::Disconnected). It reconnects
    ///   automatically.
    /// - The stream ends only after an `Err`. If that error [is retryable](crate::Error::is_retryable), a new
    ///   observation may succeed.
    ///
    /// # Cancel safety
    /// Dropping the stream ends the observation.
    fn observe(&self) -> LeaderEvents;

    /// Returns a view through which other tasks, such as request handlers, can tell whether this process leads, and act
    /// as the leader. This sends no request.
    fn status(&self) -> LeaderStatus;
}

/// The connection and session shared by the electors of one process.
///
/// One session carries any number of elections and candidacies. The cost of a renewal does not depend on their number,
/// except on etcd, where each renewal rewrites every record. When the session expires, a new one is opened for later
/// campaigns.
///
/// Sessions are renewed on a [dedicated thread](crate::backend::runtime), so work that blocks the application's runtime
/// does not cost the leadership unless a [watchdog](crate::LeadershipHandle::restart_watchdog) fires. The simulated
/// processes of a [`memory::Service`](crate::memory::Service), and clients that the application created itself, run
/// on the application's runtime.
///
/// [`spawn`](#method.spawn) starts a [`Worker`](crate::Worker). [`CoordinatorExt`](crate::CoordinatorExt) adds scheduled
/// jobs and shard groups.
///
/// This trait is sealed. To add a service, implement [`Backend`](crate::backend::Backend). In tests, use the
/// [`memory`](crate::memory) backend in place of a mock.
#[async_trait]
pub trait Coordinator: Sealed + fmt::Debug + Send + Sync {
    /// Returns the name of the backend, such as `postgres`, `raft` or `memory`.
    fn backend_name(&self) -> &'static str;

    /// Returns an elector for the election `name`. This sends no request.
    ///
    /// # Errors
    /// [`InvalidConfig`](crate::Kind::InvalidConfig) if the name is invalid (see [`ElectionName`]).
    fn elector(&self, name: &str) -> Result<Arc<dyn Elector>>;

    /// Lists the candidates of the election `name` in queue order: the first one leads, the others wait.
    ///
    /// The list reflects every change to the queue that completed before the call. It includes candidates of other
    /// clients (`etcdctl elect`, Curator's `LeaderLatch`). This reads all records; to track only the leader, use
    /// [`observe`](Elector::observe). To learn whether the leader is alive, use [`live_candidates`](Self::live_candidates).
    ///
    /// # Errors
    /// [`Unavailable`](crate::Kind::Unavailable) or [`Timeout`](crate::Kind::Timeout) if the service cannot be reached
    /// within a bounded time; `InvalidConfig` if the name is invalid; `PermissionDenied`; `Closed`.
    ///
    /// # Cancel safety
    /// Cancel safe: it only reads.
    async fn candidates(&self, name: &str) -> Result<Vec<CandidateStatus>>;

    /// Like [`candidates`](Self::candidates), but never lists a leader that has been dead for longer than its TTL.
    ///
    /// The two differ only on PostgreSQL, Kubernetes and the stores (Redis, S3 or your own). These services do not
    /// expire sessions, so a process that has just started cannot tell a live leader from one that died long ago. This
    /// method therefore waits until it sees the leader renew its session, which it does every third of its TTL, or until
    /// a whole TTL has passed without a renewal.
    ///
    /// A running [observer](Elector::observe) detects it if the leader dies later. `candidates` on the same coordinator
    /// then stops listing that leader too.
    ///
    /// # Errors
    /// As [`candidates`](Self::candidates).
    ///
    /// # Cancel safety
    /// Cancel safe.
    async fn live_candidates(&self, name: &str) -> Result<Vec<CandidateStatus>>;

    /// Returns a stream of the election's queue, as [`candidates`](Self::candidates) lists it: the current one, and then a
    /// new one after each change. Intermediate states may be skipped, but the latest one never is.
    ///
    /// While the service is unreachable, the stream yields retryable errors and stays open. Any other error ends it.
    /// Each change costs a read of all records; to track only the leader, use [`observe`](Elector::observe).
    ///
    /// # Cancel safety
    /// Dropping the stream ends the observation.
    fn observe_candidates(&self, name: &str) -> CandidateLists;

    /// Returns the names of all elections that have a leader or a checkpoint, in order.
    ///
    /// # Errors
    /// As [`candidates`](Self::candidates).
    ///
    /// # Cancel safety
    /// Cancel safe: it only reads.
    async fn elections(&self) -> Result<Vec<ElectionName>>;

    /// Returns the leaders of all elections whose names begin with `prefix`. As with [`candidates`](Self::candidates), a
    /// leader [may be dead](Self::live_candidates) where the service does not expire sessions.
    ///
    /// # Errors
    /// As [`candidates`](Self::candidates).
    ///
    /// # Cancel safety
    /// Cancel safe: it only reads.
    async fn leaders(&self, prefix: &str) -> Result<BTreeMap<ElectionName, Leader>>;

    /// Reads the [`Checkpoint`] of the election `name`. It reflects every save that completed before the call.
    ///
    /// # Errors
    /// As [`candidates`](Self::candidates).
    ///
    /// # Cancel safety
    /// Cancel safe: it only reads.
    async fn checkpoint(&self, name: &str) -> Result<Checkpoint>;

    /// Removes the checkpoint, if any, of an election that is no longer used. Checkpoints never expire.
    ///
    /// # Errors
    /// [`Refused`](crate::Kind::Refused) if the election has candidates, or if a leader saved the checkpoint during
    /// this call; and those of [`candidates`](Self::candidates).
    ///
    /// # Cancel safety
    /// If the future is dropped, the checkpoint may or may not be removed. One that is saved later is not removed.
    async fn remove_checkpoint(&self, name: &str) -> Result<()>;

    /// Moves the leadership of the election `name` to another candidate, and returns the new leader.
    ///
    /// `to` is the id of a waiting candidate, or `None` for the next one in the queue. The candidates ahead of it move
    /// to the back, and then the leader [steps down](crate::LeadershipHandle::step_down_requested). The new leader is
    /// elected only after the old one has resigned, so there are never two leaders. `timeout` must be long enough for
    /// the old leader's work to stop.
    ///
    /// The target itself asks the others to make way, so a transfer to a dead candidate changes nothing. An election
    /// has one transfer at a time, during which priorities are suspended.
    ///
    /// Before this returns, the new leader's process confirms that its campaign has returned and its leadership is
    /// valid. It does so even if `to` was already the leader. A leader that does not
    /// [take part in transfers](CandidateStatus::yields) cannot confirm that. It is returned with a warning in the log,
    /// and may have been dead for up to its TTL.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # async fn drain(coordinator: &dyn election_core::Coordinator) -> election_core::Result<()> {
    /// let leader = coordinator.transfer("billing", Some("worker-2"), Duration::from_secs(60)).await?;
    /// println!("{} leads", leader.id);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// If a candidate prevented the transfer, the message names it. After an error the old leader keeps leading, unless
    /// it has already begun to step down. In that case it still resigns, and priorities apply again.
    ///
    /// - [`Refused`](crate::Kind::Refused) if:
    ///   - the election has no leader, or there is no candidate to transfer to;
    ///   - `to` is unknown or ambiguous, or leaves the queue and does not rejoin within a third of the TTL;
    ///   - `to`, the leader or a candidate between them does not [take part in transfers](CandidateStatus::yields);
    ///   - another candidate would preempt the new leader;
    ///   - another transfer is in progress;
    ///   - the new leader dies, hangs or resigns before it has confirmed that it leads;
    ///   - `name` is a [shard group](crate::shards) or one of its shards, which only the group's members move.
    /// - [`Timeout`](crate::Kind::Timeout) if the transfer is not complete within `timeout`.
    /// - Those of [`campaign`](Elector::campaign). A transfer needs the same permissions as a campaign.
    ///
    /// # Cancel safety
    /// Dropping the future ends the transfer, as the timeout does.
    async fn transfer(&self, name: &str, to: Option<&str>, timeout: Duration) -> Result<Leader>;

    /// Checks for a problem of the service that will stop elections later, and describes it for an operator. `name` is any
    /// election that this process may read.
    ///
    /// Only the etcd backend has such a check: whether the cluster compacts its history. It may measure the write rate
    /// for one TTL, at most 20 s. A process that campaigns logs the same warning without calling this method.
    ///
    /// # Errors
    /// As [`candidates`](Self::candidates).
    ///
    /// # Cancel safety
    /// Cancel safe: it only reads.
    async fn service_warning(&self, name: &str) -> Result<Option<String>>;

    /// Immediately ends all leaderships of this coordinator, then removes its records and its session from the service.
    ///
    /// If a leadership was still held, or has just been lost, its work may be in the middle of an action. The removal
    /// then waits for the [margin](crate::Timing::margin). Resign first to hand over at once.
    ///
    /// If this process is a member of a Raft or Paxos group, it then keeps running for up to 20 s while other members
    /// need its vote to finish their own shutdown. A member's shutdown begins when one of its workers is told to
    /// stop, or else when it calls `close`.
    ///
    /// Later campaigns fail with [`Closed`](crate::Kind::Closed), and observations end with that error. `close` may be
    /// called more than once.
    ///
    /// # Errors
    /// If the service did not confirm the removal. The records are then removed when the session expires.
    ///
    /// # Cancel safety
    /// Once the future has been polled, dropping it loses only the confirmation: the session is closed in the
    /// background.
    async fn close(&self) -> Result<()>;
}

/// What workers, jobs and shard groups need of a [`Coordinator`]. It is not exported, so no other crate can implement either.
#[async_trait]
pub trait Sealed {
    /// Returns another handle to the same connection and session.
    #[doc(hidden)]
    fn clone_arc(&self) -> Arc<dyn Coordinator>;

    /// Tells the owner of a shard or the leader of a job, once and without confirmation, that a candidate waits for it.
    #[doc(hidden)]
    async fn request_turn(&self, name: &str) -> Result<()>;

    /// Returns what they need to know of the backend. Fails in the child of a `fork`.
    #[doc(hidden)]
    fn profile(&self) -> Result<Profile>;
}

/// What [`Sealed::profile`] returns. Opaque outside this crate.
#[doc(hidden)]
#[derive(Debug)]
pub struct Profile {
    /// The backend's runtime, which runs also if the application's hangs.
    pub(crate) runtime: Handle,
    pub(crate) ttl: Duration,
    pub(crate) timeout: Duration,
    pub(crate) timing: Option<Timing>,
    /// When the last outage that this process has seen ended.
    #[cfg(feature = "schedule")]
    pub(crate) last_outage: Option<tokio::time::Instant>,
    /// Has more than one strong reference while a worker, a campaign or a leadership uses the coordinator.
    pub(crate) in_use: Weak<()>,
    #[cfg(feature = "conformance")]
    pub(crate) polls: bool,
    pub(crate) shard_limit: u32,
    pub(crate) max_waiting_value_bytes: usize,
}

/// An entry of an election's queue, as returned by [`Coordinator::candidates`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct CandidateStatus {
    /// The candidate's id, as in [`Leader`].
    pub id: String,
    /// The candidate's value.
    pub value: Bytes,
    /// The token of its leadership; `None` while it waits.
    pub token: Option<FencingToken>,
    /// The candidate's [priority](Candidate::with_priority).
    pub priority: u64,
    /// Whether it [preempts](Candidate::with_preemption) a leader with a lower priority.
    pub preempts: bool,
    /// If the election has no leader and this candidate is next: what keeps it from leading, and the remedy. So far that
    /// is a fenced transaction of the last leader on PostgreSQL, which could not be ended.
    pub blocked_by: Option<String>,
    /// The address for requests to yield, if it takes any.
    pub(crate) key: Option<String>,
}

impl CandidateStatus {
    /// Creates an entry, for backends and tests.
    #[must_use]
    pub fn new(id: impl Into<String>, value: impl Into<Bytes>, token: Option<FencingToken>) -> Self {
        Self {
            id: id.into(),
            value: value.into(),
            token,
            priority: 0,
            preempts: false,
            blocked_by: None,
            key: None,
        }
    }

    /// For backends: marks the candidate as one that [takes part in transfers and priorities](Self::yields). Pass the
    /// record's [`key`](crate::backend::CandidateRecord::key) and the candidate's
    /// [`attributes`](Candidate::attributes). Unknown attributes are ignored.
    #[doc(hidden)]
    #[must_use]
    pub fn with_key(mut self, key: impl Into<String>, attributes: &str) -> Self {
        let attributes = || attributes.split(',');
        self.priority = attributes().find_map(|one| one.strip_prefix("priority=")?.parse().ok()).unwrap_or(0);
        self.preempts = attributes().any(|one| one == "preempts");
        self.key = attributes().all(|one| one != "unyielding").then(|| key.into());
        self
    }

    /// Returns whether the candidate takes part in transfers and priorities. Those of other clients (`etcdctl elect`,
    /// Curator, client-go) do not.
    #[must_use]
    pub fn yields(&self) -> bool {
        self.key.is_some()
    }

    /// Returns it as the leader, unless it waits.
    pub(crate) fn as_leader(&self) -> Option<Leader> {
        self.token.map(|token| Leader::new(&self.id, self.value.clone(), token))
    }
}

/// An item of the stream returned by [`Elector::observe`].
///
/// You can match on it exhaustively: it will not gain variants or fields. Future details about a leader will be added
/// to [`Leader`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LeaderEvent {
    /// This candidate is the current leader. It may have been elected before the observation began.
    Elected(Leader),
    /// The election has no leader.
    Vacant,
    /// The coordination service is unreachable. The observer keeps trying to reconnect.
    Disconnected {
        /// When the disconnection was detected, on the coordinator's clock.
        since: Instant,
        /// The last leader seen, if any. It may have been replaced since.
        last: Option<Leader>,
    },
}

impl LeaderEvent {
    /// Returns the leader if this event is [`Elected`](Self::Elected).
    #[must_use]
    pub fn leader(&self) -> Option<&Leader> {
        match self {
            Self::Elected(leader) => Some(leader),
            Self::Vacant | Self::Disconnected { .. } => None,
        }
    }
}

/// The stream returned by [`Elector::observe`].
pub type LeaderEvents = BoxStream<'static, Result<LeaderEvent>>;

/// The stream returned by [`Coordinator::observe_candidates`].
pub type CandidateLists = BoxStream<'static, Result<Vec<CandidateStatus>>>;
