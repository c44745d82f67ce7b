//! [`Paxos`]: the client side from `election-embedded`, plus this process's member if it has one.

use election_core::Result;
use election_core::backend::GenericCoordinator;
use election_embedded::Embedded;
use election_embedded::config::Group;
use election_embedded::elector::{GroupConfig, LocalMember};
use election_embedded::network::Security;
use futures::FutureExt;

use crate::config::{BACKEND, Config};
use crate::member::Member;

/// The coordinator on an embedded Paxos group, as a member of it or as a client: `PaxosCoordinator::connect(config)`.
///
/// A client waits for its first session. A member starts as [`Member::start`] describes, without waiting for the
/// others, so start them in any order. A new group serves [`MAX_TTL`](crate::MAX_TTL) after a majority has started. The
/// member stops when the coordinator closes.
pub type PaxosCoordinator = GenericCoordinator<Paxos>;

/// The backend of a [`PaxosCoordinator`]. It tells whether this process's member is ready, or has failed.
pub type Paxos = Embedded<Config>;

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
