//! [`RecordFence`]: transactions that succeed only while a leadership's record exists.

use std::sync::Arc;

use election_core::backend::leader_record;
use election_core::{ElectionName, ErrorKind, LeadershipHandle, Operation, Result};
use etcd_client::{Compare, CompareOp, Txn, TxnOp, TxnResponse};

use crate::servers::{Servers, Timeouts};
use crate::shared::Etcd;
use crate::{error, requests};

/// Ties a write in etcd to a leadership, so that the write is applied before the next leader is elected, or
/// not at all.
///
/// Unlike [`check`](LeadershipHandle::check), the fence has no race, because etcd checks the leader's record
/// atomically with the write. The outcome depends only on that record: a write through the fence succeeds as
/// long as the record exists, even if `check` already returns an error.
///
/// ```no_run
/// # async fn bill(leadership: &election_core::LeadershipHandle) -> election_core::Result<()> {
/// use election_etcd::{RecordFence, etcd_client::TxnOp};
///
/// RecordFence::new(leadership)?.commit([TxnOp::put("/invoices/7", "paid", None)]).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct RecordFence {
    servers: Arc<Servers>,
    timeouts: Timeouts,
    election: ElectionName,
    compare: Compare,
}

impl RecordFence {
    /// Creates a fence for a leadership, without sending a request.
    ///
    /// # Errors
    /// Returns [`ErrorKind::NotLeader`] if the leadership has ended. A request to stop the leader's work does
    /// not by itself end the leadership. Returns [`ErrorKind::InvalidConfig`] if the leadership was won on
    /// another backend.
    pub fn new(leadership: &LeadershipHandle) -> Result<Self> {
        let own = leader_record::<Etcd>(leadership)?;
        let record = own.record();
        Ok(Self {
            servers: own.etcd.servers.clone(),
            timeouts: own.etcd.timeouts(),
            election: record.election.clone(),
            compare: Compare::create_revision(record.key.as_slice(), CompareOp::Equal, record.created),
        })
    }

    /// Returns a comparison for the `when` clause of your own transaction. It checks that the create revision
    /// of the leader's record equals the fencing token, which is true exactly as long as the record exists.
    #[must_use]
    pub fn compare(&self) -> Compare {
        self.compare.clone()
    }

    /// Applies `operations` in one transaction if the leadership's record exists at that moment.
    ///
    /// The transaction is retried when a response is lost, and an abandoned attempt can still be applied, even after
    /// a later write of the same leadership. So `operations` must be idempotent and safe to reorder. To overwrite a
    /// value such as a cursor, use [`compare`](Self::compare) in your own transaction that also compares that key's
    /// `mod_revision`.
    ///
    /// # Errors
    /// Returns [`ErrorKind::NotLeader`] if the record no longer exists, in which case nothing was written.
    /// After `Unavailable` or `Timeout` the outcome is unknown, for example because a response was lost and
    /// the record was deleted before the retry.
    ///
    /// # Cancel safety
    /// If the future is dropped, the write may or may not be applied.
    pub async fn commit(&self, operations: impl Into<Vec<TxnOp>>) -> Result<TxnResponse> {
        let txn = Txn::new().when([self.compare()]).and_then(operations);
        let gone = |kind, outcome| {
            let why = format!("the leadership has ended (its etcd key no longer exists){outcome}");
            error::new(kind, Operation::Fence).with_message(why)
        };
        let error = match requests::txn_counted(&self.servers, Operation::Fence, self.timeouts, txn).await {
            Ok((response, _)) if response.succeeded() => return Ok(response),
            Ok((_, true)) => gone(ErrorKind::NotLeader, ": nothing was written"),
            Ok(_) => gone(
                ErrorKind::Timeout,
                ", and an earlier attempt got no response: the data may have been written",
            ),
            Err(error) => error,
        };
        Err(error.with_election(&self.election))
    }
}
