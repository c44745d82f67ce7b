//! Lists queues and the leaders of all elections, and watches an election's queue for changes.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use election_core::backend::ListedQueue;
use election_core::{CandidateStatus, ElectionName, FencingToken, Leader, Loss, Operation, Result};
use etcd_client::{GetOptions, KeyValue};
use tokio::sync::{Notify, mpsc};

use crate::mailbox::MailboxName;
use crate::observe::leader;
use crate::shared::Etcd;
use crate::watch::{Change, KeyRange, Put, WatchEvent, WatchSpec};
use crate::{error, record, requests};

/// Lists a queue at a revision that is at least `not_before`.
pub(crate) async fn queue(
    etcd: &Etcd,
    election: &ElectionName,
    not_before: i64,
) -> Result<Vec<CandidateStatus>> {
    let prefix = record::prefix(&etcd.config.root, election);
    let timeouts = etcd.timeouts();
    let listed = requests::list(&etcd.servers, timeouts, &prefix);
    let (revision, listed) = etcd.servers.limited_read(timeouts, listed).await?;
    if revision < not_before {
        return Err(requests::stale(Operation::Observe));
    }
    Ok(statuses(&prefix, &listed))
}

/// Like [`queue`], for many elections. Leaves out the long queues, and those that etcd refuses.
pub(crate) async fn queues(
    etcd: &Etcd,
    elections: &[ElectionName],
    not_before: i64,
) -> Result<HashMap<ElectionName, ListedQueue>> {
    let prefix = |election: &ElectionName| record::prefix(&etcd.config.root, election);
    let options = GetOptions::new().with_prefix().with_limit(requests::VALUES_PER_READ);
    let reads =
        requests::get_each(&etcd.servers, etcd.timeouts(), elections, prefix, options, not_before).await?;
    let mut queues = HashMap::new();
    for (election, mut read) in reads.into_iter().filter(|(_, read)| !read.more()) {
        let (prefix, mut records) = (prefix(election), read.take_kvs());
        records.retain(|kv| requests::is_candidate(&prefix, kv));
        records.sort_by_key(KeyValue::create_revision);
        queues.insert(
            election.clone(),
            ListedQueue { candidates: statuses(&prefix, &records), leader_session: None },
        );
    }
    Ok(queues)
}

/// Converts the records of a queue, which must be in order.
fn statuses(prefix: &[u8], records: &[KeyValue]) -> Vec<CandidateStatus> {
    let status = |(index, kv): (usize, &KeyValue)| {
        let Leader { id, value, token, .. } =
            leader(prefix, kv.key(), kv.create_revision(), Bytes::copy_from_slice(kv.value()));
        let status = CandidateStatus::new(id, value, (index == 0).then_some(token));
        match MailboxName::from_fields(record::fields(prefix, kv.key())) {
            Some((mailbox, attributes)) => {
                status.with_key(mailbox.candidacy(kv.create_revision()), attributes)
            }
            None => status,
        }
    };
    records.iter().enumerate().map(status).collect()
}

