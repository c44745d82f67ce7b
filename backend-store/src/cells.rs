//! The format of *cells*, the store's key-value entries. A cell's first line is JSON. In an election's cell,
//! the candidates' values and the checkpoint follow as raw bytes, so that large values need no parsing on the
//! thread that renews sessions.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use election_core::backend::{ErrorExt, random};
use election_core::{CandidateStatus, Error, ErrorKind, FencingToken, Leader, Result, Timing};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize, Serializer};

use crate::error::error;

/// The size of the largest value that is written to a store: 4 MiB.
pub const MAX_CELL_BYTES: usize = 4 << 20;

/// The maximum size of a candidate's record, excluding its value.
const RECORD_BYTES: usize = 1024;

/// The maximum total size of an election's records. The rest of the cell is for the checkpoint and other
/// fields.
const QUEUE_BYTES: usize = MAX_CELL_BYTES - 8192;

const FORMAT: u32 = 1;

pub(crate) const META: &str = "meta";
pub(crate) const SESSION: &str = "session.";
pub(crate) const ELECTION: &str = "election.";

/// A session's id: `RANDOM-TTL`, with the TTL in milliseconds. Because the key includes the TTL, a listing is
/// enough to work out when a session expires.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct SessionId(String);

impl SessionId {
    pub(crate) fn new(ttl: Duration) -> Self {
        Self(format!("{:016x}-{}", random(), millis(ttl)))
    }

    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (random, ttl) = text.split_once('-')?;
        (u64::from_str_radix(random, 16).is_ok() && ttl.parse::<u32>().is_ok()).then(|| Self(text.into()))
    }

    pub(crate) fn of_key(key: &str) -> Option<Self> {
        Self::parse(key.strip_prefix(SESSION)?)
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }

    pub(crate) fn key(&self) -> String {
        format!("{SESSION}{}", self.0)
    }

    pub(crate) fn ttl(&self) -> Duration {
        let millis = self.0.split_once('-').and_then(|(_, ttl)| ttl.parse::<u32>().ok());
        millis.map_or(Timing::MAX_TTL, |millis| Duration::from_millis(millis.into()))
    }
}

