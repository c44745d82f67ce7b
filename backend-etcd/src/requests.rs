//! The requests that we send to etcd. Each is written so that it is safe to retry.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use election_core::backend::Retry;
use election_core::{ErrorKind, Operation, Result};
use etcd_client::{
    Compare, CompareOp, GetOptions, GetResponse, KeyValue, LeaseGrantResponse, PutOptions, SortOrder,
    SortTarget, Txn, TxnOp, TxnOpResponse, TxnResponse,
};
use futures::future::join_all;

use crate::error;
use crate::record::{self, Record, Version};
use crate::servers::{Servers, Timeouts, header, malformed};

/// How many records one read fetches with their values: 32 values of the maximum size are 2 MiB.
pub(crate) const VALUES_PER_READ: i64 = 32;

/// The page size, in keys, of a read that spans elections. It covers 1,000 elections that each have a leader
/// and a waiting candidate.
pub(crate) const LARGE_PAGE: i64 = 2048;

/// After a page of fewer bytes, the next page has more keys.
const SMALL_PAGE_BYTES: usize = 256 * 1024;

/// The largest response that we accept; gRPC's default is 4 MiB. One renewal may rewrite 128 records of 64 KiB in one
/// revision, which a watch delivers in one response. This also fits the keys of 100,000 candidates.
pub(crate) const MAX_RESPONSE_BYTES: usize = 16 * 1024 * 1024;

/// The record directly ahead of a candidate's record in the queue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Predecessor {
    pub(crate) key: Vec<u8>,
    pub(crate) created: i64,
    /// Whether the predecessor is known to be the head of the queue, so that its deletion makes us the
    /// leader.
    pub(crate) first: bool,
}

/// The result of [`create`].
pub(crate) struct Created {
    pub(crate) created: i64,
    pub(crate) version: Version,
    /// The revision at which `view` was read.
    pub(crate) revision: i64,
    /// The predecessor, or `Some(None)` if there is none. `None` if the predecessor is unknown, either
    /// because an earlier attempt created the record and its response was lost, or because the preceding key
    /// is not a candidate key.
    pub(crate) view: Option<Option<Predecessor>>,
    /// The request was sent only once, so no duplicate is in flight.
    pub(crate) once: bool,
}

/// The result of [`delete`].
pub(crate) struct Deleted {
    /// The key existed.
    pub(crate) existed: bool,
    /// The request was sent only once, so no duplicate is in flight.
    pub(crate) once: bool,
}

/// A record to create, and the prefix of its election.
#[derive(Clone, Copy)]
pub(crate) struct NewRecord<'a> {
    pub(crate) prefix: &'a [u8],
    pub(crate) key: &'a [u8],
    pub(crate) value: &'a Bytes,
    pub(crate) lease: i64,
}

impl NewRecord<'_> {
    /// Returns the comparison that the record is absent, and the operations that create it and read its predecessor.
    ///
    /// The read follows the put, so the newest key is ours, and the second newest is the predecessor.
    pub(crate) fn operations(self) -> (Compare, [TxnOp; 2]) {
        let newest = GetOptions::new()
            .with_prefix()
            .with_sort(SortTarget::Create, SortOrder::Descend)
            .with_limit(2)
            .with_keys_only();
        let put = TxnOp::put(self.key, self.value.as_ref(), Some(PutOptions::new().with_lease(self.lease)));
        (
            Compare::create_revision(self.key, CompareOp::Equal, 0),
            [put, TxnOp::get(self.prefix, Some(newest))],
        )
    }

    /// Decodes the read of [`operations`](Self::operations), which were committed at `revision`.
    pub(crate) fn created(self, revision: i64, newest: &GetResponse, once: bool) -> Result<Created> {
        // `count` is the number of keys under the prefix, regardless of the limit. If it is 2, the only keys are
        // ours and the predecessor's, so the predecessor is the head of the queue.
        let first = newest.count() == 2;
        let view = match newest.kvs().get(1) {
            None => Some(None),
            // If the preceding key is not a candidate key, older candidates may still precede it. Return `None`,
            // so that the caller reads the queue.
            Some(kv) => record::candidate_id(self.prefix, kv.key()).is_some().then(|| Some(ahead(kv, first))),
        };
        let own = self.own(newest)?;
        let version = Version { lease: self.lease, modified: own.mod_revision() };
        Ok(Created { created: own.create_revision(), version, revision, view, once })
    }

    fn own(self, range: &GetResponse) -> Result<&KeyValue> {
        range.kvs().first().filter(|own| own.key() == self.key).ok_or_else(|| malformed(Operation::Campaign))
    }
}

