//! The [`Elector`] trait, and the types that observers receive.

use std::fmt;

use async_trait::async_trait;
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;

use crate::candidate::{Candidate, ElectionName};
use crate::clock::Instant;
use crate::error::{Error, ErrorKind, Operation, Result};
use crate::fencing::FencingToken;
use crate::leadership::Leadership;
use crate::leadership::leader::Leader;

/// A process's handle to one election.
///
/// Get an elector from [`Coordinator::elector`](crate::Coordinator::elector). Most applications start a
/// [`Worker`](crate::Worker) instead of calling `campaign` and `resign` directly.
///
/// Candidates wait in a queue, and the first candidate is the leader. The coordination service stores an
/// entry for each candidate, called its *record*. A record belongs to the *session* of the candidate's
/// process. The session expires unless it is renewed within its time to live (TTL).
///
/// # Contract
/// Every implementation provides the following guarantees, which the crate `election-conformance` tests:
///
/// 1. **At most one valid claim to lead exists at any instant of real time.** A claim begins with the first
///    successful [`check`](crate::LeadershipHandle::check). It ends when its deadline passes, `resign` is
///    called, the [`Leadership`] is dropped or the process dies, whichever comes first. This holds under
///    pauses, crashes, partitions, clock steps, and clock rates that differ by no more than the configured
///    drift.
/// 2. **Tokens strictly increase** from one leadership of an election to the next.
/// 3. **Loss is final, and nothing leaks.** A lost leadership never becomes valid again. A failed or dropped
///    campaign leaves no record, and the records of a killed process expire with its session.
/// 4. **Candidates are elected in order of arrival**, without a thundering herd. A candidate that gives up its place
///    for a [transfer](crate::Coordinator::transfer) or a higher [priority](Candidate::with_priority) rejoins at the back.
/// 5. **Observers see leaders in order**, starting with the current state, and never miss the latest one. See
///    [`observe`](Self::observe).
///
/// # Implementing
/// To support another coordination service, implement a [`backend`](crate::backend), not this trait.
///
/// Implement this trait to *decorate* an elector, for example to log its calls or to inject errors in a test.
/// Delegate all methods, including those with a default implementation. Otherwise the default `resign` bypasses
/// the inner elector's `resign`. [`WorkerBuilder::decorate`](crate::WorkerBuilder::decorate) runs a worker on
/// the result.
///
/// ```
/// # mod election { pub use election_core::*; pub mod error { pub use election_core::Operation; } }
/// use std::sync::Arc;
/// use std::sync::atomic::{AtomicBool, Ordering};
///
/// use election::error::Operation;
/// use election::{Candidate, ElectionName, Elector, Error, ErrorKind, Leader, LeaderEvents, Leadership, Result};
///
/// /// Fails the first campaign.
/// #[derive(Debug)]
/// struct Flaky {
///     inner: Arc<dyn Elector>,
///     has_failed: AtomicBool,
/// }
///
/// #[election::async_trait]
/// impl Elector for Flaky {
///     async fn campaign(&self, candidate: Candidate) -> Result<Leadership> {
///         if !self.has_failed.swap(true, Ordering::SeqCst) {
///             return Err(Error::new(ErrorKind::Unavailable, Operation::Campaign).with_message("injected"));
///         }
///         self.inner.campaign(candidate).await
///     }
///     async fn try_campaign(&self, candidate: Candidate) -> Result<Option<Leadership>> {
///         self.inner.try_campaign(candidate).await
///     }
///     async fn resign(&self, leadership: Leadership) -> Result<()> {
///         self.inner.resign(leadership).await
///     }
///     async fn leader(&self) -> Result<Option<Leader>> {
///         self.inner.leader().await
///     }
///     fn observe(&self) -> LeaderEvents {
///         self.inner.observe()
///     }
///     fn election(&self) -> &ElectionName {
///         self.inner.election()
///     }
/// }
///
/// # tokio::runtime::Runtime::new().unwrap().block_on(async {
/// let coordinator = election::memory::Service::default().connect();
/// let flaky = |inner| Flaky { inner, has_failed: AtomicBool::new(false) };
/// let worker = coordinator.worker("billing").decorate(flaky).spawn_flag()?;
/// assert!(worker.first_verdict().await, "the worker retries the campaign");
/// worker.shutdown().await
/// # }).unwrap();
/// ```
#[async_trait]
pub trait Elector: fmt::Debug + Send + Sync {
    /// Returns the name of the election.
    fn election(&self) -> &ElectionName;

