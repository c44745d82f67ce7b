//! Wall-clock timestamps, for display only. No decision depends on them.

use std::{fmt, time::SystemTime};

use serde::{Serialize, Serializer};

/// A wall-clock time, formatted like `2025-01-31T23:59:59.999Z`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Timestamp(SystemTime);

impl Timestamp {
    #[expect(clippy::disallowed_methods, reason = "only displayed")]
    pub(crate) fn now() -> Self {
        Self(SystemTime::now())
    }
}

impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        humantime::format_rfc3339_millis(self.0).fmt(f)
    }
}

impl Serialize for Timestamp {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}
