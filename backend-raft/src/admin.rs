//! [`RaftAdmin`]: administers a group, and changes its members.

use std::ops::Deref;
use std::time::Duration;

use election_core::{Operation, Result};
use election_embedded::admin::Admin;

use crate::config::{BACKEND, RaftConfig, invalid};
use crate::error;
use crate::network::{MembershipChange, Request, Response};

/// The minimum timeout of a membership change, which may have to copy the state to a new member.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(60);

/// An administrative client of a Raft group: an [`Admin`] that can also change the members.
#[derive(Debug, Clone)]
pub struct RaftAdmin {
    admin: Admin,
    timeout: Duration,
}

impl RaftAdmin {
    /// Creates a client for the group in `config`. Sends nothing yet.
    ///
    /// # Errors
    /// `InvalidConfig` as [`RaftConfig::validate`], or if a certificate file is invalid.
    pub fn new(config: &RaftConfig) -> Result<Self> {
        config.validate()?;
        Ok(Self { admin: Admin::new(BACKEND, config.group(), config.timeout)?, timeout: config.timeout })
    }

    /// Adds `node` at `address` (`host:port`), first as a learner and then as a voter. With `replaces`, that member is
    /// removed in the same step. The node must have been started with `join=wait` (or `join=yes`, with which it sends
    /// this request itself), an empty data directory, and an id that was never used.
    ///
    /// The group makes one change at a time. The request is idempotent. Returns the ids and addresses of the members
    /// afterwards.
    ///
    /// # Errors
    /// `InvalidConfig` if the change can never succeed: for example, the id was used before, or the node belongs to
    /// another group. `Unavailable` if it cannot succeed now: another change is in progress, the node does not respond,
    /// or too few members are up. `PermissionDenied` with a client's certificate. `Timeout` if the outcome is unknown.
    ///
    /// # Cancel safety
    /// If the future is dropped, the change continues.
    pub async fn add_member(
        &self,
        node: u64,
        address: &str,
        replaces: Option<u64>,
    ) -> Result<Vec<(u64, String)>> {
        if replaces == Some(node) {
            return invalid(format!("node {node} cannot replace itself: a new member has a new id"));
        }
        self.change(MembershipChange::Add { node, address: address.into(), replaces, incarnation: None })
            .await
    }

    /// Removes the member `node`, whether it is up or not. It stops when it learns of that, and its id is never used
    /// again. If it is the Raft leader it first transfers the leadership, so no election loses its leader.
    ///
    /// With `force` it is removed even if the remaining members have no quorum. **The group is then unavailable until
    /// they do.**
    ///
    /// # Errors
    /// As [`add_member`](Self::add_member).
    ///
    /// # Cancel safety
    /// As [`add_member`](Self::add_member).
    pub async fn remove_member(&self, node: u64, force: bool) -> Result<Vec<(u64, String)>> {
        self.change(MembershipChange::Remove { node, force }).await
    }

    async fn change(&self, change: MembershipChange) -> Result<Vec<(u64, String)>> {
        let timeout = self.timeout.max(CHANGE_TIMEOUT);
        let answer = self.admin.client().call(Request::ChangeMembership(change), timeout).await;
        match answer.map_err(|error| error::group(&error, Operation::Configure))? {
            Response::Members(members) => {
                self.admin.client().update_members(&members);
                Ok(members.into_iter().map(|member| (member.id, member.address)).collect())
            }
            other => Err(error::unexpected(Operation::Configure, other)),
        }
    }
}

impl Deref for RaftAdmin {
    type Target = Admin;

    fn deref(&self) -> &Admin {
        &self.admin
    }
}
