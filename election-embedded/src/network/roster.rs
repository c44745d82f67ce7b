//! The members as a client knows them: at first those of its list, then those that the group has.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use election_core::backend::runtime;

use super::link::{NodeClient, NodeClientConfig};
use super::tls::Security;
use super::wire::{Hello, Sender};
use crate::state_machine::Member;
use crate::state_machine::NodeId;

/// The members and the connections to them.
pub(super) type Roster = BTreeMap<NodeId, NodeClient>;

/// What is known of the members, and how they are reached.
pub(super) struct Known {
    cluster: String,
    security: Security,
    /// With the addresses that this process was given: see [`Reach`](super::Reach).
    list: Roster,
    present: Mutex<Present>,
}

/// Those who are asked now.
#[derive(Default)]
struct Present {
    roster: Arc<Roster>,
    /// Whom the group has told of last.
    told: BTreeSet<NodeId>,
    /// Of whom it told before, and no more: they were removed, perhaps because somebody else has their keys.
    gone: BTreeSet<NodeId>,
}

impl Known {
    /// Those of the list.
    pub(super) fn new(cluster: &str, members: &BTreeMap<NodeId, String>, security: &Security) -> Self {
        let mut known = Self {
            cluster: cluster.into(),
            security: security.clone(),
            list: Roster::new(),
            present: Mutex::default(),
        };
        known.list = members.iter().map(|(id, address)| (*id, known.reach(*id, address))).collect();
        known.present = Mutex::new(Present { roster: Arc::new(known.list.clone()), ..Present::default() });
        known
    }

    fn reach(&self, id: NodeId, address: &str) -> NodeClient {
        let hello = Hello::new(&self.cluster, Sender::Client, id);
        let (address, security) = (address.into(), self.security.clone());
        let link = NodeClient::new(NodeClientConfig {
            address,
            hello,
            security,
            recognise: None,
            runtime: runtime(),
        });
        link.foresee();
        link
    }

    /// The members of the list, on connections of their own: they end with what is returned.
    pub(super) fn introductions(&self) -> Roster {
        self.list.iter().map(|(id, link)| (*id, self.reach(*id, link.address()))).collect()
    }

    fn present(&self) -> MutexGuard<'_, Present> {
        self.present.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Every member and the connection to it.
    pub(super) fn roster(&self) -> Arc<Roster> {
        self.present().roster.clone()
    }

    /// The member after `id`, round and round.
    pub(super) fn after(&self, id: NodeId) -> NodeId {
        next(&self.roster(), Bound::Excluded(id)).0
    }

    /// The connection to a member; to the next one if it is none any more.
    pub(super) fn link(&self, target: &mut NodeId) -> NodeClient {
        let (member, link) = next(&self.roster(), Bound::Included(*target));
        *target = member;
        link
    }

    /// Takes in who the members are now.
    pub(super) fn learn(&self, members: &[Member]) {
        if members.is_empty() {
            return;
        }
        let Present { roster, told, gone } = &mut *self.present();
        let link = |member: &Member| {
            let known = roster.get(&member.id).or_else(|| self.list.get(&member.id));
            let link = known.cloned().unwrap_or_else(|| self.reach(member.id, &member.address));
            (member.id, link)
        };
        let fresh: Roster = members.iter().map(link).collect();
        gone.extend(std::mem::replace(told, fresh.keys().copied().collect()));
        gone.retain(|id| !fresh.contains_key(id));
        *roster = Arc::new(fresh);
    }

    /// Asks those of the list as well, from now on: of the members that were learned nobody answers.
    pub(super) fn back_to_the_list(&self) {
        let Present { roster, gone, .. } = &mut *self.present();
        let listed = self.list.iter().filter(|(id, _)| !gone.contains(*id));
        // What the group has said of a member comes before the list.
        let all = listed.chain(roster.iter()).map(|(id, link)| (*id, link.clone())).collect();
        *roster = Arc::new(all);
    }
}

/// The first member from there on, round and round.
fn next(roster: &Roster, from: Bound<NodeId>) -> (NodeId, NodeClient) {
    let next = roster.range((from, Bound::Unbounded)).next().or(roster.first_key_value());
    let (id, link) = next.expect("no list and no group is empty");
    (*id, link.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_list_says_where_a_member_is_and_the_group_who_is_one() {
        let list = [(1, "a:1".to_owned()), (2, "b:1".to_owned())].into();
        let known = Known::new("c", &list, &Security::Plaintext);
        let roster = |known: &Known| -> Vec<(u64, String)> {
            known.roster().iter().map(|(id, link)| (*id, link.address().to_owned())).collect()
        };
        let member = |id, address: &str| Member { id, address: address.into(), votes: true };
        known.learn(&[member(2, "far:9"), member(4, "d:1")]);
        assert_eq!(roster(&known), [(2, "b:1".to_owned()), (4, "d:1".to_owned())]);
        assert_eq!((known.after(2), known.after(4), known.after(1)), (4, 2, 2));
        let mut gone = 1;
        assert_eq!(known.link(&mut gone).address(), "b:1");
        assert_eq!(gone, 2);
        known.learn(&[]);
        assert_eq!(roster(&known).len(), 2, "a node that knows nothing yet says nothing");
        known.back_to_the_list();
        assert_eq!(roster(&known).len(), 3);
        // Whoever the group has told of and does not any more was removed: nobody goes back to it.
        known.learn(&[member(1, "a:1"), member(4, "d:1")]);
        known.learn(&[member(4, "d:1")]);
        known.back_to_the_list();
        assert_eq!(roster(&known), [(4, "d:1".to_owned())]);
    }
}
