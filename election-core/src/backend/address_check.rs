//! Detects that the service's address now leads to another server, while the old server keeps confirming renewals.
//!
//! A migration points a DNS name or a proxy at a new server. Open connections stay with the old server, and new processes
//! would elect a second leader on the new server once `max_ttl` has passed. So every session periodically asks who answers
//! on a *new* connection. Standbys ask too, or the old server would elect them one after another.
//!
//! The check reduces harm, but is no proof: it relies on this process seeing the new address in time.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::error::Result;
use crate::util::log_throttle::log_due;
use crate::util::timer_slots::at_most;

/// Limits the cost of a very short `max_ttl`.
const MIN_INTERVAL: Duration = Duration::from_secs(1);

/// DNS caches disagree for a while after a move, so an earlier server counts only if no other has answered for this long.
/// That happens when the operator has undone the move.
const ROLLBACK_AFTER: Duration = Duration::from_secs(60);

/// The writable primary that has answered on a new connection, with its identity for the log.
#[derive(Debug)]
pub enum Answered {
    /// The session's server.
    Same,
    /// A server that the session's server has replaced.
    Earlier(String),
    /// Any other server.
    New(String),
}

/// Calls `probe` three times per `max_ttl`, and returns when the address no longer leads to the server `identity`.
///
/// The caller must then drop its connections, and end the session with [`Loss::Replaced`](crate::Loss::Replaced). The first
/// probe is immediate unless the connection `is_new`, because the address may have moved while there was no session.
///
/// # Cancel safety
/// Cancel safe if `probe` is.
pub async fn until_address_moves<F: Future<Output = Result<Answered>>>(
    identity: &str,
    max_ttl: Duration,
    is_new: bool,
    probe: impl Fn() -> F,
) {
    let pause = || sleep(at_most((max_ttl / 3).max(MIN_INTERVAL)));
    if is_new {
        pause().await;
    }
    let mut earlier_since = None;
    let other = loop {
        let next = pause();
        match probe().await {
            Ok(Answered::Same) => earlier_since = None,
            Ok(Answered::Earlier(other))
                if earlier_since.get_or_insert_with(Instant::now).elapsed() < ROLLBACK_AFTER =>
            {
                if log_due("an earlier server") {
                    tracing::warn!(
                        current = identity,
                        earlier = other,
                        "the address also leads to an earlier server, which can elect a second leader: stop one of the two"
                    );
                }
            }
            Ok(Answered::Earlier(other) | Answered::New(other)) => break other,
            Err(error) if log_due("address check") => {
                tracing::warn!(%error, "cannot check on a new connection that the address leads to the same server");
            }
            Err(_) => {}
        }
        next.await;
    };
    tracing::warn!(
        old = identity,
        new = other,
        "the address now leads to another server, or to replaced data: ending all leaderships and reconnecting"
    );
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::error::{Error, ErrorExt};

    #[tokio::test(start_paused = true)]
    async fn failures_and_stale_dns_answers_are_ignored_but_a_rollback_is_not() {
        let probes = Cell::new(0);
        let probe = async || match probes.replace(probes.get() + 1) {
            ..50 => Err(Error::invalid_config("a standby")),
            n @ ..100 if n % 10 == 9 => Ok(Answered::Same),
            _ => Ok(Answered::Earlier("blue".into())),
        };
        until_address_moves("green", Duration::from_secs(10), true, probe).await;
        assert!((118..130).contains(&probes.get()), "{probes:?}");
    }
}
