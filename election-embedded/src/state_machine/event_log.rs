//! [`EventLog`]: the log lines and metrics that the group's leader emits for the entries that it applies.
//!
//! Expiries, removals by an administrator, and the leader changes that they cause are logged at info level, so that a
//! failover can be traced. Routine changes, which happen thousands of times a second, are logged at debug level.
//! Candidates' values and session keys are never logged.

use std::time::Duration;

use election_core::clock::Instant;

use super::command::{Command, Effect};
use super::state::State;
use crate::metrics;

/// The limit of info lines per second, counted separately for sessions and for elections. Logging blocks the
/// group's leader, and the expiry of one session may change 100,000 elections.
const LINES_PER_SECOND: usize = 16;

/// Counts the lines logged in the current second.
#[derive(Debug, Default)]
pub(super) struct EventLog {
    since: Option<Instant>,
    sessions: usize,
    elections: usize,
}

impl EventLog {
    /// Logs what an entry changed.
    pub(super) fn write(&mut self, command: &Command, effects: &[Effect], state: &State) {
        let expired = matches!(command, Command::ExpireSessions { .. });
        let involuntary = expired || matches!(command, Command::Remove { .. });
        if involuntary {
            let now = Instant::now();
            if self.since.is_none_or(|since| now.saturating_duration_since(since) > Duration::from_secs(1)) {
                *self = Self { since: Some(now), ..Self::default() };
            }
        }
        let Self { sessions, elections, .. } = self;
        macro_rules! log_event {
            ($count:expr, $($rest:tt)*) => {
                if !involuntary || *$count > LINES_PER_SECOND {
                    tracing::debug!($($rest)*);
                } else if *$count == LINES_PER_SECOND {
                    *$count += 1;
                    tracing::info!("too many session or leader changes: further events in this second are logged at debug level");
                } else {
                    *$count += 1;
                    tracing::info!($($rest)*);
                }
            };
        }
        for effect in effects {
            match effect {
                Effect::SessionOpened { session, ttl_ms } => {
                    metrics::count(metrics::SESSIONS_OPENED);
                    tracing::debug!(session, ttl_ms, "a session was opened");
                }
                Effect::SessionGone { session } => {
                    let why = if expired { "expired" } else { "closed" };
                    metrics::session_ended(why);
                    log_event!(sessions, session, why, "a session has ended");
                }
                Effect::Granted { .. } => metrics::count(metrics::GRANTED),
                Effect::Deposed { candidacy } => {
                    metrics::count(metrics::DEPOSED);
                    log_event!(elections, %candidacy, "a candidacy was removed by an administrator");
                }
                // Skip the leader lookup if the line would be discarded.
                Effect::LeaderChanged { .. }
                    if (!involuntary || *elections > LINES_PER_SECOND)
                        && !tracing::enabled!(tracing::Level::DEBUG) => {}
                Effect::QueueChanged { .. } => {}
                Effect::ValueChanged { election } => tracing::debug!(election, "a candidate's value changed"),
                Effect::LeaderChanged { election } => match state.leader(election) {
                    Some(leader) => {
                        let token = leader.token;
                        let leader = leader.id;
                        log_event!(elections, election, leader, token, "an election has a new leader");
                    }
                    None => {
                        log_event!(elections, election, "an election has no leader");
                    }
                },
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::Machine;
    use super::*;

    /// Logging must be rate limited: a slow log sink would block the group leader until the other members
    /// elect a new leader.
    #[test]
    fn a_thousand_expired_leaderships_log_few_lines() {
        let mut machine = Machine::default();
        let leading = machine.open();
        let waiting = machine.open();
        for number in 0..1000 {
            machine.campaign(leading, number, &format!("e{number}"));
        }
        machine.campaign(waiting, 0, "e0");
        let expiry = Command::ExpireSessions { sessions: vec![leading] };
        machine.apply(expiry.clone());
        // Register a second subscriber. With only one, `tracing` lets a test on another thread disable a call
        // site for all threads.
        let _second = tracing::Dispatch::new(tracing::subscriber::NoSubscriber::new());
        let log = tempfile::NamedTempFile::new().unwrap();
        let subscriber = tracing_subscriber::fmt().with_ansi(false).with_writer(log.reopen().unwrap());
        tracing::subscriber::with_default(subscriber.finish(), || {
            EventLog::default().write(&expiry, &machine.effects, &machine.state);
        });
        let log = std::fs::read_to_string(log.path()).unwrap();
        assert!(
            log.contains("why=\"expired\"")
                && log.contains("leader=\"c0\"")
                && log.contains("further events"),
            "{log}"
        );
        assert_eq!(log.lines().count(), 1 + 16 + 1, "{log}");
    }
}
