//! [`Store`]: what an adapter implements.

use async_trait::async_trait;
use futures::stream::{self, BoxStream, StreamExt};

use crate::error::StoreError;

/// A store that can compare and swap. Give it to [`Config::new`](crate::Config::new), and test it with
/// [`check`](crate::check).
///
/// It holds *cells*: keys with a value and a version. Give them a table, folder or prefix of their own, in which nothing
/// expires. A key has at most 200 bytes of `A-Z a-z 0-9 . _ -`, and its case matters. A value has at most
/// [`MAX_CELL_BYTES`](crate::MAX_CELL_BYTES), and the same one is never written twice.
///
/// Send each request once, and wait for its answer: timeouts and retries are the library's. It does no harm if a request
/// arrives late or twice. The methods run concurrently on the library's own thread, so they **must not block**, and
/// their futures may be dropped at any point.
///
/// **A write that was confirmed must never be lost**, or there can be two leaders. A store that loses writes in a
/// restart or a failover must have a [`generation`](Self::generation).
#[async_trait]
pub trait Store: Send + Sync + 'static {
    /// Returns the cell, or `None` if there is none. It reflects every write that was confirmed before the call, so it
    /// must not come from a cache or a replica.
    ///
    /// # Errors
    /// If the store did not answer. Never return `None` in doubt.
    async fn get(&self, key: &str) -> Result<Option<Cell>, StoreError>;

    /// Writes `value` only if the cell still has the version `expected`, or, given `None`, only if there is no such cell.
    /// The comparison and the write are one atomic step. Returns the new version, or `None` for a conflict.
    ///
    /// If the cell has been deleted, any `expected` may succeed.
    ///
    /// # Errors
    /// If the store did not answer. The write may or may not take effect.
    async fn swap(
        &self,
        key: &str,
        expected: Option<&Version>,
        value: Vec<u8>,
    ) -> Result<Option<Version>, StoreError>;

    /// Returns all keys with their versions, in any order. Like `get`, it reflects every write that was confirmed before
    /// the call, but it need not be one snapshot.
    ///
    /// # Errors
    /// If the store did not answer.
    async fn list(&self) -> Result<Vec<(String, Version)>, StoreError>;

    /// Deletes the cell, if there is one. Its key is never used again.
    ///
    /// # Errors
    /// If the store did not answer.
    async fn delete(&self, key: &str) -> Result<(), StoreError>;

    /// For a store that can lose confirmed writes: a name that is the same for all processes, and changes whenever that
    /// may have happened. After each change no candidate is elected for [`max_ttl`](crate::Config::max_ttl).
    ///
    /// Read it when the store is opened. Once it has changed, **every request through this value must fail without
    /// effect**, so compare it atomically with each. The library then opens the store again. Once a swap is confirmed in
    /// a generation, none may be confirmed in an earlier one.
    fn generation(&self) -> Option<String> {
        None
    }

    /// Hints that cells have changed, so that a handover need not wait for the next [poll](crate::Config::poll). Any may be
    /// lost. It is called once, and when the stream ends, the library opens the store again.
    fn changes(&mut self) -> BoxStream<'static, Change> {
        stream::pending().boxed()
    }
}

/// What [`Store::get`] returns. It will not gain fields.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cell {
    /// The value, exactly as it was written.
    pub value: Vec<u8>,
    /// What [`Store::swap`] returned for that write.
    pub version: Version,
}

/// Identifies one write of a cell: a counter, a random number, or a hash of the value such as an ETag. It must not repeat
/// while the cell exists.
#[derive(Debug, Clone, Eq)]
pub struct Version {
    tag: String,
    detail: String,
}

impl Version {
    /// Creates a version. `get`, `swap` and `list` must give the same text for the same write.
    #[must_use]
    pub fn new(tag: impl ToString) -> Self {
        Self { tag: tag.to_string(), detail: String::new() }
    }

    /// Returns the text that it was created from.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.tag
    }

    /// Adds what a swap needs and a listing omits, as on Google Cloud Storage. Comparisons ignore it, and a version from
    /// a listing is never passed to `swap`.
    #[must_use]
    pub fn with_detail(self, detail: impl Into<String>) -> Self {
        Self { detail: detail.into(), ..self }
    }

    /// Returns what [`with_detail`](Self::with_detail) has added, or an empty text.
    #[must_use]
    pub fn detail(&self) -> &str {
        &self.detail
    }
}

impl PartialEq for Version {
    fn eq(&self, other: &Self) -> bool {
        self.tag == other.tag
    }
}

/// An item of [`Store::changes`].
#[derive(Debug, Clone)]
pub struct Change {
    pub(crate) key: String,
    pub(crate) version: Option<Version>,
    /// The version that was replaced, and the new value.
    pub(crate) write: Option<(Version, Vec<u8>)>,
}

impl Change {
    /// The cell `key` has got this version, or with `None`, has been deleted.
    #[must_use]
    pub fn new(key: impl Into<String>, version: Option<Version>) -> Self {
        Self { key: key.into(), version, write: None }
    }

    /// Adds the version that the write has replaced, and its value. That saves the receiver a `get`, so it must be as
    /// trustworthy as one.
    #[must_use]
    pub fn with_value(self, replaced: Version, value: Vec<u8>) -> Self {
        Self { write: Some((replaced, value)), ..self }
    }
}
