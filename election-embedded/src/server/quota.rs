//! [`Quota`]: what one principal may hold on a member.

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
    /// See [`QUOTA_WRITES`].
    pub writes: Arc<Semaphore>,
    memory: Arc<Semaphore>,
    /// The charged values by address: how many messages share each, and its part of `memory`.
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
    /// Charges a request of `bytes`; `None` if it does not fit. It never waits, because that would also delay the
    /// renewals behind the request on its connection.
    pub(super) fn try_charge(&self, bytes: usize, essential: bool) -> Option<OwnedSemaphorePermit> {
        let bytes = u32::try_from(bytes + REQUEST_OVERHEAD).ok()?;
        let permit = self.memory.clone().try_acquire_many_owned(bytes).ok()?;
        (essential || self.memory.available_permits() >= QUOTA_MEMORY_RESERVE).then_some(permit)
    }

    /// Charges a value, once for all the messages that share its memory; `None` if it does not fit.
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
    /// Kept, so that no other value gets its address.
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
