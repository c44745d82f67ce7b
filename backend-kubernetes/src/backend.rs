//! [`KubernetesCoordinator`] and its electors.

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use election_core::backend::{BusyWarning, Observers, RequestLimiter, Sessions, observe, run_on_task};
use election_core::{
    Candidate, CandidateStatus, Coordinator, ElectionName, Elector, LeaderEvents, Leadership, Operation,
    Result,
};

use crate::api::Api;
use crate::campaign::campaign;
use crate::config::Config;
use crate::error::{BACKEND, invalid};
use crate::observe::candidates;
use crate::pod::Pod;
use crate::pod_label::LeaderLabel;
use crate::rights::Rights;
use crate::session::KubernetesSessions;
use crate::shared::Shared;
use crate::watch::Elections;

/// How many requests other than renewals are in flight at most.
const IN_FLIGHT: usize = 16;

/// The access of one process to the Leases of one namespace: one session and one watch for all its elections.
///
/// It closes on [`close`](Coordinator::close), or when it and everything created from it has been dropped.
pub struct KubernetesCoordinator {
    shared: Arc<Shared>,
}

impl KubernetesCoordinator {
    /// Connects through a kubeconfig, or as the pod's service account, and checks the rights.
    ///
    /// If no API server answers within [`Config::timeout`], this logs the reason and returns the coordinator, so a
    /// service may start during an outage.
    ///
    /// kube uses the process's default `CryptoProvider` of rustls. If there is none yet, this installs ring's. To use
    /// another, install it first.
    ///
    /// # Errors
    /// Only errors that are not retryable: [`InvalidConfig`](election_core::Kind::InvalidConfig), also if there is
    /// neither a kubeconfig nor a service account; [`PermissionDenied`](election_core::Kind::PermissionDenied) if the
    /// credentials are rejected, or do not even allow observing. Its message names the missing verbs.
    ///
    /// # Cancel safety
    /// Cancel safe: it writes nothing.
    pub async fn connect(config: Config) -> Result<Arc<Self>> {
        Self::start(config, None).await
    }

    /// Creates a coordinator on the application's client. The fields `kubeconfig`, `context` and `servers` of `config`
    /// are not used, and the namespace is by default the client's. Prefer [`connect`](Self::connect), because:
    ///
    /// - Requests pass through the runtime on which the client was created. If that is blocked, the leadership is lost.
    /// - The client cannot be replaced. If its API server is cut off, each of its pooled connections costs a timeout,
    ///   and it may take a minute to read a token that has been replaced.
    ///
    /// # Errors
    /// As [`connect`](Self::connect).
    ///
    /// # Cancel safety
    /// As [`connect`](Self::connect).
    pub async fn with_client(client: kube::Client, config: Config) -> Result<Arc<Self>> {
        Self::start(config, Some(client)).await
    }

    async fn start(config: Config, client: Option<kube::Client>) -> Result<Arc<Self>> {
        config.validate()?;
        let (busy, pod, timing) = (BusyWarning::start(), Pod::current(), config.timing());
        run_on_task(Operation::Connect, async move {
            let api = Api::new(&config, client).await?;
            let label = config.label.then(|| label(&api, &config, pod.as_ref())).transpose()?;
            let rights = Rights::new(label.as_ref().map(|label| label.namespace.clone()));
            match rights.require_reading(&api).await {
                Err(error) if error.is_retryable() => {
                    tracing::warn!(%error, "not connected yet: campaigns will retry")
                }
                checked => checked?,
            }

            let owner = pod.and_then(|pod| pod.owner_in(&api.namespace));
            let service = KubernetesSessions { api: api.clone(), timing, owner, file: config.session_file };
            let sessions = Sessions::start(service, config.timeout);
            let elections = Arc::new(Elections::new(api.clone(), timing));
            let (watched, closed) = (elections.clone(), sessions.closed());
            tokio::spawn(async move {
                tokio::select! {
                    () = closed => {}
                    () = watched.run() => {}
                }
            });
            let (observers, limiter) = (Observers::new(), RequestLimiter::new(IN_FLIGHT));
            let shared =
                Shared { api, timing, sessions, elections, observers, rights, label, limiter, _busy: busy };
            Ok(Arc::new(Self { shared: Arc::new(shared) }))
        })
        .await
    }

    /// Returns the id of the current session, which is part of `holderIdentity`. A coordinator without candidates may
    /// have none.
    #[must_use]
    pub fn session(&self) -> Option<String> {
        self.shared.sessions.get().map(|session| session.id.clone())
    }
}

fn label(api: &Api, config: &Config, current: Option<&Pod>) -> Result<Arc<LeaderLabel>> {
    let (namespace, name) = match (&config.pod, current) {
        (Some(name), _) => (api.namespace.to_string(), name.clone()),
        (None, Some(pod)) => (pod.namespace.clone(), pod.name.clone()),
        (None, None) => {
            return Err(invalid(
                "label=yes needs a pod, and no service account's token names one: give pod=NAME",
            ));
        }
    };
    Ok(LeaderLabel::new(api.clone(), namespace, name, config.ttl))
}

impl fmt::Debug for KubernetesCoordinator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KubernetesCoordinator")
            .field("namespace", &self.shared.api.namespace)
            .field("sessions", &self.shared.sessions)
            .finish_non_exhaustive()
    }
}

#[async_trait]
impl Coordinator for KubernetesCoordinator {
    fn backend_name(&self) -> &'static str {
        BACKEND
    }

    fn elector(&self, name: &str) -> Result<Arc<dyn Elector>> {
        let election = ElectionName::new(name).map_err(|error| error.with_backend(BACKEND))?;
        Ok(Arc::new(KubernetesElector { shared: self.shared.clone(), election }))
    }

    async fn candidates(&self, name: &str) -> Result<Vec<CandidateStatus>> {
        let election = ElectionName::new(name).map_err(|error| error.with_backend(BACKEND))?;
        let (shared, name) = (self.shared.clone(), election.clone());
        let listed = run_on_task(Operation::Observe, async move { candidates(&shared, &name).await }).await;
        listed
            .map_err(|error| error.with_backend(BACKEND).during(Operation::Observe).with_election(&election))
    }

    async fn close(&self) -> Result<()> {
        self.shared.sessions.close().await
    }
}

struct KubernetesElector {
    shared: Arc<Shared>,
    election: ElectionName,
}

impl fmt::Debug for KubernetesElector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("KubernetesElector").field(&self.election).finish()
    }
}

#[async_trait]
impl Elector for KubernetesElector {
    fn election(&self) -> &ElectionName {
        &self.election
    }

    async fn campaign(&self, candidate: Candidate) -> Result<Leadership> {
        let campaign = campaign(self.shared.clone(), self.election.clone(), candidate);
        let won = run_on_task(Operation::Campaign, campaign).await;
        won.map_err(|error| {
            error.with_backend(BACKEND).during(Operation::Campaign).with_election(&self.election)
        })
    }

    fn observe(&self) -> LeaderEvents {
        observe(self.shared.clone(), self.election.clone())
    }
}
