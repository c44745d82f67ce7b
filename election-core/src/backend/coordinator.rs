//! [`GenericCoordinator`]: the one implementation of [`Coordinator`] and [`Elector`], on any [`Backend`].

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::future::pending;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::{StreamExt, TryStreamExt, stream};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::sleep;

use super::campaign::{campaign, campaign_and_yield};
use super::feed::Observers;
use super::observe::{observe, observe_candidates};
use super::shared::Shared;
use super::transfer::transfer;
use super::yielding::{Request, send, transfer_lock};
use super::{Backend, Revoker, Sessions};
use crate::backoff::Backoff;
use crate::candidate::{Candidate, ElectionName};
use crate::checkpoint::Checkpoint;
use crate::clock::{BootClock, Clock};
use crate::elector::{CandidateLists, CandidateStatus, Coordinator, Elector, LeaderEvents, Profile, Sealed};
use crate::elector_ext::ElectorExt;
use crate::error::{Error, Kind, Operation, Result};
use crate::health::Health;
use crate::leader::Leader;
use crate::leader_status::{LeaderStatus, Statuses};
use crate::leadership::Leadership;
use crate::runtime::run_on;

/// The [`Coordinator`] on the backend `B`: one connection and one session for all elections of a process.
///
/// Each backend has an alias for it, such as `PostgresCoordinator`. It closes on [`close`](Coordinator::close), or when
/// it and everything created from it (electors, leaderships, observations) has been dropped.
pub struct GenericCoordinator<B: Backend>(pub(crate) Arc<Shared<B>>);

impl<B: Backend> GenericCoordinator<B> {
    /// Connects to the service that `config` names. To get that from a URL, use [`str::parse`].
    ///
    /// An unreachable service is not an error, because it may start after this process. After the
    /// [`timeout`](crate::SessionOptions::timeout), this logs the reason, returns the coordinator and keeps trying. Until it
    /// connects, campaigns fail with a retryable error, and observers see
    /// [`Disconnected`](crate::LeaderEvent::Disconnected).
    ///
    /// # Errors
    /// Only errors that are not retryable: [`InvalidConfig`](crate::Kind::InvalidConfig) if a setting or a file cannot be
    /// used, or the servers are not one cluster; [`PermissionDenied`](crate::Kind::PermissionDenied) if the service
    /// rejects the credentials.
    ///
    /// # Cancel safety
    /// Dropping the future stops what was started. A session that was being opened expires with its TTL.
    pub async fn connect(config: B::Config) -> Result<Arc<Self>> {
        let connect = async {
            let coordinator = Self::start(B::new(config).await?, Arc::new(BootClock));
            match coordinator.backend().connected(&coordinator.0.sessions).await {
                Err(error) if error.is_retryable() => {
                    tracing::warn!(%error, "not connected yet: retrying in the background");
                    coordinator.0.sessions.outage.begin();
                }
                Err(error) => return Err(error),
                Ok(()) => coordinator.0.sessions.outage.accepted(),
            }
            Ok(coordinator)
        };
        run_on(&B::runtime()?, connect).await.map_err(|error| error.with_backend(B::BACKEND))
    }

    /// Starts a coordinator on the current runtime.
    pub(crate) fn start(backend: B, clock: Arc<dyn Clock>) -> Arc<Self> {
        let backend = Arc::new(backend);
        let options = backend.options();
        let sessions = Sessions::spawn(backend.clone(), options.timeout, options.session_file());
        let shared = Shared {
            backend,
            sessions,
            runtime: Handle::current(),
            observers: Observers::default(),
            statuses: Statuses::default(),
            in_use: Arc::default(),
            clock,
        };
        Arc::new(Self(Arc::new(shared)))
    }

