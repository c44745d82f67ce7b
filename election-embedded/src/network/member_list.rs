//! [`MemberList`]: the members that a client knows. The list starts with the configured members (the seeds),
//! and then follows the membership that the cluster reports.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use election_core::backend::Mutex;

use super::client::{NodeClient, NodeClientConfig};
use super::protocol::{Hello, Sender};
use super::tls::Security;
use crate::host::host;
use crate::state_machine::{Member, NodeId};

pub(super) type Clients = BTreeMap<NodeId, NodeClient>;

pub(super) struct MemberList {
    cluster: String,
    security: Security,
    /// The configured members. A configured address takes precedence over the one that the cluster reports.
    seeds: Clients,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The members that requests go to. Never empty.
    current: Arc<Clients>,
    /// The members that the cluster reported last.
    reported: BTreeSet<NodeId>,
    /// The reported members that vote.
    voters: BTreeSet<NodeId>,
    /// Members that the cluster no longer reports. They are never contacted again: their keys may be compromised.
    removed: BTreeSet<NodeId>,
}

impl MemberList {
    pub(super) fn new(cluster: &str, seeds: &BTreeMap<NodeId, String>, security: &Security) -> Self {
        let mut list = Self {
            cluster: cluster.into(),
            security: security.clone(),
            seeds: Clients::new(),
            state: Mutex::default(),
        };
        list.seeds = seeds.iter().map(|(id, address)| (*id, list.new_client(*id, address))).collect();
        list.state.lock().current = Arc::new(list.seeds.clone());
        list
    }

    fn new_client(&self, id: NodeId, address: &str) -> NodeClient {
        let client = NodeClient::new(NodeClientConfig {
            address: address.into(),
            hello: Hello::new(&self.cluster, Sender::Client, id),
            security: self.security.clone(),
            verify_peer: None,
            runtime: host().runtime(),
        });
        client.prefetch_address();
        client
    }

    /// Updates `clients` to hold a dedicated client for each configured member that `wanted` selects. Drops
    /// the other clients, which closes their connections.
    pub(super) fn keep_seed_clients(&self, clients: &mut Clients, wanted: impl Fn(NodeId) -> bool) {
        clients.retain(|id, _| wanted(*id));
        for (id, seed) in self.seeds.iter().filter(|(id, _)| wanted(**id)) {
            clients.entry(*id).or_insert_with(|| self.new_client(*id, seed.address()));
        }
    }

    pub(super) fn current(&self) -> Arc<Clients> {
        self.state.lock().current.clone()
    }

    /// Returns the voting members. Until the cluster has reported its members, assumes that all seeds vote.
    pub(super) fn voters(&self) -> Clients {
        let State { current, voters, .. } = &*self.state.lock();
        let mut clients = Clients::clone(current);
        clients.retain(|id, _| voters.is_empty() || voters.contains(id));
        clients
    }

    /// Returns the member after `id`, wrapping around.
    pub(super) fn after(&self, id: NodeId) -> NodeId {
        self.first_from(Bound::Excluded(id)).0
    }

    /// Returns member `id`, or the next member if `id` is no longer in the list.
    pub(super) fn get_or_next(&self, id: NodeId) -> (NodeId, NodeClient) {
        self.first_from(Bound::Included(id))
    }

    fn first_from(&self, from: Bound<NodeId>) -> (NodeId, NodeClient) {
        let current = &self.state.lock().current;
        let first = current.range((from, Bound::Unbounded)).next().or(current.first_key_value());
        let (id, client) = first.expect("the member list is never empty");
        (*id, client.clone())
    }

    /// Adopts the members that a node reports. An empty report comes from a node that has not joined yet, and is ignored.
    pub(super) fn update(&self, members: &[Member]) {
        if members.is_empty() {
            return;
        }
        let State { current, reported, voters, removed } = &mut *self.state.lock();
        *voters = members.iter().filter(|member| member.votes).map(|member| member.id).collect();
        let client = |Member { id, address, .. }: &Member| {
            let known = current.get(id).or_else(|| self.seeds.get(id));
            (*id, known.cloned().unwrap_or_else(|| self.new_client(*id, address)))
        };
        let members: Clients = members.iter().map(client).collect();
        removed.extend(std::mem::replace(reported, members.keys().copied().collect()));
        removed.retain(|id| !members.contains_key(id));
        *current = Arc::new(members);
    }

    /// Adds the configured members back to the list, except those known to have been removed from the group.
    /// Called when a request has failed and will not be retried, in case the current list is out of date.
    pub(super) fn restore_seeds(&self) {
        let State { current, removed, .. } = &mut *self.state.lock();
        let seeds = self.seeds.iter().filter(|(id, _)| !removed.contains(*id));
        *current = Arc::new(seeds.chain(current.iter()).map(|(id, client)| (*id, client.clone())).collect());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_decide_addresses_and_the_cluster_decides_membership() {
        let seeds = [(1, "a:1".to_owned()), (2, "b:1".to_owned())].into();
        let list = MemberList::new("c", &seeds, &Security::Plaintext);
        let current = || -> Vec<String> {
            list.current().iter().map(|(id, client)| format!("{id}@{}", client.address())).collect()
        };
        let member = |id, address: &str| Member { id, address: address.into(), votes: true };
        list.update(&[member(2, "far:9"), member(4, "d:1")]);
        assert_eq!(current(), ["2@b:1", "4@d:1"]);
        assert_eq!((list.after(2), list.after(4), list.after(1)), (4, 2, 2));
        let (next, client) = list.get_or_next(1);
        assert_eq!((next, client.address()), (2, "b:1"));
        list.update(&[]);
        assert_eq!(current().len(), 2, "an empty report is ignored");
        list.restore_seeds();
        assert_eq!(current().len(), 3);
        // Seeds that were reported and then removed are not restored.
        list.update(&[member(1, "a:1"), member(4, "d:1")]);
        list.update(&[member(4, "d:1")]);
        list.restore_seeds();
        assert_eq!(current(), ["4@d:1"]);
    }
}
