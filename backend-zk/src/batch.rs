//! Sends the concurrent joins and removals of a session as one transaction.
//!
//! The records that one batch creates share a zxid, and so a fencing token, each in its own election.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use election_core::backend::{BatchResponse, Batched, Batcher};
use election_core::{Operation, Result};
use zookeeper_client as zk;

use crate::error::ClientError;
use crate::session::Session;

#[derive(Clone)]
pub(crate) enum Write {
    /// Creates a record whose path is `prefix` and a sequence number.
    ///
    /// A write transaction cannot contain reads. So this also writes empty data to the election's znode, only to get
    /// that znode's stat in the response.
    Create { prefix: Arc<str>, value: Bytes },
    /// Deletes a record. No version check is needed: the path has 122 random bits and a sequence number, so it never
    /// names another record.
    Delete { path: Arc<str> },
}

enum Outcome {
    /// The results of the write's operations.
    Applied(Vec<zk::MultiWriteResult>),
    /// The batch had no effect because znodes of elections were missing, which now exist.
    Again,
}

/// The batches of one session.
pub(crate) struct Batches(Batcher<Write, Outcome>);

impl Default for Batches {
    /// The client leaves Nagle's algorithm on, so a request already waits for the previous one to be acknowledged. On a slow
    /// link, the batcher's own wait would add to that.
    fn default() -> Self {
        Self(Batcher::without_waiting())
    }
}

impl Write {
    /// Makes one attempt at this write. The request is in the client's queue before this future can be dropped, or is
    /// never sent.
    ///
    /// `was_lost` keeps a record out of batches once one of them got no response. A server with a low `jute.maxbuffer`
    /// drops the connection at every large batch.
    pub(crate) async fn send(
        self,
        session: &Session,
        was_lost: &AtomicBool,
    ) -> Result<Vec<zk::MultiWriteResult>, zk::Error> {
        let bytes = match &self {
            Self::Create { prefix, value } => prefix.len() * 2 + value.len(),
            Self::Delete { path } => path.len(),
        };
        let _in_flight = loop {
            if was_lost.load(Ordering::Relaxed) {
                break None;
            }
            match session
                .batches
                .0
                .send(self.election(), bytes, self.clone(), |all| send_all(session, all))
                .await
            {
                Batched::Alone(in_flight) => break Some(in_flight),
                Batched::Sent(Ok(Outcome::Applied(results))) => return Ok(results),
                Batched::Sent(Ok(Outcome::Again)) => {}
                Batched::Sent(Err(_)) => {
                    was_lost.store(true, Ordering::Relaxed);
                    return Err(zk::Error::ConnectionLoss);
                }
            }
        };
        match &self {
            Self::Create { .. } => Ok(transaction(session, std::slice::from_ref(&self))?.commit().await?),
            Self::Delete { path } => session.client.delete(path, None).await.map(|()| Vec::new()),
        }
    }

    /// Returns the path of the election's znode.
    fn election(&self) -> &str {
        let (Self::Create { prefix: path, .. } | Self::Delete { path }) = self;
        path.rsplit_once('/').unwrap_or_default().0
    }

    fn is_create(&self) -> bool {
        matches!(self, Self::Create { .. })
    }
}

fn transaction<'a>(session: &'a Session, writes: &[Write]) -> Result<zk::MultiWriter<'a>, zk::Error> {
    let mode = zk::CreateMode::EphemeralSequential.with_acls(session.acls());
    let mut transaction = session.client.new_multi_writer();
    for write in writes {
        match write {
            Write::Create { prefix, value } => {
                transaction.add_create(prefix, value, &mode)?;
                transaction.add_set_data(write.election(), b"", None)?;
            }
            Write::Delete { path } => transaction.add_delete(path, None)?,
        }
    }
    Ok(transaction)
}

/// Sends a batch. It must not await anything before that, because a write whose caller has given up in the meantime would
/// then be sent after the search for its record.
async fn send_all(session: &Session, writes: Vec<Write>) -> Result<BatchResponse<Outcome>> {
    let Ok(mut transaction) = transaction(session, &writes) else { return Ok(BatchResponse::Refused) };
    match transaction.commit().await {
        Ok(results) => {
            let mut results = results.into_iter();
            let own = |write: &Write| results.by_ref().take(if write.is_create() { 2 } else { 1 }).collect();
            Ok(BatchResponse::Outcomes(writes.iter().map(own).map(Outcome::Applied).map(Some).collect()))
        }
        Err(zk::MultiWriteError::OperationFailed { source, .. }) => {
            Ok(if source == zk::Error::NoNode && create_elections(session, &writes).await == Ok(true) {
                BatchResponse::Outcomes(writes.iter().map(|_| Some(Outcome::Again)).collect())
            } else {
                BatchResponse::Refused
            })
        }
        Err(zk::MultiWriteError::RequestFailed { source }) => {
            Err(ClientError(Operation::Campaign, source).into())
        }
    }
}

/// Creates the znodes of the elections that `writes` join, and returns whether any was missing.
async fn create_elections(session: &Session, writes: &[Write]) -> Result<bool, zk::Error> {
    let elections = || writes.iter().filter(|write| write.is_create()).map(Write::election);
    let mut reader = session.client.new_multi_reader();
    elections().try_for_each(|election| reader.add_get_data(election))?;
    let mut creator = session.client.new_multi_writer();
    for (election, read) in elections().zip(reader.commit().await?) {
        if matches!(read, zk::MultiReadResult::Error { err: zk::Error::NoNode }) {
            creator.add_create(election, b"", &zk::CreateMode::Persistent.with_acls(session.acls()))?;
        }
    }
    Ok(!creator.commit().await?.is_empty())
}
