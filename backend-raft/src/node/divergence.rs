//! Detects a Raft leader whose log contradicts what this node has committed.
//!
//! This cannot happen in Raft as long as every member keeps the data that it has acknowledged. It can happen
//! when a member is restored from a backup, and then elects a leader together with a lagging member. openraft
//! does not notice: it skips entries up to its own commit index without comparing them. This node would then
//! apply the rest of the new leader's log on top of a state built from different entries.

use openraft::async_runtime::WatchReceiver;
use openraft::entry::RaftEntry;

use super::context::NodeContext;
use crate::raft_messages::RaftRequest;
use crate::types::LogId;

/// Returns a description of the conflict if `request` contradicts this node's committed entries.
pub(super) async fn find(ctx: &NodeContext, request: &RaftRequest) -> Option<String> {
    let (vote, bounds, entries) = match request {
        RaftRequest::Append(rpc) => (rpc.vote, [rpc.prev_log_id, rpc.leader_commit], &rpc.entries[..]),
        RaftRequest::Snapshot(chunk) => (chunk.vote, [chunk.meta.last_log_id, None], &[][..]),
        _ => return None,
    };
    let committed = ctx.raft.metrics().borrow_watched().local_committed?;
    let leader = vote.leader_id.node_id;
    // Compare the contents too. Two different entries can have the same log id if a leader was restored from
    // a backup, forgot its term, and was elected in the same term again.
    let mut known = entries.iter().filter(|entry| entry.index() <= committed.index);
    if let Some(entry) = known.find(|entry| ctx.log.has_other_entry_with_id_of(entry)) {
        return Some(format!(
            "log entry {} from the Raft leader, node {leader}, differs from the copy that this node has committed",
            entry.index()
        ));
    }
    let mut ids = bounds.into_iter().flatten().chain(entries.iter().map(RaftEntry::log_id));
    let theirs = ids.find(|id| !fit_one_log(*id, committed))?;
    // Ignore a conflict with a deposed leader: its entries may have been legitimately overwritten, and Raft
    // rejects its messages anyway.
    let is_current = ctx.raft.with_raft_state(move |state| vote >= *state.vote_ref()).await.ok()?;
    is_current.then(|| {
        format!(
            "this node has committed entry {} of term {}, but the Raft leader, node {leader}, has entry {} of term {}",
            committed.index, committed.leader_id.term, theirs.index, theirs.leader_id.term
        )
    })
}

/// Returns whether both log ids can occur in the same log. Within a log, terms never decrease, and each index
/// has only one entry.
fn fit_one_log(one: LogId, other: LogId) -> bool {
    one.cmp(&other) == one.index.cmp(&other.index)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::CommittedLeaderId;

    #[test]
    fn entries_fit_one_log_unless_terms_fall_or_an_index_has_two() {
        let id = |term, index| LogId::new(CommittedLeaderId { term, node_id: 1 }, index);
        let fits = |term, index| fit_one_log(id(term, index), id(2, 32));
        assert!(fits(1, 13) && fits(2, 13) && fits(2, 32) && fits(2, 40) && fits(3, 33));
        assert!(!fits(3, 13) && !fits(3, 32) && !fits(1, 32) && !fits(1, 40));
    }
}
