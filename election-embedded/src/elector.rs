//! The client side of elections: [`EmbeddedCoordinator`] implements [`Coordinator`] on any engine.
//!
//! | module | what it does |
//! | --- | --- |
//! | `session` | opens, renews, watches and closes the session |
//! | `campaign` | the requests that queue, update and withdraw a candidate's record |
//! | `candidacies` | tracks the session's candidacies, from responses and the session's watch |
//! | `observe` | follows the leader of an election |

mod campaign;
mod candidacies;
mod observe;
mod queue;
mod session;
#[cfg(test)]
mod tests;

use std::convert::Infallible;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use election_core::backend::{
    BusyWarning, Candidacy, LeaderFeed, Observe, Observers, Sessions, log_waiting, observe,
};
use election_core::session_file::SessionFile;
use election_core::{
    Candidate, CandidateStatus, Coordinator, ElectionName, Elector, FencingToken, LeaderEvents, Leadership,
    Operation, Result, Timing,
};
use futures::StreamExt;
use futures::future::{BoxFuture, pending};
use tokio::sync::{Semaphore, watch};

use self::campaign::Record;
use self::observe::LeaderWatch;
pub(crate) use self::queue::read_queue;
use self::session::SessionClient;
pub use self::session::end_session;
use crate::Backend;
use crate::host::host;
use crate::network::ClusterClient;
use crate::state_machine::QueueEntry;

/// How long a candidate waits before it starts to log the leader.
const LOG_AFTER: Duration = Duration::from_secs(1);

/// How many waiting candidates may log the leader at once. Each needs a stream from the group.
const LOGGED_WAITERS: usize = 10;

/// The timeouts of an [`EmbeddedCoordinator`].
#[derive(Debug, Clone, Copy)]
pub struct Timeouts {
    /// The TTL of sessions, and when they are renewed.
    pub session: Timing,
    /// How long a request is retried.
    pub request: Duration,
    /// How long one attempt to observe may take before observers see `Disconnected`.
    pub observe: Duration,
}

/// A [`Coordinator`] on an embedded group. Clones share one session.
pub struct EmbeddedCoordinator<B: Backend>(Arc<Shared<B>>);

/// Kept alive by the coordinator and by each of its electors, candidacies and observers.
struct Shared<B: Backend> {
    group: Arc<ClusterClient>,
    timeouts: Timeouts,
    sessions: Sessions<SessionClient<B>>,
    observers: Observers,
    /// Permits for [`log_leaders`].
    logged_waiters: Semaphore,
    /// Set when the session is closed and the shutdown has finished.
    stopped: watch::Receiver<bool>,
    /// Monitors the application's runtime.
    _busy: BusyWarning,
}

impl<B: Backend> EmbeddedCoordinator<B> {
    /// Starts opening a session, on the library's own runtime. `group` is called on that runtime too.
    ///
    /// `shutdown` stops this process's member, if it has one. It runs after the session is closed, because closing may
    /// need that member for a quorum.
    ///
    /// # Panics
    /// Outside of a tokio runtime.
    pub fn start(
        group: impl FnOnce() -> ClusterClient,
        timeouts: Timeouts,
        session_file: Option<SessionFile>,
        shutdown: BoxFuture<'static, ()>,
    ) -> Self {
        let busy = BusyWarning::start();
        let _entered = host().runtime().enter();
        let group = Arc::new(group());
        let following = group.clone();
        let following = crate::spawn(async move {
            tokio::join!(following.verify_single_cluster(), following.follow_members());
        });
        let sessions = SessionClient::new(group.clone(), timeouts.session, timeouts.request);
        let sessions = Sessions::start(sessions.with_session_file(session_file), timeouts.request);
        let (stopping, stopped) = watch::channel(false);
        let closed = sessions.finished();
        crate::spawn(async move {
            closed.await;
            following.abort();
            shutdown.await;
            stopping.send_replace(true);
        });
        Self(Arc::new(Shared {
            group,
            timeouts,
            sessions,
            observers: Observers::new(),
            logged_waiters: Semaphore::new(LOGGED_WAITERS),
            stopped,
            _busy: busy,
        }))
    }

    /// Waits for the first session, at most for [`Timeouts::request`].
    ///
    /// # Errors
    /// Only errors that are not retryable. The others are logged, and connecting continues in the background.
    ///
    /// # Cancel safety
    /// Cancel safe.
    pub async fn connected(&self) -> Result<()> {
        self.0.sessions.connected().await
    }

