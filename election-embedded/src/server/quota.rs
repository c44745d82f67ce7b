//! [`Quota`]: the resources that one principal (certificate name or address) may use on a member.

use std::collections::hash_map::{Entry, HashMap};
use std::sync::Arc;

use bytes::Bytes;
use election_core::backend::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::network::limits::{
    QUOTA_LISTS, QUOTA_MEMORY, QUOTA_MEMORY_RESERVE, QUOTA_QUEUED_BYTES, QUOTA_WRITES, REQUEST_OVERHEAD,
};

/// The resources that all connections of one principal share. The semaphores are never closed.
#[derive(Debug)]
pub struct Quota {
    /// Limits the principal's pending writes to [`QUOTA_WRITES`].
    pub writes: Arc<Semaphore>,
    memory: Arc<Semaphore>,
    /// The large values in outgoing messages that count against `memory`, keyed by their memory address.
    /// Each entry has the number of messages that share the value, and the value's permit from `memory`.
    values: Mutex<HashMap<usize, (usize, OwnedSemaphorePermit)>>,
    pub(super) lists: Semaphore,
    pub(super) queued_bytes: Arc<Semaphore>,
}

impl Default for Quota {
    fn default() -> Self {
        Self {
            writes: Arc::new(Semaphore::new(QUOTA_WRITES)),
            memory: Arc::new(Semaphore::new(QUOTA_MEMORY)),
            values: Mutex::default(),
            lists: Semaphore::new(QUOTA_LISTS),
            queued_bytes: Arc::new(Semaphore::new(QUOTA_QUEUED_BYTES)),
        }
    }
}

impl Quota {
    /// Charges a request of `bytes` to the memory quota, or returns `None` if the request does not fit. This
    /// never waits, because waiting would also delay the renewals that follow on the same connection.
    pub(super) fn try_charge(&self, bytes: usize, essential: bool) -> Option<OwnedSemaphorePermit> {
        let bytes = u32::try_from(bytes + REQUEST_OVERHEAD).ok()?;
        let permit = self.memory.clone().try_acquire_many_owned(bytes).ok()?;
        (essential || self.memory.available_permits() >= QUOTA_MEMORY_RESERVE).then_some(permit)
    }

    /// Charges a value to the memory quota, or returns `None` if the value does not fit. Messages that share
    /// the value's memory are charged only once.
    pub(super) fn try_charge_value(&self, value: &Bytes) -> Option<ChargedValue<'_>> {
        match self.values.lock().entry(value.as_ptr().addr()) {
            Entry::Occupied(mut shared) => shared.get_mut().0 += 1,
            Entry::Vacant(new) => {
                new.insert((1, self.try_charge(value.len(), false)?));
            }
        }
        Some(ChargedValue { quota: self, value: value.clone() })
    }
}

/// One message's share in the charge for a value. Released on drop.
pub(super) struct ChargedValue<'a> {
    quota: &'a Quota,
    /// Keeps the value alive, so that no other value can reuse its memory address, which is the key in
    /// `values`.
    value: Bytes,
}

impl Drop for ChargedValue<'_> {
    fn drop(&mut self) {
        let mut values = self.quota.values.lock();
        let address = self.value.as_ptr().addr();
        match values.get_mut(&address) {
            Some((messages @ 2.., _)) => *messages -= 1,
            _ => drop(values.remove(&address)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shared_value_is_charged_once_until_its_last_message_is_gone() {
        let quota = Quota::default();
        let value = Bytes::from(vec![0; 5000]);
        for charged in [value.clone(), value].map(|value| quota.try_charge_value(&value).unwrap()) {
            assert_eq!(quota.memory.available_permits(), QUOTA_MEMORY - 5000 - REQUEST_OVERHEAD);
            drop(charged);
        }
        assert_eq!(quota.memory.available_permits(), QUOTA_MEMORY);
    }
}
