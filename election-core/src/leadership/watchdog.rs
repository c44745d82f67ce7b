//! [`Watchdog`]: computes when a leadership ends because its work has hung.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::clock::Instant;

/// A countdown that is paused while the work is idle: some task waits, and no handle is busy.
#[derive(Default)]
pub(super) struct Watchdog {
    /// The timeout of the latest restart; `None` before the first.
    timeout: Option<Duration>,
    /// Whether the library set the timeout for its own code, as opposed to the application.
    pub(super) is_internal: bool,
    /// The number of background waits in progress, such as the wait for leadership guards to be dropped. A
    /// timeout that the library set for itself applies only while this is 0.
    pub(super) background_waits: u8,
    /// The time that was left when the countdown last started or paused.
    left: Duration,
    /// When the countdown last started; `None` while it is paused.
    running_since: Option<Instant>,
    /// The number of handles that have restarted the watchdog, and are neither waiting nor dropped.
    pub(super) busy: usize,
    /// The waits in progress.
    waits: BTreeSet<Wait>,
    waits_begun: u64,
}

/// A wait in progress. The first field is the time by which the wait must end. The second is a serial number
/// that distinguishes waits with the same end time.
pub(super) type Wait = (Instant, u64);

impl Watchdog {
    pub(super) fn timeout(&self) -> Option<Duration> {
        self.timeout
    }

    pub(super) fn restart(&mut self, timeout: Duration) {
        self.timeout = Some(timeout);
        self.left = timeout;
        self.running_since = None;
    }

    pub(super) fn begin_wait(&mut self, until: Instant) -> Wait {
        self.waits_begun += 1;
        self.waits.insert((until, self.waits_begun));
        (until, self.waits_begun)
    }

    pub(super) fn end_wait(&mut self, wait: Wait) {
        self.waits.remove(&wait);
    }

    /// Pauses or resumes the countdown after a state change. Returns when the watchdog expires, or `None` if
    /// no timeout applies.
    pub(super) fn due(&mut self, now: Instant) -> Option<Instant> {
        self.timeout?;
        if self.is_internal && self.background_waits > 0 {
            self.running_since = None;
            return None;
        }
        match self.waits.first() {
            Some(&(until, _)) if self.busy == 0 => {
                if let Some(since) = self.running_since.take() {
                    self.left = self.left.saturating_sub(now.saturating_duration_since(since));
                }
                // The countdown resumes when the earliest wait should end. If that wait does not return in
                // time, its runtime is blocked, which counts as a hang.
                Some(until + self.left)
            }
            _ => Some(*self.running_since.get_or_insert(now) + self.left),
        }
    }
}

#[cfg(test)]
mod tests;
