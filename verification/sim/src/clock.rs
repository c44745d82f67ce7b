//! [`MachineClock`]: a simulated machine's clock, which drifts from the simulation's true time.

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use election_core::clock::Instant;
use rustix::time::{ClockId, Timespec, clock_settime};

/// What a correct wall clock shows at the start of a run, in nanoseconds since 1970.
const WALL_CLOCK_AT_START: u64 = 1_800_000_000 * 1_000_000_000;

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
    /// How far its wall clock is ahead, in nanoseconds.
    pub(crate) wall_offset: AtomicI64,
}

impl MachineClock {
    pub(crate) fn new(true_time: u64, own: u64) -> Self {
        Self {
            true_time: AtomicU64::new(true_time),
            own: AtomicU64::new(own),
            wall_offset: AtomicI64::new(0),
        }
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

    /// Makes the machine's times the `CLOCK_BOOTTIME` and `CLOCK_REALTIME` of this OS process. Both the calls that set
    /// them and those that read them go to `preload.c`.
    pub(crate) fn install(&self) {
        let own = self.own();
        let time = Timespec::try_from(Duration::from_nanos(own)).expect("the time fits");
        clock_settime(ClockId::Boottime, time).expect("the seed runner preloads the simulated clock");
        assert_eq!(Instant::now().as_nanos(), own, "deadlines must use the simulated clock");
        // Keep this last. The kernel never allows the boot clock to be set, so by now it is certain that this call does
        // not reach the kernel, where it would set the real machine's clock.
        let wall =
            (WALL_CLOCK_AT_START + self.now()).saturating_add_signed(self.wall_offset.load(Ordering::SeqCst));
        let wall = Timespec::try_from(Duration::from_nanos(wall)).expect("the time fits");
        clock_settime(ClockId::Realtime, wall).expect("the simulated clock is preloaded");
    }
}