/// Creates the record if it is absent and reads its predecessor, in one round trip.
pub(crate) async fn create(servers: &Servers, timeouts: Timeouts, record: NewRecord<'_>) -> Result<Created> {
    let (is_absent, create) = record.operations();
    // Not `keys_only`: from etcd 3.7 on, such a response omits the lease.
    let txn = Txn::new().when([is_absent]).and_then(create).or_else([TxnOp::get(record.key, None)]);
    let (response, once) = txn_counted(servers, Operation::Campaign, timeouts, txn).await?;
    let revision = header(response.header(), Operation::Campaign)?.revision();
    let range = ranges(&response).pop().ok_or_else(|| malformed(Operation::Campaign))?;
    if response.succeeded() {
        return record.created(revision, &range, once);
    }
    // An earlier attempt whose response was lost has created the record, perhaps on another lease.
    let own = record.own(&range)?;
    let version = Version { lease: own.lease(), modified: own.mod_revision() };
    Ok(Created { created: own.create_revision(), version, revision, view: None, once })
}

/// A record's position in the queue at one revision.
pub(crate) enum Position {
    /// Our record exists and is the oldest.
    First,
    Behind(Predecessor),
    /// Our record does not exist.
    Gone,
}

/// Reads whether a record exists and which record precedes it, at a single revision that is at least `not_before`.
pub(crate) async fn position(
    servers: &Servers,
    timeouts: Timeouts,
    prefix: &[u8],
    record: &Record,
    not_before: i64,
) -> Result<(i64, Position)> {
    let mut limit = 1;
    loop {
        let read = |serializable: bool| {
            let own = GetOptions::new().with_keys_only();
            let before = GetOptions::new()
                .with_prefix()
                .with_sort(SortTarget::Create, SortOrder::Descend)
                .with_max_create_revision(record.created - 1)
                .with_limit(limit)
                .with_keys_only();
            let [own, before] =
                [own, before].map(|get| if serializable { get.with_serializable() } else { get });
            let txn = Txn::new()
                .and_then([TxnOp::get(record.key.as_slice(), Some(own)), TxnOp::get(prefix, Some(before))]);
            self::txn(servers, Operation::Campaign, timeouts, txn)
        };
        let (revision, ranges) = at_least(not_before, timeouts, read).await?;
        let [own, before] = ranges.as_slice() else { return Err(malformed(Operation::Campaign)) };
        if !is_record(own.kvs().first(), record.created) {
            return Ok((revision, Position::Gone));
        }
        if let Some(kv) = candidates(prefix, before).next() {
            return Ok((revision, Position::Behind(ahead(kv, false))));
        }
        if !before.more() {
            return Ok((revision, Position::First));
        }
        limit *= LIMIT_GROWTH;
    }
}

/// If a read returns no candidate key, it is repeated with its key limit multiplied by this factor.
const LIMIT_GROWTH: i64 = 64;

/// Keeps the candidate keys, and logs the others.
fn candidates<'a>(prefix: &'a [u8], keys: &'a GetResponse) -> impl Iterator<Item = &'a KeyValue> + 'a {
    keys.kvs().iter().filter(move |kv| is_candidate(prefix, kv))
}

/// Returns whether a key is a candidate key, and logs a warning if it is not.
pub(crate) fn is_candidate(prefix: &[u8], kv: &KeyValue) -> bool {
    let is_candidate = record::candidate_id(prefix, kv.key()).is_some();
    if !is_candidate {
        record::warn_foreign_key(prefix, kv.key());
    }
    is_candidate
}

