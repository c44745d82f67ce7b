//! [`Quarantine`]: a longer settling time for new members, after a member has left while its work was failing.
//!
//! A restart discards a member's circuit breaker, so the other members remember the failure. The quarantine applies to
//! every new member, because a restarted process may have a new name.

use std::time::Duration;

use tokio::time::Instant;

use super::breaker::{FORGOTTEN_AFTER, MAX_SUSPENSION};
use super::roster::Roster;

const MIN_LENGTH: Duration = Duration::from_secs(60);

pub(super) struct Quarantine {
    /// How long each new member waits after joining.
    pub(super) length: Duration,
    since: Instant,
    /// The members that joined before the unhealthy member, and so cannot be its replacements.
    older: Vec<String>,
}

impl Quarantine {
    /// Returns the minimum wait (the quarantine) that the member `id` requests for new members, after the
    /// group's membership has changed from `before` to `after`.
    ///
    /// Expiry needs no timer: a quarantine matters only to new members, and each join changes the roster.
    pub(super) fn update(current: Option<Self>, before: &Roster, after: &Roster, id: &str) -> Option<Self> {
        let mut current = current.filter(|it| it.since.elapsed() < FORGOTTEN_AFTER);
        for (position, member) in before.members.iter().enumerate() {
            if member.rank.is_none() || after.member(&member.id).is_some_and(|it| !it.announced.is_leaving) {
                continue;
            }
            let older = &before.members[..position];
            if !member.announced.is_unhealthy {
                // A healthy member has crashed or is being redeployed. If it is one of the older members, end
                // the quarantine, because the group needs new members to replace it.
                current = current.filter(|it| !it.older.contains(&member.id));
            } else if older.iter().any(|it| it.id == id && it.is_healthy())
                && current.as_ref().is_none_or(|it| it.since.elapsed() >= it.length)
            {
                // Only members that joined before the unhealthy member request a quarantine. Otherwise the new
                // members of a deployment that repairs a broken group would delay each other. The quarantine
                // doubles only if it has been in force for its full length. An earlier departure does not
                // show that it was too short, because no member can have waited through all of it yet.
                let length = current.map_or(MIN_LENGTH, |it| MAX_SUSPENSION.min(it.length * 2));
                let older = older.iter().map(|it| it.id.clone()).collect();
                current = Some(Self { length, since: Instant::now(), older });
            }
        }
        current
    }
}
