//! Mutant: renews by keep-alives on one lease, and takes a response as proof.
//!
//! A response proves nothing. A deposed etcd leader that was paused keeps answering while its successor lets the
//! lease expire. When it resumes, it also revokes the leases that it believes expired, and the revocations are
//! applied (etcd #15247). The fix is ineffective from 3.5.16 on: a member that has ticked recently skips the
//! leadership check (#18428).

use std::sync::Arc;
use std::time::Duration;

use election_core::backend::SessionState;
use election_core::{Kind, Loss, Operation, Result};
use etcd_client::{LeaseKeepAliveStream, LeaseKeeper};
use tokio::time::timeout;

use crate::error;
use crate::servers::Servers;

/// The keep-alive stream of one lease. etcd-client's own neither reconnects nor times out.
pub(crate) struct KeepAlive {
    open: Option<Open>,
}

struct Open {
    keeper: LeaseKeeper,
    responses: LeaseKeepAliveStream,
    server: usize,
}

impl KeepAlive {
    pub(crate) const fn new() -> Self {
        Self { open: None }
    }

    /// Sends one keep-alive, and extends the deadline if it is answered.
    pub(crate) async fn renew(
        &mut self,
        servers: &Arc<Servers>,
        state: &SessionState,
        lease: i64,
    ) -> Result<()> {
        let sent = state.clock().now();
        let answered = timeout(state.timing().attempt_timeout, self.keep_alive(servers, lease)).await;
        let answered = answered.unwrap_or_else(|_| Err(error::new(Kind::Timeout, Operation::Renew)));
        let ttl = match answered {
            Ok(response) => response,
            Err(error) => {
                // Drop the stream: the next attempt opens a new one on another server.
                servers.fail_over(self.open.take().map_or(servers.preferred(), |open| open.server));
                return Err(error);
            }
        };
        if ttl.is_zero() {
            state.end(Loss::SessionExpired);
            return Err(error::new(Kind::SessionLost, Operation::Renew));
        }
        state.prove(sent).map(drop).map_err(|loss| loss.during(Operation::Renew))
    }

    /// Returns the remaining TTL, or zero if the lease is gone.
    async fn keep_alive(&mut self, servers: &Servers, lease: i64) -> Result<Duration> {
        let etcd = |error| error::from_etcd(error, Operation::Renew);
        if self.open.as_ref().is_none_or(|open| open.keeper.id() != lease) {
            self.open = None;
            let server = servers.preferred();
            // No timeout here: the caller has one.
            let opened = servers.call_at(server, Operation::Renew, Duration::MAX, |client| {
                let mut client = client.lease_client();
                async move { client.keep_alive(lease).await }
            });
            // Opening the stream also sends a keep-alive, and fails if the lease is gone.
            match opened.await {
                Ok((keeper, responses)) => self.open = Some(Open { keeper, responses, server }),
                Err(error) if error.kind() == Kind::SessionLost => return Ok(Duration::ZERO),
                Err(error) => return Err(error),
            }
        }
        let ended = || error::new(Kind::Unavailable, Operation::Renew);
        let open = self.open.as_mut().ok_or_else(ended)?;
        open.keeper.keep_alive().await.map_err(etcd)?;
        let response = open.responses.message().await.map_err(etcd)?.ok_or_else(ended)?;
        Ok(Duration::from_secs(response.ttl().max(0).unsigned_abs()))
    }
}
