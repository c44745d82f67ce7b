//! [`Paxos`]: the client side from `election-embedded`, plus this process's member if it has one.

use election_core::Result;
use election_core::backend::BackendConfig;
use election_embedded::Embedded;
use election_embedded::config::Group;
use election_embedded::elector::{GroupConfig, LocalMember};
use election_embedded::network::Security;
use futures::FutureExt;

use crate::config::{BACKEND, Config};
use crate::member::Member;

impl BackendConfig for Config {
    type Backend = Paxos;
}

/// The Paxos backend, as returned by [`Coordinator::backend`](election_core::Coordinator::backend). Use it to
/// check whether this process's member is ready or has failed.
pub type Paxos = Embedded<Config>;

#[doc(hidden)]
impl GroupConfig for Config {
    const BACKEND: &'static str = BACKEND;

    const VOLATILITY: Option<&'static str> = Some(
        "Paxos keeps checkpoints only in memory, and loses them when a majority of its members restart: use Raft, or keep \
         the progress in your own database",
    );

    fn group(&self) -> Group<'_> {
        self.group()
    }

    fn validate(&self) -> Result<()> {
        self.validate()
    }

    async fn start_member(&self, security: &Security) -> Result<Option<LocalMember>> {
        let Some(own) = &self.node else { return Ok(None) };
        let member = Member::start_with(self.clone(), own.clone(), security.clone()).await?;
        Ok(Some(LocalMember {
            id: own.id,
            cluster: self.cluster_and_list(),
            node: member.service.clone(),
            failure: member.failure().boxed(),
            shutdown: member.shutdown().boxed(),
        }))
    }
}
