//! [`Tick`]: a time at which a schedule fires.

use std::fmt;
use std::str::FromStr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use election_core::recipe::ErrorExt;
use election_core::{Error, Result};
use jiff::Timestamp;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

/// A time at which a schedule fires. It is always a whole second.
///
/// A tick is the same for every attempt of every leader, and is part of the [idempotency key](super::Run::key). Ticks
/// are displayed, parsed and serialized in RFC 3339 format, in UTC: `2026-12-26T03:00:00Z`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Tick(Timestamp);

impl Tick {
    pub(super) const EPOCH: Self = Self(Timestamp::UNIX_EPOCH);

    /// Returns the seconds since the Unix epoch.
    #[must_use]
    pub fn unix_seconds(self) -> i64 {
        self.0.as_second()
    }

    /// Returns the tick as a `SystemTime`.
    #[must_use]
    pub fn time(self) -> SystemTime {
        UNIX_EPOCH + Duration::from_secs(self.unix_seconds().unsigned_abs())
    }

    /// Rounds `time` down to a whole second, clamped to the years 1970 to 9999.
    #[must_use]
    pub fn floor(time: SystemTime) -> Self {
        Self::EPOCH.plus(time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs())
    }

    /// Adds `seconds`, saturating in the year 9999.
    pub(super) fn plus(self, seconds: u64) -> Self {
        Self::clamped(self.unix_seconds().saturating_add_unsigned(seconds))
    }

    /// Subtracts `seconds`, saturating at the Unix epoch.
    pub(super) fn minus(self, seconds: u64) -> Self {
        Self::clamped(self.unix_seconds().saturating_sub_unsigned(seconds))
    }

    /// Returns the seconds from `earlier` to this tick, or zero if `earlier` is the later tick.
    pub(super) fn seconds_since(self, earlier: Self) -> u64 {
        u64::try_from(self.unix_seconds() - earlier.unix_seconds()).unwrap_or(0)
    }

    pub(super) fn timestamp(self) -> Timestamp {
        self.0
    }

    pub(super) fn clamped(seconds: i64) -> Self {
        let seconds = seconds.clamp(0, Timestamp::MAX.as_second());
        Self(Timestamp::from_second(seconds).unwrap_or(Timestamp::MAX))
    }
}

impl fmt::Display for Tick {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

impl fmt::Debug for Tick {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for Tick {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let parsed = text.parse::<Timestamp>().ok();
        parsed.map(|time| Self::clamped(time.as_second())).filter(|tick| Some(tick.0) == parsed).ok_or_else(
            || {
                Error::invalid_config(format!(
                    "the tick {text:?} is invalid: specify a time since 1970 in whole seconds, such as 2026-12-26T03:00:00Z"
                ))
            },
        )
    }
}

impl Serialize for Tick {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Tick {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(|error: Error| de::Error::custom(error.reason()))
    }
}
