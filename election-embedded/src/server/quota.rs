//! [`Quota`]: what one principal may hold on a member.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::network::limits::{
    QUOTA_LISTS, QUOTA_MEMORY, QUOTA_MEMORY_RESERVE, QUOTA_QUEUED_BYTES, QUOTA_WRITES, REQUEST_OVERHEAD,
};

/// The resources that all connections of one principal share. The semaphores are never closed.
#[derive(Debug)]
pub struct Quota {
    /// See [`QUOTA_WRITES`].
    pub writes: Arc<Semaphore>,
    memory: Arc<Semaphore>,
    pub(super) lists: Semaphore,
    pub(super) queued_bytes: Arc<Semaphore>,
}

impl Default for Quota {
    fn default() -> Self {
        Self {
            writes: Arc::new(Semaphore::new(QUOTA_WRITES)),
            memory: Arc::new(Semaphore::new(QUOTA_MEMORY)),
            lists: Semaphore::new(QUOTA_LISTS),
            queued_bytes: Arc::new(Semaphore::new(QUOTA_QUEUED_BYTES)),
        }
    }
}

impl Quota {
    /// Charges a request of `bytes`; `None` if it does not fit. It never waits, because that would also delay the
    /// renewals behind the request on its connection.
    pub(super) fn try_charge(&self, bytes: usize, essential: bool) -> Option<OwnedSemaphorePermit> {
        let bytes = u32::try_from(bytes + REQUEST_OVERHEAD).ok()?;
        let permit = self.memory.clone().try_acquire_many_owned(bytes).ok()?;
        (essential || self.memory.available_permits() >= QUOTA_MEMORY_RESERVE).then_some(permit)
    }
}