    /// The id of the current session, if one is open.
    #[must_use]
    pub fn session_id(&self) -> Option<u64> {
        self.0.sessions.get().map(|session| session.id)
    }
}

impl<B: Backend> Clone for EmbeddedCoordinator<B> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<B: Backend> fmt::Debug for EmbeddedCoordinator<B> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EmbeddedCoordinator").field("members", &self.0.group.addresses()).finish()
    }
}

#[async_trait]
impl<B: Backend> Coordinator for EmbeddedCoordinator<B> {
    fn backend_name(&self) -> &'static str {
        B::NAME
    }

    fn elector(&self, name: &str) -> Result<Arc<dyn Elector>> {
        let election = ElectionName::new(name).map_err(|error| error.with_backend(B::NAME))?;
        Ok(Arc::new(EmbeddedElector { election, shared: self.0.clone() }))
    }

    async fn candidates(&self, name: &str) -> Result<Vec<CandidateStatus>> {
        let election = ElectionName::new(name).map_err(|error| error.with_backend(B::NAME))?;
        self.0.sessions.check_open(Operation::Observe).map_err(|error| error.with_election(&election))?;
        let queue = read_queue(&self.0.group, &election, self.0.timeouts.request).await;
        let status = |entry: QueueEntry| CandidateStatus {
            id: entry.id,
            value: entry.value,
            token: entry.token.map(FencingToken::new),
        };
        Ok(queue.map_err(|error| error.with_backend(B::NAME))?.into_iter().map(status).collect())
    }

    async fn close(&self) -> Result<()> {
        let closed = self.0.sessions.close().await;
        // An error means that the shutdown task has panicked.
        let _ = self.0.stopped.clone().wait_for(|stopped| *stopped).await;
        closed
    }
}

impl<B: Backend> Observe for Shared<B> {
    const BACKEND: &'static str = B::NAME;

    fn observers(&self) -> &Observers {
        &self.observers
    }

    async fn closed(&self) {
        self.sessions.closed().await;
    }

    async fn follow(&self, election: &ElectionName, feed: &mut LeaderFeed) -> Result<Infallible> {
        let watch =
            LeaderWatch { group: &self.group, election: election.as_str(), timeout: self.timeouts.observe };
        watch.run(feed).await
    }
}

struct EmbeddedElector<B: Backend> {
    election: ElectionName,
    shared: Arc<Shared<B>>,
}

impl<B: Backend> fmt::Debug for EmbeddedElector<B> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EmbeddedElector").field("election", &self.election).finish()
    }
}

#[async_trait]
impl<B: Backend> Elector for EmbeddedElector<B> {
    fn election(&self) -> &ElectionName {
        &self.election
    }

    async fn campaign(&self, candidate: Candidate) -> Result<Leadership> {
        let won = campaign(&self.shared, &self.election, candidate).await;
        won.map_err(|error| {
            error.with_backend(B::NAME).during(Operation::Campaign).with_election(&self.election)
        })
    }

    fn observe(&self) -> LeaderEvents {
        observe(self.shared.clone(), self.election.clone())
    }
}

/// Implements [`Elector::campaign`].
async fn campaign<B: Backend>(
    shared: &Arc<Shared<B>>,
    election: &ElectionName,
    candidate: Candidate,
) -> Result<Leadership> {
    let session = shared.sessions.current(Operation::Campaign).await?;
    let (record, status) = Record::new(shared.group.clone(), session.clone(), election, shared.clone());
    // Arm the withdrawal before the first request: from here on, any error or cancellation removes the record.
    let candidacy = Candidacy::new(session.state.clone(), session.timing.ttl, record);
    let token = tokio::select! {
        token = candidacy.record().campaign(&candidate, status) => token?,
        never = log_leaders(shared, election) => match never {},
    };
    let number = candidacy.record().number;
    let leadership = candidacy.win(election.clone(), candidate, token)?;
    session.candidacies.attach(number, leadership.handle());
    Ok(leadership)
}

/// Logs the election's leader while a candidate waits. Other backends log the candidate directly ahead in the queue,
/// but the group does not report that one.
async fn log_leaders<B: Backend>(shared: &Arc<Shared<B>>, election: &ElectionName) -> Infallible {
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
