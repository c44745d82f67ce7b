//! [`BootTracker`]: which process each of the other members is, and how much it has acknowledged.
//!
//! Raft counts on it that an id is one process, which forgets nothing. A data directory that was copied breaks that, and its
//! incarnation does not tell:
//!
//! | what happened | what exposes it |
//! | --- | --- |
//! | a second process runs on a copy | only one of them answers at the member's address: that one is the member |
//! | an older copy was put back | it has fewer commits than the member had acknowledged to this node |

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::refusal::HandshakeError;
use super::wire::BootInfo;
use crate::state_machine::NodeId;

#[derive(Debug, Clone, Copy)]
struct Known {
    nonce: u64,
    /// The most commits that it had when it answered.
    commits: u64,
}

/// What this process knows of the others'.
#[derive(Debug, Default)]
pub struct BootTracker(Mutex<BTreeMap<NodeId, Known>>);

impl BootTracker {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, Known>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the process that drew `nonce` is the member `id`; `None` if none is known.
    pub fn is_current(&self, id: NodeId, nonce: u64) -> Option<bool> {
        self.lock().get(&id).map(|known| known.nonce == nonce)
    }

    /// From now on this process is the member `id`, because it answers at the member's address; unless it has lost data.
    pub fn register(&self, id: NodeId, boot: &BootInfo) -> Result<(), HandshakeError> {
        let mut all = self.lock();
        let known = all.entry(id).or_insert(Known { nonce: boot.nonce, commits: boot.commits });
        if known.nonce == boot.nonce {
            return Ok(());
        }
        if boot.commits < known.commits {
            return Err(HandshakeError::DataLost { id, commits: known.commits - boot.commits });
        }
        *known = Known { nonce: boot.nonce, commits: boot.commits };
        Ok(())
    }

    /// The member `id` has answered, and had so many commits by then.
    pub fn record_commits(&self, id: NodeId, commits: u64) {
        if let Some(known) = self.lock().get_mut(&id) {
            known.commits = known.commits.max(commits);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_that_comes_back_with_less_than_it_acknowledged_has_lost_data() {
        let boots = BootTracker::default();
        let boot = |nonce, commits| BootInfo { incarnation: 7, nonce, commits };
        assert_eq!(boots.is_current(2, 1), None);
        boots.register(2, &boot(1, 10)).unwrap();
        boots.record_commits(2, 30);
        boots.record_commits(2, 20);
        boots.register(2, &boot(1, 10)).unwrap();
        assert_eq!(boots.register(2, &boot(2, 29)), Err(HandshakeError::DataLost { id: 2, commits: 1 }));
        assert_eq!((boots.is_current(2, 1), boots.is_current(2, 2)), (Some(true), Some(false)));
        boots.register(2, &boot(3, 30)).unwrap();
        assert_eq!((boots.is_current(2, 1), boots.is_current(2, 3)), (Some(false), Some(true)));
    }
}
