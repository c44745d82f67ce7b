//! [`CopyDetector`]: detects members that run on a copy of a data directory.
//!
//! Raft assumes that each id belongs to one process that never loses its state. A copied data directory
//! violates that assumption. Comparing incarnations (the random ids of data directories) does not reveal a
//! copy, because the copy has the same incarnation. Copies are detected as follows:
//!
//! | fault | how it is detected |
//! | --- | --- |
//! | a second process runs on a copy | only one of the two processes answers at the member's address |
//! | an old copy was restored | the copy has fewer disk commits than the member had acknowledged to this node |
//!
//! A disk commit is one synced write to a member's own log file. It is unrelated to Raft's commit index.

use std::collections::BTreeMap;

use election_core::backend::Mutex;

use crate::network::{BootInfo, HandshakeError};
use crate::state_machine::NodeId;

#[derive(Debug, Clone, Copy)]
struct Known {
    nonce: u64,
    /// The highest number of disk commits that the member has reported.
    commits: u64,
}

/// Tracks the current process of every other member, and the disk commits that the member has acknowledged.
#[derive(Debug, Default)]
pub struct CopyDetector(Mutex<BTreeMap<NodeId, Known>>);

impl CopyDetector {
    /// Returns whether the process with `nonce` is the current process of member `id`, or `None` if no
    /// process is known for that member yet.
    pub fn is_current(&self, id: NodeId, nonce: u64) -> Option<bool> {
        self.0.lock().get(&id).map(|known| known.nonce == nonce)
    }

    /// Records the process that answers at the address of member `id`. Fails if a new process has started
    /// with fewer disk commits than the member had reported before.
    pub fn register(&self, id: NodeId, boot: &BootInfo) -> Result<(), HandshakeError> {
        let mut all = self.0.lock();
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

    /// Records the number of disk commits that member `id` reported in a response.
    pub fn record_commits(&self, id: NodeId, commits: u64) {
        if let Some(known) = self.0.lock().get_mut(&id) {
            known.commits = known.commits.max(commits);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restart_with_fewer_commits_than_acknowledged_is_data_loss() {
        let boots = CopyDetector::default();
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
