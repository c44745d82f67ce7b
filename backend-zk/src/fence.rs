//! Fenced writes to ZooKeeper: transactions that succeed only while a leadership's record exists.

use std::sync::{Arc, Weak};
use std::time::Duration;

use election_core::backend::{ErrorExt, leader_record};
use election_core::{ElectionName, Error, ErrorKind, LeadershipHandle, Operation, Result};
use tokio::time::timeout;
use zookeeper_client as zk;

use crate::error::{BACKEND, ClientError, is_transient};
use crate::session::Session;
use crate::shared::Zk;

const UNKNOWN: &str = "the server did not answer: the write may or may not have been committed";

/// Makes writes that ZooKeeper rejects once a leadership's record is gone.
///
/// The result of `check()` can be out of date by the time a write arrives. These writes are transactions that begin
/// with a check of the leader's record, so the servers reject them once the record is gone, however late they
/// arrive. Use the fence for data that is stored in ZooKeeper itself.
///
/// ```no_run
/// # async fn demo(leadership: &election_core::Leadership) -> election_core::Result<()> {
/// let fence = election_zk::RecordFence::new(leadership)?;
/// fence.commit(|write| write.add_set_data("/app/cursor", b"42", None)).await?;
/// # Ok(())
/// # }
/// ```
///
/// The outcome depends on the record, not on [`check`](LeadershipHandle::check): a write still succeeds after
/// `check` has begun to fail, until the record is deleted or its session has ended.
#[derive(Debug, Clone)]
pub struct RecordFence {
    session: Weak<Session>,
    election: ElectionName,
    path: Arc<str>,
    timeout: Duration,
}

impl RecordFence {
    /// Creates a fence for a leadership, without sending a request.
    ///
    /// # Errors
    /// Returns [`NotLeader`](ErrorKind::NotLeader) if the leadership has ended. A leadership whose work has
    /// only been asked to stop has not ended. Returns [`InvalidConfig`](ErrorKind::InvalidConfig) if the
    /// leadership was won on another backend.
    pub fn new(leadership: &LeadershipHandle) -> Result<Self> {
        let record = leader_record::<Zk>(leadership)?;
        Ok(Self {
            session: record.session.clone(),
            election: leadership.election().clone(),
            path: record.own().expect("a record that has won was created").path,
            timeout: record.config.session.timeout,
        })
    }

    /// Calls `add` to build a transaction, and commits the transaction atomically if the leader's record
    /// still exists.
    ///
    /// # Errors
    /// - [`NotLeader`](ErrorKind::NotLeader): the record is gone or its session has ended. Nothing was
    ///   written.
    /// - [`Timeout`](ErrorKind::Timeout) or [`Unavailable`](ErrorKind::Unavailable): the outcome is unknown.
    /// - Any other kind: an operation was rejected, and nothing was written.
    ///
    /// # Cancel safety
    /// If the future is dropped, the write may still be committed.
    pub async fn commit<F>(&self, add: F) -> Result<Vec<zk::MultiWriteResult>>
    where
        F: FnOnce(&mut zk::CheckWriter<'_>) -> Result<(), zk::Error>,
    {
        let error =
            |kind| Error::new(kind, Operation::Fence).with_backend(BACKEND).with_election(&self.election);
        let failed = |error| Error::from(ClientError(Operation::Fence, error)).with_election(&self.election);
        // Do not write on a session that has ended. Writes would keep it open on the servers, together with
        // its records.
        let session = self.session.upgrade().filter(|session| session.state.valid().is_ok());
        let session = session.ok_or_else(|| error(ErrorKind::NotLeader))?;
        let mut writer = session.client.new_check_writer(&self.path, None).map_err(failed)?;
        add(&mut writer).map_err(failed)?;
        match timeout(self.timeout, writer.commit()).await {
            Ok(Ok(results)) => Ok(results),
            Ok(Err(zk::CheckWriteError::CheckFailed { .. })) => Err(error(ErrorKind::NotLeader)),
            Ok(Err(zk::CheckWriteError::OperationFailed { index, source })) => {
                let why =
                    format!("operation {index} of the transaction was refused, and nothing was written");
                Err(failed(source).with_message(why))
            }
            Ok(Err(zk::CheckWriteError::RequestFailed { source })) => {
                let is_unknown = is_transient(&source);
                let error = failed(source);
                Err(if is_unknown { error.with_message(UNKNOWN) } else { error })
            }
            Err(_) => Err(error(ErrorKind::Timeout).with_message(UNKNOWN)),
        }
    }

    /// Returns the path of the leader's record.
    #[must_use]
    pub fn path(&self) -> &str {
        &self.path
    }
}
