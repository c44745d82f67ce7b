//! [`ElectionLease`]: the parsed contents of an election's Lease, and the changes that candidates make to it.
//! This module does no I/O.

use std::collections::BTreeMap;
use std::ops::Not;
use std::time::Duration;

use election_core::backend::{ErrorExt, unknown_format};
use election_core::{Checkpoint, ElectionName, ErrorKind, FencingToken, Result};
use serde::{Deserialize, Serialize};

use crate::api::revision;
use crate::clock::{renew_time, whole_seconds};
use crate::error::error;
use crate::names::{is_hidden, lease_name};
use crate::object::{ByteString, Lease, LeaseSpec};

/// The annotation with the holder's record. It is valid only while `holderIdentity` matches that record.
const HOLDER: &str = "election/holder";
/// The annotation with the records of the waiting candidates, oldest first.
const QUEUE: &str = "election/queue";
/// The annotation with the `resourceVersion` that this library's last write replaced. It makes every write differ
/// from the stored object, because the server acknowledges an unchanged update without committing it.
const REPLACES: &str = "election/replaces";
/// The annotation with the election's name, if the Lease has a different name.
const NAME: &str = "election/name";
/// The annotation with the last save of the checkpoint.
const CHECKPOINT: &str = "election/checkpoint";
/// The annotation with which a later version marks a Lease that this version must not use. Format 1 does not write it.
const FORMAT: &str = "election/format";

/// Kubernetes limits an object's annotations to 256 KiB. This lower limit for the queue leaves room for the
/// holder's largest possible value and for the checkpoint.
const MAX_QUEUE_BYTES: usize = 160 * 1024;

/// A candidacy, as it is stored in an annotation.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Record {
    pub(crate) id: String,
    pub(crate) session: String,
    /// Distinguishes the candidacies of one session.
    pub(crate) serial: u64,
    pub(crate) ttl_ms: u32,
    /// `None` while a large value is stored in a separate Lease. A leader's value is always stored here.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) value: Option<ByteString>,
    /// Set by the write that grants the leadership. A holder without a token has only been named as the successor,
    /// and has not led yet.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) token: Option<FencingToken>,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) attributes: String,
    /// The latest request to yield (step down or requeue).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) request: Option<Request>,
    /// Fields that later versions of the library have added. They are preserved on write.
    #[serde(flatten)]
    pub(crate) unknown: serde_json::Map<String, serde_json::Value>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Request {
    pub(crate) text: String,
    /// The `resourceVersion` of the Lease just before the sender wrote this request. It lets the receiver
    /// tell apart two requests with the same text.
    pub(crate) replaces: u64,
}

/// A checkpoint, as it is stored in an annotation.
#[derive(Serialize, Deserialize)]
struct Save {
    token: FencingToken,
    sequence: u64,
    value: ByteString,
    /// Whether the Lease was deleted or replaced, and a process put back the last save that it had seen.
    #[serde(default, skip_serializing_if = "Not::not")]
    restored: bool,
}

impl Record {
    /// Returns a globally unique key for the candidacy.
    pub(crate) fn key(&self) -> String {
        format!("{}-{}", self.session, self.serial)
    }

    /// Returns the `holderIdentity`. It is unique to the candidacy, so that a restarted pod with the same name does
    /// not mistake itself for the holder.
    pub(crate) fn identity(&self) -> String {
        format!("{}_{}", self.id, self.key())
    }

    pub(crate) fn is(&self, other: &Self) -> bool {
        self.serial == other.serial && self.session == other.session
    }

    pub(crate) fn ttl(&self) -> Duration {
        Duration::from_millis(self.ttl_ms.into())
    }
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Holder {
    Ours(Record),
    /// A candidate of another client, such as client-go, with its `holderIdentity`.
    Foreign(String),
}

/// Where a record is in a Lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Position {
    Holder,
    /// The record's index in the queue.
    Waiting(usize),
}

/// An election's Lease, with its annotations parsed. The default value represents a Lease that does not exist.
#[derive(Debug, Clone, Default)]
pub(crate) struct ElectionLease {
    /// The `resourceVersion`.
    pub(crate) version: u64,
    pub(crate) holder: Option<Holder>,
    pub(crate) queue: Vec<Record>,
    /// The size of the queue as JSON. After a record is removed, this is too high until the next version of
    /// the Lease is parsed.
    ///
    /// The size is tracked incrementally, because encoding the whole queue for each attempt to join is slow.
    /// While the queue is full, candidates keep retrying on the thread that also renews the session, so slow
    /// attempts would delay the renewals.
    queue_bytes: usize,
    object: Lease,
}

