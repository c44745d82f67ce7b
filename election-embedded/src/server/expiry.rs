//! Session expiry, which runs on the group leader.

use std::time::Duration;

use election_core::clock::RawInstant;
use tokio::time::timeout;

use crate::state_machine::{Replica, SessionId, Term};

const MAX_EXPIRIES_PER_ENTRY: usize = 1000;

/// Proposes the expiry of every session whose deadline has passed. Never returns.
///
/// `propose` writes an `ExpireSessions` command, and returns whether it was applied. The command must not enter the log
/// after `term` has ended: another leader may have renewed these sessions by then.
pub async fn expire_sessions<F>(replica: &Replica, term: Term, propose: impl Fn(Vec<SessionId>) -> F)
where
    F: Future<Output = bool>,
{
    let mut pending: Vec<SessionId> = Vec::new();
    loop {
        let (due, next_deadline) = replica.mark_due(term);
        pending.extend(due);
        // `mark_due` has marked these sessions as expiring, so they can no longer be renewed. If a proposal fails, its
        // sessions stay marked and are proposed again.
        for sessions in std::mem::take(&mut pending).chunks(MAX_EXPIRIES_PER_ENTRY) {
            if !propose(sessions.to_vec()).await {
                pending.extend_from_slice(sessions);
            }
        }
        // One log entry removes only a limited number of an ended session's candidacies. Propose empty
        // `ExpireSessions` commands to remove the rest.
        while replica.has_leftovers() && propose(Vec::new()).await {}
        let pause = match next_deadline {
            _ if !pending.is_empty() => Duration::from_millis(5),
            Some(deadline) => deadline.saturating_duration_since(RawInstant::now()),
            None => Duration::from_hours(1),
        };
        timeout(pause, replica.deadlines_changed()).await.ok();
    }
}
