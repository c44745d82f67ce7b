//! Fenced writes to ZooKeeper: transactions that succeed only while a leadership's record exists.

use std::fmt;
use std::sync::Arc;

use election_core::{Error, Kind, LeadershipHandle, Operation, Result};
use tokio::time::timeout;
use zookeeper_client as zk;

use crate::coordinator::{Shared, ZkCoordinator};
use crate::error::{BACKEND, ClientError, is_transient};
use crate::znode_name;

const UNKNOWN: &str = "no answer: the write may or may not have been committed";

/// Makes writes that ZooKeeper rejects once a leadership's record is gone.
///
/// The result of `check()` can be out of date by the time a write arrives. These writes are transactions that begin
/// with a check of the leader's record, so the servers reject them once it is gone, however late they arrive. Use
/// them for data in ZooKeeper itself.
///
/// ```no_run
/// # async fn demo(coordinator: &election_zk::ZkCoordinator, leadership: &election_core::Leadership) -> election_core::Result<()> {
/// let record = coordinator.fence(leadership).await?;
/// record.commit(|write| write.add_set_data("/app/cursor", b"42", None)).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct FencedRecord {
    shared: Arc<Shared>,
    leadership: LeadershipHandle,
    path: Arc<str>,
}

impl ZkCoordinator {
    /// Finds the record of a leadership that was won through this coordinator. This takes two round trips, or a few
    /// more while the queue changes.
    ///
    /// # Errors
    /// [`NotLeader`](Kind::NotLeader) if the leadership has ended; `Unavailable` or `Timeout` if no server answers.
    ///
    /// # Cancel safety
    /// Cancel safe.
    pub async fn fence(&self, leadership: &LeadershipHandle) -> Result<FencedRecord> {
        let shared = self.shared().clone();
        leadership.check().map_err(|loss| not_leader(leadership).with_source(loss))?;
        let session = shared.sessions.current(Operation::Fence).await?;
        let parent = shared.path(leadership.election());
        // Identify it by its token, not by its position: a lagging server may still list earlier leaders.
        let find = async {
            let children = match session.client.list_children(&parent).await {
                Err(zk::Error::NoNode) => return Ok(None),
                children => children?,
            };
            let id = leadership.candidate().id().as_str();
            // It is almost always the first.
            let names = znode_name::first(&children).into_iter().chain(children.iter().map(String::as_str));
            for name in names.filter(|name| znode_name::candidate_id(name) == id) {
                let path = format!("{parent}/{name}");
                let stat = session.client.check_stat(&path).await?;
                if stat.is_some_and(|stat| stat.czxid.unsigned_abs() == leadership.token().get()) {
                    return Ok(Some(path));
                }
            }
            Ok(None)
        };
        let found = timeout(shared.config.timeout, find).await;
        let found = found.map_err(|_| shared.unavailable(Operation::Fence))?;
        match found.map_err(|error| Error::from(ClientError(Operation::Fence, error)))? {
            Some(path) => Ok(FencedRecord { leadership: leadership.clone(), path: path.into(), shared }),
            None => Err(not_leader(leadership)),
        }
    }
}

impl FencedRecord {
    /// Atomically commits the operations that `add` adds, if the record still exists.
    ///
    /// # Errors
    /// [`NotLeader`](Kind::NotLeader) if the leadership has ended or its record is gone: nothing was written.
    /// [`Timeout`](Kind::Timeout) or [`Unavailable`](Kind::Unavailable): the outcome is unknown. Any other kind: an
    /// operation was rejected, and nothing was written.
    ///
    /// # Cancel safety
    /// If the future is dropped, the write may still be committed.
    pub async fn commit<F>(&self, add: F) -> Result<Vec<zk::MultiWriteResult>>
    where
        F: FnOnce(&mut zk::CheckWriter<'_>) -> Result<(), zk::Error>,
    {
        let failed = |error| {
            Error::from(ClientError(Operation::Fence, error)).with_election(self.leadership.election())
        };
        self.leadership.check().map_err(|loss| not_leader(&self.leadership).with_source(loss))?;
        let session = self.shared.sessions.current(Operation::Fence).await?;
        let mut writer = session.client.new_check_writer(&self.path, None).map_err(failed)?;
        add(&mut writer).map_err(failed)?;
        match timeout(self.shared.config.timeout, writer.commit()).await {
            Ok(Ok(results)) => Ok(results),
            Ok(Err(zk::CheckWriteError::CheckFailed { .. })) => Err(not_leader(&self.leadership)),
            Ok(Err(zk::CheckWriteError::OperationFailed { index, source })) => {
                let why = format!("operation {index} was refused, and nothing was written");
                Err(failed(source).with_message(why))
            }
            Ok(Err(zk::CheckWriteError::RequestFailed { source })) => {
                let is_unknown = is_transient(&source);
                let error = failed(source);
                Err(if is_unknown { error.with_message(UNKNOWN) } else { error })
            }
            Err(_) => Err(Error::new(Kind::Timeout, Operation::Fence)
                .with_backend(BACKEND)
                .with_election(self.leadership.election())
                .with_message(UNKNOWN)),
        }
    }

    /// The path of the record.
    #[must_use]
    pub fn path(&self) -> &str {
        &self.path
    }
}

fn not_leader(leadership: &LeadershipHandle) -> Error {
    Error::new(Kind::NotLeader, Operation::Fence).with_backend(BACKEND).with_election(leadership.election())
}

impl fmt::Debug for FencedRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FencedRecord").field("path", &self.path).finish_non_exhaustive()
    }
}