    /// Returns a [`Revoker`] for the service that `config` names. It does not wait for the service, and starts no member of
    /// an embedded group.
    ///
    /// # Errors
    /// [`InvalidConfig`](crate::Kind::InvalidConfig) if a setting or a file cannot be used.
    ///
    /// # Cancel safety
    /// Cancel safe: it changes nothing.
    pub async fn revoker(config: B::Config) -> Result<Revoker> {
        Revoker::new::<B>(config).await
    }

    fn name(name: &str) -> Result<ElectionName> {
        ElectionName::new(name).map_err(|error| error.with_backend(B::BACKEND))
    }

    fn elector_of(&self, election: ElectionName) -> GenericElector<B> {
        let status = self.0.statuses.of(&election, self.0.backend.shutdowns());
        GenericElector { shared: self.0.clone(), status, election }
    }

    /// Returns the backend, which has the methods that only it can offer.
    #[must_use]
    pub fn backend(&self) -> &B {
        &self.0.backend
    }

    /// Returns the id of the current session, as the service's own tools show it. `None` while there is no session.
    #[must_use]
    pub fn session_id(&self) -> Option<String> {
        self.0.sessions.get().map(|session| B::id(&session))
    }
}

/// For the methods of `dyn Coordinator`, such as `spawn`.
impl<B: Backend> Deref for GenericCoordinator<B> {
    type Target = dyn Coordinator;

    fn deref(&self) -> &Self::Target {
        self
    }
}

impl<B: Backend> fmt::Debug for GenericCoordinator<B> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Coordinator")
            .field("backend", &B::BACKEND)
            .field("session", &self.session_id())
            .finish_non_exhaustive()
    }
}

#[async_trait]
impl<B: Backend> Coordinator for GenericCoordinator<B> {
    fn backend_name(&self) -> &'static str {
        B::BACKEND
    }

    fn elector(&self, name: &str) -> Result<Arc<dyn Elector>> {
        Ok(Arc::new(self.elector_of(Self::name(name)?)))
    }

    async fn candidates(&self, name: &str) -> Result<Vec<CandidateStatus>> {
        self.0.list(&Self::name(name)?).await
    }

    async fn live_candidates(&self, name: &str) -> Result<Vec<CandidateStatus>> {
        let election = Self::name(name)?;
        loop {
            let is_confirmed = self.0.confirm_leader(&election).await?;
            let queue = self.candidates(name).await?;
            // A record that has become the first since then may be a dead one, too.
            if is_confirmed || queue.first().is_none_or(|first| first.token.is_none()) {
                return Ok(queue);
            }
        }
    }

    fn observe_candidates(&self, name: &str) -> CandidateLists {
        match Self::name(name) {
            Ok(election) => observe_candidates(self.0.clone(), election),
            Err(error) => stream::iter([Err(error)]).boxed(),
        }
    }

    async fn elections(&self) -> Result<Vec<ElectionName>> {
        let shared = self.0.clone();
        let list = async move { shared.backend.checkpoints(&shared.sessions).await };
        let mut names = BTreeSet::from_iter(self.0.request(Operation::Observe, list).await?);
        names.extend(self.leaders("").await?.into_keys());
        Ok(names.into_iter().collect())
    }

    async fn leaders(&self, prefix: &str) -> Result<BTreeMap<ElectionName, Leader>> {
        // No name begins with an invalid one, and backends need not escape it.
        if !prefix.is_empty() {
            Self::name(prefix)?;
        }
        let shared = self.0.clone();
        let prefix = prefix.to_owned();
        let list = async move { shared.backend.leaders(&shared.sessions, &prefix).await };
        self.0.request(Operation::Observe, list).await
    }

    async fn checkpoint(&self, name: &str) -> Result<Checkpoint> {
        let election = Self::name(name)?;
        let shared = self.0.clone();
        let read = async move { shared.backend.checkpoint(&shared.sessions, &election).await };
        self.0.request(Operation::Checkpoint, read).await.map_err(|error| error.with_election(name))
    }

    async fn remove_checkpoint(&self, name: &str) -> Result<()> {
        let election = Self::name(name)?;
        let shared = self.0.clone();
        let remove = async move {
            if shared.backend.remove_checkpoint(&shared.sessions, &election).await? {
                return Ok(());
            }
            Err(Error::new(Kind::Refused, Operation::Checkpoint).with_message(
                "the election has candidates, whose leaders would start afresh: stop them first",
            ))
        };
        self.0.request(Operation::Checkpoint, remove).await.map_err(|error| error.with_election(name))
    }

    async fn service_warning(&self, name: &str) -> Result<Option<String>> {
        let (shared, election) = (self.0.clone(), Self::name(name)?);
        let check = async move { shared.backend.service_warning(&election).await };
        self.0.request(Operation::Observe, check).await
    }

    async fn transfer(&self, name: &str, to: Option<&str>, timeout: Duration) -> Result<Leader> {
        let election = Self::name(name)?;
        let lock = self.elector_of(transfer_lock(&election));
        let transferred = transfer(self, &election, &lock, to, timeout).await;
        transferred.map_err(|error| error.within(B::BACKEND, Operation::Transfer, name))
    }

    async fn close(&self) -> Result<()> {
        self.0.sessions.close().await
    }
}

