//! Makes a long sleep cost one wake-up instead of two.
//!
//! Tokio's timer wheel keeps distant timers in slots of 64 ms, counted from the start of the runtime. The
//! runtime's thread wakes when a slot begins, and again when a timer in that slot is due. A sleep that ends
//! exactly at the start of a slot needs only the first wake-up, and shares it with all other sleeps that end
//! there. If tokio changes this implementation detail, sleeps remain correct, and merely cost more wake-ups.

use std::cell::Cell;
use std::io;
use std::time::Duration;

use tokio::runtime::{Builder, Runtime};
use tokio::time::Instant;

const SLOT: Duration = Duration::from_millis(64);

/// Alignment changes a duration by at most `1 / TOLERANCE` of its length.
const TOLERANCE: u32 = 16;

thread_local! {
    /// When the first slot of this thread's runtime began. Set only on runtimes created by [`one_thread`].
    static FIRST_SLOT: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Starts a runtime with one worker thread, on which [`align_nearest`] and [`align_down`] take effect.
///
/// # Errors
/// Fails if the process has reached its limit of file descriptors.
pub fn one_thread(name: &str) -> io::Result<Runtime> {
    // A `new_current_thread` runtime would have no thread of its own to run the tasks. The multi-thread
    // scheduler needs a system call to wake its single worker only if the worker is parked.
    let mut builder = Builder::new_multi_thread();
    builder.worker_threads(1).thread_name(name).enable_all();
    // This is slightly earlier than the start time that tokio records. Tokio rounds timers up to whole
    // milliseconds, which absorbs the difference.
    let first_slot = Instant::now();
    builder.on_thread_start(move || FIRST_SLOT.set(Some(first_slot))).build()
}

/// Adjusts `duration` so that a sleep ends at the nearest slot boundary of tokio's timer wheel, which saves a
/// wake-up. Returns `duration` unchanged if the adjustment would exceed one sixteenth. Use this for periodic
/// work in an idle process.
#[must_use]
pub fn align_nearest(duration: Duration) -> Duration {
    FIRST_SLOT.get().map_or(duration, |first| align(first.elapsed(), duration, SLOT / 2))
}

/// Like [`align_nearest`], but never returns more than `duration`.
#[must_use]
pub fn align_down(duration: Duration) -> Duration {
    FIRST_SLOT.get().map_or(duration, |first| align(first.elapsed(), duration, Duration::ZERO))
}

/// Aligns the end of `duration` to a slot boundary. `now` is the time since the first slot began. The result
/// exceeds `duration` by at most `later`.
fn align(now: Duration, duration: Duration, later: Duration) -> Duration {
    let latest = duration.saturating_add(later);
    // The remainder is less than one slot, so it fits into a `u64`.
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
        let hour = Duration::from_hours(1);
        assert_eq!((align_nearest(hour), align_down(hour)), (hour, hour));
        let runtime = one_thread("test").unwrap();
        let shortened = runtime.spawn(async move { (0..100).map(|_| align_down(hour)).min() });
        assert!((hour - SLOT..hour).contains(&runtime.block_on(shortened).unwrap().unwrap()));
    }
}
