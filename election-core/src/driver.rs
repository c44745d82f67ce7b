//! [`Driver`]: the implementation of [`Coordinator`](crate::Coordinator) and [`Elector`] on any [`Backend`].
//!
//! This module calls the traits in [`backend`](crate::backend). A backend never calls this module.

mod bulk_reads;
mod campaign;
mod candidacy;
mod grant;
mod observe;
mod observe_queue;
mod responder;
mod session;
pub(crate) mod shared;
mod supervisor;
mod transfer;
mod yielding;

use std::any::Any;
use std::collections::BTreeMap;
use std::fmt;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::TryStreamExt;
use futures::stream::BoxStream;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use self::campaign::{campaign, campaign_and_yield};
use self::observe::observe;
use self::observe_queue::observe_candidates;
use self::shared::Shared;
use self::transfer::transfer;
use self::yielding::{Request, send, transfer_lock};
use crate::backend::Backend;
use crate::candidate::health::Health;
use crate::candidate::{Candidate, CandidateExt, ElectionName};
use crate::checkpoint::Checkpoint;
use crate::elector::{CandidateStatus, Elector, LeaderEvents};
use crate::error::{Error, ErrorExt, ErrorKind, Operation, Result};
use crate::leadership::Leadership;
use crate::leadership::leader::Leader;
use crate::session::shutdowns::ShutdownNotice;
use crate::session::timing::Timing;
use crate::util::backoff::Backoff;
use crate::util::runtime::run_on;
use crate::worker::registry::Registry;
use crate::worker::tracker::CandidacyTracker;

/// The operations of a coordinator, with the backend's type erased. They are documented on `Coordinator`.
#[async_trait]
pub(crate) trait Driver: Any + Send + Sync {
    fn backend_name(&self) -> &'static str;
    /// Returns the id and the timing of the current session.
    fn session(&self) -> Option<(String, Timing)>;
    fn profile(&self) -> Result<Profile>;
    fn registry(&self) -> Arc<Registry>;
    fn elector(self: Arc<Self>, election: ElectionName) -> Arc<dyn Elector>;
    fn observe_candidates(
        self: Arc<Self>,
        election: ElectionName,
    ) -> BoxStream<'static, Result<Vec<CandidateStatus>>>;
    async fn candidates(self: Arc<Self>, election: ElectionName) -> Result<Vec<CandidateStatus>>;
    async fn live_candidates(self: Arc<Self>, election: ElectionName) -> Result<Vec<CandidateStatus>>;
    async fn live_queues(
        self: Arc<Self>,
        elections: Arc<[ElectionName]>,
    ) -> Result<Vec<Result<Vec<CandidateStatus>>>>;
    async fn read_checkpoints(
        self: Arc<Self>,
        elections: Arc<[ElectionName]>,
    ) -> Result<Vec<Result<Checkpoint>>>;
    async fn leaders(self: Arc<Self>, prefix: String) -> Result<BTreeMap<ElectionName, Leader>>;
    async fn checkpoints(self: Arc<Self>) -> Result<Vec<ElectionName>>;
    async fn checkpoint(self: Arc<Self>, election: ElectionName) -> Result<Checkpoint>;
    async fn remove_checkpoint(self: Arc<Self>, election: ElectionName) -> Result<()>;
    async fn service_warning(self: Arc<Self>, election: ElectionName) -> Result<Option<String>>;
    async fn transfer(
        self: Arc<Self>,
        election: ElectionName,
        to: Option<&str>,
        limit: Duration,
    ) -> Result<Leader>;
    async fn request_turn(self: Arc<Self>, election: ElectionName) -> Result<()>;
    async fn close(self: Arc<Self>) -> Result<()>;
}

/// The properties of a coordinator and its backend that recipes, such as shards and scheduled jobs, rely on.
#[derive(Clone)]
pub struct Profile {
    /// The configured TTL of the session.
    pub ttl: Duration,
    /// The configured timeout of an operation.
    pub timeout: Duration,
    /// The end of the most recent outage that this process has seen.
    pub last_outage: Option<Instant>,
    /// See [`Backend::MAX_LEADERSHIPS`].
    pub max_leaderships: u32,
    /// See [`Backend::MAX_WAITING_VALUE_BYTES`].
    pub max_waiting_value_bytes: usize,
    /// See [`Backend::POLLS`].
    pub polls: bool,
    registry: Arc<Registry>,
}

impl Profile {
    /// Runs `future` on the backend's runtime, which continues even if the application's runtime hangs.
    ///
    /// # Errors
    /// Returns the error of `future`.
    ///
    /// # Cancel safety
    /// Dropping the returned future drops `future` soon afterwards.
    pub async fn run<T: Send + 'static>(
        &self,
        future: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<T> {
        run_on(&self.registry.runtime, future).await
    }

