//! [`Raft`]: the client side from `election-embedded`, plus this process's member if it has one.

use election_core::Result;
use election_core::backend::BackendConfig;
use election_embedded::Embedded;
use election_embedded::config::Group;
use election_embedded::elector::{GroupConfig, LocalMember};
use election_embedded::network::Security;
use futures::FutureExt;

use crate::config::{BACKEND, Config};
use crate::node::supervisor::Supervisor;

impl BackendConfig for Config {
    type Backend = Raft;
}

/// The Raft backend, as returned by [`Coordinator::backend`](election_core::Coordinator::backend). Use it to
/// check whether this process's member is ready or has failed.
pub type Raft = Embedded<Config>;

#[doc(hidden)]
impl GroupConfig for Config {
    const BACKEND: &'static str = BACKEND;

    fn group(&self) -> Group<'_> {
        self.group()
    }

    fn validate(&self) -> Result<()> {
        self.validate()
    }

    async fn start_member(&self, security: &Security) -> Result<Option<LocalMember>> {
        tracing::info!(members = self.servers.len(), "{}", self.failover_summary());
        let Some(own) = &self.node else { return Ok(None) };
        let supervisor = Supervisor::start(self.clone(), own.clone(), security.clone()).await?;
        let mut failure = supervisor.failure();
        let failure = async move { failure.wait_for(Option::is_some).await.ok()?.clone().map(Into::into) };
        Ok(Some(LocalMember {
            id: own.id,
            cluster: self.cluster.clone(),
            node: supervisor.local(),
            failure: failure.boxed(),
            shutdown: supervisor.shutdown().boxed(),
        }))
    }
}
