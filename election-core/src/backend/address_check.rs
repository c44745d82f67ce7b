//! Detects that the service's address now leads to another server, while the old server keeps confirming renewals.
//!
//! A migration points a DNS name or a proxy at a new server. Open connections stay with the old server, and
//! new processes would elect a second leader on the new server once `max_ttl` has passed. So every session
//! periodically checks which server answers on a *new* connection. Waiting candidates check too, because the
//! old server would otherwise elect them one after another.
//!
//! The check is best effort: it relies on this process seeing the new address in time.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::error::{ErrorKind, Result};
use crate::util::log_throttle::should_log;
use crate::util::timer_slots::align_down;

/// The minimum interval between probes, which limits their cost when `max_ttl` is very short.
const MIN_INTERVAL: Duration = Duration::from_secs(1);

/// The interval doubles up to this limit while the server refuses the login. Servers log each refusal, and some
/// lock the account.
const MAX_REFUSED_INTERVAL: Duration = Duration::from_secs(60);

/// A migration counts as rolled back once the probes have reached only a previous server for this long. One
/// such probe is not enough, because DNS caches disagree for a while after a migration.
const ROLLBACK_AFTER: Duration = Duration::from_secs(60);

/// The writable primary that answered a probe on a new connection. The string identifies the server in logs.
#[derive(Debug)]
pub enum ProbeResult {
    /// The server that holds the session.
    Same,
    /// A previous server, which the session's server has replaced.
    Earlier(String),
    /// Any other server.
    New(String),
}

/// Calls `probe` three times per `max_ttl`, and returns when the address no longer leads to the server `identity`.
///
/// The caller must then drop its connections, and end the session with
/// [`Loss::Replaced`](crate::Loss::Replaced). Set `is_new` if the session's connection was just opened.
/// Otherwise the first probe is sent immediately, because the address may have moved while there was no
/// session.
///
/// # Cancel safety
/// Cancel safe if `probe` is.
pub async fn until_address_moves<F: Future<Output = Result<ProbeResult>>>(
    identity: &str,
    max_ttl: Duration,
    is_new: bool,
    probe: impl Fn() -> F,
) {
    let usual = (max_ttl / 3).max(MIN_INTERVAL);
    if is_new {
        sleep(align_down(usual)).await;
    }
    let mut interval = usual;
    let mut earlier_since = None;
    let other = loop {
        let began = Instant::now();
        let probed = probe().await;
        let is_refused = probed.as_ref().is_err_and(|error| error.kind() == ErrorKind::PermissionDenied);
        interval = if is_refused { (interval * 2).min(MAX_REFUSED_INTERVAL).max(usual) } else { usual };
        match probed {
            Ok(ProbeResult::Same) => earlier_since = None,
            Ok(ProbeResult::Earlier(other))
                if earlier_since.get_or_insert_with(Instant::now).elapsed() < ROLLBACK_AFTER =>
            {
                if should_log("an earlier server") {
                    tracing::warn!(
                        current = identity,
                        earlier = other,
                        "the service's address also leads to a previous server, so there can be two leaders: stop one of the two servers"
                    );
                }
            }
            Ok(ProbeResult::Earlier(other) | ProbeResult::New(other)) => break other,
            Err(error) if should_log("address check") => {
                tracing::warn!(%error, "cannot check whether the service has moved to another server, will check again");
            }
            Err(_) => {}
        }
        sleep(align_down(interval.saturating_sub(began.elapsed()))).await;
    };
    log_address_move(identity, &other);
}

/// Logs that the address has moved from the server `old` to the server `new`.
pub fn log_address_move(old: &str, new: &str) {
    tracing::warn!(
        old,
        new,
        "the service's address now leads to another server, or its data was replaced: ending all leaderships and reconnecting"
    );
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::error::{Error, ErrorExt, Operation};

    #[tokio::test(start_paused = true)]
    async fn failures_and_stale_dns_answers_are_ignored_but_a_rollback_is_not() {
        let probes = Cell::new(0);
        let probe = async || match probes.replace(probes.get() + 1) {
            ..50 => Err(Error::invalid_config("a standby")),
            n @ ..100 if n % 10 == 9 => Ok(ProbeResult::Same),
            _ => Ok(ProbeResult::Earlier("blue".into())),
        };
        until_address_moves("green", Duration::from_secs(10), true, probe).await;
        assert!((118..130).contains(&probes.get()), "{probes:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_refused_login_is_retried_with_backoff() {
        let began = Instant::now();
        let probes = Cell::new(0);
        let probe = async || {
            probes.set(probes.get() + 1);
            match began.elapsed().as_secs() {
                ..600 => Err(Error::new(ErrorKind::PermissionDenied, Operation::Connect)),
                _ => Ok(ProbeResult::New("blue".into())),
            }
        };
        until_address_moves("green", Duration::from_secs(10), true, probe).await;
        assert!((10..16).contains(&probes.get()), "{probes:?}");
    }
}
