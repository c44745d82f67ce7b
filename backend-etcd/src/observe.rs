//! Observing an election, and listing its queue.
//!
//! One watch on the election's prefix reports every record that is created, changed or deleted; a read
//! supplies the state from which the watch starts. An observer that subscribes later gets a read of its own,
//! because the watch may lag.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use bytes::Bytes;
use election_core::backend::{LeaderFeed, Sessions};
use election_core::clock::{BootClock, Clock, Instant};
use election_core::{Backoff, ElectionName, ErrorKind, FencingToken, Leader, Operation, Result};
use etcd_client::{GetOptions, KeyValue, SortOrder, SortTarget, Txn, TxnOp};
use tokio::sync::mpsc;
use tokio::time::{sleep, sleep_until};

use crate::requests::{self, VALUES_PER_READ};
use crate::servers::{self, Timeouts};
use crate::shared::Etcd;
use crate::watch::{Change, KeyRange, Put, WatchEvent, WatchSpec};
use crate::{error, record};

/// Interruptions shorter than this, such as a failover to another server, are hidden from observers.
const DISCONNECT_GRACE: Duration = Duration::from_millis(250);

/// How long to keep retrying reads that return an older revision than we have already seen. A server that was
/// paused returns such revisions briefly. A cluster that was restored from a backup returns them until it has
/// caught up with the revision that we saw.
const STALE_LIMIT: Duration = Duration::from_secs(10);

/// Follows an election across outages and compactions.
pub(crate) async fn follow(
    etcd: &Etcd,
    sessions: &Sessions<Etcd>,
    election: &ElectionName,
    feed: &mut LeaderFeed,
) -> Result<!> {
    let newest_own_record = || newest_own_record(sessions);
    let mut watcher = ElectionWatcher::new(etcd, &newest_own_record, election);
    loop {
        let (sender, mut watch_events) = mpsc::unbounded_channel();
        let mut interrupted = false;
        // Queue only one `Interrupted` event per outage. Otherwise the events would pile up, because nothing
        // drains the channel while a read is being retried, which may take days.
        let sink = move |event| {
            let before = std::mem::replace(&mut interrupted, matches!(event, WatchEvent::Interrupted));
            if !(before && interrupted) {
                drop(sender.send(event));
            }
        };
        let spec =
            WatchSpec { key: watcher.prefix.clone(), range: KeyRange::Prefix, from: 0, deletes_only: false };
        let _watch = etcd.watches.watch(spec, sink);
        let followed = watcher.follow_watch(&mut watch_events, feed).await;
        followed.map_err(error::advise_grant("read", &String::from_utf8_lossy(&watcher.prefix)))?;
    }
}

/// Follows one election for all observers of this process.
struct ElectionWatcher<'a> {
    etcd: &'a Etcd,
    newest_own_record: &'a (dyn Fn() -> i64 + Sync),
    prefix: Vec<u8>,
    /// The revision of the newest published state.
    published: i64,
    /// The id of the cluster that the published state came from, or 0 before the first read.
    cluster: u64,
}

/// The state of an election at `revision`.
struct Snapshot {
    revision: i64,
    /// Empty if only the first record was read.
    queue: QueueView,
    leader: Option<Leader>,
}

impl<'a> ElectionWatcher<'a> {
    fn new(etcd: &'a Etcd, newest_own_record: &'a (dyn Fn() -> i64 + Sync), election: &ElectionName) -> Self {
        let prefix = record::prefix(&etcd.config.root, election);
        Self { etcd, newest_own_record, prefix, published: 0, cluster: 0 }
    }

