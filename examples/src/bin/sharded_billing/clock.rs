//! The wall clock. No leadership deadline depends on it.

use std::time::SystemTime;

#[expect(clippy::disallowed_methods, reason = "another host must be able to compare the time with its own")]
pub(crate) fn now() -> SystemTime {
    SystemTime::now()
}
