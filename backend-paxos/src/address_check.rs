//! [`AddressCheck`]: finds out which process answers at each address of the member list.
//!
//! The protocol assumes that all members have the same list, and that each address resolves to the same
//! process for all of them. Without a disk, a member cannot remember which processes belong to its group, so
//! it checks every address periodically. Each check opens a new connection, because an existing connection
//! would not notice DNS changes.
//!
//! | observation | conclusion | this member's reaction |
//! | --- | --- | --- |
//! | a sender is not the process at its id's address | the sender is a second process with that id, or belongs to another group with the same host names | rejects its messages |
//! | another process answers at this member's own address | this member is a second process with its id, or the other process belongs to another group | does not bootstrap a group |
//! | a member has a different list | a majority of that list may already be a group, or become one | does not bootstrap a group |
//! | a member with a different list is a voter and has a proposer | a second group, a *rival*, is running | does not propose |
//! | a member rejects this member | the two cannot form a majority together | reports that it is not ready |

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use election_core::backend::{Mutex, align_nearest, should_log};
use election_core::clock::RawInstant;
use election_embedded::network::{CallError, Failure, HandshakeError, Request, Response, Sender};
use election_embedded::state_machine::NodeId;
use futures::future::join_all;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::config::LIST_SEPARATOR;
use crate::context::{CALL_TIMEOUT, Context};
use crate::messages::{self, Message, Reply};

/// The interval between checks of an address while there is no proposer, or while that member rejects this
/// member.
const INTERVAL: Duration = Duration::from_secs(1);
/// The interval between checks while the group is healthy, in multiples of [`INTERVAL`].
const QUIET_INTERVALS: usize = 10;

/// The member ids at whose addresses a rival answers. A rival is a member of another running group, which has
/// a different member list.
pub(crate) type Rivals = BTreeSet<NodeId>;

pub(crate) struct AddressCheck {
    ctx: Arc<Context>,
    /// For each member's address, the nonce (random process id) of the process that last answered there.
    processes: Mutex<BTreeMap<NodeId, u64>>,
    rivals: watch::Sender<Rivals>,
    /// The other members that reject this member, or have not been asked yet. Members that are down are not
    /// included.
    refusing: Mutex<BTreeSet<NodeId>>,
}

impl AddressCheck {
    pub(crate) fn new(ctx: Arc<Context>) -> Self {
        let refusing = Mutex::new(ctx.peers.keys().copied().collect());
        Self { ctx, processes: Mutex::default(), rivals: watch::Sender::default(), refusing }
    }

    /// Returns a member that may be up but rejects this member, for example because its DNS server still
    /// returns an old address for this member.
    pub(crate) fn refused_by(&self) -> Option<NodeId> {
        self.refusing.lock().first().copied()
    }

    pub(crate) fn watch_rivals(&self) -> watch::Receiver<Rivals> {
        self.rivals.subscribe()
    }

    /// Periodically checks all addresses, including this member's own. Never returns.
    pub(crate) async fn run(&self) {
        let ctx = &*self.ctx;
        let keep_checking = |node: NodeId| async move {
            loop {
                self.check(node).await;
                for _ in 0..QUIET_INTERVALS {
                    sleep(align_nearest(INTERVAL)).await;
                    let is_refused = ctx.peers.get(&node).is_some_and(|peer| peer.refused().is_some())
                        || self.refusing.lock().contains(&node);
                    if is_refused || ctx.acceptor().leader().is_none() {
                        break;
                    }
                }
            }
        };
        join_all(ctx.ids.iter().copied().map(keep_checking)).await;
    }

    /// Fails unless the process with the nonce `process` is the one that answers at the address of `node`.
    /// The failure makes the sender close its connection and resolve this member's host name again.
    pub(crate) async fn verify(&self, node: NodeId, process: u64) -> Result<(), Failure> {
        if self.processes.lock().get(&node) == Some(&process) {
            return Ok(());
        }
        // Delay a rejection, because the sender retries immediately and each retry costs both sides a
        // handshake.
        let pause = sleep(INTERVAL);
        let address = self.ctx.address(node);
        let why = match self.call(node).await {
            Ok(found) if found == process => return Ok(()),
            Ok(_) => two_processes(node, &address),
            Err(error) => format!(
                "node {} cannot reach node {node} at {address} ({error}): every member must be able to reach every \
                 other member at its listed address",
                self.ctx.id
            ),
        };
        if should_log(&format!("paxos address {node}")) {
            tracing::warn!(node, "rejected a message from another member: {why}");
        }
        pause.await;
        Err(Failure::Removed(HandshakeError::Unavailable { why }))
    }