#[async_trait]
impl<B: Backend> Sealed for GenericCoordinator<B> {
    fn clone_arc(&self) -> Arc<dyn Coordinator> {
        Arc::new(Self(self.0.clone()))
    }

    async fn request_turn(&self, name: &str) -> Result<()> {
        let election = Self::name(name)?;
        match &self.0.list(&election).await?[..] {
            [owner, _, ..] if !owner.yields() => {
                let why =
                    format!("the owner, {:?}, receives no requests to step down: its log says why", owner.id);
                Err(Error::new(Kind::Refused, Operation::Transfer).with_message(why).with_election(&election))
            }
            [owner, _, ..] => send(&self.0, &election, owner, Request::Turn).await,
            _ => Ok(()),
        }
    }

    fn profile(&self) -> Result<Profile> {
        self.0.sessions.check_process()?;
        Ok(Profile {
            runtime: self.0.runtime.clone(),
            ttl: self.0.backend.options().ttl,
            timeout: self.0.backend.options().timeout,
            #[cfg(feature = "schedule")]
            last_outage: *self.0.sessions.outage.last_seen.lock(),
            timing: self.0.sessions.get().map(|session| *B::Session::as_ref(&session).timing()),
            in_use: Arc::downgrade(&self.0.in_use),
            #[cfg(feature = "conformance")]
            polls: B::POLLS,
            shard_limit: B::SHARD_LIMIT,
            max_waiting_value_bytes: B::MAX_WAITING_VALUE_BYTES,
        })
    }
}

/// Returns the timing that the service granted to the coordinator's session, or `None` while there is no session.
#[must_use]
pub fn session_timing(coordinator: &dyn Coordinator) -> Option<crate::Timing> {
    coordinator.profile().ok()?.timing
}

struct GenericElector<B: Backend> {
    shared: Arc<Shared<B>>,
    election: ElectionName,
    status: LeaderStatus,
}

impl<B: Backend> GenericElector<B> {
    /// Waits until there is a leader that may be another than the queued candidate `id`, whose record has `key`.
    /// Being queued does not show that: the records ahead may be of dead processes.
    async fn until_another_leads(&self, id: &str, key: &str) -> Result<()> {
        let mut events = self.observe();
        while let Some(event) = events.try_next().await? {
            match event.leader() {
                Some(leader) if leader.id != id => return Ok(()),
                Some(_) => break,
                None => {}
            }
        }
        // It has our id. If it is our own record, the campaign returns and this is dropped. On Kubernetes that record may
        // not be in the queue yet, so one look is not enough.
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
        if won.as_ref().is_err_and(Error::is_retryable) {
            self.shared.sessions.outage.begin();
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
            // A record that is first is never given up, although observers may see it before the campaign returns.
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

    fn status(&self) -> LeaderStatus {
        self.status.clone()
    }
}