    /// Returns a guard for telling the backend that the process is shutting down. Workers do this themselves,
    /// so only code that leads without a worker needs the guard.
    #[must_use]
    pub fn shutdown_notice(&self) -> ShutdownNotice {
        self.registry.shutdown_notice()
    }
}

#[async_trait]
impl<B: Backend> Driver for Shared<B> {
    fn backend_name(&self) -> &'static str {
        B::BACKEND
    }

    fn session(&self) -> Option<(String, Timing)> {
        self.sessions.get().map(|session| (B::id(&session), *B::Session::as_ref(&session).timing()))
    }

    fn profile(&self) -> Result<Profile> {
        self.sessions.check_process()?;
        Ok(Profile {
            ttl: self.backend.options().ttl,
            timeout: self.backend.options().timeout,
            last_outage: *self.sessions.outage.last_seen.lock(),
            max_leaderships: B::MAX_LEADERSHIPS,
            max_waiting_value_bytes: B::MAX_WAITING_VALUE_BYTES,
            polls: B::POLLS,
            registry: self.registry.clone(),
        })
    }

    fn registry(&self) -> Arc<Registry> {
        self.registry.clone()
    }

    fn elector(self: Arc<Self>, election: ElectionName) -> Arc<dyn Elector> {
        Arc::new(GenericElector { tracker: self.registry.tracker(&election), shared: self, election })
    }

    fn observe_candidates(
        self: Arc<Self>,
        election: ElectionName,
    ) -> BoxStream<'static, Result<Vec<CandidateStatus>>> {
        observe_candidates(self, election)
    }

    async fn candidates(self: Arc<Self>, election: ElectionName) -> Result<Vec<CandidateStatus>> {
        self.list(&election).await
    }

    async fn live_candidates(self: Arc<Self>, election: ElectionName) -> Result<Vec<CandidateStatus>> {
        loop {
            let is_confirmed = self.confirm_leader(&election).await?;
            let queue = self.list(&election).await?;
            // If there was no live leader but the queue has one now, that new leader may be dead too: check
            // again.
            if is_confirmed || queue.first().is_none_or(|first| first.token.is_none()) {
                return Ok(queue);
            }
        }
    }

    async fn live_queues(
        self: Arc<Self>,
        elections: Arc<[ElectionName]>,
    ) -> Result<Vec<Result<Vec<CandidateStatus>>>> {
        bulk_reads::live_candidates(&self, elections).await
    }

    async fn read_checkpoints(
        self: Arc<Self>,
        elections: Arc<[ElectionName]>,
    ) -> Result<Vec<Result<Checkpoint>>> {
        bulk_reads::checkpoints(&self, elections).await
    }

    async fn leaders(self: Arc<Self>, prefix: String) -> Result<BTreeMap<ElectionName, Leader>> {
        let shared = self.clone();
        let list = async move { shared.backend.leaders(&shared.sessions, &prefix).await };
        self.request(Operation::Observe, None, list).await
    }

    async fn checkpoints(self: Arc<Self>) -> Result<Vec<ElectionName>> {
        let shared = self.clone();
        let list = async move { shared.backend.checkpoints(&shared.sessions).await };
        self.request(Operation::Observe, None, list).await
    }

    async fn checkpoint(self: Arc<Self>, election: ElectionName) -> Result<Checkpoint> {
        let shared = self.clone();
        let name = election.clone();
        let read = async move { shared.backend.checkpoint(&shared.sessions, &name).await };
        self.request(Operation::Checkpoint, Some(&election), read).await
    }

    async fn remove_checkpoint(self: Arc<Self>, election: ElectionName) -> Result<()> {
        let shared = self.clone();
        let remove = async move {
            if shared.backend.remove_checkpoint(&shared.sessions, &election).await? {
                return Ok(());
            }
            Err(Error::new(ErrorKind::Refused, Operation::Checkpoint).with_message(
                "cannot remove the checkpoint while the election has candidates, which would lose their progress: stop them first",
            ))
        };
        self.request(Operation::Checkpoint, None, remove).await
    }

    async fn service_warning(self: Arc<Self>, election: ElectionName) -> Result<Option<String>> {
        let shared = self.clone();
        let read = async move { shared.backend.service_warning(&election).await };
        self.request(Operation::Observe, None, read).await
    }

    async fn transfer(
        self: Arc<Self>,
        election: ElectionName,
        to: Option<&str>,
        limit: Duration,
    ) -> Result<Leader> {
        let lock = self.clone().elector(transfer_lock(&election));
        transfer(&self, &election, &*lock, to, limit).await
    }

    async fn request_turn(self: Arc<Self>, election: ElectionName) -> Result<()> {
        match &self.list(&election).await?[..] {
            [owner, _, ..] if !owner.yields() => {
                let why =
                    format!("the leader {:?} cannot receive requests to step down: see its log", owner.id);
                Err(Error::new(ErrorKind::Refused, Operation::Transfer)
                    .with_message(why)
                    .with_election(&election))
            }
            [owner, _, ..] => send(&self, &election, owner, Request::Turn).await,
            _ => Ok(()),
        }
    }

    async fn close(self: Arc<Self>) -> Result<()> {
        // The child of a `fork` does not run the workers' tasks, so it must not wait for them.
        let workers = self.sessions.check_process().ok().and_then(|()| self.registry.close());
        let Some(stopped) = workers else { return self.sessions.close().await };
        // Spawn a task, so that closing continues if the caller drops this future.
        let closed = self.runtime.clone().spawn(async move {
            stopped.await.map_err(|error| error.with_backend(B::BACKEND))?;
            self.sessions.close().await
        });
        closed.await.unwrap_or_else(|error| {
            Err(Error::new(ErrorKind::Unexpected, Operation::Close).with_source(error))
        })
    }
}