    /// Postpones bootstrapping and logs an error, because `node` has a different member list. `origin` is
    /// that member's address, or the name in its certificate.
    pub(crate) fn met_other_list(&self, node: NodeId, origin: &str) {
        self.put_off_founding();
        if should_log("paxos other list") {
            tracing::error!(
                node,
                origin,
                ours = self.ctx.config.list(),
                "refusing to bootstrap a Paxos group because another member has a different member list: stop that \
                 member or correct its list, or stop all members and restart them with the same list"
            );
        }
    }

    /// Postpones bootstrapping until after the next address check. A process with a duplicate id or a
    /// different member list may belong to a group that still renews sessions. If a new group started now,
    /// an election could have a leader in each group.
    fn put_off_founding(&self) {
        self.ctx.acceptor().assume_vote(RawInstant::now() + INTERVAL * 2);
    }

    /// Returns the nonce of the process that answers at the address of `node` now.
    async fn call(&self, node: NodeId) -> Result<u64, CallError> {
        let ctx = &*self.ctx;
        let client = ctx.peers.get(&node).cloned().unwrap_or_else(|| ctx.connect(node, ctx.sender()));
        let process = client.identify().await?.nonce;
        self.processes.lock().insert(node, process);
        Ok(process)
    }

    async fn check(&self, node: NodeId) {
        let ctx = &*self.ctx;
        let mut is_rival = false;
        let found = self.call(node).await;
        if found.is_err() {
            self.refusing.lock().remove(&node);
        }
        match found {
            Ok(_) if node != ctx.id => self.check_refusal(node).await,
            Ok(process) if process != ctx.boot.nonce => {
                self.put_off_founding();
                if should_log("paxos own address") {
                    tracing::error!(
                        "refusing to bootstrap a Paxos group: {}",
                        two_processes(node, &ctx.address(node))
                    );
                }
            }
            Err(CallError::Refused(HandshakeError::Cluster { theirs, .. }))
                if theirs.split_once(LIST_SEPARATOR).is_some_and(|(name, _)| name == ctx.config.cluster) =>
            {
                self.met_other_list(node, &ctx.address(node));
                is_rival = self.is_rival(node).await;
            }
            Ok(_) | Err(_) => {}
        }
        self.rivals
            .send_if_modified(|rivals| if is_rival { rivals.insert(node) } else { rivals.remove(&node) });
    }

    /// Checks whether `node` accepts this member's messages, by sending a `Poll`, which has no side effects.
    async fn check_refusal(&self, node: NodeId) {
        match self.ctx.send::<Reply>(node, &Message::Paxos(messages::Request::Poll)).await {
            Ok(_) => self.refusing.lock().remove(&node),
            Err(CallError::Failure(Failure::Removed(_))) => self.refusing.lock().insert(node),
            Err(_) => return,
        };
    }

    /// Returns whether the member at the address of `node`, which has a different list, belongs to a running
    /// group.
    async fn is_rival(&self, node: NodeId) -> bool {
        let client = self.ctx.connect(node, Sender::Client);
        let Ok(Response::Status(status)) = client.call(Request::Status, CALL_TIMEOUT).await else {
            return false;
        };
        // If that member lists itself at a different address, a stale DNS record has led us to an unrelated
        // group, which shares no member with this group.
        let is_shared = status.list.get(&node).is_some_and(|address| address == client.address());
        // Once the other group has been seen running, treat it as running even if it now has no proposer. It
        // may have stopped proposing only because it saw this group. If each group resumed whenever the other
        // paused, the two groups would take turns at electing leaders.
        let is_rival = is_shared && (status.leader.is_some() || self.rivals.borrow().contains(&node));
        if is_rival && should_log("paxos rival") {
            tracing::error!(
                node,
                ours = self.ctx.config.list(),
                theirs = ?status.list,
                "refusing to act as proposer because a second group with a different member list is running, so elections \
                 could have two leaders: stop all members and restart them with the same list"
            );
        }
        is_rival
    }
}

fn two_processes(node: NodeId, address: &str) -> String {
    format!(
        "two processes are running as node {node}, and the other process answers at {address}: stop one of them; or, if \
         they belong to two groups with the same host names, set a different `cluster=NAME` for each group"
    )
}
