//! [`Network`]: delays the listings and requests of coordinators, and counts them.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use election_core::recipe::Mutex;
use election_core::{Coordinator, Operation, memory};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// The simulated network that all processes of a test share.
pub(super) struct Network {
    lags: Mutex<StdRng>,
    /// The number of requests and responses, excluding session renewals.
    messages: AtomicU32,
}

impl Network {
    pub(super) fn new(seed: u64) -> Self {
        Self { lags: Mutex::new(StdRng::seed_from_u64(!seed)), messages: AtomicU32::new(0) }
    }

    pub(super) fn requests(&self) -> u32 {
        self.messages.load(Ordering::Relaxed).div_ceil(2)
    }

    pub(super) fn connect(self: Arc<Self>, coordinator: &Coordinator) {
        memory::delay_requests(coordinator, move |operation| {
            self.messages.fetch_add(u32::from(operation != Operation::Renew), Ordering::Relaxed);
            let lags = matches!(operation, Operation::Observe | Operation::Transfer | Operation::Checkpoint);
            Duration::from_millis(if lags { self.lags.lock().random_range(0..20) } else { 0 })
        });
    }
}