/// Reads the leaders of the elections whose names begin with `prefix`, at one revision that is at least `not_before`.
pub(crate) async fn leaders(
    etcd: &Etcd,
    prefix: &str,
    not_before: i64,
) -> Result<BTreeMap<ElectionName, Leader>> {
    let root = &etcd.config.root;
    let range = record::below(root, prefix);
    let key = |name| record::below(root, name).into_bytes();
    // Skip keys that begin with a dot. Checkpoints, mailboxes and the library's hidden elections use such
    // keys, and the name of a user's election never begins with a dot.
    let ranges = match prefix.chars().next() {
        Some('.') => return Ok(BTreeMap::new()),
        Some(_) => vec![requests::with_prefix(range.as_bytes())],
        None => vec![key('-')..key('.'), key('0')..key('{')],
    };
    let all = record::below(root, "");
    let candidate = |kv: &KeyValue| {
        let (name, _) = kv.key_str().ok()?.strip_prefix(&all)?.split_once('/')?;
        let election = ElectionName::new(name).ok().filter(|_| name.starts_with(prefix))?;
        let id = record::candidate_id(&record::prefix(root, &election), kv.key())?;
        let token = FencingToken::new(kv.create_revision().unsigned_abs());
        Some((election, Leader::new(id, Bytes::copy_from_slice(kv.value()), token)))
    };
    let keep_oldest = |leaders: &mut BTreeMap<ElectionName, Leader>, kv| {
        if let Some((election, candidate)) = candidate(&kv)
            && leaders.get(&election).is_none_or(|oldest| candidate.token < oldest.token)
        {
            leaders.insert(election, candidate);
        }
    };
    let timeouts = etcd.timeouts();
    let scan =
        requests::scan(&etcd.servers, timeouts, ranges, GetOptions::new(), requests::LARGE_PAGE, keep_oldest);
    let scanned = etcd.servers.limited_read(timeouts, scan).await;
    let (revision, leaders) = scanned.map_err(error::advise_grant("read", &range))?;
    if revision < not_before {
        return Err(requests::stale(Operation::Observe));
    }
    Ok(leaders)
}

/// Notifies `changed` whenever a candidate joins, leaves or changes its value.
pub(crate) async fn watch_queue(etcd: &Etcd, election: &ElectionName, changed: &Notify) -> Result<()> {
    let prefix = record::prefix(&etcd.config.root, election);
    let (sender, mut events) = mpsc::unbounded_channel();
    let spec = WatchSpec { key: prefix.clone(), range: KeyRange::Prefix, from: 0, deletes_only: false };
    let _watch = etcd.watches.watch(spec, move |event| drop(sender.send(event)));
    let mut known = Records::default();
    loop {
        match events.recv().await {
            Some(WatchEvent::Watching(since)) => known = Records::read(etcd, &prefix, since).await?,
            // Read the queue to detect an outage. The read succeeds if the stream is only failing over to
            // another server.
            Some(WatchEvent::Interrupted) => known = Records::read(etcd, &prefix, 0).await?,
            Some(WatchEvent::Changes(changes)) => {
                if !known.apply(&prefix, changes) {
                    continue;
                }
            }
            Some(WatchEvent::Compacted) => return Ok(()),
            // The watch's error does not distinguish a missing permission from a rejected login. A read's
            // error does, so try a read.
            Some(WatchEvent::Refused(error)) => return Records::read(etcd, &prefix, 0).await.and(Err(error)),
            None => return Err(Loss::Closed.during(Operation::Observe)),
        }
        changed.notify_one();
    }
}

/// A cache of an election's records, used to filter out renewals. A renewal is a put that changes neither the
/// create revision nor the value.
#[derive(Default)]
struct Records {
    /// The revision at which the records were read. Changes up to this revision are already included.
    read_at: i64,
    by_key: HashMap<Vec<u8>, Put>,
}

impl Records {
    async fn read(etcd: &Etcd, prefix: &[u8], not_before: i64) -> Result<Self> {
        let list = requests::list(&etcd.servers, etcd.timeouts(), prefix);
        let (read_at, records) = etcd.servers.limited_read(etcd.timeouts(), list).await?;
        if read_at < not_before {
            return Err(requests::stale(Operation::Observe));
        }
        Ok(Self { read_at, by_key: records.iter().map(|kv| (kv.key().to_vec(), Put::from(kv))).collect() })
    }

    /// Applies watch events to the cache, and returns whether the queue has changed.
    fn apply(&mut self, prefix: &[u8], changes: Vec<Change>) -> bool {
        let mut changed = false;
        for Change { key, revision, put } in changes {
            if revision > self.read_at && record::candidate_id(prefix, &key).is_some() {
                let before = match &put {
                    Some(put) => self.by_key.insert(key, put.clone()),
                    None => self.by_key.remove(&key),
                };
                changed |= before != put;
            }
        }
        changed
    }
}
