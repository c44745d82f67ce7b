//! Implements [`Backend`] for [`Kubernetes`], so that `election_core::Coordinator` can run on Kubernetes.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use election_core::backend::{
    Backend, BackendConfig, LeaderFeed, ListedQueue, RequestLimiter, Revoke, Sessions,
};
use election_core::clock::RawInstant;
use election_core::{Candidate, CandidateStatus, Checkpoint, ElectionName, Leader, Result, SessionOptions};
use tokio::sync::Notify;

use crate::api::Api;
use crate::campaign::Contender;
use crate::config::Config;
use crate::permissions::Permissions;
use crate::pod::Pod;
use crate::pod_label::LeaderLabel;
use crate::revoker::Revoker;
use crate::session::Session;
use crate::shared::Kubernetes;
use crate::watch::Elections;
use crate::{checkpoint, mailbox, observe};

/// The maximum number of requests in flight, not counting renewals.
const IN_FLIGHT: usize = 16;

impl BackendConfig for Config {
    type Backend = Kubernetes;
}

impl Backend for Kubernetes {
    type Config = Config;
    type Record = Contender;

    /// Lower than the default, because each Lease needs its own renewal request.
    const MAX_LEADERSHIPS: u32 = 64;
    const MAX_WAITING_VALUE_BYTES: usize = crate::session_leases::MAX_QUEUED_VALUE_BYTES;

    async fn new(config: Config) -> Result<Self> {
        let api = Api::new(&config)?;
        let pod = Pod::current();
        let label = config.label.then(|| LeaderLabel::new(&api, &config, pod.as_ref())).transpose()?;
        let owner = pod.and_then(|pod| pod.owner_in(&api.namespace));
        let pods = label.as_ref().map(|label| label.namespace.clone());
        let permissions = Permissions::new(pods, owner.is_some());
        let elections = Arc::new(Elections::new(api.clone(), config.timing()));
        Ok(Self {
            timing: config.timing(),
            checks_address: config.check_address && config.client.is_none(),
            options: config.session,
            owner,
            watch: tokio::spawn(elections.clone().run()).abort_handle(),
            elections,
            waiters_due: RawInstant::now().into(),
            permissions,
            label,
            limiter: RequestLimiter::new(IN_FLIGHT),
            api,
        })
    }

    fn options(&self) -> &SessionOptions {
        &self.options
    }

    async fn connected(&self, _: &Sessions<Self>) -> Result<()> {
        self.permissions.require_reading(&self.api).await
    }

    async fn record(
        self: &Arc<Self>,
        session: &Arc<Session>,
        name: &ElectionName,
        candidate: &Candidate,
    ) -> Result<Contender> {
        let election = self.elections.get(name);
        if let Some(label) = &self.label {
            label.check_name(&election.name)?;
        }
        self.permissions.require_all(&self.api).await?;
        Ok(Contender::new(self, session, name, election, candidate))
    }

    async fn list(&self, _: &Sessions<Self>, name: &ElectionName) -> Result<Vec<CandidateStatus>> {
        observe::list(self, name).await
    }

    async fn read_queues(
        &self,
        _: &Sessions<Self>,
        elections: &[ElectionName],
    ) -> Result<HashMap<ElectionName, ListedQueue>> {
        observe::queues(self, elections).await
    }

    async fn confirm_leader(&self, _: &Sessions<Self>, name: &ElectionName) -> Result<bool> {
        observe::confirm_leader(self, name).await
    }

    async fn follow(&self, _: &Sessions<Self>, name: &ElectionName, feed: &mut LeaderFeed) -> Result<()> {
        observe::follow(self, name, feed).await
    }

    async fn watch_queue(&self, _: &Sessions<Self>, name: &ElectionName, changed: &Notify) -> Result<()> {
        observe::watch_queue(self, name, changed).await
    }

    async fn leaders(&self, _: &Sessions<Self>, prefix: &str) -> Result<BTreeMap<ElectionName, Leader>> {
        observe::leaders(self, prefix).await
    }

    async fn checkpoint(&self, _: &Sessions<Self>, name: &ElectionName) -> Result<Checkpoint> {
        checkpoint::get(self, name).await
    }

    async fn read_checkpoints(
        &self,
        _: &Sessions<Self>,
        elections: &[ElectionName],
    ) -> Result<HashMap<ElectionName, Checkpoint>> {
        checkpoint::get_many(self, elections).await
    }

    async fn checkpoints(&self, _: &Sessions<Self>) -> Result<Vec<ElectionName>> {
        checkpoint::names(self).await
    }

    async fn remove_checkpoint(&self, _: &Sessions<Self>, name: &ElectionName) -> Result<bool> {
        checkpoint::remove(self, name).await
    }

    async fn send(&self, _: &Sessions<Self>, name: &ElectionName, to: &str, request: &str) -> Result<()> {
        mailbox::send(self, name, to, request).await
    }

    async fn revoker(config: Config) -> Result<impl Revoke> {
        Ok(Revoker { api: Api::new(&config)?, timing: config.timing() })
    }
}
