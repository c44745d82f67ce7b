//! Sends the concurrent joins and removals of a session as one transaction.
//!
//! The records that one batch creates share a create revision, and so a fencing token, each in its own election.
//! [`RecordId`](crate::record::RecordId) tells them apart.
//!
//! The transaction is flat, and fails as a whole if one of its keys exists. Nested transactions would avoid that, but
//! older servers do not check their permissions.

use std::time::Duration;

use bytes::Bytes;
use election_core::backend::{BatchResponse, Batched, Batcher, ErrorExt};
use election_core::{ErrorKind, Operation, Result};
use etcd_client::{Txn, TxnOp, TxnOpResponse};

use crate::error;
use crate::record::Slot;
use crate::requests::{self, Created, Deleted, NewRecord};
use crate::servers::{Servers, Timeouts, header, malformed};

enum Write {
    Create { prefix: Vec<u8>, key: Vec<u8>, value: Bytes, lease: i64 },
    Delete { key: Vec<u8> },
}

/// The batch's revision, and the response to the last operation of one write.
type Outcome = (i64, TxnOpResponse);

/// The batches of one session.
#[derive(Default)]
pub(crate) struct Batches(Batcher<Write, Outcome>);

impl Batches {
    /// Like [`requests::create`], with one attempt.
    pub(crate) async fn create(
        &self,
        servers: &Servers,
        attempt: Duration,
        slot: Slot,
        record: NewRecord<'_>,
    ) -> Result<Created> {
        let NewRecord { prefix, key, value, lease } = record;
        let write = Write::Create { prefix: prefix.to_vec(), key: key.to_vec(), value: value.clone(), lease };
        let bytes = key.len() * 4 + value.len();
        match self.0.send(slot, bytes, write, |writes| send_all(servers, attempt, writes)).await {
            Batched::Alone(_in_flight) => requests::create(servers, Timeouts::once(attempt), record).await,
            Batched::Sent(outcome) => match outcome? {
                (revision, TxnOpResponse::Get(newest)) => record.created(revision, &newest, true),
                _ => Err(malformed(Operation::Campaign)),
            },
        }
    }

    /// Like [`requests::delete`], with one attempt.
    pub(crate) async fn delete(
        &self,
        servers: &Servers,
        attempt: Duration,
        slot: Slot,
        key: &[u8],
    ) -> Result<Deleted> {
        let write = Write::Delete { key: key.to_vec() };
        match self.0.send(slot, key.len(), write, |writes| send_all(servers, attempt, writes)).await {
            Batched::Alone(_in_flight) => {
                requests::delete(servers, Operation::Resign, Timeouts::once(attempt), key).await
            }
            Batched::Sent(outcome) => match outcome? {
                (_, TxnOpResponse::Delete(response)) => {
                    Ok(Deleted { existed: response.deleted() > 0, once: true })
                }
                _ => Err(malformed(Operation::Resign)),
            },
        }
    }
}

/// Sends a batch once. A second attempt could not tell whether the first has taken effect.
async fn send_all(
    servers: &Servers,
    attempt: Duration,
    writes: Vec<Write>,
) -> Result<BatchResponse<Outcome>> {
    const OPERATION: Operation = Operation::Campaign;
    let (mut absent, mut operations) = (Vec::new(), Vec::new());
    for write in writes {
        match write {
            Write::Create { prefix, key, value, lease } => {
                let (is_absent, create) =
                    NewRecord { prefix: &prefix, key: &key, value: &value, lease }.operations();
                absent.push(is_absent);
                operations.extend(create);
            }
            Write::Delete { key } => operations.push(TxnOp::delete(key, None)),
        }
    }
    let (txn, server) = (Txn::new().when(absent).and_then(operations), servers.preferred());
    let response = servers.call_at(server, OPERATION, attempt, |client| {
        let (mut kv, txn) = (client.kv_client(), txn.clone());
        async move { kv.txn(txn).await }
    });
    let checked =
        response.await.and_then(|it| servers.check_header(server, it.header(), OPERATION).map(|()| it));
    match checked {
        Ok(response) if response.succeeded() => {
            let revision = header(response.header(), OPERATION)?.revision();
            let responses =
                response.op_responses().into_iter().filter(|it| !matches!(it, TxnOpResponse::Put(_)));
            Ok(BatchResponse::Outcomes(responses.map(|response| Some((revision, response))).collect()))
        }
        Err(error) if matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::Timeout) => {
            servers.fail_over(server);
            Err(error)
        }
        // The error may concern only one write, so let each try again.
        Err(error) if error.kind() == ErrorKind::Unexpected => {
            Err(error::new(ErrorKind::Unavailable, OPERATION).with_message(error.reason()))
        }
        // As when the servers run with a lower `--max-txn-ops`.
        Err(error) if error.kind() == ErrorKind::InvalidConfig => Ok(BatchResponse::TooLarge),
        Ok(_) | Err(_) => Ok(BatchResponse::Refused),
    }
}