/// Reads the leader's record. Also returns the revision of the read.
pub(crate) async fn first(
    servers: &Servers,
    timeouts: Timeouts,
    prefix: &[u8],
) -> Result<(i64, Option<KeyValue>)> {
    let mut limit = 1;
    loop {
        let first = GetOptions::new()
            .with_prefix()
            .with_sort(SortTarget::Create, SortOrder::Ascend)
            .with_limit(limit);
        // When reading more than one key, omit the values, which together could exceed the response size
        // limit.
        let options = if limit == 1 { first } else { first.with_keys_only() };
        let response = get(servers, Operation::Observe, timeouts, prefix, options).await?;
        let revision = header(response.header(), Operation::Observe)?.revision();
        match candidates(prefix, &response).next() {
            Some(kv) if limit == 1 => return Ok((revision, Some(kv.clone()))),
            Some(kv) => {
                let response =
                    get(servers, Operation::Observe, timeouts, kv.key(), GetOptions::new()).await?;
                if is_record(response.kvs().first(), kv.create_revision()) {
                    let revision = header(response.header(), Operation::Observe)?.revision();
                    return Ok((revision, response.kvs().first().cloned()));
                }
            }
            None if !response.more() => return Ok((revision, None)),
            None => limit *= LIMIT_GROWTH,
        }
    }
}

/// Reads all candidates with their values, in queue order, at one revision.
pub(crate) async fn list(
    servers: &Servers,
    timeouts: Timeouts,
    prefix: &[u8],
) -> Result<(i64, Vec<KeyValue>)> {
    let keep = |listed: &mut Vec<_>, kv| listed.extend(is_candidate(prefix, &kv).then_some(kv));
    let (revision, mut listed) =
        scan(servers, timeouts, vec![with_prefix(prefix)], GetOptions::new(), VALUES_PER_READ, keep).await?;
    listed.sort_by_key(KeyValue::create_revision);
    Ok((revision, listed))
}

/// Reads the key or range of each item, at revision `not_before` or later, in as few transactions as possible. Leaves out
/// the items of a transaction that etcd refuses, as it does if one of them is forbidden.
pub(crate) async fn get_each<'a, T>(
    servers: &Servers,
    timeouts: Timeouts,
    items: &'a [T],
    key: impl Fn(&T) -> Vec<u8>,
    options: GetOptions,
    not_before: i64,
) -> Result<Vec<(&'a T, GetResponse)>> {
    let mut reads = Vec::new();
    let mut rest = items;
    while !rest.is_empty() {
        let (chunk, later) = rest.split_at(servers.batch.load(Relaxed).min(rest.len()));
        let gets: Vec<_> = chunk.iter().map(|item| TxnOp::get(key(item), Some(options.clone()))).collect();
        let read = txn(servers, Operation::Observe, timeouts, Txn::new().and_then(gets));
        let response = servers.limited_read(timeouts, read).await;
        // As when the servers run with a lower `--max-txn-ops`.
        if chunk.len() > 1
            && response.as_ref().is_err_and(|error| {
                error.kind() == ErrorKind::InvalidConfig && error::is_request_error(error)
            })
        {
            servers.batch.fetch_min(chunk.len() / 2, Relaxed);
            continue;
        }
        rest = later;
        let response = match response {
            Err(error) if error::is_request_error(&error) => continue,
            response => response?,
        };
        if header(response.header(), Operation::Observe)?.revision() < not_before {
            return Err(stale(Operation::Observe));
        }
        reads.extend(chunk.iter().zip(ranges(&response)));
    }
    Ok(reads)
}

/// Returns the range of all keys that start with `prefix`. The prefix must not be empty.
pub(crate) fn with_prefix(prefix: &[u8]) -> Range<Vec<u8>> {
    let mut end = prefix.to_vec();
    if let Some(last) = end.last_mut() {
        // This cannot overflow: the prefix is UTF-8, which never contains the byte 0xff.
        *last += 1;
    }
    prefix.to_vec()..end
}

