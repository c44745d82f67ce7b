//! [`StateMachineAdapter`]: the [`Replica`] as openraft's state machine.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use election_embedded::blocking;
use election_embedded::state_machine::{Member, Outcome, Replica, State};
use futures::{Stream, TryStreamExt};
use openraft::entry::RaftEntry;
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};

use crate::store::SnapshotFile;
use crate::types::{LogId, Membership, NodeId, Snapshot, SnapshotMeta, TypeConfig};

pub(crate) type Raft = openraft::Raft<TypeConfig, StateMachineAdapter>;

/// The state lives in memory. After a restart it is rebuilt from the last snapshot and the log, so a snapshot must be
/// on disk before the log entries that it covers are purged.
pub(crate) struct StateMachineAdapter {
    replica: Replica,
    file: Arc<SnapshotFile>,
    /// The last applied entry, and the membership as of that entry.
    applied: Option<LogId>,
    membership: Membership,
}

impl StateMachineAdapter {
    pub(crate) fn new(replica: Replica, file: Arc<SnapshotFile>) -> Self {
        Self { replica, file, applied: None, membership: Membership::default() }
    }
}

/// Converts openraft's membership. During a joint consensus only the old voters are reported as voters, because their
/// majority is still required.
fn members(membership: &Membership) -> Vec<Member> {
    let membership = membership.membership();
    let voters = membership.get_joint_config().first().cloned().unwrap_or_default();
    let member = |(id, node): (&NodeId, &openraft::BasicNode)| Member {
        id: *id,
        address: node.addr.clone(),
        votes: voters.contains(id),
    };
    membership.nodes().map(member).collect()
}

/// Encodes the state for trace events, so that comparing two members' traces shows where they diverged.
/// Returns `None` if the state exceeds 64 KiB, which bounds the cost of tracing.
fn traced_state(replica: &Replica) -> Option<Vec<u8>> {
    let mut buffer = vec![0; 64 * 1024];
    replica.with_state(|state| postcard::to_slice(state, &mut buffer).ok().map(|encoded| encoded.to_vec()))
}

impl RaftStateMachine<TypeConfig> for StateMachineAdapter {
    type SnapshotData = Bytes;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, Membership)> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            let id = entry.log_id();
            let outcome = match &entry.payload {
                EntryPayload::Normal(command) => self.replica.apply(id.index, command),
                EntryPayload::Blank => {
                    self.replica.skip(id.index);
                    Outcome::Nothing
                }
                EntryPayload::Membership(membership) => {
                    self.membership = Membership::new(Some(id), membership.clone());
                    self.replica.set_members(id.index, members(&self.membership));
                    Outcome::Nothing
                }
            };
            self.applied = Some(id);
            tracing::trace!(
                name: "raft.entry_applied",
                index = id.index,
                term = id.leader_id.term,
                leader = id.leader_id.node_id,
                entry = postcard::to_vec(&entry).ok().as_deref(),
                ?outcome,
                members = ?self.replica.members().borrow().iter().map(|member| member.id).collect::<Vec<_>>(),
                state = traced_state(&self.replica).as_deref(),
                "applied a log entry"
            );
            if let Some(responder) = responder {
                responder.send(outcome);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        let meta = SnapshotMeta { last_log_id: self.applied, last_membership: self.membership.clone() };
        SnapshotBuilder { meta, state: self.replica.state(), file: self.file.clone() }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: Bytes) -> io::Result<()> {
        let file = self.file.clone();
        let saved = meta.clone();
        let install = move || {
            // Decode first: a corrupt snapshot must not replace a good one.
            let state = State::decode(&snapshot)?;
            file.save(&saved, &snapshot)?;
            Ok(state)
        };
        let state = blocking::run(install).await?;
        (self.applied, self.membership) = (meta.last_log_id, meta.last_membership.clone());
        let index = meta.last_log_id.map_or(0, |id| id.index);
        self.replica.install(state, index, members(&self.membership));
        if let Some(id) = meta.last_log_id {
            tracing::trace!(
                name: "raft.snapshot_installed",
                index = id.index,
                term = id.leader_id.term,
                leader = id.leader_id.node_id,
                state = traced_state(&self.replica).as_deref(),
                "installed a snapshot"
            );
        }
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let file = self.file.clone();
        let found = blocking::run(move || file.load()).await?;
        Ok(found.map(|(meta, snapshot)| Snapshot { meta, snapshot }))
    }
}

/// A copy of the state as of one log entry, which is encoded and saved on a blocking thread.
pub(crate) struct SnapshotBuilder {
    meta: SnapshotMeta,
    state: State,
    file: Arc<SnapshotFile>,
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = Bytes;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let meta = self.meta.clone();
        let state = std::mem::take(&mut self.state);
        let file = self.file.clone();
        blocking::run(move || {
            let snapshot = Bytes::from(state.encode()?);
            file.save(&meta, &snapshot)?;
            Ok(Snapshot { meta, snapshot })
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_member_is_a_voter_only_after_the_joint_consensus() {
        let voters = |membership: openraft::Membership<NodeId, _>| -> Vec<NodeId> {
            let members = members(&Membership::new(None, membership));
            members.iter().filter(|member| member.votes).map(|member| member.id).collect()
        };
        let half = crate::tests::samples::membership();
        assert_eq!(half.get_joint_config().len(), 2);
        assert_eq!(voters(half), [1, 2]);
        let whole = openraft::Membership::new_with_defaults(vec![[1, 2, 3].into()], [4]);
        assert_eq!(voters(whole), [1, 2, 3]);
    }
}
