//! [`WatchBudget`]: how many watches a session may have.
//!
//! After a reconnect the client sets its watches again, and fails when their paths fill more than one frame of
//! 128 KiB: the frames share one request id, so the second answer matches nothing, and it reconnects until the
//! session has expired (zookeeper-client 0.11.2, `send_and_clear_watches`). So there is a budget. The records of leaders
//! beyond it are checked with each renewal, by one request for all of them, and waiting candidates beyond it read their queue
//! as often. Observers cannot do without a watch, and are refused.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use election_core::{Error, Kind, LeadershipHandle, Loss, Operation, Result};
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::OwnedMutexGuard;
use zookeeper_client as zk;

use crate::error::BACKEND;

/// Bytes of paths in all watches up to which leaders may have one: about three hundred of them.
const LEADERS: usize = 32 * 1024;

/// The same for candidates who wait, and take over sooner with a watch: about five hundred.
const WAITING: usize = 80 * 1024;

/// The same for elections that begin to be observed.
const OBSERVED: usize = 120 * 1024;

#[derive(Default)]
pub(crate) struct WatchBudget {
    used: Arc<AtomicUsize>,
    unwatched: Mutex<HashMap<Arc<str>, LeadershipHandle>>,
    /// Serialises the watches on the znode of an election.
    turns: Mutex<HashMap<String, Weak<Turn>>>,
    /// The length of the client's chroot: it sets its watches again by the servers' paths, which begin with it.
    chroot: usize,
}

/// Held while the znode of an election is watched.
type Turn = tokio::sync::Mutex<()>;

/// The right to one watch.
pub(crate) struct WatchPermit {
    used: Arc<AtomicUsize>,
    bytes: usize,
}

impl Drop for WatchPermit {
    fn drop(&mut self) {
        self.used.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// A watch that is set. Dropping it takes the watch back.
pub(crate) struct Watch {
    pub(crate) changed: BoxFuture<'static, zk::WatchedEvent>,
    _permit: WatchPermit,
}

impl Watch {
    pub(crate) fn new(watcher: zk::OneshotWatcher, permit: WatchPermit) -> Self {
        Self { changed: watcher.changed().boxed(), _permit: permit }
    }
}

impl WatchBudget {
    pub(crate) fn new(chroot: usize) -> Self {
        Self { chroot, ..Self::default() }
    }

    /// A permit for the watch of a waiting candidate, if one is left.
    pub(crate) fn for_waiter(&self, path: &str) -> Option<WatchPermit> {
        self.permit_below(path, WAITING)
    }

    /// The same for a leader.
    pub(crate) fn for_leader(&self, path: &str) -> Option<WatchPermit> {
        self.permit_below(path, LEADERS)
    }

    /// The same for an election that is observed.
    ///
    /// # Errors
    ///
    /// `InvalidConfig` if the session has too many watches.
    pub(crate) fn for_observers(&self, path: &str) -> Result<WatchPermit> {
        self.permit_below(path, OBSERVED).ok_or_else(|| {
            Error::new(Kind::InvalidConfig, Operation::Observe).backend(BACKEND).message(format!(
                "the paths that this process watches, where it waits, leads or observes, fill {OBSERVED} bytes, and more \
                 could not be set again after a reconnect: use another coordinator for some of the elections, or shorter names"
            ))
        })
    }

    /// Waits until no other watch on the znode of that election exists. The next one may be set only when the last one is gone: the
    /// client would use memory that it has freed (zookeeper-client 0.11.2, `Depot::push_session` keeps the key of a request
    /// that it replaces; valgrind shows it).
    pub(crate) async fn turn(&self, path: &str) -> OwnedMutexGuard<()> {
        let turn = {
            let mut turns = self.turns.lock().unwrap_or_else(PoisonError::into_inner);
            turns.retain(|_, turn| turn.strong_count() > 0);
            let known = turns.get(path).and_then(Weak::upgrade);
            known.unwrap_or_else(|| {
                let turn = Arc::default();
                turns.insert(path.to_owned(), Arc::downgrade(&turn));
                turn
            })
        };
        turn.lock_owned().await
    }

    /// Whether leaders should give up their watches.
    pub(crate) fn is_crowded(&self) -> bool {
        self.used.load(Ordering::Relaxed) > LEADERS
    }

    fn permit_below(&self, path: &str, limit: usize) -> Option<WatchPermit> {
        let bytes = self.chroot + path.len();
        let used = self.used.fetch_add(bytes, Ordering::Relaxed) + bytes;
        // One that is refused is given back by its drop.
        Some(WatchPermit { used: self.used.clone(), bytes }).filter(|_| used <= limit)
    }

    /// Checks the record of a leadership with each renewal.
    pub(crate) fn check_with_renewals(&self, path: Arc<str>, leadership: LeadershipHandle) {
        self.unwatched().insert(path, leadership);
    }

    /// Deposes the leaders whose records are gone, among those that have no watch.
    pub(crate) async fn check_unwatched(&self, client: &zk::Client, root: &str) -> Result<(), zk::Error> {
        // Records that come after the request are not in its answer.
        let expected: Vec<Arc<str>> = {
            let mut unwatched = self.unwatched();
            // Also where the request below is refused: servers before 3.6 do not know it.
            unwatched.retain(|_, leadership| leadership.check().is_ok());
            unwatched.keys().cloned().collect()
        };
        if expected.is_empty() {
            return Ok(());
        }
        let present: HashSet<String> = client.list_ephemerals(root).await?.into_iter().collect();
        let mut unwatched = self.unwatched();
        for path in expected.iter().filter(|path| !present.contains(&***path)) {
            if let Some(leadership) = unwatched.remove(path) {
                depose(&leadership);
            }
        }
        Ok(())
    }

    fn unwatched(&self) -> MutexGuard<'_, HashMap<Arc<str>, LeadershipHandle>> {
        self.unwatched.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Ends a leadership whose record is gone; if its session has ended before, that is why.
pub(crate) fn depose(leadership: &LeadershipHandle) {
    // The check takes down the loss of the session, and the first reason stays.
    if leadership.check().is_ok() {
        leadership.end(Loss::Deposed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_budget_is_enforced_and_permits_are_returned() {
        let budget = WatchBudget::default();
        let path = "x".repeat(LEADERS / 2);
        let first = budget.for_leader(&path).unwrap();
        let _second = budget.for_leader(&path).unwrap();
        assert!(budget.for_leader("x").is_none());
        // Waiting candidates still get one, up to a limit of their own; and so do observers.
        let waiting = budget.for_waiter(&"x".repeat(WAITING - LEADERS)).unwrap();
        assert!(budget.for_waiter("x").is_none());
        let observing = budget.for_observers(&"x".repeat(OBSERVED - WAITING)).unwrap();
        let refused = budget.for_observers("x").map(drop).unwrap_err();
        assert!(refused.to_string().contains("another coordinator") && budget.is_crowded(), "{refused}");
        drop((waiting, observing));
        drop(first);
        assert!(budget.for_leader("x").is_some());
    }

    #[test]
    fn the_chroot_is_charged_to_every_watch() {
        let budget = WatchBudget::new(LEADERS / 2 - 1);
        let _first = budget.for_leader("x").unwrap();
        let second = budget.for_leader("x").unwrap();
        assert!(budget.for_leader("x").is_none());
        drop(second);
        assert!(budget.for_leader("x").is_some());
    }
}