/// Folds all keys in `ranges` at one revision into a `T`, and returns that revision too. The first page has at most
/// `limit` keys, and pages grow while they are small. Starts again if etcd compacts the revision between two pages.
pub(crate) async fn scan<T: Default>(
    servers: &Servers,
    timeouts: Timeouts,
    ranges: Vec<Range<Vec<u8>>>,
    options: GetOptions,
    limit: i64,
    visit: impl Fn(&mut T, KeyValue),
) -> Result<(i64, T)> {
    let attempt = || scan_once(servers, timeouts, ranges.clone(), &options, limit, &visit);
    Retry::within(timeouts.total).retry_if(error::is_compacted).run(attempt).await
}

async fn scan_once<T: Default>(
    servers: &Servers,
    timeouts: Timeouts,
    mut ranges: Vec<Range<Vec<u8>>>,
    options: &GetOptions,
    mut limit: i64,
    visit: &impl Fn(&mut T, KeyValue),
) -> Result<(i64, T)> {
    let mut found = T::default();
    let mut revision = 0;
    while let Some(range) = ranges.last_mut() {
        // Page in key order. For any other order the server would scan the whole range for each page.
        let options = options.clone().with_range(range.end.clone()).with_revision(revision).with_limit(limit);
        let mut page = match get(servers, Operation::Observe, timeouts, &range.start, options).await {
            // Other clients may write values larger than a megabyte, so retry with smaller pages.
            Err(error) if limit > 1 && error::is_response_too_large(&error) => {
                limit = if limit > VALUES_PER_READ { VALUES_PER_READ } else { 1 };
                continue;
            }
            page => page?,
        };
        if revision == 0 {
            revision = header(page.header(), Operation::Observe)?.revision();
        }
        match page.kvs().last() {
            Some(last) if page.more() => range.start = [last.key(), &[0]].concat(),
            _ => drop(ranges.pop()),
        }
        if page.kvs().iter().map(|kv| kv.key().len() + kv.value().len()).sum::<usize>() < SMALL_PAGE_BYTES {
            limit = (limit * 8).min(LARGE_PAGE);
        }
        page.take_kvs().into_iter().for_each(|kv| visit(&mut found, kv));
    }
    Ok((revision, found))
}

/// Changes the value of a record and keeps its lease.
///
/// The transaction compares the mod revision, so a request that arrives after a later change, or after the record's
/// deletion, writes nothing.
pub(crate) async fn set_value(
    servers: &Servers,
    timeouts: Timeouts,
    record: &Record,
    value: &[u8],
) -> Result<()> {
    let key = record.key.as_slice();
    loop {
        let change = Txn::new()
            .when([Compare::mod_revision(key, CompareOp::Equal, record.version().modified)])
            .and_then([TxnOp::put(key, value, Some(PutOptions::new().with_ignore_lease()))])
            .or_else([TxnOp::get(key, None)]);
        let response = txn(servers, Operation::SetValue, timeouts, change).await?;
        if response.succeeded() {
            record.set_modified(header(response.header(), Operation::SetValue)?.revision());
            return Ok(());
        }
        let ranges = ranges(&response);
        let found = ranges.first().ok_or_else(|| malformed(Operation::SetValue))?.kvs().first();
        let Some(found) = found.filter(|found| is_record(Some(found), record.created)) else {
            record.mark_gone();
            return Err(error::new(ErrorKind::NotLeader, Operation::SetValue));
        };
        // The mod revision changed, either because a renewal rewrote the record or because an earlier attempt
        // was applied and its response was lost.
        record.set_modified(found.mod_revision());
        if found.value() == value {
            return Ok(());
        }
    }
}

