//! Keeps a new Raft leader from restarting the TTL of sessions whose clients have died with the old one.
//!
//! A renewal is confirmed by a round that starts after the renewal has arrived, and that a quorum acknowledges. Each
//! member notes when it last took part in a term, *before* it acknowledges anything. The new leader asks a quorum how
//! long ago that was for all earlier terms. The two quorums share a member, so no earlier leader has confirmed a renewal
//! that arrived after the latest of these times, and the TTLs can count from there.
//!
//! A client's allowance for drift covers every member's clock, so the ages need no allowance of their own.

use std::collections::BTreeSet;
use std::future::ready;
use std::time::Duration;

use election_core::clock::RawInstant;
use election_embedded::network::{NodeClient, Request, Response};
use futures::stream::{FuturesUnordered, Stream, StreamExt};
use openraft::async_runtime::WatchReceiver;
use tokio::time::timeout;

use super::context::NodeContext;
use crate::raft_messages::{self, RaftRequest, RaftResponse};
use crate::types::{CommittedLeaderId, NodeId};

/// Returns a time after which no renewal has arrived that a leader before `leader` has confirmed. `own` is this node's
/// own [`LeaderContacts::before`](super::leader_contacts::LeaderContacts::before), from before it began to serve.
///
/// Returns `None` if too few members answer, as those of version 0.1.0 do not.
pub(super) async fn ended_at(
    ctx: &NodeContext,
    leader: CommittedLeaderId,
    own: RawInstant,
) -> Option<RawInstant> {
    let stored = ctx.latest_membership();
    // Only the quorums of the membership that elected this leader are known to overlap with the earlier ones.
    stored.log_id().filter(|changed| changed.leader_id < leader)?;
    let voters = stored.membership().get_joint_config();
    let ask = async |(id, client)| Some((id, ask(&client, leader, ctx.quorum_timeout).await?));
    let answers: FuturesUnordered<_> = ctx.other_voters().into_iter().map(ask).collect();
    latest_of_quorum((ctx.id, own), answers.filter_map(ready), voters).await
}

/// Collects `answers` until they come from a quorum of each set of `voters`, and returns the latest time.
async fn latest_of_quorum(
    (own_id, own): (NodeId, RawInstant),
    mut answers: impl Stream<Item = (NodeId, RawInstant)> + Unpin,
    voters: &[BTreeSet<NodeId>],
) -> Option<RawInstant> {
    // This node's own time counts even if it is no voter: it covers the sessions that were opened, but never renewed.
    let (mut answered, mut latest) = (BTreeSet::from([own_id]), own);
    while !voters.iter().all(|voters| is_quorum(&answered, voters)) {
        let (id, at) = answers.next().await?;
        answered.insert(id);
        latest = latest.max(at);
    }
    Some(latest)
}

fn is_quorum(members: &BTreeSet<NodeId>, voters: &BTreeSet<NodeId>) -> bool {
    members.intersection(voters).count() > voters.len() / 2
}

async fn ask(client: &NodeClient, leader: CommittedLeaderId, patience: Duration) -> Option<RawInstant> {
    let request = raft_messages::encode(&RaftRequest::EarlierTerms(leader)).ok()?;
    let Response::Peer(response) = client.call(Request::Peer(request), patience).await.ok()? else {
        return None;
    };
    let RaftResponse::EarlierTerms(age) = raft_messages::decode(&response).ok()? else { return None };
    Some(RawInstant::now() - age?)
}

/// Returns how long ago this node last took part in a term before `leader`'s. Returns `None` unless its vote for that
/// leader is on disk, because until then it can still acknowledge an earlier one.
pub(super) async fn answer(ctx: &NodeContext, leader: CommittedLeaderId) -> Option<Duration> {
    let mut metrics = ctx.raft.server_metrics();
    let voted = async {
        while metrics.borrow_and_update().vote.leader_id < leader {
            metrics.changed().await.ok()?;
        }
        Some(())
    };
    timeout(ctx.timing.election_max, voted).await.ok()??;
    let now = RawInstant::now();
    Some(now.saturating_duration_since(ctx.leader_contacts.lock().before(leader, now)))
}

#[cfg(test)]
mod tests {
    use election_conformance::assert_safe;

    use super::*;

    #[tokio::test]
    async fn the_latest_time_of_a_whole_quorum_counts() {
        let at = RawInstant::from_nanos;
        let expect = async |own, answers: &[(NodeId, u64)], voters: &[[NodeId; 3]], wanted: Option<u64>| {
            let answers = futures::stream::iter(answers.iter().map(|&(id, nanos)| (id, at(nanos))));
            let voters = Vec::from_iter(voters.iter().copied().map(BTreeSet::from));
            let found = latest_of_quorum((1, at(own)), answers, &voters).await;
            assert_safe!(found == wanted.map(at), "{found:?} instead of {wanted:?} ns with {voters:?}");
        };
        expect(9, &[(2, 5)], &[[1, 2, 3]], Some(9)).await;
        expect(5, &[(2, 9)], &[[1, 2, 3]], Some(9)).await;
        expect(5, &[], &[[1, 2, 3]], None).await;
        expect(9, &[(2, 5), (3, 5)], &[[2, 3, 4]], Some(9)).await;
        let joint = [[1, 2, 3], [1, 4, 5]];
        expect(5, &[(2, 6), (3, 6)], &joint, None).await;
        expect(5, &[(2, 6), (4, 9)], &joint, Some(9)).await;
    }
}
