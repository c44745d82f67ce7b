//! [`PaxosChecker`]: compares what the members of a Paxos group apply, and tracks who holds a seat (the right
//! to vote).
//!
//! - Within one bootstrapped group ("founding"), every member applies the same batch at each index and
//!   reaches the same state.
//! - The members that bootstrap a group never include a majority that held seats in an earlier group, because
//!   that earlier group could have continued.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use election_embedded::state_machine::{NodeId, QueueEntry, State};

use crate::group::{Findings, Group, digest};

/// A founding's id, as it is logged.
type Founding = String;

#[derive(Debug, Default)]
struct Inner {
    /// By the index at which it begins: the digest of each batch, as the first member applied it.
    batches: BTreeMap<(Founding, u64), u64>,
    /// The digest of the state at each index.
    states: BTreeMap<(Founding, u64), u64>,
    /// The state with the highest index, among the foundings that have chosen a batch.
    newest: (u64, State),
    /// The running members that have a seat, and know it.
    seated: BTreeMap<NodeId, Founding>,
    /// The seats that members have given up for a founding: by that founding and the member, the group that it left.
    given_up: BTreeMap<(Founding, NodeId), Founding>,
    leader: Option<NodeId>,
    leaderships: u64,
    foundings: u64,
    seatings: u64,
    compared: u64,
    violations: Vec<String>,
}

#[derive(Debug)]
pub(crate) struct PaxosChecker {
    size: usize,
    inner: Mutex<Inner>,
}

impl PaxosChecker {
    pub(crate) fn new(size: usize) -> Self {
        Self { size, inner: Mutex::default() }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether a majority has seats in one group, not counting the member `without`.
    pub(crate) fn has_majority(&self, without: Option<NodeId>) -> bool {
        let inner = self.lock();
        let seated = inner.seated.iter().filter(|(id, _)| Some(**id) != without);
        self.is_majority_in_one(seated.map(|(_, founding)| founding))
    }

    /// Whether a majority of the members has one of these `seats` in the same group.
    fn is_majority_in_one<'a>(&self, seats: impl Iterator<Item = &'a Founding> + Clone) -> bool {
        seats.clone().any(|one| seats.clone().filter(|other| *other == one).count() * 2 > self.size)
    }

    pub(crate) fn is_seated(&self, member: NodeId) -> bool {
        self.lock().seated.contains_key(&member)
    }

    /// A member has applied the batch that begins at `index`.
    pub(crate) fn on_batch(&self, member: NodeId, founding: Founding, index: u64, batch: &str) {
        let inner = &mut *self.lock();
        if *inner.batches.entry((founding, index)).or_insert(digest(&batch)) != digest(&batch) {
            inner
                .violations
                .push(format!("two batches were chosen at index {index}: member {member} has {batch}"));
        }
    }

    /// A member has this encoded state at `index`, after a batch or a transfer.
    pub(crate) fn on_state(&self, member: NodeId, founding: Founding, index: u64, state: &[u8]) {
        let inner = &mut *self.lock();
        // A founder that loses to a rival has an empty state, perhaps at a higher index than the rival's.
        let has_chosen =
            inner.batches.range((founding.clone(), 0)..=(founding.clone(), index)).next().is_some();
        if let Some(first) = inner.states.insert((founding, index), digest(&state)) {
            inner.compared += 1;
            if first != digest(&state) {
                inner
                    .violations
                    .push(format!("at index {index} member {member} has another state than the others"));
            }
        } else if has_chosen && index > inner.newest.0 {
            match State::decode(state) {
                Ok(state) => inner.newest = (index, state),
                Err(error) => {
                    inner.violations.push(format!("the state at index {index} cannot be decoded: {error}"))
                }
            }
        }
    }

    pub(crate) fn on_founded(&self, founding: &Founding, founders: &[NodeId]) {
        let inner = &mut *self.lock();
        inner.foundings += 1;
        let left = founders.iter().filter_map(|id| inner.given_up.get(&(founding.clone(), *id)));
        // A group that has chosen nothing has nothing to forget.
        let left = left.filter(|group| inner.batches.keys().any(|(chose, _)| chose == *group));
        if self.is_majority_in_one(left) {
            let message = format!("the founders {founders:?} include a majority that still had its seats");
            inner.violations.push(message);
        }
    }

    pub(crate) fn on_seated(&self, member: NodeId, founding: Founding) {
        let mut inner = self.lock();
        inner.seatings += 1;
        inner.seated.insert(member, founding);
    }

    /// The member has left its group for that of `founding`.
    pub(crate) fn on_reincarnated(&self, member: NodeId, founding: Founding) {
        let mut inner = self.lock();
        if let Some(left) = inner.seated.remove(&member) {
            inner.given_up.insert((founding, member), left);
        }
    }

    /// The member's process has ended.
    pub(crate) fn on_left(&self, member: NodeId) {
        self.lock().seated.remove(&member);
    }

    pub(crate) fn on_leadership(&self, member: NodeId) {
        let mut inner = self.lock();
        inner.leaderships += 1;
        inner.leader = Some(member);
    }
}

impl Group for PaxosChecker {
    fn leader(&self) -> Option<NodeId> {
        self.lock().leader
    }

    fn size(&self) -> usize {
        self.size
    }

    fn records(&self, election: &str) -> Vec<QueueEntry> {
        self.lock().newest.1.candidates(election, 0)
    }

    fn findings(&self) -> Findings {
        let inner = self.lock();
        Findings {
            violations: inner.violations.clone(),
            digest: digest(&(&inner.batches, &inner.states)),
            required: vec![
                ("batches chosen", inner.batches.len() as u64),
                ("states compared", inner.compared),
                ("proposers that served", inner.leaderships),
                ("foundings", inner.foundings),
                ("members seated", inner.seatings),
            ],
            others: Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_state_of_a_founding_that_chose_nothing_is_not_the_newest() {
        let (checker, state) = (PaxosChecker::new(3), State::default().encode().unwrap());
        checker.on_batch(1, "winner".into(), 10, "a batch");
        checker.on_state(1, "winner".into(), 11, &state);
        checker.on_state(2, "loser".into(), 20, &state);
        assert_eq!(checker.lock().newest.0, 11);
    }
}