    /// Joins the election's queue and waits until elected.
    ///
    /// The caller owns the result, and shares it through [`Leadership::handle`]. For a
    /// [status](crate::LeaderStatus) or the axum middleware, start a [`Worker`](crate::Worker) instead of calling
    /// this method.
    ///
    /// A process may run several concurrent campaigns in one election. Each is a separate candidacy.
    ///
    /// A waiting candidate keeps its place in the queue even while the future is not polled. However, if the
    /// candidate is elected and the future is then not polled for one TTL, for example because the runtime
    /// hangs, the next candidate is elected and the future returns `SessionLost`.
    ///
    /// While the future is polled, the candidate moves to the back of the queue whenever a
    /// [transfer](crate::Coordinator::transfer) or a higher [priority](Candidate::with_priority) requires it.
    /// The candidate stays out of the queue while it is [unfit](Candidate::with_health).
    ///
    /// # Errors
    /// Every error withdraws the candidacy. The following errors are retryable, and
    /// [`ElectorExt::lead`](crate::ElectorExt::lead) retries them:
    ///
    /// - [`Unavailable`](crate::ErrorKind::Unavailable) or [`Timeout`](crate::ErrorKind::Timeout) if the
    ///   service cannot be reached within a bounded time.
    /// - [`SessionLost`](crate::ErrorKind::SessionLost) if the session or the candidate's record disappeared
    ///   while the candidate was waiting.
    ///
    /// `Closed` is not retryable. Nor are `PermissionDenied`, `InvalidConfig` and `Unexpected`, which
    /// [rarely occur](crate::ErrorKind#which-errors-end-a-worker) once this process has joined the election.
    ///
    /// # Cancel safety
    /// Dropping the future at any point withdraws the candidacy: within a round trip if the service is reachable,
    /// otherwise within the TTL.
    async fn campaign(&self, candidate: Candidate) -> Result<Leadership>;

    /// Campaigns only if the election has no leader. Returns `None` if another candidate leads or is elected
    /// first, or if `candidate` is [unfit](Candidate::with_health).
    ///
    /// If the service does not expire sessions, this method first waits to see whether the leader is alive,
    /// as [`live_candidates`](crate::Coordinator::live_candidates) does. A dead leader is replaced.
    ///
    /// If several calls run concurrently in an election without candidates, exactly one call wins, even if
    /// their candidates share an id. There is one exception: while a previous record is still being removed,
    /// concurrent calls with the same id may all return `None`.
    ///
    /// # Errors
    /// The errors of [`campaign`](Self::campaign) and [`observe`](Self::observe).
    ///
    /// # Cancel safety
    /// As [`campaign`](Self::campaign).
    async fn try_campaign(&self, candidate: Candidate) -> Result<Option<Leadership>>;

    /// Ends a leadership. The leadership ends even if this method returns an error. See
    /// [`Leadership::resign`].
    ///
    /// # Errors
    /// [`NotLeader`](crate::ErrorKind::NotLeader) if the leadership had already ended. Any other error means that the
    /// service did not confirm the removal of the record.
    ///
    /// # Cancel safety
    /// Dropping the future does not cancel the resignation; only the confirmation is lost.
    async fn resign(&self, leadership: Leadership) -> Result<()> {
        leadership.resign().await
    }

