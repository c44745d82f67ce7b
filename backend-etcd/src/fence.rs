//! Fenced writes to etcd: transactions that succeed only while a leadership's record exists.

use election_core::{FencingToken, Kind, LeadershipHandle, Operation, Result};
use etcd_client::{Compare, CompareOp, Txn, TxnOp, TxnResponse};

use crate::coordinator::EtcdCoordinator;
use crate::error;
use crate::requests;

impl EtcdCoordinator {
    /// Returns a comparison that holds exactly as long as this leadership's record exists: the record's create
    /// revision equals the token.
    ///
    /// Put it in the `when` clause of your own transaction. Unlike [`check`](LeadershipHandle::check) it has no race:
    /// etcd evaluates it atomically with the write.
    ///
    /// # Errors
    /// [`Kind::NotLeader`] if the leadership has ended or belongs to another coordinator.
    pub fn fence(&self, leadership: &LeadershipHandle) -> Result<Compare> {
        let token = leadership.check().map_err(|loss| not_leader(leadership).with_source(loss))?;
        let record = i64::try_from(FencingToken::get(token))
            .ok()
            .and_then(|created| self.shared().sessions.get()?.record(created))
            .filter(|record| record.election == *leadership.election())
            .ok_or_else(|| {
                not_leader(leadership).with_message("this coordinator holds no record of that leadership")
            })?;
        Ok(Compare::create_revision(record.key.as_slice(), CompareOp::Equal, record.created))
    }

    /// Applies `operations` in one transaction if the record of this leadership exists at that moment.
    ///
    /// The transaction is retried when a response is lost, and an abandoned attempt can still be applied, even after
    /// a later write of the same leadership. So `operations` must be idempotent and safe to reorder. To overwrite a
    /// value such as a cursor, use [`fence`](Self::fence) in your own transaction that also compares that key's
    /// `mod_revision`.
    ///
    /// # Errors
    /// [`Kind::NotLeader`] if the record no longer exists: nothing was written. `Unavailable` or `Timeout`: the
    /// outcome is unknown, for example because a response was lost and the record was deleted before the retry.
    ///
    /// # Cancel safety
    /// If the future is dropped, the write may or may not be applied.
    pub async fn fenced(&self, leadership: &LeadershipHandle, operations: Vec<TxnOp>) -> Result<TxnResponse> {
        let shared = self.shared();
        let txn = Txn::new().when([self.fence(leadership)?]).and_then(operations);
        let response = requests::txn_counted(&shared.servers, Operation::Fence, shared.timeouts(), txn).await;
        let (response, once) = response.map_err(|error| error.with_election(leadership.election()))?;
        if response.succeeded() {
            return Ok(response);
        }
        Err(comparison_failed(leadership, once))
    }
}

/// The error for a failed fence comparison. Unless the transaction was sent only once, an earlier attempt may have
/// been applied.
fn comparison_failed(leadership: &LeadershipHandle, once: bool) -> election_core::Error {
    if once {
        return not_leader(leadership)
            .with_message("the record of that leadership is gone: nothing was written");
    }
    error::new(Kind::Timeout, Operation::Fence).with_election(leadership.election()).with_message(
        "the record of that leadership is gone, and an earlier attempt got no response: it may have been written",
    )
}

fn not_leader(leadership: &LeadershipHandle) -> election_core::Error {
    error::new(Kind::NotLeader, Operation::Fence).with_election(leadership.election())
}
