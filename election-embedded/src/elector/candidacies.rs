//! [`Candidacies`]: the client's view of its session's candidacies, merged from responses and the session's watch.

use std::collections::{BTreeMap, BTreeSet};

use election_core::LeadershipHandle;
use election_core::backend::{Mailbox, Mutex, depose};
use tokio::sync::watch;

use crate::state_machine::{CandidacyState, SessionEvent};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CandidacyStatus {
    /// The candidacy is behind others in the queue, or is not queued yet.
    Waiting,
    /// The candidacy is the leader, with this token.
    Granted(u64),
    /// The candidacy's record was removed by someone other than this client.
    Deposed,
}

/// The campaign or leadership to notify when a candidacy's record changes.
#[derive(Debug)]
enum Owner {
    Campaign(watch::Sender<CandidacyStatus>),
    Leader(LeadershipHandle),
}

#[derive(Debug)]
struct Slot {
    owner: Owner,
    /// The log position of the entry that queued the record, once known.
    queued_at: Option<u64>,
    /// The log position of the newest `SessionEvent::State` that lacked the record. If this position is at or
    /// after `queued_at`, the record was removed. If it is earlier, the record was not queued yet. The client
    /// can learn the two positions in either order, because responses race with the session's watch.
    missing_at: Option<u64>,
    mailbox: Mailbox,
}

impl Slot {
    fn depose(&self) {
        match &self.owner {
            Owner::Campaign(status) => status.send_modify(|status| *status = CandidacyStatus::Deposed),
            Owner::Leader(leadership) => depose(leadership),
        }
    }

    /// Marks the candidacy as deposed if the group reported it missing from the queue after it had been
    /// queued.
    fn depose_if_gone(&self) {
        if self.queued_at.is_some() && self.queued_at <= self.missing_at {
            self.depose();
        }
    }
}

/// The candidacies of one session.
#[derive(Debug, Default)]
pub(super) struct Candidacies(Mutex<Inner>);

#[derive(Debug, Default)]
struct Inner {
    next: u64,
    /// Candidacies whose `Campaign` request may still be in flight: neither seen queued nor confirmed withdrawn.
    in_flight: BTreeSet<u64>,
    slots: BTreeMap<u64, Slot>,
}

impl Candidacies {
    /// Registers a candidacy, and returns its number.
    pub(super) fn register(&self, mailbox: Mailbox) -> u64 {
        let mut inner = self.0.lock();
        let number = inner.next;
        inner.next += 1;
        inner.in_flight.insert(number);
        let owner = Owner::Campaign(watch::Sender::new(CandidacyStatus::Waiting));
        inner.slots.insert(number, Slot { owner, queued_at: None, missing_at: None, mailbox });
        number
    }

    /// Returns the status of a candidacy whose campaign has not ended.
    pub(super) fn status(&self, number: u64) -> Option<watch::Receiver<CandidacyStatus>> {
        match &self.0.lock().slots.get(&number)?.owner {
            Owner::Campaign(status) => Some(status.subscribe()),
            Owner::Leader(_) => None,
        }
    }

    /// Returns the floor: the lowest candidacy number whose `Campaign` request may still be in flight.
    ///
    /// Campaigns and withdrawals carry the floor. The state machine refuses new campaigns with lower numbers,
    /// so it no longer has to remember which of those numbers were withdrawn (their tombstones).
    pub(super) fn floor(&self) -> u64 {
        let inner = self.0.lock();
        inner.in_flight.first().copied().unwrap_or(inner.next)
    }

    /// Records that the candidacy was queued by the log entry at position `index`.
    pub(super) fn queued(&self, number: u64, index: u64) {
        let mut inner = self.0.lock();
        inner.in_flight.remove(&number);
        if let Some(slot) = inner.slots.get_mut(&number) {
            slot.queued_at = Some(index);
            slot.depose_if_gone();
        }
    }

    /// Forgets a candidacy whose record is known to be gone.
    pub(super) fn remove(&self, number: u64) {
        let mut inner = self.0.lock();
        inner.in_flight.remove(&number);
        inner.slots.remove(&number);
    }

    /// Attaches `leadership` to the candidacy, so that the leadership ends when the record is removed.
    pub(super) fn attach(&self, number: u64, leadership: LeadershipHandle) {
        let mut inner = self.0.lock();
        let Some(slot) = inner.slots.get_mut(&number) else { return };
        if matches!(&slot.owner, Owner::Campaign(status) if *status.borrow() == CandidacyStatus::Deposed) {
            depose(&leadership);
        }
        slot.owner = Owner::Leader(leadership);
    }

    /// Records that the candidacy was elected. If the response to the campaign was lost, `queued_at` is
    /// unknown, and the token is used as an upper bound. A token is the log position at which the candidacy
    /// was elected, and the candidacy must have been queued by then.
    pub(super) fn granted(&self, number: u64, token: u64) {
        let mut inner = self.0.lock();
        inner.in_flight.remove(&number);
        let Some(slot) = inner.slots.get_mut(&number) else { return };
        slot.queued_at.get_or_insert(token);
        slot.depose_if_gone();
        let Owner::Campaign(status) = &slot.owner else { return };
        status.send_if_modified(|status| {
            let waits = *status == CandidacyStatus::Waiting;
            if waits {
                *status = CandidacyStatus::Granted(token);
            }
            waits
        });
    }

