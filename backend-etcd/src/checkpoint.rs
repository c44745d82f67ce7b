//! An election's checkpoint: the key `<root>/.checkpoints/<election>`, which has no lease.
//!
//! The key's value is the line `token=<token>,sequence=<number of the save>`, followed by the saved bytes. A
//! later version of the library may append fields to that line. An incompatible format begins with `format=<number>,`.
//!
//! A save is one transaction with two comparisons:
//! - The create revision of the leader's record. The next leader is elected only after that record is
//!   deleted, so no save of this leadership takes effect after the next leader has loaded the checkpoint (C2
//!   in `docs/safety.md`).
//! - The mod revision of the checkpoint. Every save changes it, so a delayed save cannot overwrite a later
//!   save (C3).

use std::collections::HashMap;
use std::sync::atomic::{AtomicI64, Ordering::SeqCst};

use bytes::Bytes;
use election_core::backend::{ErrorExt, unknown_format};
use election_core::{Checkpoint, ElectionName, Error, ErrorKind, FencingToken, Operation, Result};
use etcd_client::{Compare, CompareOp, GetOptions, KeyValue, Txn, TxnOp};

use crate::record::{self, Record};
use crate::servers::{header, malformed};
use crate::shared::Etcd;
use crate::{error, requests};

const OPERATION: Operation = Operation::Checkpoint;

/// Returns the key of an election's checkpoint. For an empty name, returns the prefix of all checkpoints.
fn key(etcd: &Etcd, election: &str) -> String {
    record::below(&etcd.config.root, format_args!(".checkpoints/{election}"))
}

fn encode(token: FencingToken, sequence: u64, value: &[u8]) -> Vec<u8> {
    [format!("token={},sequence={sequence}\n", token.get()).as_bytes(), value].concat()
}

fn decode(stored: &[u8]) -> Option<Checkpoint> {
    let (line, rest) = stored.split_at(stored.iter().position(|byte| *byte == b'\n')?);
    let (token, _) = std::str::from_utf8(line).ok()?.strip_prefix("token=")?.split_once(',')?;
    Some(Checkpoint::new(Bytes::copy_from_slice(&rest[1..]), FencingToken::new(token.parse().ok()?)))
}

fn unreadable(key: &str, stored: &[u8]) -> Error {
    let text = String::from_utf8_lossy(stored);
    if let Some((format, _)) = text.strip_prefix("format=").and_then(|rest| rest.split_once(',')) {
        return unknown_format(&format!("the checkpoint {key}"), format);
    }
    error::new(ErrorKind::Unexpected, OPERATION).with_message(format!(
        "the checkpoint {key} does not begin with the line `token=N,sequence=N`, so another program must have written it: \
         restore its value, or delete it with `etcdctl del {key}`"
    )).into_final()
}

/// Reads a checkpoint and its mod revision, at revision `not_before` or later. The revision is checked because even a
/// linearizable read can be stale after a server pause (etcd #20418).
pub(crate) async fn read(etcd: &Etcd, election: &ElectionName, not_before: i64) -> Result<(Checkpoint, i64)> {
    let key = key(etcd, election.as_str());
    let read = requests::get(&etcd.servers, OPERATION, etcd.timeouts(), key.as_bytes(), GetOptions::new());
    let response = read.await.map_err(error::advise_grant("readwrite", &key))?;
    if header(response.header(), OPERATION)?.revision() < not_before {
        return Err(requests::stale(OPERATION));
    }
    let Some(kv) = response.kvs().first() else { return Ok((Checkpoint::default(), 0)) };
    Ok((decode(kv.value()).ok_or_else(|| unreadable(&key, kv.value()))?, kv.mod_revision()))
}

/// Like [`read`], for many elections. Leaves out the checkpoints that cannot be read.
pub(crate) async fn read_many(
    etcd: &Etcd,
    elections: &[ElectionName],
    not_before: i64,
) -> Result<HashMap<ElectionName, Checkpoint>> {
    let key = |election: &ElectionName| key(etcd, election.as_str()).into_bytes();
    let reads =
        requests::get_each(&etcd.servers, etcd.timeouts(), elections, key, GetOptions::new(), not_before);
    let checkpoints = reads.await?.into_iter().filter_map(|(election, read)| {
        let checkpoint = read.kvs().first().map_or(Some(Checkpoint::default()), |kv| decode(kv.value()))?;
        Some((election.clone(), checkpoint))
    });
    Ok(checkpoints.collect())
}

