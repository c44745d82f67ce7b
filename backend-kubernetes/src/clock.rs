//! The wall clock, for the times that people and client-go read in a Lease. No decision of ours depends on them.

use std::time::Duration;

use election_core::clock::Instant;
use k8s_openapi::jiff::Timestamp;

/// Returns the `renewTime` that follows `previous`: the current time, but at least the next whole second, because some
/// versions of client-go notice a renewal only if the second has changed.
pub(crate) fn renew_time(previous: Option<&str>) -> String {
    let previous = previous.and_then(|previous| previous.parse::<Timestamp>().ok());
    let next = previous.and_then(|previous| Timestamp::from_second(previous.as_second() + 1).ok());
    format!("{:.6}", Timestamp::now().max(next.unwrap_or(Timestamp::MIN)))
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