impl ElectionLease {
    /// Parses a Lease, and ignores any annotation that is malformed. Ignoring is safe: the holder is then treated as
    /// another client's candidate, and the waiting candidates join again.
    pub(crate) fn parse(mut object: Lease) -> Result<Self> {
        let version = revision(object.metadata.resource_version.as_deref())?;
        let mut take = |key| object.metadata.annotations.remove(key).unwrap_or_default();
        let record = serde_json::from_str::<Record>(&take(HOLDER)).ok();
        let stored = take(QUEUE);
        let (queue, queue_bytes) =
            serde_json::from_str(&stored).map(|queue| (queue, stored.len())).unwrap_or_default();
        let identity = object.spec.as_ref().and_then(|spec| spec.holder_identity.clone());
        let holder = identity.filter(|identity| !identity.is_empty()).map(|identity| {
            record
                .filter(|record| record.identity() == identity)
                .map_or(Holder::Foreign(identity), Holder::Ours)
        });
        Ok(Self { version, holder, queue, queue_bytes, object })
    }

    /// Returns the object to write in place of this version. If there is no holder, the first waiting candidate
    /// becomes the holder.
    pub(crate) fn into_object(mut self) -> Lease {
        if self.holder.is_none() {
            self.name_next();
        }
        let annotations = &mut self.object.metadata.annotations;
        annotations.insert(REPLACES.into(), self.version.to_string());
        if let Some(Holder::Ours(record)) = &self.holder {
            annotations.insert(HOLDER.into(), to_json(record));
        }
        if !self.queue.is_empty() {
            annotations.insert(QUEUE.into(), to_json(&self.queue));
        }
        self.object
    }

    pub(crate) fn into_annotations(self) -> BTreeMap<String, String> {
        self.object.metadata.annotations
    }

    /// Fails if a later version of the library has marked the Lease. [`parse`](Self::parse) accepts such a Lease,
    /// because it must not disturb the other elections in the namespace.
    pub(crate) fn check_format(&self) -> Result<()> {
        let format = self.object.metadata.annotations.get(FORMAT).filter(|format| *format != "1");
        format.map_or(Ok(()), |format| {
            Err(unknown_format(&format!("the Lease {}", self.object.metadata.name), format))
        })
    }

    /// Returns the Lease's UID, or `None` if the Lease does not exist.
    pub(crate) fn uid(&self) -> Option<&str> {
        self.object.metadata.uid.as_deref()
    }

    /// Returns whether both versions have the same holder and the same last renewal. Joining or leaving the queue
    /// changes neither, so queue activity cannot keep a dead leader from expiring.
    pub(crate) fn has_same_renewal(&self, other: &Self) -> bool {
        self.uid() == other.uid() && self.object.spec == other.object.spec
    }

    /// Returns whether both have the same candidates in the same order, with the same values and tokens.
    pub(crate) fn has_same_candidates(&self, other: &Self) -> bool {
        fn listed(record: &Record) -> impl PartialEq {
            (&record.session, record.serial, &record.value, record.token)
        }
        let identity = |lease: &Self| lease.object.spec.as_ref()?.holder_identity.clone();
        identity(self) == identity(other) && self.records().map(listed).eq(other.records().map(listed))
    }

    /// Returns whether this version can have resulted from `earlier` through the normal writes of candidates.
    ///
    /// Candidates never lower `election/replaces` or `leaseTransitions`. Replacing the Lease with a manifest or an
    /// old copy does lower them.
    pub(crate) fn descends_from(&self, earlier: &Self) -> bool {
        let replaces = |lease: &Self| lease.object.metadata.annotations.get(REPLACES)?.parse::<u64>().ok();
        let transitions = |lease: &Self| lease.object.spec.as_ref()?.lease_transitions;
        self.uid() == earlier.uid()
            && replaces(self) >= replaces(earlier)
            && transitions(self) >= transitions(earlier)
    }

    /// Returns the TTL of the holder, if it has stated one.
    pub(crate) fn ttl(&self) -> Option<Duration> {
        if let Some(Holder::Ours(record)) = &self.holder {
            return Some(record.ttl());
        }
        let seconds = self.object.spec.as_ref()?.lease_duration_seconds?;
        Some(Duration::from_secs(seconds.try_into().ok()?))
    }