/// Returns the names of the elections that have a checkpoint.
pub(crate) async fn names(etcd: &Etcd) -> Result<Vec<ElectionName>> {
    let prefix = key(etcd, "");
    let options = GetOptions::new().with_keys_only();
    let name = |kv: &KeyValue| ElectionName::new(kv.key_str().ok()?.strip_prefix(&prefix)?).ok();
    let keep = |names: &mut Vec<_>, kv| names.extend(name(&kv));
    let ranges = vec![requests::with_prefix(prefix.as_bytes())];
    let scan = requests::scan(&etcd.servers, etcd.timeouts(), ranges, options, requests::LARGE_PAGE, keep);
    let (_, names) = scan.await.map_err(error::advise_grant("read", &prefix))?;
    Ok(names)
}

/// Deletes the checkpoint of an election that has no candidates. Returns `false` if the election has
/// candidates.
pub(crate) async fn remove(etcd: &Etcd, election: &ElectionName) -> Result<bool> {
    let prefix = record::prefix(&etcd.config.root, election);
    // Read the queue first, because a transaction's comparison cannot tell candidates from other keys under
    // the prefix.
    let (revision, None) = requests::first(&etcd.servers, etcd.timeouts(), &prefix).await? else {
        return Ok(false);
    };
    let key = key(etcd, election.as_str());
    let none_joined = Compare::create_revision(prefix, CompareOp::Less, revision + 1).with_prefix();
    let none_saved = Compare::mod_revision(key.as_str(), CompareOp::Less, revision + 1);
    let txn = Txn::new().when([none_joined, none_saved]).and_then([TxnOp::delete(key.as_str(), None)]);
    let response = requests::txn(&etcd.servers, OPERATION, etcd.timeouts(), txn).await;
    Ok(response.map_err(error::advise_grant("readwrite", &key))?.succeeded())
}

/// The etcd revisions that a candidate remembers in order to load and save the checkpoint.
#[derive(Default)]
pub(crate) struct CheckpointAccess {
    /// The newest revision at which the candidate has seen the queue. Once the candidate leads, all saves of
    /// earlier leaders precede this revision.
    seen: AtomicI64,
    /// The checkpoint's mod revision in the last response. It is 0 before the first response, and if there is
    /// no checkpoint.
    modified: AtomicI64,
}

impl CheckpointAccess {
    pub(crate) fn saw_queue_at(&self, revision: i64) {
        self.seen.fetch_max(revision, SeqCst);
    }

    pub(crate) async fn load(&self, etcd: &Etcd, election: &ElectionName) -> Result<Checkpoint> {
        let not_before = self.seen.load(SeqCst).max(self.modified.load(SeqCst));
        let (checkpoint, modified) = read(etcd, election, not_before).await?;
        self.modified.store(modified, SeqCst);
        Ok(checkpoint)
    }

    pub(crate) async fn save(&self, etcd: &Etcd, record: &Record, sequence: u64, value: &[u8]) -> Result<()> {
        let key = key(etcd, record.election.as_str());
        let stored = encode(record.token(), sequence, value);
        loop {
            let txn = save_request(record, &key, self.modified.load(SeqCst), &stored);
            let response = requests::txn_counted(&etcd.servers, OPERATION, etcd.timeouts(), txn).await;
            let (response, once) = response.map_err(error::advise_grant("readwrite", &key))?;
            if response.succeeded() {
                self.modified.store(header(response.header(), OPERATION)?.revision(), SeqCst);
                return Ok(());
            }
            let ranges = requests::ranges(&response);
            let [own, found] = ranges.as_slice() else { return Err(malformed(OPERATION)) };
            let found = found.kvs().first();
            self.modified.store(found.map_or(0, KeyValue::mod_revision), SeqCst);
            // The checkpoint already has this value: an earlier attempt was applied, and its response was
            // lost.
            if found.is_some_and(|found| found.value() == stored) {
                return Ok(());
            }
            if !requests::is_record(own.kvs().first(), record.created) {
                record.mark_gone();
                return Err(if once {
                    error::new(ErrorKind::NotLeader, OPERATION)
                } else {
                    error::new(ErrorKind::Timeout, OPERATION).with_message(
                        "the checkpoint may or may not have been saved: one attempt got no response, and the leadership has since ended",
                    )
                });
            }
        }
    }
}

/// Builds a transaction that writes the checkpoint if the record exists and the checkpoint has the mod
/// revision `modified`. Otherwise the transaction reads both keys.
fn save_request(record: &Record, key: &str, modified: i64, stored: &[u8]) -> Txn {
    let leads = Compare::create_revision(record.key.as_slice(), CompareOp::Equal, record.created);
    let unchanged = Compare::mod_revision(key, CompareOp::Equal, modified);
    let own = TxnOp::get(record.key.as_slice(), Some(GetOptions::new().with_keys_only()));
    Txn::new()
        .when([leads, unchanged])
        .and_then([TxnOp::put(key, stored, None)])
        .or_else([own, TxnOp::get(key, None)])
}

#[cfg(all(test, target_os = "linux"))]
mod tests;
