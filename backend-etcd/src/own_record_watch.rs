//! Watches our own records, so that a deletion by another client is noticed at once.
//!
//! This is best effort. If the stream breaks or the watch is denied, the next renewal notices the deletion, because
//! it lists the keys of every lease.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use election_core::backend::{ErrorExt, Mutex, should_log};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

use crate::record::{Record, RecordId};
use crate::watch::{KeyRange, WatchEvent, WatchGuard, WatchSpec, Watches};

/// How old a record must be before it is watched. The watch starts at the create revision, so it misses nothing, and
/// a short-lived candidacy needs no watch at all.
const DELAY: Duration = Duration::from_millis(10);

enum Message {
    /// The pending queue is no longer empty.
    Pending,
    Forget(RecordId),
    /// An event from the watch on this record.
    Event(RecordId, WatchEvent),
}

/// The records that are not watched yet, oldest first. The `Instant` is when the record's watch should start.
type Pending = Arc<Mutex<VecDeque<(Instant, Arc<Record>)>>>;

/// A handle to the watching task, which ends when the handle is dropped.
pub(crate) struct OwnRecordWatch {
    messages: mpsc::UnboundedSender<Message>,
    /// Shared with the task, so that a campaign can append a record without waking the task.
    pending: Pending,
}

impl OwnRecordWatch {
    pub(crate) fn start(watches: Watches) -> Self {
        let (messages, received) = mpsc::unbounded_channel();
        let pending = Pending::default();
        // Weak, so that the task does not keep itself alive.
        let task = Task {
            watches,
            messages: messages.downgrade(),
            pending: pending.clone(),
            watched: BTreeMap::new(),
        };
        tokio::spawn(task.run(received));
        Self { messages, pending }
    }

    /// Watches a record until [`forget`](Self::forget) is called.
    pub(crate) fn watch(&self, record: &Arc<Record>) {
        let mut pending = self.pending.lock();
        pending.push_back((Instant::now() + DELAY, record.clone()));
        if pending.len() == 1 {
            let _ = self.messages.send(Message::Pending);
        }
    }

    pub(crate) fn forget(&self, record: &Record) {
        let _ = self.messages.send(Message::Forget(record.id()));
    }
}

struct Task {
    watches: Watches,
    messages: mpsc::WeakUnboundedSender<Message>,
    pending: Pending,
    /// A `BTreeMap` shrinks, whereas a hash map would keep its peak capacity.
    watched: BTreeMap<RecordId, Watched>,
}

struct Watched {
    record: Arc<Record>,
    /// Dropping the guard cancels the watch.
    _watcher: WatchGuard,
}

impl Task {
    async fn run(mut self, mut received: mpsc::UnboundedReceiver<Message>) {
        loop {
            let due = self.pending.lock().front().map(|(due, _)| *due);
            tokio::select! {
                message = received.recv() => match message {
                    Some(message) => self.handle(message),
                    None => return,
                },
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => self.watch_due(),
            }
        }
    }

    fn watch_due(&mut self) {
        // Handle all due records at once. In a busy process, many of their candidacies have already ended, so
        // those records need no watch.
        let now = Instant::now();
        loop {
            let mut pending = self.pending.lock();
            let record = match pending.front() {
                Some((due, _)) if *due <= now => pending.pop_front(),
                _ => return,
            };
            drop(pending);
            if let Some((_, record)) = record
                && record.mark_watched()
            {
                // Start at the create revision, because the next revision may not exist yet. While a watch
                // waits for a future revision, newer servers ignore the progress requests that we use as the
                // stream's heartbeats (etcd #20229).
                let from = record.created;
                self.watch(record, from);
            }
        }
    }

    fn handle(&mut self, message: Message) {
        match message {
            Message::Pending => {}
            Message::Forget(id) => {
                self.watched.remove(&id);
            }
            Message::Event(id, event) => self.on_event(id, event),
        }
    }

    fn watch(&mut self, record: Arc<Record>, from: i64) {
        let id = record.id();
        let Some(messages) = self.messages.upgrade() else { return };
        let messages = messages.downgrade();
        let spec = WatchSpec { key: record.key.clone(), range: KeyRange::Key, from, deletes_only: true };
        let watcher = self.watches.watch(spec, move |event| {
            if let Some(messages) = messages.upgrade() {
                let _ = messages.send(Message::Event(id, event));
            }
        });
        self.watched.insert(id, Watched { record, _watcher: watcher });
    }

    fn on_event(&mut self, id: RecordId, event: WatchEvent) {
        let Some(watched) = self.watched.get(&id) else { return };
        match event {
            // The watch reports only deletions. Check the revision, because a lagging member may report the deletion of
            // an earlier record with the same key.
            WatchEvent::Changes(changes) if changes.iter().any(|change| change.revision > id.created) => {
                watched.record.mark_gone();
                self.watched.remove(&id);
            }
            WatchEvent::Compacted => {
                let record = watched.record.clone();
                self.watch(record, 0);
            }
            // After an interruption the watch is restored automatically.
            WatchEvent::Changes(_) | WatchEvent::Watching(_) | WatchEvent::Interrupted => {}
            WatchEvent::Refused(error) => {
                if should_log(&error.reason()) {
                    tracing::warn!(%error, "etcd refused to watch a candidate's key: if the key is deleted, \
                        only the next renewal will notice");
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::Version;
    use crate::servers::Servers;
    use crate::watch::Change;
    use election_core::ElectionName;

    #[tokio::test]
    async fn the_deletion_of_an_earlier_record_with_the_same_key_does_not_depose() {
        // No server listens on this port. The test supplies the watch events itself.
        let config = "etcd://127.0.0.1:1".parse().unwrap();
        let watches = Watches::start(Servers::new(&config).await.unwrap(), Duration::from_secs(1));
        let (messages, _received) = mpsc::unbounded_channel();
        let mut task = Task {
            watches,
            messages: messages.downgrade(),
            pending: Pending::default(),
            watched: BTreeMap::new(),
        };
        let election = ElectionName::new("billing").unwrap();
        let version = Version { lease: 1, modified: 7 };
        let record = Arc::new(Record::new(election, b"a".to_vec(), 7, version));
        task.watch(record.clone(), 8);
        for (revision, gone) in [(5, false), (9, true)] {
            let deleted = Change { key: b"a".to_vec(), revision, put: None };
            task.on_event(record.id(), WatchEvent::Changes(vec![deleted]));
            assert_eq!(record.is_gone(), gone, "deleted at {revision}");
        }
    }
}
