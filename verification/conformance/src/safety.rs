//! Assertions whose failure a stalled machine cannot explain.
//!
//! Their messages begin with `SAFETY BROKEN`, so that a test runner that retries failures can tell them apart.

use std::fmt::Debug;

/// Like [`assert!`], for a condition that must hold however slow the machine is. For example, a check fails after a
/// resignation, and a later leader has a higher token.
#[macro_export]
macro_rules! assert_safe {
    ($condition:expr $(,)?) => {
        $crate::assert_safe!($condition, "{}", stringify!($condition))
    };
    ($condition:expr, $($message:tt)+) => {
        assert!($condition, "SAFETY BROKEN: {}", format_args!($($message)+))
    };
}

/// Asserts that the check of a leadership has failed with `loss`.
///
/// # Panics
/// If the check has succeeded, which is a safety violation. Also, but without that marker, if it has failed with
/// another loss: a stall can make a leadership expire before the expected event ends it.
#[track_caller]
pub fn assert_lost<T: Debug, L: Debug + PartialEq>(check: Result<T, L>, loss: L) {
    assert_safe!(check.is_err(), "the check returned {check:?}, but should have failed with {loss:?}");
    assert_eq!(check.err(), Some(loss));
}
