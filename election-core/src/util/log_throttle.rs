//! Rate-limited logging, so that a persistent failure or a long wait does not flood the log.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::clock::{Instant, rounded};
use crate::util::mutex::Mutex;

/// The minimum interval between two log lines about the same failure.
const PERIOD: Duration = Duration::from_secs(60);

/// Returns `true` if a recurring failure should be logged now: once a minute for each `reason` in this process.
///
/// Keep details that change between occurrences out of `reason`.
///
/// ```
/// use election_core::backend::should_log;
///
/// assert!(should_log("no server answers"));
/// assert!(!should_log("no server answers"));
/// assert!(should_log("the password is wrong"));
/// ```
pub fn should_log(reason: &str) -> bool {
    static LOGGED: Mutex<BTreeMap<String, Instant>> = Mutex::new(BTreeMap::new());
    is_due(&mut LOGGED.lock(), reason, Instant::now())
}

/// Implements [`should_log`]. `logged` maps each reason logged within the last [`PERIOD`] to when it was logged.
fn is_due(logged: &mut BTreeMap<String, Instant>, reason: &str, now: Instant) -> bool {
    logged.retain(|_, at| now.saturating_duration_since(*at) < PERIOD);
    let due = !logged.contains_key(reason);
    if due {
        logged.insert(reason.to_owned(), now);
    }
    due
}

/// The waits that [`log_waiting`] has logged in the current [`PERIOD`].
struct WaitsLogged {
    since: Option<Instant>,
    waits: BTreeSet<String>,
}

impl WaitsLogged {
    const LIMIT: usize = 100;

    const fn new() -> Self {
        Self { since: None, waits: BTreeSet::new() }
    }

    fn is_due(&mut self, wait: impl Display, now: Instant) -> bool {
        if self.since.is_none_or(|since| now.saturating_duration_since(since) >= PERIOD) {
            self.since = Some(now);
            self.waits.clear();
        }
        self.waits.len() < Self::LIMIT && self.waits.insert(wait.to_string())
    }
}

/// Awaits `wait`, and logs the candidate being waited for: at the start, then once a minute.
///
/// A call for the same candidate and token does not repeat the line within that minute. Backends begin a new
/// wait whenever the record ahead changes, and a leader may change its value after every unit of work.
///
/// A process may wait in thousands of elections, so these lines are limited to 100 a minute per process.
///
/// # Cancel safety
/// Cancel safe if `wait` is.
pub async fn log_waiting<F: Future>(election: &str, ahead: &str, token: impl Display, wait: F) -> F::Output {
    static LOGGED: Mutex<WaitsLogged> = Mutex::new(WaitsLogged::new());
    let begun = tokio::time::Instant::now();
    tokio::pin!(wait);
    loop {
        if LOGGED.lock().is_due(format_args!("{election} {ahead} {token}"), Instant::now()) {
            let waited = rounded(begun.elapsed());
            tracing::info!(election, ahead, %token, ?waited, "waiting for the candidate ahead");
        }
        if let Ok(output) = timeout(PERIOD, &mut wait).await {
            return output;
        }
    }
}

/// Awaits `future`, and logs `what` every ten seconds until it completes.
pub(crate) async fn warn_while_waiting<F: Future>(
    election: &impl Display,
    what: &str,
    future: F,
) -> F::Output {
    tokio::pin!(future);
    loop {
        tokio::select! {
            // Poll the future last, because it may exhaust the task's coop budget and starve the timer.
            biased;
            () = sleep(Duration::from_secs(10)) => tracing::warn!(%election, "{what}"),
            done = &mut future => return done,
        }
    }
}

#[cfg(test)]
mod tests;