    /// Publishes the changes that one watch reports. Returns `Ok` when compaction has cancelled the watch.
    async fn follow_watch(
        &mut self,
        watch_events: &mut mpsc::UnboundedReceiver<WatchEvent>,
        feed: &mut LeaderFeed,
    ) -> Result<()> {
        let mut known = None;
        // When the watch was interrupted, and when to report that to the observers.
        let mut interrupted = None;
        let mut report_at = None;
        loop {
            let event = tokio::select! {
                biased;
                error = self.etcd.servers.cluster.lost(self.cluster, Operation::Observe) => return Err(error),
                () = feed.read_requested() => {
                    let ticket = feed.begin_read();
                    let read = self.read(feed, 0, None, false).await?;
                    feed.publish_read(ticket, read.leader)?;
                    continue;
                }
                () = sleep_until(report_at.unwrap_or_else(tokio::time::Instant::now)), if report_at.is_some() => {
                    report_at = None;
                    feed.disconnected(interrupted.unwrap_or_else(|| BootClock.now()));
                    continue;
                }
                event = watch_events.recv() => event,
            };
            match event {
                Some(WatchEvent::Watching(since)) => {
                    // Read the state that the watch continues from. Nothing is missed, and events that the read
                    // already covers are skipped.
                    known = Some(self.list(feed, since, interrupted).await?);
                    (interrupted, report_at) = (None, None);
                }
                Some(WatchEvent::Changes(changes)) => {
                    let Some((seen, queue)) = &mut known else { continue };
                    // Changes can share a revision: an expiring lease deletes all its records at once.
                    let before = *seen;
                    for change in changes.into_iter().filter(|change| change.revision > before) {
                        *seen = change.revision;
                        queue.apply(change);
                    }
                    let seen = *seen;
                    match self.leader(queue).await {
                        // Skip this state if a read for a new observer has already published a newer one.
                        Ok(leader) if seen >= self.published => {
                            self.published = seen;
                            feed.publish(leader)?;
                        }
                        Ok(_) => {}
                        Err(error) => {
                            tracing::debug!(%error, "cannot read the leader's value");
                            known = Some(self.list(feed, seen, interrupted).await?);
                        }
                    }
                }
                Some(WatchEvent::Interrupted) => {
                    interrupted.get_or_insert_with(|| BootClock.now());
                    report_at.get_or_insert_with(|| tokio::time::Instant::now() + DISCONNECT_GRACE);
                }
                Some(WatchEvent::Refused(refusal)) => {
                    // The watch's error does not distinguish a missing permission from a rejected login.
                    // A read's error does, so try a read.
                    return Err(self.first().await.err().filter(error::is_key_forbidden).unwrap_or(refusal));
                }
                Some(WatchEvent::Compacted) => return Ok(()),
                // The coordinator is closed.
                None => return std::future::pending().await,
            }
        }
    }

    /// Reads the whole queue at revision `since` or later, and publishes the leader.
    async fn list(
        &mut self,
        feed: &mut LeaderFeed,
        since: i64,
        interrupted: Option<Instant>,
    ) -> Result<(i64, QueueView)> {
        let ticket = feed.begin_read();
        let read = self.read(feed, since, interrupted, true).await?;
        feed.publish_read(ticket, read.leader)?;
        Ok((read.revision, read.queue))
    }

    /// Reads the whole queue or only its head. Retries until the result is at least as new as `since` and the last
    /// published state.
    async fn read(
        &mut self,
        feed: &mut LeaderFeed,
        since: i64,
        interrupted: Option<Instant>,
        whole: bool,
    ) -> Result<Snapshot> {
        let servers = &self.etcd.servers;
        let not_before = since.max(self.published).max((self.newest_own_record)());
        let mut backoff = Backoff::default();
        let mut stale_since = None;
        loop {
            let read = async { if whole { self.try_list().await } else { self.first().await } };
            let error = match servers.limited_read(self.etcd.timeouts(), read).await {
                Ok(read) if read.revision >= not_before => {
                    self.published = read.revision;
                    self.cluster = servers.cluster.get();
                    return Ok(read);
                }
                // Accepting a stale read would lose the changes between it and the start of the watch.
                Ok(_) => {
                    stale_since.get_or_insert_with(|| BootClock.now());
                    requests::stale(Operation::Observe)
                }
                Err(error) => {
                    stale_since = None;
                    error
                }
            };
            let now = BootClock.now();
            let stale_too_long =
                stale_since.is_some_and(|since| now.saturating_duration_since(since) > STALE_LIMIT);
            if stale_too_long || !error.is_retryable() || error::is_tls_failure(&error) {
                return Err(error);
            }
            tracing::debug!(%error, "reading an election for its observers failed");
            feed.disconnected(interrupted.unwrap_or(now));
            sleep(backoff.next_delay()).await;
        }
    }

