//! The office of Raft leader: taken after the first commit, left when a quorum is out of reach, and used to
//! expire sessions.

use std::collections::BTreeSet;
use std::time::Duration;

use election_core::clock::Instant;
use openraft::async_runtime::WatchReceiver;
use openraft::impls::ProgressResponder;
use openraft::{ReadPolicy, ServerState};
use openraft_rt::{Instant as _, OptionalSend, OptionalSync, Watch};
use tokio_util::sync::CancellationToken;

use crate::config::RaftTiming;
use crate::metrics;
use crate::state_machine::{Command, Replica, SessionId, Term};
use crate::types::{CommittedLeaderId, NodeId, Raft};

/// The most sessions that one entry expires.
const EXPIRED_AT_ONCE: usize = 1000;

/// What the office needs to know about time.
#[derive(Debug, Clone, Copy)]
pub(crate) struct OfficeTiming {
    /// How often leadership is looked at.
    pub(crate) tick: Duration,
    /// Without a word from a quorum for so long this node stops to serve: another one may lead by now.
    pub(crate) lease: Duration,
    /// The group's tokens are at least of this epoch.
    pub(crate) epoch: u64,
}

/// Serves as Raft leader whenever this node is one, until `stop` is cancelled.
pub(crate) async fn run(raft: Raft, replica: Replica, timing: OfficeTiming, stop: CancellationToken) {
    let mut silent = BTreeSet::new();
    loop {
        tokio::select! {
            () = stop.cancelled() => break,
            leader = elected(&raft, timing.tick) => {
                if settle(&raft, &replica, timing.epoch).await && leadership(&raft) == Some(leader) {
                    tracing::info!(node = raft.node_id(), %leader, "this node is the Raft leader");
                    metrics::count(metrics::OFFICES);
                    let term = replica.start_leading();
                    #[cfg(feature = "sim")]
                    crate::sim::took_office(&leader);
                    tokio::select! {
                        () = stop.cancelled() => {}
                        () = deposed(&raft, leader, timing) => {}
                        () = expire(&raft, &replica, leader, term) => {}
                        () = watch_followers(&raft, timing.lease, &mut silent) => {}
                    }
                    replica.stop_leading();
                    tracing::info!(node = raft.node_id(), %leader, "this node serves as Raft leader no longer");
                } else {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
            }
        }
    }
    replica.stop_leading();
}

/// Commits an entry of this leadership, and so settles every entry before it.
///
/// A confirmation by a quorum would not do. This node may have held the office before under the very same
/// leadership, left it for want of a quorum, and left behind a proposal to expire a session that is not
/// committed yet. If sessions got a new TTL before that proposal is settled, one of them could be renewed,
/// and then end all the same.
///
/// If the group was formed anew, that entry raises the epoch, before anybody gets a token.
async fn settle(raft: &Raft, replica: &Replica, epoch: u64) -> bool {
    // First the quorum: a fresh leader accepts no entries before it has heard from one.
    if raft.ensure_linearizable(ReadPolicy::ReadIndex).await.is_err() {
        return false;
    }
    if replica.epoch() < epoch {
        return raft.client_write(Command::RaiseEpoch { epoch }.into()).await.is_ok();
    }
    raft.write_blank().await.is_ok()
}

/// Under which leadership this node is the Raft leader, if it is.
fn leadership(raft: &Raft) -> Option<CommittedLeaderId> {
    let leads = raft.server_metrics().borrow_watched().state == ServerState::Leader;
    leads.then(|| raft.as_leader().ok()).flatten().map(|leader| leader.to_committed_leader_id())
}

async fn elected(raft: &Raft, tick: Duration) -> CommittedLeaderId {
    let mut metrics = raft.server_metrics();
    loop {
        if let Some(leader) = leadership(raft) {
            return leader;
        }
        news(&mut metrics, tick).await;
    }
}

/// Waits for news of Raft, but no longer than `tick`, which is for what the metrics do not announce. A Raft that has
/// stopped says so at once, each time it is asked: without the pause whoever waits for its news would spin.
async fn news<W, T>(metrics: &mut impl WatchReceiver<W, T>, tick: Duration)
where
    W: Watch,
    T: OptionalSend + OptionalSync,
{
    if let Ok(Err(_)) = tokio::time::timeout(tick, metrics.changed()).await {
        tokio::time::sleep(tick).await;
    }
}

/// Waits until this node is no longer the leader under `leader`, or has lost touch with the quorum.
async fn deposed(raft: &Raft, leader: CommittedLeaderId, timing: OfficeTiming) {
    let mut metrics = raft.server_metrics();
    while leadership(raft) == Some(leader) && in_touch(raft, timing.lease) {
        news(&mut metrics, timing.tick).await;
    }
}

fn in_touch(raft: &Raft, lease: Duration) -> bool {
    #[cfg(zoo)]
    if election_core::zoo::planted("raft-renewal-without-quorum") {
        return true;
    }
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    // A group of one is its own quorum.
    let alone = metrics.membership_config.membership().voter_ids().count() == 1;
    alone || metrics.last_quorum_acked.as_ref().is_some_and(|acked| acked.elapsed() < lease)
}

/// Proposes the end of every session whose time has passed.
async fn expire(raft: &Raft, replica: &Replica, leader: CommittedLeaderId, term: Term) {
    let mut unsettled: Vec<SessionId> = Vec::new();
    loop {
        let (due, next) = replica.mark_due(term);
        unsettled.extend(due);
        // What could not be proposed (no quorum at the moment) stays marked and is proposed again: from the
        // mark on, no renewal of these sessions is accepted.
        let mut refused = Vec::new();
        for sessions in unsettled.chunks(EXPIRED_AT_ONCE) {
            if !propose(raft, leader, sessions.to_vec()).await {
                refused.extend_from_slice(sessions);
            }
        }
        unsettled = refused;
        // What a large session has left is removed entry by entry.
        while replica.has_leftovers() && propose(raft, leader, Vec::new()).await {}
        let pause = match next {
            _ if !unsettled.is_empty() => Duration::from_millis(5),
            Some(next) => next.saturating_duration_since(Instant::now()),
            None => Duration::from_secs(3600),
        };
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            () = replica.deadlines_changed() => {}
        }
    }
}

