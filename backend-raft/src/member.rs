//! [`Member`]: a member of the group without a coordinator.

use election_core::Result;

use crate::config::{Config, invalid};
use crate::node::Node;

/// A member of the group that does not campaign: it only votes, stores the state and answers requests.
///
/// In a process that also campaigns, use [`Coordinator`](election_core::Coordinator), which embeds a member.
///
/// Dropping a `Member` stops it immediately, like a crash. [`shutdown`](Self::shutdown) transfers the Raft
/// leadership first.
pub struct Member(Node);

impl Member {
    /// Starts the member described by [`Config::node`], without waiting for the other members.
    ///
    /// This method waits until the member can listen: its host name must resolve, its address must be
    /// assigned and its port must be free. While waiting, it logs the reason.
    ///
    /// # Errors
    /// Returns `InvalidConfig` if a setting or a certificate cannot be used, or if the data directory belongs
    /// to another group or member. Returns `PermissionDenied` if the process is not allowed to read the
    /// directory.
    ///
    /// # Cancel safety
    /// Dropping the future stops the partially started member.
    pub async fn start(config: &Config) -> Result<Self> {
        config.validate()?;
        let Some(own) = &config.node else {
            return invalid("`node` is missing: set it to the id of the member to start".into());
        };
        Ok(Self(Node::start(config.clone(), own.clone(), config.group().security().await?).await?))
    }

    /// Returns the id of the Raft leader, as far as this member knows.
    #[must_use]
    pub fn leader(&self) -> Option<u64> {
        self.0.leader()
    }

    /// Waits until the group is bootstrapped and has a majority, that is, until a Raft leader has committed
    /// an entry since this member started. Returns that leader's id.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn ready(&self) -> u64 {
        self.0.ready().await
    }

    /// Waits until the member fails and stops, and returns the error.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn failed(&self) -> election_core::Error {
        self.0.failed().await.into()
    }

    /// Stops the member. If the member is the Raft leader, it transfers the Raft leadership first.
    ///
    /// # Cancel safety
    /// Dropping the future stops the member immediately.
    pub async fn shutdown(self) {
        self.0.shutdown().await;
    }
}

impl std::fmt::Debug for Member {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Member").field("leader", &self.leader()).finish()
    }
}
