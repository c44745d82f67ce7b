//! The [`Elector`] and [`Coordinator`] traits, and the types that observers receive.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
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

/// A process's handle to one election.
///
/// Get one from [`Coordinator::elector`]. Most applications call
/// [`lead_until`](crate::ElectorExt::lead_until) instead of using `campaign` and `resign` directly.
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
/// 4. **Candidates are elected in order of arrival**, without a thundering herd. One that yields to a
///    [transfer](Coordinator::transfer) or a [priority](Candidate::with_priority) arrives anew.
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
    /// The candidate keeps its place while the future is not polled. If it wins and is then not polled for a TTL, as in a
    /// process whose runtime hangs, the next candidate gets its turn, and this returns `SessionLost`.
    ///
    /// While it waits and is polled, it takes its part in [transfers](Coordinator::transfer) and
    /// [priorities](Candidate::with_priority), and stays out of the queue if it is [unfit](Candidate::with_health).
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
    /// On PostgreSQL and Kubernetes it first waits to see whether the leader is alive, as
    /// [`live_candidates`](Coordinator::live_candidates) does, and replaces one that is not.
    ///
    /// Of several concurrent calls in an empty election exactly one wins, even if their candidates share an id. If they
    /// share one and also queue behind a record that is about to go, all of them may return `None`.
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
    /// - The first item is the current state. It is never from before a leader whose `check` succeeded before the call.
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
/// does not cost the leadership unless a [watchdog](crate::LeadershipHandle::restart_watchdog) fires. The memory
/// backend, and clients that the application created itself, run on the application's runtime.
///
/// [`CoordinatorExt`](crate::CoordinatorExt) adds scheduled jobs and shard groups.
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

    /// Like [`candidates`](Self::candidates), but lists no leader that has been dead for longer than its session lasts.
    ///
    /// PostgreSQL and Kubernetes expire nothing by themselves, so a process that has just started cannot tell a leader
    /// from the record of one that died long ago. There this waits until the leader renews, which takes up to a third of
    /// its TTL, or has not renewed for its whole TTL. An [observer](Elector::observe) that keeps running notices a later
    /// death by itself, and so do the lists of its coordinator. On the other backends this does not wait.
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
    /// While the service is unreachable it yields retryable errors, and goes on. Any other error ends it. Each change
    /// costs a read of all records; to track only the leader, use [`observe`](Elector::observe).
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
    /// leader on PostgreSQL or Kubernetes may be dead.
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

    /// Removes the checkpoint of a retired election, if it has one. It would otherwise stay for ever.
    ///
    /// # Errors
    /// [`Refused`](crate::Kind::Refused) if the election has candidates, or had one that saved meanwhile; and those of
    /// [`candidates`](Self::candidates).
    ///
    /// # Cancel safety
    /// If the future is dropped, the checkpoint may or may not be removed. A save that is made afterwards stays.
    async fn remove_checkpoint(&self, name: &str) -> Result<()>;

    /// Moves the leadership of the election `name` to the waiting candidate with the id `to`, or to the next one, and
    /// returns who leads afterwards. There is no moment of two leaders: the leader yields, and no one takes.
    ///
    /// Those that wait before `to` go to the back of the queue, and then the leader
    /// [steps down](crate::LeadershipHandle::step_down_requested). The named candidate asks them itself, so a dead one
    /// changes nothing. An election has one transfer at a time, during which priorities are suspended. `timeout` must
    /// allow for the leader's work to stop.
    ///
    /// The returned leader has been seen alive, also if it led already: its campaign has returned, and its process has
    /// answered while its leadership was valid. One that does not [yield](CandidateStatus::yields) cannot answer. It is
    /// returned with a warning in the log, and may have been dead for up to its TTL.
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
    /// Each names the candidate that is in the way.
    ///
    /// - [`Refused`](crate::Kind::Refused) if `to` is unknown or ambiguous, or leaves the queue and is not back within a
    ///   third of the TTL; if a candidate that is needed does not [yield](CandidateStatus::yields); if preemption would
    ///   undo the transfer; or if another one is under way. The leader goes on, unless it has begun to step down: the
    ///   transfer also fails if the successor then dies, hangs or resigns before it has answered.
    /// - [`Refused`](crate::Kind::Refused) for a [shard group](crate::shards) and its shards, which its members balance.
    /// - [`Timeout`](crate::Kind::Timeout) after `timeout`. A leader that has not begun to step down goes on. One that has
    ///   begun resigns, and priorities then apply again.
    /// - Those of [`campaign`](Elector::campaign), whose rights a transfer needs.
    ///
    /// # Cancel safety
    /// Dropping the future ends the transfer, as the timeout does.
    async fn transfer(&self, name: &str, to: Option<&str>, timeout: Duration) -> Result<Leader>;

    /// Immediately ends all leaderships of this coordinator, then removes its records and its session from the service.
    ///
    /// If a leadership was still held, or has just been lost, its work may be in the middle of an action. The removal
    /// then waits for the [margin](crate::Timing::margin). Resign first to hand over at once.
    ///
    /// A member of a Raft or Paxos group then stays, for up to 20 s, while other members that are shutting down need it
    /// for their quorum. A member counts as shutting down from the shutdown of its `lead_until`, or else from its `close`.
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

/// What jobs and shard groups need of a [`Coordinator`]. It is not exported, so no other crate can implement either.
#[async_trait]
pub trait Sealed {
    /// Returns another handle to the same connection and session.
    #[doc(hidden)]
    fn clone_arc(&self) -> Arc<dyn Coordinator>;

    /// Tells the owner of a shard or the leader of a job, once and without confirmation, that a candidate waits for it.
    #[doc(hidden)]
    async fn request_rebalance(&self, name: &str) -> Result<()>;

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
    /// The address for requests to yield, if it takes any.
    pub(crate) key: Option<String>,
}

impl CandidateStatus {
    /// Creates an entry, for backends and tests.
    #[must_use]
    pub fn new(id: impl Into<String>, value: impl Into<Bytes>, token: Option<FencingToken>) -> Self {
        Self { id: id.into(), value: value.into(), token, priority: 0, preempts: false, key: None }
    }

    /// For backends: marks an entry whose owner receives requests to yield. It has the record's
    /// [`key`](crate::backend::CandidateRecord::key) and the candidate's [`attributes`](Candidate::attributes), of which
    /// unknown ones are ignored.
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
/// It will not gain variants or fields: an observer knows of a leader, knows that there is none, or does not know. More
/// about a leader goes into [`Leader`].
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
