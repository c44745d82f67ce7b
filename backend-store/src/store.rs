//! [`Store`]: the trait that an adapter for a custom store implements.

use async_trait::async_trait;
use futures::stream::{self, BoxStream, StreamExt};

use crate::error::StoreError;

/// A key-value store that supports compare-and-swap. Pass it to [`Config::new`](crate::Config::new), and test
/// it with [`check`](crate::check).
///
/// The store holds *cells*: keys with a value and a version. Keep the cells in a dedicated table, directory
/// or prefix in which nothing expires. A key is case-sensitive, and has at most 200 bytes from
/// `A-Z a-z 0-9 . _ -`. A value has at most [`MAX_CELL_BYTES`](crate::MAX_CELL_BYTES), and the same value is
/// never written twice.
///
/// Send each request once, and wait for its answer: the library handles timeouts and retries. A request that
/// arrives late or twice is harmless. The methods run concurrently on the library's own thread, so they
/// **must not block**, and their futures may be dropped at any point.
///
/// **A write that was confirmed must never be lost**, or there can be two leaders. A store that loses writes in a
/// restart or a failover must have a [`generation`](Self::generation).
#[async_trait]
pub trait Store: Send + Sync + 'static {
    /// Returns the cell, or `None` if it does not exist. The result must reflect every write that was
    /// confirmed before the call, so it must not come from a cache or a replica.
    ///
    /// # Errors
    /// If the store did not answer. Never return `None` unless the cell is known not to exist.
    async fn get(&self, key: &str) -> Result<Option<Cell>, StoreError>;

    /// Writes `value` only if the cell still has the version `expected`. If `expected` is `None`, writes only
    /// if the cell does not exist. The comparison and the write must be one atomic step. Returns the new
    /// version, or `None` on a conflict.
    ///
    /// If the cell has been deleted, the write is allowed to succeed whatever `expected` is.
    ///
    /// # Errors
    /// If the store did not answer. The write may or may not take effect.
    async fn swap(
        &self,
        key: &str,
        expected: Option<&Version>,
        value: Vec<u8>,
    ) -> Result<Option<Version>, StoreError>;

    /// Returns all keys with their versions, in any order. As with `get`, the result must reflect every write
    /// that was confirmed before the call, but it need not be an atomic snapshot.
    ///
    /// # Errors
    /// If the store did not answer.
    async fn list(&self) -> Result<Vec<(String, Version)>, StoreError>;

    /// Deletes the cell, if there is one. Its key is never used again.
    ///
    /// # Errors
    /// If the store did not answer.
    async fn delete(&self, key: &str) -> Result<(), StoreError>;

    /// Returns the store's generation. Implement this only for a store that can lose confirmed writes.
    ///
    /// The generation is a name that is the same for all processes, and that changes whenever writes may have
    /// been lost. After each change, no candidate is elected for [`max_ttl`](crate::Config::max_ttl).
    ///
    /// Read the generation when the store is opened. Once the generation has changed, **every request through
    /// this `Store` must fail without effect**, so check the generation atomically with each request. The
    /// library then reopens the store. Once a swap is confirmed in a generation, no swap may be confirmed in
    /// an earlier one.
    fn generation(&self) -> Option<String> {
        None
    }

    /// Returns whether confirmed writes survive restarts and failovers. If not, applications cannot use checkpoints
    /// unless they [accept the risk](election_core::SessionOptions::accept_data_loss). By default, a store is durable
    /// unless it has a [`generation`](Self::generation).
    ///
    /// # Errors
    /// If the store did not answer.
    async fn is_durable(&self) -> Result<bool, StoreError> {
        Ok(self.generation().is_none())
    }

    /// Returns a stream of *hints*: notifications that cells have changed, so that a handover need not wait
    /// for the next [poll](crate::Config::poll). Any hint may be lost. The library calls this method once,
    /// and reopens the store when the stream ends.
    fn changes(&mut self) -> BoxStream<'static, Change> {
        stream::pending().boxed()
    }
}

/// A value and its version, as returned by [`Store::get`]. This struct will not gain fields.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cell {
    /// The value, exactly as it was written.
    pub value: Vec<u8>,
    /// The version that [`Store::swap`] returned when it wrote this value.
    pub version: Version,
}

/// Identifies one write of a cell: a counter, a random number, or a hash of the value such as an ETag. A
/// version must not repeat while the cell exists.
#[derive(Debug, Clone, Eq)]
pub struct Version {
    tag: String,
    detail: String,
}

impl Version {
    /// Creates a version. `get`, `swap` and `list` must return the same `tag` for the same write.
    #[must_use]
    pub fn new(tag: impl ToString) -> Self {
        Self { tag: tag.to_string(), detail: String::new() }
    }

    /// Returns the tag that the version was created from.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.tag
    }

    /// Attaches data that `swap` needs but that listings omit, as on Google Cloud Storage. Comparisons ignore
    /// the detail, and a version from a listing is never passed to `swap`.
    #[must_use]
    pub fn with_detail(self, detail: impl Into<String>) -> Self {
        Self { detail: detail.into(), ..self }
    }

    /// Returns the data that [`with_detail`](Self::with_detail) attached, or an empty string.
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
    /// Creates a notification that the cell `key` now has `version`, or was deleted if `version` is `None`.
    #[must_use]
    pub fn new(key: impl Into<String>, version: Option<Version>) -> Self {
        Self { key: key.into(), version, write: None }
    }

    /// Adds the version that the write replaced, and the new value. The library then uses this value instead
    /// of calling `get`, so the data must be as trustworthy as the result of a `get`.
    #[must_use]
    pub fn with_value(self, replaced: Version, value: Vec<u8>) -> Self {
        Self { write: Some((replaced, value)), ..self }
    }
}