    async fn first(&self) -> Result<Snapshot> {
        let timeouts = self.etcd.timeouts();
        self.etcd.servers.yield_to_renewal(timeouts.total).await;
        let (revision, first) = requests::first(&self.etcd.servers, timeouts, &self.prefix).await?;
        let leads = |kv: KeyValue| {
            leader(&self.prefix, kv.key(), kv.create_revision(), Bytes::copy_from_slice(kv.value()))
        };
        Ok(Snapshot { revision, queue: QueueView::default(), leader: first.map(leads) })
    }

    /// Reads all keys at one revision, and the values of the oldest ones.
    async fn try_list(&self) -> Result<Snapshot> {
        self.etcd.servers.yield_to_renewal(self.etcd.timeouts().total).await;
        match self.list_with(VALUES_PER_READ).await {
            // Other clients may write values larger than a megabyte, so retry with a single value.
            Err(error) if error::is_response_too_large(&error) => self.list_with(1).await,
            listed => listed,
        }
    }

    async fn list_with(&self, values: i64) -> Result<Snapshot> {
        let first = GetOptions::new()
            .with_prefix()
            .with_sort(SortTarget::Create, SortOrder::Ascend)
            .with_limit(values);
        let all = GetOptions::new().with_prefix().with_keys_only();
        let txn = Txn::new().and_then([
            TxnOp::get(self.prefix.as_slice(), Some(first)),
            TxnOp::get(self.prefix.as_slice(), Some(all)),
        ]);
        let response = requests::txn(&self.etcd.servers, Operation::Observe, self.once(), txn).await?;
        let revision = servers::header(response.header(), Operation::Observe)?.revision();
        let ranges = requests::ranges(&response);
        let [first, all] = ranges.as_slice() else { return Err(servers::malformed(Operation::Observe)) };
        let mut queue = QueueView::new(self.prefix.clone(), first.kvs(), all.kvs());
        let leader = self.leader(&mut queue).await?;
        Ok(Snapshot { revision, queue, leader })
    }

    /// Returns the leader, fetching its value if that is not cached. After an error the queue must be read again.
    async fn leader(&self, queue: &mut QueueView) -> Result<Option<Leader>> {
        let (key, created) = match queue.head() {
            Head::Vacant => return Ok(None),
            Head::Leader(leader) => return Ok(Some(leader)),
            Head::Unread { key, created } => (key, created),
        };
        let operation = Operation::Observe;
        let mut read =
            requests::get(&self.etcd.servers, operation, self.once(), &key, GetOptions::new()).await?;
        // If the key was recreated meanwhile, it is now at the back of the queue.
        let kv = read.take_kvs().pop().filter(|kv| kv.create_revision() == created).ok_or_else(|| {
            error::new(ErrorKind::Unavailable, operation)
                .with_message("cannot read the leader's value: the leader's key has just been deleted")
        })?;
        let value = Bytes::copy_from_slice(kv.value());
        queue.insert(&key, created, Some(value.clone()));
        Ok(Some(leader(&self.prefix, &key, created, value)))
    }

    /// Returns timeouts for a single attempt, so that observers learn of an outage quickly.
    fn once(&self) -> Timeouts {
        Timeouts::once(self.etcd.timeouts().attempt)
    }
}

/// Returns the create revision of this process's newest record. Callers reject a read at an older revision as
/// stale: after a server pause, even a linearizable read can be stale (etcd #20418).
pub(crate) fn newest_own_record(sessions: &Sessions<Etcd>) -> i64 {
    sessions.get().and_then(|session| session.newest()).map_or(0, |record| record.created)
}

/// The largest value that is cached for a waiting candidate. A larger one is fetched when the candidate is elected.
const MAX_CACHED_VALUE: usize = 4096;

/// A local copy of an election's queue, updated by a watch. The record with the smallest create revision leads.
#[derive(Debug, Default)]
struct QueueView {
    prefix: Vec<u8>,
    /// Ordered by create revision, then by key: another client's transaction may create several keys at once.
    queue: BTreeMap<(i64, Vec<u8>), Option<Bytes>>,
    created: HashMap<Vec<u8>, i64>,
}

/// The head of the queue.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Head {
    Vacant,
    Leader(Leader),
    /// The leader's value is not cached and must be fetched.
    Unread {
        key: Vec<u8>,
        created: i64,
    },
}

