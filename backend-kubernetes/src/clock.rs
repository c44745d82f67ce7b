//! Wall-clock timestamps for the Lease fields that people and client-go read. This library never uses their values
//! to decide who leads.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use election_core::clock::RawInstant;

/// The last second of the year 9999, which is the latest time that RFC 3339 can represent.
const LAST_SECOND: u64 = 253_402_300_799;

/// Returns the `renewTime` that follows `previous`: the current time, but at least the next whole second, because some
/// versions of client-go notice a renewal only if the second has changed.
#[allow(clippy::disallowed_methods)] // The wall clock is what a Lease shows.
pub(crate) fn renew_time(previous: Option<&str>) -> String {
    let previous = previous.and_then(second).filter(|previous| *previous < LAST_SECOND);
    let next = UNIX_EPOCH + Duration::from_secs(previous.map_or(0, |previous| previous + 1));
    humantime::format_rfc3339_micros(SystemTime::now().max(next)).to_string()
}

/// Parses an RFC 3339 time in UTC, as the server writes it, into whole seconds since the Unix epoch.
pub(crate) fn second(time: &str) -> Option<u64> {
    Some(humantime::parse_rfc3339(time).ok()?.duration_since(UNIX_EPOCH).ok()?.as_secs())
}

/// Converts a duration to `leaseDurationSeconds`. Rounds up, because other candidates must wait for at least our TTL.
pub(crate) fn whole_seconds(duration: Duration) -> i32 {
    i32::try_from(duration.as_nanos().div_ceil(1_000_000_000)).unwrap_or(i32::MAX)
}

/// Sleeps until `instant` on the clock of the expiry timers.
pub(crate) async fn sleep_until(instant: RawInstant) {
    while RawInstant::now() < instant {
        tokio::time::sleep(instant.saturating_duration_since(RawInstant::now())).await;
    }
}