/// Converts to milliseconds. Rounds up, so that a wait is never shortened.
pub(crate) fn millis(duration: Duration) -> u32 {
    u32::try_from(duration.as_nanos().div_ceil(1_000_000)).unwrap_or(u32::MAX)
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SessionCell {
    pub(crate) renewals: u64,
    pub(crate) ended: bool,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct MetaCell {
    pub(crate) generation: Option<String>,
    /// The `max_ttl` of the first candidate that used the store. All other candidates must match it.
    pub(crate) max_ttl_ms: Option<u32>,
    /// How long processes have waited since the store was first used or last lost data. Leaders can be elected
    /// once this reaches `max_ttl`.
    pub(crate) waited_ms: u32,
    /// When `waited_ms` reached its current value, in microseconds since 1970.
    pub(crate) waited_until: u64,
    pub(crate) timers: StoredTimers,
}

/// Maps each session to its expiry timer. The string is the version of the session's cell when the timer
/// started. The number is the milliseconds left until the session expires, unless a renewal changes that
/// version.
pub(crate) type StoredTimers = BTreeMap<SessionId, (String, u32)>;

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct ElectionCell {
    generation: Option<String>,
    pub(crate) last_token: u64,
    pub(crate) queue: Vec<Entry>,
    pub(crate) checkpoint: Option<Saved>,
}

/// A candidate's record.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Entry {
    pub(crate) session: SessionId,
    /// Identifies the record within its session.
    pub(crate) serial: u64,
    pub(crate) id: String,
    pub(crate) attributes: String,
    /// The fencing token. Only the first record in the queue can have one, and only that record's owner
    /// writes it.
    pub(crate) token: Option<u64>,
    pub(crate) value: Blob,
    /// The latest request for this candidate to step down or requeue. The random number distinguishes the
    /// request from an identical earlier request.
    pub(crate) request: Option<(u64, String)>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Saved {
    pub(crate) generation: Option<String>,
    pub(crate) token: u64,
    pub(crate) sequence: u64,
    pub(crate) value: Blob,
}

/// Raw bytes that are stored after the cell's JSON line. The JSON contains only their length.
#[derive(Debug, Clone, Deserialize)]
#[serde(transparent)]
pub(crate) struct Blob {
    length: usize,
    #[serde(skip)]
    pub(crate) bytes: Bytes,
}

impl From<Bytes> for Blob {
    fn from(bytes: Bytes) -> Self {
        Self { length: bytes.len(), bytes }
    }
}

impl Serialize for Blob {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.bytes.len().serialize(serializer)
    }
}

impl ElectionCell {
    /// Decodes a cell, or returns an empty cell if `value` is `None`. If the cell was written in another
    /// `generation` (before the store may have lost data), drops its records, because their sessions have
    /// ended.
    pub(crate) fn decode(key: &str, value: Option<Vec<u8>>, generation: &Option<String>) -> Result<Self> {
        let mut cell = Self::default();
        if let Some(value) = value.map(Bytes::from) {
            cell = decode(key, &value)?;
            let mut rest = value.slice(first_line(&value).len()..);
            let values = cell.queue.iter_mut().map(|entry| &mut entry.value);
            for blob in values.chain(cell.checkpoint.as_mut().map(|saved| &mut saved.value)) {
                if blob.length > rest.len() {
                    return Err(unreadable(key, "the value is truncated"));
                }
                blob.bytes = rest.split_to(blob.length);
            }
        }
        if cell.generation != *generation {
            cell.generation.clone_from(generation);
            cell.queue.clear();
        }
        Ok(cell)
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut value = encode(self);
        let values = self.queue.iter().map(|entry| &entry.value);
        for blob in values.chain(self.checkpoint.as_ref().map(|saved| &saved.value)) {
            value.extend_from_slice(&blob.bytes);
        }
        value
    }

    pub(crate) fn check_size(&self) -> Result<()> {
        let bytes: usize = self.queue.iter().map(|entry| RECORD_BYTES + entry.value.bytes.len()).sum();
        if bytes <= QUEUE_BYTES {
            return Ok(());
        }
        let why = format!(
            "the election's {} candidates would take {bytes} bytes, and the limit is {QUEUE_BYTES}: use smaller candidate \
             values, or fewer candidates",
            self.queue.len()
        );
        Err(error(ErrorKind::Refused, why))
    }

    pub(crate) fn place(&self, session: &SessionId, serial: u64) -> Option<usize> {
        self.queue.iter().position(|entry| entry.serial == serial && entry.session == *session)
    }

    pub(crate) fn leader(&self) -> Option<Leader> {
        self.queue.first()?.leader()
    }

    pub(crate) fn candidates(&self) -> Vec<CandidateStatus> {
        let status = |entry: &Entry| {
            CandidateStatus::new(&entry.id, entry.value.bytes.clone(), entry.token.map(FencingToken::new))
                .with_key(entry.key(), &entry.attributes)
        };
        self.queue.iter().map(status).collect()
    }
}

impl Entry {
    /// Returns the key that identifies this candidacy as the receiver of requests to step down or requeue.
    pub(crate) fn key(&self) -> String {
        format!("{}-{}", self.session.0, self.serial)
    }

    pub(crate) fn leader(&self) -> Option<Leader> {
        Some(Leader::new(&self.id, self.value.bytes.clone(), FencingToken::new(self.token?)))
    }
}

/// Returns a cell's first line.
pub(crate) fn encode(cell: &impl Serialize) -> Vec<u8> {
    #[derive(Serialize)]
    struct Line<T> {
        format: u32,
        /// Makes every written value unique. Some stores use a hash of the value as its version, and a version
        /// must never repeat.
        nonce: u64,
        #[serde(flatten)]
        cell: T,
    }
    let mut line =
        serde_json::to_vec(&Line { format: FORMAT, nonce: random(), cell }).expect("keys are strings");
    line.push(b'\n');
    line
}

pub(crate) fn decode<T: DeserializeOwned>(key: &str, value: &[u8]) -> Result<T> {
    #[derive(Deserialize)]
    struct Line {
        format: u32,
    }
    let line = first_line(value);
    let invalid = |why: serde_json::Error| unreadable(key, &why.to_string());
    match serde_json::from_slice::<Line>(line).map_err(invalid)?.format {
        FORMAT => serde_json::from_slice(line).map_err(invalid),
        format => Err(error(
            ErrorKind::Unexpected,
            format!(
                "the store's key {key:?} has format {format}, but this version reads format {FORMAT}: upgrade this process"
            ),
        ).into_final()),
    }
}

fn first_line(value: &[u8]) -> &[u8] {
    value.split_inclusive(|byte| *byte == b'\n').next().unwrap_or_default()
}

fn unreadable(key: &str, why: &str) -> Error {
    let why = format!(
        "the store's key {key:?} cannot be read ({why}): if another program writes to it, move the elections elsewhere; \
         otherwise stop the processes that use the key, and delete the key"
    );
    // The error is retryable, because the value may be an error page from a gateway.
    error(ErrorKind::Unavailable, why)
}
