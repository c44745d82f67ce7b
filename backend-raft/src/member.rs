//! [`Member`]: a member of the group without a coordinator.

use election_core::Result;

use crate::config::{Config, invalid};
use crate::node::Node;

/// A member of the group that does not campaign: it only votes, stores the state and answers requests.
///
/// In a process that also campaigns, use [`Coordinator`](election_core::Coordinator), which embeds a member. Dropping
/// the member stops it at once, as a crash would; [`shutdown`](Self::shutdown) transfers the Raft leadership first.
pub struct Member(Node);

impl Member {
    /// Starts the member that [`Config::node`] describes, without waiting for the other members. It does wait, and
    /// logs why, until it can listen: until its name resolves, its address is assigned and its port is free.
    ///
    /// # Errors
    /// `InvalidConfig` if a setting or a certificate cannot be used, or if the data directory belongs to another group or
    /// member. `PermissionDenied` if the process may not read its data.
    ///
    /// # Cancel safety
    /// Dropping the future stops what was started.
    pub async fn start(config: &Config) -> Result<Self> {
        config.validate()?;
        let Some(own) = &config.node else {
            return invalid("node is missing: give the id of the member to start".into());
        };
        Ok(Self(Node::start(config.clone(), own.clone(), config.group().security().await?).await?))
    }

    /// The id of the Raft leader, as far as this member knows.
    #[must_use]
    pub fn leader(&self) -> Option<u64> {
        self.0.leader()
    }

    /// Waits until the group is formed and has a majority, that is, until a Raft leader has committed an entry since
    /// this member started. Returns that leader's id.
    ///
    /// # Cancel safety
    /// Cancel safe: it holds no state.
    pub async fn ready(&self) -> u64 {
        self.0.ready().await
    }

    /// Waits until the member has stopped by itself, and returns the reason.
    ///
    /// # Cancel safety
    /// Cancel safe: it holds no state.
    pub async fn failed(&self) -> election_core::Error {
        self.0.failed().await.into()
    }

    /// Transfers the Raft leadership, if the member has it, and stops.
    ///
    /// # Cancel safety
    /// Dropping the future stops the member at once.
    pub async fn shutdown(self) {
        self.0.shutdown().await;
    }
}

impl std::fmt::Debug for Member {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Member").field("leader", &self.leader()).finish()
    }
}