/// Checks for each record, given as a key and a create revision, whether it still exists. All records are
/// read at a single revision that is at least `not_before`.
///
/// Unlike [`position`], it costs the server one lookup per key regardless of the queue's length.
pub(crate) async fn exist(
    servers: &Servers,
    timeouts: Timeouts,
    keys: &[(&[u8], i64)],
    not_before: i64,
) -> Result<(i64, Vec<bool>)> {
    let read = |serializable: bool| {
        let options = GetOptions::new().with_keys_only();
        let options = if serializable { options.with_serializable() } else { options };
        let gets: Vec<_> = keys.iter().map(|(key, _)| TxnOp::get(*key, Some(options.clone()))).collect();
        self::txn(servers, Operation::Campaign, timeouts, Txn::new().and_then(gets))
    };
    let (revision, ranges) = at_least(not_before, timeouts, read).await?;
    if ranges.len() != keys.len() {
        return Err(malformed(Operation::Campaign));
    }
    let found = ranges.iter().zip(keys).map(|(range, (_, created))| is_record(range.kvs().first(), *created));
    Ok((revision, found.collect()))
}

/// Reads at revision `not_before` or later. Tries a serializable read first, which needs no quorum, and falls
/// back to a linearizable read if the member lags. Returns the revision and the ranges.
///
/// A result that is not the latest state is good enough. If the record ahead of ours in the queue is gone at
/// the revision that was read, it never precedes ours again, because a recreated key has a higher create
/// revision. The revision is checked even for a linearizable read, which can be stale after a server pause
/// (etcd #20418).
async fn at_least<F: Future<Output = Result<TxnResponse>>>(
    not_before: i64,
    timeouts: Timeouts,
    read: impl Fn(bool) -> F,
) -> Result<(i64, Vec<GetResponse>)> {
    let if_recent = |response: TxnResponse| {
        let revision = response.header()?.revision();
        (revision >= not_before).then(|| (revision, ranges(&response)))
    };
    if let Some(local) = if_recent(read(true).await?) {
        return Ok(local);
    }
    let mut retry = Retry::within(timeouts.total);
    loop {
        if let Some(recent) = if_recent(read(false).await?) {
            return Ok(recent);
        }
        retry.after(stale(Operation::Campaign)).await?;
    }
}

/// Deletes a record by its key.
///
/// No token comparison is needed, because a key is never reused for a later candidacy while this request can
/// be in flight (see [`Key`](crate::session::Key)). A transaction that compared the token would cost twice as
/// much: for each transaction, etcd 3.4 copies its buffer of the last 100 ms of writes.
pub(crate) async fn delete(
    servers: &Servers,
    operation: Operation,
    timeouts: Timeouts,
    key: &[u8],
) -> Result<Deleted> {
    let (response, once) = servers
        .call_counted(operation, timeouts, |client| {
            let mut kv = client.kv_client();
            let key = key.to_vec();
            async move { kv.delete(key, None).await }
        })
        .await?;
    Ok(Deleted { existed: response.deleted() > 0, once })
}

pub(crate) async fn grant(
    servers: &Servers,
    operation: Operation,
    timeouts: Timeouts,
    ttl: i64,
) -> Result<LeaseGrantResponse> {
    servers
        .call(operation, timeouts, |client| {
            let mut lease = client.lease_client();
            // Choose a random lease id. A stored session handle names the session by its cluster id and lease
            // ids, and must never match another session. Ids chosen by etcd could collide: they count up from
            // the server's start time, so two clusters can grant the same id, and clusters with default
            // settings also share a cluster id.
            let id = (election_core::backend::random() >> 2 | 1 << 62).cast_signed();
            async move { lease.grant(ttl, Some(etcd_client::LeaseGrantOptions::new().with_id(id))).await }
        })
        .await
}

/// Revokes leases. If that fails, they expire with their TTL.
pub(crate) async fn revoke_all(servers: Arc<Servers>, timeouts: Timeouts, leases: Vec<i64>) -> Result<()> {
    let revoked = join_all(leases.into_iter().map(|lease| revoke(&servers, timeouts, lease))).await;
    let outcome = revoked.into_iter().collect();
    if let Err(error) = &outcome {
        tracing::debug!(%error, "cannot revoke a lease: it will expire with its TTL");
    }
    outcome
}