    fn deposed(&self, number: u64) {
        if let Some(slot) = self.0.lock().slots.get(&number) {
            slot.depose();
        }
    }

    /// Applies an event of the session's watch. Returns false if the session has ended.
    pub(super) fn apply(&self, event: SessionEvent) -> bool {
        match event {
            SessionEvent::State { at, candidacies } => self.reconcile(at, &candidacies),
            SessionEvent::Granted { number, token } => self.granted(number, token),
            SessionEvent::Deposed { number } => self.deposed(number),
            SessionEvent::Gone => return false,
            SessionEvent::Request { number, request } => {
                if let Some(slot) = self.0.lock().slots.get(&number) {
                    slot.mailbox.deliver(request);
                }
            }
        }
        true
    }

    /// Catches up with the session's full state at log position `at`, which a watch sends when it is (re)opened.
    fn reconcile(&self, at: u64, candidacies: &[CandidacyState]) {
        let present: BTreeSet<u64> = candidacies.iter().map(|state| state.number).collect();
        // A record that is missing was not necessarily removed: it may have been queued after `at`.
        for (_, slot) in self.0.lock().slots.iter_mut().filter(|(number, _)| !present.contains(number)) {
            slot.missing_at = slot.missing_at.max(Some(at));
            slot.depose_if_gone();
        }
        for state in candidacies {
            if let Some(token) = state.token {
                self.granted(state.number, token);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn register(candidacies: &Candidacies) -> (u64, watch::Receiver<CandidacyStatus>) {
        let number = candidacies.register(Mailbox::default());
        (number, candidacies.status(number).unwrap())
    }

    fn state(number: u64, token: Option<u64>) -> CandidacyState {
        CandidacyState { number, token }
    }

    #[test]
    fn a_candidacy_that_is_missing_from_a_later_state_was_removed() {
        let candidacies = Candidacies::default();
        let status: Vec<_> = (0..4).map(|_| register(&candidacies).1).collect();
        candidacies.queued(0, 10);
        candidacies.queued(1, 11);
        candidacies.queued(2, 30);
        // At position 20, candidacy 0 is missing, 1 is elected, 2 is not queued yet, and 3 has had no
        // response.
        assert!(candidacies.apply(SessionEvent::State { at: 20, candidacies: vec![state(1, Some(15))] }));
        let read: Vec<CandidacyStatus> = status.iter().map(|status| *status.borrow()).collect();
        assert_eq!(
            read,
            [
                CandidacyStatus::Deposed,
                CandidacyStatus::Granted(15),
                CandidacyStatus::Waiting,
                CandidacyStatus::Waiting
            ]
        );
    }

    #[test]
    fn a_grant_is_void_if_a_later_state_lacks_the_record() {
        let read = |index, token, states: &[u64], answer_first: bool| {
            let candidacies = Candidacies::default();
            let (number, status) = register(&candidacies);
            let answered = || {
                candidacies.queued(number, index);
                candidacies.granted(number, token);
            };
            if answer_first {
                answered();
            }
            for at in states {
                candidacies.apply(SessionEvent::State { at: *at, candidacies: vec![] });
            }
            if !answer_first {
                answered();
            }
            *status.borrow()
        };
        for answer_first in [false, true] {
            assert_eq!(read(30, 30, &[40], answer_first), CandidacyStatus::Deposed);
            assert_eq!(read(30, 30, &[30], answer_first), CandidacyStatus::Deposed);
            // A deposed group leader may still send an older state.
            assert_eq!(read(30, 30, &[40, 20], answer_first), CandidacyStatus::Deposed);
            // The candidacy was queued after the state was read, so the grant stands.
            assert_eq!(read(30, 30, &[29], answer_first), CandidacyStatus::Granted(30));
            assert_eq!(read(30, 35, &[29], answer_first), CandidacyStatus::Granted(35));
        }
    }

    #[test]
    fn the_token_stands_in_for_the_index_of_a_lost_response() {
        let candidacies = Candidacies::default();
        let (number, status) = register(&candidacies);
        candidacies.apply(SessionEvent::State { at: 40, candidacies: vec![] });
        candidacies.apply(SessionEvent::Granted { number, token: 41 });
        assert_eq!(*status.borrow(), CandidacyStatus::Granted(41));
        candidacies.apply(SessionEvent::State { at: 50, candidacies: vec![] });
        assert_eq!(*status.borrow(), CandidacyStatus::Deposed);
    }

    #[test]
    fn a_late_grant_does_not_revive_a_deposed_candidacy() {
        let candidacies = Candidacies::default();
        let (number, status) = register(&candidacies);
        candidacies.apply(SessionEvent::Deposed { number });
        candidacies.apply(SessionEvent::Granted { number, token: 7 });
        assert_eq!(*status.borrow(), CandidacyStatus::Deposed);
    }

    #[test]
    fn the_floor_is_the_lowest_number_in_flight() {
        let candidacies = Candidacies::default();
        let numbers = [(); 3].map(|()| candidacies.register(Mailbox::default()));
        assert_eq!(numbers, [0, 1, 2]);
        candidacies.queued(1, 5);
        assert_eq!(candidacies.floor(), 0);
        candidacies.remove(0);
        assert_eq!(candidacies.floor(), 2);
        candidacies.queued(2, 6);
        assert_eq!(candidacies.floor(), 3);
    }

    #[test]
    fn the_end_of_the_session_is_reported() {
        assert!(!Candidacies::default().apply(SessionEvent::Gone));
    }
}