impl QueueView {
    /// Builds the view from one read: `first` has the oldest records with their values, `all` has every key.
    fn new(prefix: Vec<u8>, first: &[KeyValue], all: &[KeyValue]) -> Self {
        let mut view = Self { prefix, ..Self::default() };
        for kv in all {
            view.insert(kv.key(), kv.create_revision(), None);
        }
        for (index, kv) in first.iter().enumerate() {
            let keep = index == 0 || kv.value().len() <= MAX_CACHED_VALUE;
            let value = keep.then(|| Bytes::copy_from_slice(kv.value()));
            view.insert(kv.key(), kv.create_revision(), value);
        }
        view
    }

    /// Adds a record or updates its value. Keys that are not candidate keys are ignored.
    fn insert(&mut self, key: &[u8], created: i64, value: Option<Bytes>) {
        if record::candidate_id(&self.prefix, key).is_none() {
            return;
        }
        // If the key was deleted and recreated, remove its old position in the queue.
        if let Some(old) = self.created.insert(key.to_vec(), created)
            && old != created
        {
            self.queue.remove(&(old, key.to_vec()));
        }
        self.queue.insert((created, key.to_vec()), value);
    }

    /// Applies a change. Changes must be applied in revision order.
    fn apply(&mut self, change: Change) {
        match change.put {
            Some(Put { created, value }) => {
                let leads = self.queue.keys().next().is_none_or(|(first, _)| *first >= created);
                let keep = leads || value.len() <= MAX_CACHED_VALUE;
                self.insert(&change.key, created, keep.then_some(value));
            }
            None => {
                if let Some(created) = self.created.remove(&change.key) {
                    self.queue.remove(&(created, change.key));
                }
            }
        }
    }

    fn head(&self) -> Head {
        match self.queue.first_key_value() {
            None => Head::Vacant,
            Some(((created, key), None)) => Head::Unread { key: key.clone(), created: *created },
            Some(((created, key), Some(value))) => {
                Head::Leader(leader(&self.prefix, key, *created, value.clone()))
            }
        }
    }
}

/// Converts a record to a [`Leader`].
pub(crate) fn leader(prefix: &[u8], key: &[u8], created: i64, value: Bytes) -> Leader {
    let id = record::candidate_id(prefix, key).unwrap_or_default();
    Leader::new(id, value, FencingToken::new(created.unsigned_abs()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(target_os = "linux")]
    mod scripted_watch;

    fn put(key: &str, created: i64, revision: i64, value: &[u8]) -> Change {
        let value = Bytes::copy_from_slice(value);
        Change { key: key.into(), revision, put: Some(Put { created, value }) }
    }

    fn deleted(key: &str, revision: i64) -> Change {
        Change { key: key.into(), revision, put: None }
    }

    fn token(view: &QueueView) -> Option<u64> {
        match view.head() {
            Head::Leader(leader) => Some(leader.token.get()),
            Head::Vacant | Head::Unread { .. } => None,
        }
    }

    #[test]
    fn the_oldest_record_leads_regardless_of_its_key() {
        let mut view = QueueView::default();
        assert_eq!(view.head(), Head::Vacant);
        view.apply(put("f", 5, 5, b"first"));
        view.apply(put("a", 6, 6, b"second"));
        // Moving a record to another lease does not change its position.
        view.apply(put("f", 5, 7, b"first"));
        assert_eq!(token(&view), Some(5));
        view.apply(deleted("f", 8));
        assert_eq!(token(&view), Some(6));
        view.apply(deleted("a", 9));
        view.apply(deleted("a", 9));
        assert_eq!(view.head(), Head::Vacant);
    }

    #[test]
    fn a_recreated_key_goes_to_the_back_of_the_queue() {
        let mut view = QueueView::default();
        view.apply(put("a", 5, 5, b""));
        view.apply(put("b", 6, 6, b""));
        view.apply(put("a", 9, 9, b""));
        assert_eq!(token(&view), Some(6));
    }

    #[test]
    fn a_large_value_of_a_waiting_candidate_is_read_later() {
        let mut view = QueueView::default();
        view.apply(put("a", 5, 5, &[0; MAX_CACHED_VALUE + 1]));
        assert_eq!(token(&view), Some(5));
        view.apply(put("b", 6, 6, &[0; MAX_CACHED_VALUE + 1]));
        view.apply(deleted("a", 7));
        assert_eq!(view.head(), Head::Unread { key: b"b".to_vec(), created: 6 });
    }
}