/// Revokes a lease, which deletes its keys. Succeeds if the lease does not exist.
async fn revoke(servers: &Servers, timeouts: Timeouts, id: i64) -> Result<()> {
    let response = servers
        .call(Operation::Close, timeouts, |client| {
            let mut lease = client.lease_client();
            async move { lease.revoke(id).await }
        })
        .await;
    match response {
        Err(error) if error.kind() == ErrorKind::SessionLost => Ok(()),
        response => response.map(drop),
    }
}

pub(crate) async fn get(
    servers: &Servers,
    operation: Operation,
    timeouts: Timeouts,
    key: &[u8],
    options: GetOptions,
) -> Result<GetResponse> {
    servers
        .call(operation, timeouts, |client| {
            let mut kv = client.kv_client();
            let options = options.clone();
            async move { kv.get(key, Some(options)).await }
        })
        .await
}

pub(crate) async fn txn(
    servers: &Servers,
    operation: Operation,
    timeouts: Timeouts,
    txn: Txn,
) -> Result<TxnResponse> {
    Ok(txn_counted(servers, operation, timeouts, txn).await?.0)
}

/// Sends a transaction like [`txn`], and also returns whether it was sent only once: see
/// [`Servers::call_counted`].
pub(crate) async fn txn_counted(
    servers: &Servers,
    operation: Operation,
    timeouts: Timeouts,
    txn: Txn,
) -> Result<(TxnResponse, bool)> {
    servers
        .call_counted(operation, timeouts, |client| {
            let mut kv = client.kv_client().max_decoding_message_size(MAX_RESPONSE_BYTES);
            let txn = txn.clone();
            async move { kv.txn(txn).await }
        })
        .await
}

/// Returns the responses to a transaction's range reads, in order.
pub(crate) fn ranges(response: &TxnResponse) -> Vec<GetResponse> {
    let range = |response| match response {
        TxnOpResponse::Get(range) => Some(range),
        TxnOpResponse::Put(_) | TxnOpResponse::Delete(_) | TxnOpResponse::Txn(_) => None,
    };
    response.op_responses().into_iter().filter_map(range).collect()
}

pub(crate) fn stale(operation: Operation) -> election_core::Error {
    error::new(ErrorKind::Unavailable, operation).with_message(
        "etcd returned an older revision than this client has already seen: the cluster may have been restored from a backup",
    )
}

pub(crate) fn is_record(kv: Option<&KeyValue>, created: i64) -> bool {
    kv.is_some_and(|kv| kv.create_revision() == created)
}

fn ahead(kv: &KeyValue, first: bool) -> Predecessor {
    Predecessor { key: kv.key().to_vec(), created: kv.create_revision(), first }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::sync::Once;

    use testkit::etcd::{Etcd, EtcdOptions};

    use tokio::runtime::Handle;
    use tokio::task::block_in_place;

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_scan_starts_again_after_a_compaction_between_two_pages() -> anyhow::Result<()> {
        let etcd = Etcd::start(EtcdOptions::new().fast()).await?;
        let admin = etcd.admin().await?;
        admin.put("/a", b"").await?;
        admin.put("/b", b"").await?;
        let compact = async || {
            admin.put("/c", b"").await?;
            admin.compact().await
        };
        let once = Once::new();
        let visit = |keys: &mut Vec<String>, kv: KeyValue| {
            keys.push(kv.key_str().unwrap().into());
            once.call_once(|| _ = block_in_place(|| Handle::current().block_on(compact())).unwrap());
        };
        let servers = Servers::new(&format!("etcd://{}", etcd.authority()).parse()?).await?;
        let timeouts = Timeouts::within(std::time::Duration::from_secs(60));
        let (_, keys) =
            scan(&servers, timeouts, vec![with_prefix(b"/")], GetOptions::new(), 1, visit).await?;
        assert_eq!(keys, ["/a", "/b", "/c"]);
        Ok(())
    }
}
