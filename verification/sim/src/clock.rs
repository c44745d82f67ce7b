//! [`MachineClock`]: the true time, and a machine's drifting view of it.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use election_core::clock::Instant;
use rustix::time::{ClockId, Timespec, clock_settime};

/// The clock of one machine.
///
/// A machine's milliseconds are slightly longer or shorter than true ones, according to its rate. The clock advances
/// one millisecond at a time, so everything a process does within one millisecond happens at the same instant.
#[derive(Debug)]
pub(crate) struct MachineClock {
    /// The true time, in nanoseconds since the start of the run.
    true_time: AtomicU64,
    /// The machine's own time.
    own: AtomicU64,
}

impl MachineClock {
    pub(crate) fn new(true_time: u64, own: u64) -> Self {
        Self { true_time: AtomicU64::new(true_time), own: AtomicU64::new(own) }
    }

    pub(crate) fn set(&self, true_time: u64, own: u64) {
        self.true_time.store(true_time, Ordering::SeqCst);
        self.own.store(own, Ordering::SeqCst);
    }

    /// The true time.
    pub(crate) fn now(&self) -> u64 {
        self.true_time.load(Ordering::SeqCst)
    }

    /// The machine's own time.
    pub(crate) fn own(&self) -> u64 {
        self.own.load(Ordering::SeqCst)
    }

    /// Makes the machine's own time the `CLOCK_BOOTTIME` of this OS process. Both the call that sets it and those that
    /// read it go to `preload.c`; the kernel never allows this clock to be set.
    pub(crate) fn install(&self) {
        let own = self.own();
        let time = Timespec::try_from(Duration::from_nanos(own)).expect("the time fits");
        clock_settime(ClockId::Boottime, time).expect("the seed runner preloads the simulated clock");
        assert_eq!(Instant::now().as_nanos(), own, "deadlines must use the simulated clock");
    }
}