    /// Returns a stream of the election's leaders.
    ///
    /// - The first item is the current state. If a leader's `check` succeeded before this call, the item
    ///   shows that leader or a later state.
    /// - Tokens never decrease. A leader that [changes its value](crate::LeadershipHandle::set_value) is reported
    ///   again, with the same token.
    /// - The stream may skip intermediate states, but never the latest state.
    /// - While the service is unreachable, the stream yields [`Disconnected`](LeaderEvent::Disconnected). It reconnects
    ///   automatically.
    /// - The stream ends only after an `Err`. If that error [is retryable](crate::Error::is_retryable), a new
    ///   observation may succeed.
    ///
    /// # Cancel safety
    /// Dropping the stream ends the observation.
    fn observe(&self) -> LeaderEvents;

    /// Returns the current leader, or `None` if there is none.
    ///
    /// Each call queries the service. To route requests or display the leader, keep one
    /// [`observe`](Self::observe) stream open instead.
    ///
    /// # Errors
    /// [`ErrorKind::Unavailable`] if the service cannot be reached, and the errors of
    /// [`observe`](Self::observe).
    ///
    /// # Cancel safety
    /// Cancel safe.
    async fn leader(&self) -> Result<Option<Leader>> {
        match self.observe().next().await {
            Some(Ok(LeaderEvent::Elected(leader))) => Ok(Some(leader)),
            Some(Ok(LeaderEvent::Vacant)) => Ok(None),
            Some(Err(error)) => Err(error),
            Some(Ok(LeaderEvent::Disconnected { .. })) | None => {
                Err(Error::new(ErrorKind::Unavailable, Operation::Observe).with_election(self.election()))
            }
        }
    }
}

/// An entry of an election's queue, as returned by [`Coordinator::candidates`](crate::Coordinator::candidates).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct CandidateStatus {
    /// The candidate's id, as in [`Leader`].
    pub id: String,
    /// The candidate's value.
    pub value: Bytes,
    /// The fencing token if the candidate leads, or `None` while it waits.
    pub token: Option<FencingToken>,
    /// The candidate's [priority](Candidate::with_priority).
    pub priority: u64,
    /// Whether the candidate [preempts](Candidate::with_preemption) a leader with a lower priority.
    pub preempts: bool,
    /// Describes what blocks this candidate's election, and the remedy. Set only if the election has no
    /// leader and this candidate is next in the queue, but cannot be elected.
    ///
    /// Currently only PostgreSQL sets this, when a transaction of the previous leader has passed the fencing
    /// check, still holds the fence's lock, and could not be terminated.
    pub blocked_by: Option<String>,
    /// The key by which other processes ask this candidate to give up its place or its leadership, or `None`
    /// if the candidate accepts no such requests.
    pub(crate) key: Option<String>,
    /// Whether the candidate is [managed](crate::recipe::CandidateExt::managed) by a recipe, which rules out
    /// transfers.
    pub(crate) is_managed: bool,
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
            is_managed: false,
        }
    }

    /// Marks the candidate as [taking part in transfers and priorities](Self::yields). Backends pass the
    /// record's [`key`](crate::backend::CandidateRecord::key) and the candidate's
    /// [`attributes`](Candidate::attributes). Unknown attributes are ignored.
    #[doc(hidden)]
    #[must_use]
    pub fn with_key(mut self, key: impl Into<String>, attributes: &str) -> Self {
        let attributes = || attributes.split(',');
        self.priority = attributes().find_map(|one| one.strip_prefix("priority=")?.parse().ok()).unwrap_or(0);
        self.preempts = attributes().any(|one| one == "preempts");
        self.is_managed = attributes().any(|one| one == "managed");
        self.key = attributes().all(|one| one != "unyielding").then(|| key.into());
        self
    }

    /// Returns whether the candidate takes part in transfers and priorities. Candidates of third-party
    /// clients, such as `etcdctl elect`, Curator and client-go, do not.
    #[must_use]
    pub fn yields(&self) -> bool {
        self.key.is_some()
    }

    /// Converts the entry to a [`Leader`], or returns `None` if the candidate is waiting.
    pub(crate) fn as_leader(&self) -> Option<Leader> {
        self.token.map(|token| Leader::new(&self.id, self.value.clone(), token))
    }
}

/// An item of the stream returned by [`Elector::observe`].
///
/// You can match on this enum exhaustively, because it will not gain variants or fields. Any new information
/// about a leader will be added to [`Leader`].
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
