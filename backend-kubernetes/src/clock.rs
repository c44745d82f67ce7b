//! The wall clock, for the times that people and client-go read in a Lease. No decision of ours depends on them.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use election_core::clock::Instant;

/// The last second of the year 9999, the latest that a time can have.
const LAST_SECOND: u64 = 253_402_300_799;

/// Returns the `renewTime` that follows `previous`: the current time, but at least the next whole second, because some
/// versions of client-go notice a renewal only if the second has changed.
#[allow(clippy::disallowed_methods)] // The wall clock is what a Lease shows.
pub(crate) fn renew_time(previous: Option<&str>) -> String {
    let previous = previous.and_then(second).filter(|previous| *previous < LAST_SECOND);
    let next = UNIX_EPOCH + Duration::from_secs(previous.map_or(0, |previous| previous + 1));
    humantime::format_rfc3339_micros(SystemTime::now().max(next)).to_string()
}

/// Returns the whole seconds from 1970 to a time in UTC, as the server writes it.
pub(crate) fn second(time: &str) -> Option<u64> {
    Some(humantime::parse_rfc3339(time).ok()?.duration_since(UNIX_EPOCH).ok()?.as_secs())
}

/// Returns a duration as `leaseDurationSeconds`: rounded up, because others must wait for at least our TTL.
pub(crate) fn whole_seconds(duration: Duration) -> i32 {
    i32::try_from(duration.as_nanos().div_ceil(1_000_000_000)).unwrap_or(i32::MAX)
}

/// Sleeps until an instant of the clock that deadlines use.
pub(crate) async fn sleep_until(instant: Instant) {
    while Instant::now() < instant {
        tokio::time::sleep(instant.saturating_duration_since(Instant::now())).await;
    }
}
