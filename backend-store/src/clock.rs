//! The wall clock, for tokens and for the age of a generation. No deadline depends on it.

use std::time::{SystemTime, UNIX_EPOCH};

/// Returns the microseconds since 1970.
#[expect(clippy::disallowed_methods, reason = "only the wall clock goes on when a store forgets")]
pub(crate) fn unix_micros() -> u64 {
    let elapsed = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(elapsed.as_micros()).unwrap_or_default()
}