    /// Returns the holder's record, if it is a candidate of this library.
    pub(crate) fn holder_record(&self) -> Option<&Record> {
        match &self.holder {
            Some(Holder::Ours(record)) => Some(record),
            Some(Holder::Foreign(_)) | None => None,
        }
    }

    /// Returns all records in order: the holder's, then the queue.
    pub(crate) fn records(&self) -> impl DoubleEndedIterator<Item = &Record> {
        self.holder_record().into_iter().chain(&self.queue)
    }

    pub(crate) fn position(&self, record: &Record) -> Option<Position> {
        if self.holder_record().is_some_and(|holder| holder.is(record)) {
            return Some(Position::Holder);
        }
        self.queue.iter().position(|waiting| waiting.is(record)).map(Position::Waiting)
    }

    pub(crate) fn enqueue(&mut self, record: Record) -> Result<()> {
        let punctuation = if self.queue.is_empty() { "[]" } else { "," };
        self.queue_bytes += to_json(&record).len() + punctuation.len();
        self.queue.push(record);
        self.check_queue_size()
    }

    /// Changes the record with this key. Returns `None` if there is no such record.
    pub(crate) fn edit(&mut self, key: &str, edit: impl FnOnce(&mut Record)) -> Result<Option<()>> {
        if let Some(Holder::Ours(holder)) = &mut self.holder
            && holder.key() == key
        {
            edit(holder);
            return Ok(Some(()));
        }
        let Some(waiting) = self.queue.iter_mut().find(|waiting| waiting.key() == key) else {
            return Ok(None);
        };
        let before = to_json(waiting).len();
        edit(waiting);
        self.queue_bytes = (self.queue_bytes + to_json(waiting).len()).saturating_sub(before);
        self.check_queue_size().map(Some)
    }

    fn check_queue_size(&self) -> Result<()> {
        if self.queue_bytes > MAX_QUEUE_BYTES {
            let waiting = self.queue.len();
            return Err(error(
                ErrorKind::Unavailable,
                format!(
                    "the queue is full: the records of {waiting} candidates would exceed the limit of {MAX_QUEUE_BYTES} bytes. \
                     Run fewer candidates, or use smaller candidate values"
                ),
            ));
        }
        Ok(())
    }

    /// Removes the matching records. Returns whether there were any.
    pub(crate) fn remove(&mut self, matches: impl Fn(&Record) -> bool) -> bool {
        let before = self.records().count();
        self.queue.retain(|record| !matches(record));
        if self.holder_record().is_some_and(matches) {
            self.holder = None;
            self.spec().holder_identity = Some(String::new());
        }
        self.records().count() < before
    }

    /// Makes the first waiting candidate the holder. That candidate gets a token, and leads, only when it
    /// next writes to the Lease itself.
    pub(crate) fn name_next(&mut self) {
        if self.queue.is_empty() {
            return;
        }
        let record = self.queue.remove(0);
        let now = renew_time(None);
        let spec = self.spec();
        let before = spec.lease_transitions.filter(|_| spec.acquire_time.is_some());
        spec.lease_transitions = Some(before.map_or(0, |before| before.saturating_add(1)));
        spec.holder_identity = Some(record.identity());
        spec.lease_duration_seconds = Some(whole_seconds(record.ttl()));
        (spec.acquire_time, spec.renew_time) = (Some(now.clone()), Some(now));
        self.holder = Some(Holder::Ours(record));
    }

    /// Assigns a token to the holder unless it already has one, and returns the token. Returns `None` if the holder
    /// is not a candidate of this library.
    ///
    /// The token is the version that this write replaces. Tokens are unique, because only one write can
    /// replace a version. They increase, because versions increase across the whole cluster, even if the
    /// Lease is deleted and recreated.
    pub(crate) fn grant(&mut self) -> Option<FencingToken> {
        let Some(Holder::Ours(record)) = &mut self.holder else { return None };
        Some(*record.token.get_or_insert(FencingToken::new(self.version)))
    }

    pub(crate) fn set_value(&mut self, value: &[u8]) {
        if let Some(Holder::Ours(record)) = &mut self.holder {
            record.value = Some(ByteString(value.into()));
        }
    }

    /// Advances `renewTime`, which restarts the expiry timers of all other candidates.
    pub(crate) fn renew(&mut self) {
        let spec = self.spec();
        spec.renew_time = Some(renew_time(spec.renew_time.as_deref()));
    }