/// Whether the entry was applied. Bound to one leadership: deadlines of an earlier one say nothing about
/// what a leader in between has promised.
async fn propose(raft: &Raft, leader: CommittedLeaderId, sessions: Vec<SessionId>) -> bool {
    tracing::debug!(?sessions, "proposing the end of sessions");
    let (responder, result) = ProgressResponder::complete_only();
    let command = Command::ExpireSessions { sessions };
    let sent = raft.write(command.into()).with_leader(leader).responder(responder).await;
    sent.is_ok() && matches!(result.await, Ok(Ok(_)))
}

/// Makes the member with the longest log the Raft leader, if this node is it. Sessions and elections do not notice:
/// without it the others would wait for an election timeout.
pub(super) async fn hand_over(raft: &Raft, timing: RaftTiming) {
    let own = *raft.node_id();
    let Some(heir) = resign(raft).await else { return };
    let mut metrics = raft.server_metrics();
    let mut successor = async || {
        loop {
            let leader = metrics.borrow_watched().current_leader;
            if leader.is_some_and(|leader| leader != own) {
                return leader;
            }
            metrics.changed().await.ok()?;
        }
    };
    // So soon nobody stands for election who was not asked to.
    if let Ok(Some(leader)) = tokio::time::timeout(timing.election_max, successor()).await {
        tracing::info!(leader, "the Raft leadership was handed over");
        return;
    }
    tracing::warn!(heir, "the Raft leadership was not taken over in time: the others will elect somebody");
    tokio::time::timeout(timing.election_max, successor()).await.ok();
}

/// Asks the member with the longest log to stand for election, if this node is the Raft leader, and does not wait for it.
pub(super) async fn resign(raft: &Raft) -> Option<NodeId> {
    let heir = heir(raft, *raft.node_id())?;
    let asked = raft.trigger().transfer_leader(heir).await;
    asked.inspect_err(|error| tracing::warn!(%error, "cannot hand over the Raft leadership")).ok()?;
    Some(heir)
}

/// The voter whose log is the longest, if `own` is the leader and there is one.
fn heir(raft: &Raft, own: NodeId) -> Option<NodeId> {
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    if metrics.current_leader != Some(own) {
        return None;
    }
    let voters: Vec<NodeId> = metrics.membership_config.membership().voter_ids().collect();
    let replication = metrics.replication.as_ref()?;
    let others = replication.iter().filter(|(id, _)| **id != own && voters.contains(id));
    // Of those with the same log the one that was heard from last: in a quiet group the dead have all of it, too.
    let heard = |id: &NodeId| metrics.heartbeat.as_ref()?.get(id)?.as_ref().map(|at| **at);
    others.max_by_key(|(id, matched)| (**matched, heard(id))).map(|(id, _)| *id)
}

/// A member that was not heard from for so long counts as down. A heartbeat that is late on a busy machine does not make
/// it a dead one.
const HEARD_WITHIN: Duration = Duration::from_secs(2);

/// How often it is looked whether a member answers.
pub(super) const LOOK_EVERY: Duration = Duration::from_millis(500);

/// How long a member may be silent, or not heard from yet, before it counts as down.
pub(super) fn liveness_timeout(election_max: Duration) -> Duration {
    HEARD_WITHIN.max(election_max * 2)
}

/// Whether this node, as Raft leader, has heard from a member lately.
pub(super) fn is_up(raft: &Raft, id: NodeId, election_max: Duration) -> bool {
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    let heard = metrics.heartbeat.as_ref().and_then(|heard| heard.get(&id)?.as_ref());
    id == metrics.id || heard.is_some_and(|heard| heard.elapsed() < liveness_timeout(election_max))
}

/// Says which members do not answer, and when they do again. Of a Raft leader that has just been elected nobody has had
/// time to. `silent` are those of whom it was said last, maybe in an earlier term of office.
pub(super) async fn watch_followers(raft: &Raft, election_max: Duration, silent: &mut BTreeSet<NodeId>) {
    let mut told = BTreeSet::new();
    tokio::time::sleep(liveness_timeout(election_max)).await;
    loop {
        let members = raft.metrics().borrow_watched().membership_config.membership().clone();
        let ids = members.nodes().map(|(id, _)| *id);
        let now: BTreeSet<NodeId> = ids.filter(|id| !is_up(raft, *id, election_max)).collect();
        for node in now.difference(&told) {
            tracing::warn!(node, "a member does not answer the Raft leader");
        }
        for node in silent.difference(&now).filter(|id| members.get_node(id).is_some()) {
            tracing::info!(node, "a member answers the Raft leader again");
        }
        metrics::set(metrics::SILENT, now.len() as u64);
        told.clone_from(&now);
        *silent = now;
        tokio::time::sleep(LOOK_EVERY).await;
    }
}
