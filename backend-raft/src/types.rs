//! openraft's type configuration. None of these types appears in a public signature.

use std::sync::Arc;

use election_embedded::state_machine::{Command, Outcome};
use openraft::impls::leader_id_adv::LeaderId as AdvLeaderId;

use crate::raft_runtime::BootRuntime;

openraft::declare_raft_types!(
    /// Commands are in an `Arc`, so that the log, the replication tasks and the state machine share one copy.
    pub(crate) TypeConfig:
        D = Arc<Command>,
        R = Outcome,
        NodeId = u64,
        Node = openraft::BasicNode,
        Term = u64,
        LeaderId = AdvLeaderId<Self::Term, Self::NodeId>,
        AsyncRuntime = BootRuntime,
);

pub(crate) use election_embedded::state_machine::NodeId;

pub(crate) type LogId = openraft::type_config::alias::LogIdOf<TypeConfig>;
pub(crate) type Vote = openraft::type_config::alias::VoteOf<TypeConfig>;
pub(crate) type Entry = openraft::type_config::alias::EntryOf<TypeConfig>;
pub(crate) type Membership = openraft::type_config::alias::StoredMembershipOf<TypeConfig>;
pub(crate) type SnapshotMeta = openraft::type_config::alias::SnapshotMetaOf<TypeConfig>;
pub(crate) type Snapshot = openraft::type_config::alias::SnapshotOf<TypeConfig, bytes::Bytes>;
pub(crate) type CommittedLeaderId = openraft::type_config::alias::CommittedLeaderIdOf<TypeConfig>;
