//! The wall clock. It chooses a new group's first index and nothing else: no deadline depends on it.

use std::time::SystemTime;

/// Microseconds since 1970, at most 2^61.
#[expect(clippy::disallowed_methods, reason = "nothing else survives a restart of every member")]
pub(crate) fn wall_micros() -> u64 {
    let elapsed = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    elapsed.as_micros().min(1 << 61) as u64
}