    /// Returns the election's name, or `None` if the election is internal or the Lease's name is not a valid
    /// election name.
    pub(crate) fn election(&self) -> Option<ElectionName> {
        let own = &self.object.metadata.name;
        let stored = self.object.metadata.annotations.get(NAME).filter(|stored| lease_name(stored) == *own);
        ElectionName::new(stored.unwrap_or(own)).ok()
    }

    pub(crate) fn set_election(&mut self, name: &ElectionName) {
        if self.object.metadata.name != name.as_str() {
            self.object.metadata.annotations.insert(NAME.into(), name.to_string());
        }
    }

    /// Returns whether the last candidate should delete the Lease, because the election is internal to the library
    /// and has no checkpoint to keep.
    pub(crate) fn is_temporary(&self) -> bool {
        self.object.metadata.annotations.get(NAME).is_some_and(|name| is_hidden(name))
            && !self.has_checkpoint()
    }

    pub(crate) fn has_checkpoint(&self) -> bool {
        self.object.metadata.annotations.contains_key(CHECKPOINT)
    }

    pub(crate) fn has_same_checkpoint(&self, other: &Self) -> bool {
        self.object.metadata.annotations.get(CHECKPOINT) == other.object.metadata.annotations.get(CHECKPOINT)
    }

    /// Returns the checkpoint. A damaged checkpoint is an error, because a leader that treated it as absent would
    /// repeat its predecessors' work.
    pub(crate) fn checkpoint(&self) -> Result<Checkpoint> {
        self.check_format()?;
        match self.last_save() {
            Some(save) => Ok(Checkpoint::new(save.value.0, save.token).stale_if(save.restored)),
            None if !self.has_checkpoint() => Ok(Checkpoint::default()),
            None => {
                let lease = &self.object.metadata.name;
                let why = format!(
                    "the annotation {CHECKPOINT} of the Lease {lease} is damaged: restore it, or remove it with \
                     `kubectl annotate lease {lease} {CHECKPOINT}-`"
                );
                Err(error(ErrorKind::Unexpected, why).into_final())
            }
        }
    }

    /// Replaces the checkpoint. Does nothing if the same leadership (`token`) has already stored a save with
    /// this or a higher `sequence` number.
    pub(crate) fn save_checkpoint(&mut self, token: FencingToken, sequence: u64, value: &[u8]) {
        if self.last_save().is_none_or(|last| last.token != token || last.sequence < sequence) {
            let save = Save { token, sequence, value: ByteString(value.into()), restored: false };
            self.object.metadata.annotations.insert(CHECKPOINT.into(), to_json(&save));
        }
    }

    /// Returns whether `lost`, an earlier version of the Lease, has a later save than this version.
    pub(crate) fn lacks_checkpoint_of(&self, lost: &Self) -> bool {
        let Some(saved) = lost.last_save() else { return false };
        // A lower version means that the cluster was restored from a backup. Tokens then no longer order the saves.
        let is_older = |own: Save| {
            self.version > lost.version && (own.token, own.sequence) < (saved.token, saved.sequence)
        };
        !self.has_checkpoint() || self.last_save().is_some_and(is_older)
    }

    /// Copies the checkpoint of `lost`, and flags it: this process may have missed the last saves before the loss.
    pub(crate) fn restore_checkpoint(&mut self, lost: &Self) {
        let annotations = &mut self.object.metadata.annotations;
        annotations.extend(
            lost.last_save().map(|save| (CHECKPOINT.into(), to_json(&Save { restored: true, ..save }))),
        );
        annotations
            .extend(lost.object.metadata.annotations.get(NAME).map(|name| (NAME.into(), name.clone())));
    }

    /// Removes the checkpoint. Returns `None` if there was no checkpoint.
    pub(crate) fn remove_checkpoint(&mut self) -> Option<()> {
        self.object.metadata.annotations.remove(CHECKPOINT).map(drop)
    }

    fn last_save(&self) -> Option<Save> {
        serde_json::from_str(self.object.metadata.annotations.get(CHECKPOINT)?).ok()
    }

    fn spec(&mut self) -> &mut LeaseSpec {
        self.object.spec.get_or_insert_default()
    }
}

fn to_json(records: &impl Serialize) -> String {
    serde_json::to_string(records).expect("a record has only strings as keys")
}

#[cfg(test)]
mod tests;
