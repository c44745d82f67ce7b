//! The parts of a simulated process that differ between Raft and Paxos: its configuration and its
//! coordinator.

use std::collections::BTreeSet;

use election_core::{Coordinator, Error};
use election_raft::Join;
use futures::FutureExt;
use futures::future::BoxFuture;

use crate::net::{address_of, id_of, machine_of_id};
use crate::scenario::{Engine, Role};
use crate::shared::Shared;

/// A coordinator, and a future that completes if its member stops for good.
pub(super) type Connected = (Coordinator, BoxFuture<'static, Error>);

/// The configuration of a process. In Raft, initial members always get the initial member list; all others get the
/// membership at the time they start.
pub(super) fn config(role: Role, machine: usize, shared: &Shared) -> Engine {
    let (mut engine, own, listen) =
        (shared.settings.engine.clone(), id_of(machine), Some(address_of(machine)));
    match &mut engine {
        Engine::Raft { config, snapshot_every } => {
            let known = shared.raft.members();
            let forms = matches!(role, Role::Member { join: Join::Bootstrap, .. });
            if !forms && !known.is_empty() {
                let own = role.is_member().then_some(own);
                let ids: BTreeSet<u64> = known.into_iter().chain(own).collect();
                config.servers =
                    ids.into_iter().map(|id| format!("{id}@{}", address_of(machine_of_id(id)))).collect();
            }
            if let Role::Member { join, .. } = role {
                let node = config.node.insert(election_raft::NodeConfig::new(own, "/simulated"));
                node.snapshot_every = *snapshot_every;
                node.keep_entries = *snapshot_every / 2;
                node.listen = listen;
                node.join = join;
            }
        }
        Engine::Paxos(config) => {
            let mut node = election_paxos::NodeConfig::new(own);
            node.listen = listen;
            config.node = role.is_member().then_some(node);
        }
    }
    engine
}

pub(super) async fn connect(engine: &Engine) -> Result<Connected, Error> {
    Ok(match engine {
        Engine::Raft { config, .. } => {
            let coordinator = Coordinator::connect(config.clone()).await?;
            let failed = |it: Coordinator| async move {
                it.backend::<election_raft::Raft>().expect("Raft").member_failed().await
            };
            (coordinator.clone(), failed(coordinator).boxed())
        }
        Engine::Paxos(config) => {
            let coordinator = Coordinator::connect(config.clone()).await?;
            let failed = |it: Coordinator| async move {
                it.backend::<election_paxos::Paxos>().expect("Paxos").member_failed().await
            };
            (coordinator.clone(), failed(coordinator).boxed())
        }
    })
}