struct GenericElector<B: Backend> {
    shared: Arc<Shared<B>>,
    election: ElectionName,
    tracker: Arc<CandidacyTracker>,
}

impl<B: Backend> GenericElector<B> {
    /// Waits until a candidate other than ours leads the election. Our candidate has this `id`, and its
    /// record has this `key`. Other records ahead in the queue do not show that another candidate leads,
    /// because those records may belong to dead processes.
    async fn until_another_leads(&self, id: &str, key: &str) -> Result<()> {
        let mut events = self.observe();
        while let Some(event) = events.try_next().await? {
            match event.leader() {
                Some(leader) if leader.id != id => return Ok(()),
                Some(_) => break,
                None => {}
            }
        }
        // The leader has our id, but may be another process with the same id, so compare the keys. If the
        // leader is our own record, the campaign returns and this future is dropped. Poll repeatedly, because
        // on Kubernetes our record may not be listed in the queue yet.
        let mut backoff = Backoff::default();
        loop {
            let queue = self.shared.list(&self.election).await?;
            let is_another =
                |first: &CandidateStatus| first.token.is_some() && first.key.as_deref() != Some(key);
            if queue.first().is_some_and(is_another)
                && queue.iter().skip(1).any(|candidate| candidate.id == id)
            {
                return Ok(());
            }
            sleep(backoff.next_delay()).await;
        }
    }
}

impl<B: Backend> fmt::Debug for GenericElector<B> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Elector").field("backend", &B::BACKEND).field("election", &self.election).finish()
    }
}

#[async_trait]
impl<B: Backend> Elector for GenericElector<B> {
    fn election(&self) -> &ElectionName {
        &self.election
    }

    async fn campaign(&self, candidate: Candidate) -> Result<Leadership> {
        let won = campaign_and_yield(&self.shared, &self.election, candidate).await;
        match &won {
            Ok(leadership) => self.tracker.won(leadership),
            Err(error) if error.is_retryable() => self.shared.sessions.outage.begin(),
            Err(_) => {}
        }
        won.map_err(|error| error.within(B::BACKEND, Operation::Campaign, self.election.as_str()))
    }

    async fn try_campaign(&self, candidate: Candidate) -> Result<Option<Leadership>> {
        if candidate.health().and_then(Health::unfit_reason).is_some() {
            return Ok(None);
        }
        if self.leader().await?.is_some() && self.shared.confirm_leader(&self.election).await? {
            return Ok(None);
        }
        let id = candidate.id().clone();
        let (behind, is_behind) = oneshot::channel();
        let campaign = campaign(&self.shared, &self.election, candidate, move |negotiator| {
            _ = behind.send(negotiator.key)
        });
        let beaten = async {
            // Only look for another leader if our record has to wait. A record that was first in the queue
            // when it joined has already won, so it must not be withdrawn. Observers may see that record as
            // the leader before the campaign returns.
            let Ok(key) = is_behind.await else { return pending().await };
            self.until_another_leads(id.as_str(), &key).await
        };
        let won = tokio::select! {
            biased;
            won = campaign => won.map(Some),
            beaten = beaten => beaten.map(|()| None),
        };
        won.map_err(|error| error.within(B::BACKEND, Operation::Campaign, self.election.as_str()))
    }

    fn observe(&self) -> LeaderEvents {
        observe(self.shared.clone(), self.election.clone())
    }
}
