//! Makes a long sleep cost one wake-up instead of two.
//!
//! Tokio keeps far timers in slots of 64 ms, counted from the start of the runtime. Its thread wakes when a slot begins,
//! and again when a timer in it is due. A sleep that ends just as a slot begins needs only the first wake-up, and shares
//! it with all others that end there. Nothing but the number of wake-ups depends on this detail of tokio.

use std::cell::Cell;
use std::io;
use std::time::Duration;

use tokio::runtime::{Builder, Runtime};
use tokio::time::Instant;

const SLOT: Duration = Duration::from_millis(64);

/// A duration is changed by at most this part of it.
const TOLERANCE: u32 = 16;

thread_local! {
    /// When the first slot of this thread's runtime began. Only on the runtimes of [`one_thread`].
    static FIRST_SLOT: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Starts a runtime with one worker thread, on which [`about`] and [`at_most`] take effect.
///
/// # Errors
/// If the process may not have a few more descriptors.
pub fn one_thread(name: &str) -> io::Result<Runtime> {
    // Not `new_current_thread`: that has no thread of its own to run the tasks. To wake its one worker, this scheduler
    // makes a system call only if the worker is parked.
    let mut builder = Builder::new_multi_thread();
    builder.worker_threads(1).thread_name(name).enable_all();
    // A moment before tokio's own reading. It rounds timers up to whole milliseconds, which covers the difference.
    let first_slot = Instant::now();
    builder.on_thread_start(move || FIRST_SLOT.set(Some(first_slot))).build()
}

/// Returns the time until the slot that begins nearest to the end of `duration`, if that changes it by at most a
/// sixteenth, and otherwise `duration`. For work that recurs while nothing happens.
#[must_use]
pub fn about(duration: Duration) -> Duration {
    FIRST_SLOT.get().map_or(duration, |first| align(first.elapsed(), duration, SLOT / 2))
}

/// Like [`about`], but never returns more than `duration`.
#[must_use]
pub fn at_most(duration: Duration) -> Duration {
    FIRST_SLOT.get().map_or(duration, |first| align(first.elapsed(), duration, Duration::ZERO))
}

/// `now` counts from the first slot. The result exceeds `duration` by at most `later`.
fn align(now: Duration, duration: Duration, later: Duration) -> Duration {
    let latest = duration.saturating_add(later);
    // Less than a slot, so it fits.
    let into_slot = (now.saturating_add(latest).as_nanos() % SLOT.as_nanos()) as u64;
    let aligned = latest.saturating_sub(Duration::from_nanos(into_slot));
    if aligned.abs_diff(duration) <= duration / TOLERANCE { aligned } else { duration }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sleep_ends_where_a_slot_begins_unless_that_changes_it_much() {
        let ms = Duration::from_millis;
        for (now, duration, later, expected) in
            [(1, 1666, 0, 1663), (1, 500, 32, 511), (1, 500, 0, 500), (60, 10, 32, 10), (63, 0, 32, 0)]
        {
            assert_eq!(align(ms(now), ms(duration), ms(later)), ms(expected), "{duration} ms at {now} ms");
        }
        assert!(align(ms(1), Duration::MAX, SLOT) > Duration::MAX - SLOT);
    }

    #[test]
    fn only_the_librarys_runtimes_change_a_duration() {
        let hour = Duration::from_secs(3600);
        assert_eq!((about(hour), at_most(hour)), (hour, hour));
        let runtime = one_thread("test").unwrap();
        let shortened = runtime.spawn(async move { (0..100).map(|_| at_most(hour)).min() });
        assert!((hour - SLOT..hour).contains(&runtime.block_on(shortened).unwrap().unwrap()));
    }
}
