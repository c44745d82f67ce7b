//! [`RecordFence`]: transactions that succeed only while a leadership's record exists.

use std::sync::Arc;

use election_core::backend::{ErrorExt, leader_record};
use election_core::{ElectionName, ErrorKind, LeadershipHandle, Operation, Result};
use etcd_client::{Compare, CompareOp, Txn, TxnOp, TxnResponse};

use crate::backend::Etcd;
use crate::servers::{Servers, Timeouts};
use crate::{error, requests};

/// Ties a write in etcd to a leadership: it is applied before the next leader is elected, or not at all.
///
/// Unlike [`check`](LeadershipHandle::check) it has no race, because etcd compares the leader's record atomically with
/// the write. Only etcd decides: the fence still succeeds after `check` has begun to fail, until the record is deleted.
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
    /// Creates the fence of a leadership. It sends no request.
    ///
    /// # Errors
    /// [`ErrorKind::NotLeader`] if the leadership has ended; a request to stop does not count. [`ErrorKind::InvalidConfig`] if it
    /// was not won on etcd.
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

    /// Returns a comparison for the `when` clause of your own transaction: the record's create revision equals the token.
    /// It holds exactly as long as the record exists.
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
    /// [`ErrorKind::NotLeader`] if the record no longer exists: nothing was written. `Unavailable` or `Timeout`: the
    /// outcome is unknown, for example because a response was lost and the record was deleted before the retry.
    ///
    /// # Cancel safety
    /// If the future is dropped, the write may or may not be applied.
    pub async fn commit(&self, operations: impl Into<Vec<TxnOp>>) -> Result<TxnResponse> {
        let txn = Txn::new().when([self.compare()]).and_then(operations);
        let gone = |kind, outcome| {
            let why = format!("the record of that leadership is gone{outcome}");
            error::new(kind, Operation::Fence).with_message(why)
        };
        let error = match requests::txn_counted(&self.servers, Operation::Fence, self.timeouts, txn).await {
            Ok((response, _)) if response.succeeded() => return Ok(response),
            Ok((_, true)) => gone(ErrorKind::NotLeader, ": nothing was written"),
            Ok(_) => {
                gone(ErrorKind::Timeout, ", and an earlier attempt got no response: it may have been written")
            }
            Err(error) => error,
        };
        Err(error.with_election(&self.election))
    }
}
