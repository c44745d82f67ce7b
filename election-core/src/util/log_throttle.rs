//! Rate-limited logging, so that a persistent failure or a long wait does not flood the log.

use std::collections::BTreeMap;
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

/// Awaits `wait`, and logs the candidate being waited for: at the start, then once a minute.
///
/// A process may wait in thousands of elections, so these lines are limited to 100 a minute per process.
///
/// # Cancel safety
/// Cancel safe if `wait` is.
pub async fn log_waiting<F: Future>(election: &str, ahead: &str, token: impl Display, wait: F) -> F::Output {
    const LINES: usize = 100;
    /// The start of the current period, and the number of lines in it.
    static LOGGED: Mutex<(Option<Instant>, usize)> = Mutex::new((None, 0));
    let begun = tokio::time::Instant::now();
    tokio::pin!(wait);
    loop {
        let line = {
            let mut logged = LOGGED.lock();
            let now = Instant::now();
            if logged.0.is_none_or(|begun| now.saturating_duration_since(begun) >= PERIOD) {
                *logged = (Some(now), 0);
            }
            logged.1 += 1;
            logged.1
        };
        if line <= LINES {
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
