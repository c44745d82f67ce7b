//! [`LeaderContacts`]: when this node last heard from the current term's leader, and from any earlier one.

use election_core::clock::RawInstant;

use crate::types::CommittedLeaderId;

/// The times that [`inherited_sessions`](super::inherited_sessions) asks for. openraft allows several leaders in one term, so a term
/// is identified by its leader's id.
pub(super) struct LeaderContacts {
    /// The highest term in which a leader has sent a message, and when it last did.
    latest: Option<(CommittedLeaderId, RawInstant)>,
    /// The last message of any other term, the end of this node's own service as leader, or its start.
    other: RawInstant,
    is_serving: bool,
}

impl LeaderContacts {
    /// Nothing is stored, so a node must assume that it took part until it `started`.
    pub(super) fn new(started: RawInstant) -> Self {
        Self { latest: None, other: started, is_serving: false }
    }

    /// Notes a message from `leader`. Call this before openraft can acknowledge the message.
    pub(super) fn heard(&mut self, leader: CommittedLeaderId, now: RawInstant) {
        match self.latest {
            Some((latest, _)) if leader < latest => return self.other = now,
            Some((latest, at)) if leader > latest => self.other = self.other.max(at),
            _ => {}
        }
        self.latest = Some((leader, now));
    }

    /// Call this before this node starts to serve as leader, and after it has stopped. A leader is part of its own quorums.
    pub(super) fn set_serving(&mut self, is_serving: bool, now: RawInstant) {
        if self.is_serving {
            self.other = now;
        }
        self.is_serving = is_serving;
    }

    /// Returns when this node last took part in a term before `leader`'s or served as leader, or a later time.
    pub(super) fn before(&self, leader: CommittedLeaderId, now: RawInstant) -> RawInstant {
        match self.latest {
            _ if self.is_serving => now,
            Some((latest, at)) if latest < leader => self.other.max(at),
            _ => self.other,
        }
    }
}

#[cfg(test)]
mod tests {
    use election_conformance::assert_safe;

    use super::*;

    #[test]
    fn every_earlier_term_counts_and_the_current_one_does_not() {
        let (term, at) = (|term, node_id| CommittedLeaderId { term, node_id }, RawInstant::from_nanos);
        let mut node = LeaderContacts::new(at(1));
        let expect = |node: &LeaderContacts, leader, wanted| {
            let found = node.before(leader, at(99));
            assert_safe!(found == at(wanted), "{found:?} instead of {wanted} ns before {leader}");
        };
        expect(&node, term(1, 1), 1);
        node.heard(term(1, 1), at(2));
        expect(&node, term(1, 1), 1);
        expect(&node, term(1, 2), 2);
        node.heard(term(2, 2), at(3));
        expect(&node, term(2, 2), 2);
        node.heard(term(1, 1), at(4));
        expect(&node, term(2, 2), 4);

        node.set_serving(true, at(5));
        expect(&node, term(4, 1), 99);
        node.set_serving(false, at(6));
        node.heard(term(4, 1), at(7));
        node.set_serving(false, at(8));
        expect(&node, term(4, 1), 6);
    }
}
