//! Revokes the leases of a dead process's session.

use std::sync::Arc;
use std::time::Duration;

use election_core::backend::{Revoke, malformed_handle};
use election_core::{Operation, Result};

use crate::requests;
use crate::servers::{Servers, Timeouts, header};

pub(crate) struct Revoker {
    pub(crate) servers: Arc<Servers>,
    pub(crate) timeout: Duration,
}

impl Revoke for Revoker {
    /// Checks the cluster id too, because another cluster can have a lease with the same id.
    async fn exists(&self, handle: &str) -> Result<bool> {
        let (cluster, leases) = parse(handle)?;
        for id in leases.into_iter().rev() {
            let request = self.servers.call(Operation::Close, Timeouts::within(self.timeout), |client| {
                let mut lease = client.lease_client();
                async move { lease.time_to_live(id, None).await }
            });
            let response = request.await?;
            if response.ttl() >= 0 {
                return Ok(header(response.header(), Operation::Close)?.cluster_id() == cluster);
            }
        }
        Ok(false)
    }

    async fn end(&self, handle: &str) -> Result<()> {
        requests::revoke_all(self.servers.clone(), Timeouts::within(self.timeout), parse(handle)?.1).await
    }
}

/// Parses a session handle into the cluster id and the leases.
fn parse(handle: &str) -> Result<(u64, Vec<i64>)> {
    let parsed = handle.split_once(": ").and_then(|(cluster, leases)| {
        cluster.parse().ok().zip(leases.split(' ').map(|lease| lease.parse().ok()).collect())
    });
    parsed.ok_or_else(malformed_handle)
}
