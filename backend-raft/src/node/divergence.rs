//! Detects a Raft leader whose log contradicts what this node has committed.
//!
//! Raft rules that out while every member keeps what it has acknowledged. It happens when a member is restored from an
//! older copy, and then elects a leader together with a member that lagged. openraft skips entries up to its own commit
//! index without comparing them, so this node would apply the rest of the new history to the state of the old one.

use openraft::async_runtime::WatchReceiver;
use openraft::entry::RaftEntry;

use super::context::NodeContext;
use crate::raft_messages::RaftRequest;
use crate::types::LogId;

/// What `request` shows that is impossible, if anything.
pub(super) async fn find(ctx: &NodeContext, request: &RaftRequest) -> Option<String> {
    let (vote, bounds, entries) = match request {
        RaftRequest::Append(rpc) => (rpc.vote, [rpc.prev_log_id, rpc.leader_commit], &rpc.entries[..]),
        RaftRequest::Snapshot(chunk) => (chunk.vote, [chunk.meta.last_log_id, None], &[][..]),
        _ => return None,
    };
    let committed = ctx.raft.metrics().borrow_watched().local_committed?;
    let leader = vote.leader_id.node_id;
    // An id is used twice if the restored member had led, and has forgotten that term.
    let mut known = entries.iter().filter(|entry| entry.index() <= committed.index);
    if let Some(entry) = known.find(|entry| ctx.log.has_other_entry_with_id_of(entry)) {
        return Some(format!("node {leader} has sent another entry {} than this node has", entry.index()));
    }
    let mut ids = bounds.into_iter().flatten().chain(entries.iter().map(RaftEntry::log_id));
    let theirs = ids.find(|id| !fit_one_log(*id, committed))?;
    // The entries of a deposed leader may have been replaced, and Raft rejects its messages anyway.
    let is_current = ctx.raft.with_raft_state(move |state| vote >= *state.vote_ref()).await.ok()?;
    is_current.then(|| {
        format!(
            "this node has committed entry {} of term {}, but the Raft leader, node {leader}, has entry {} of term {}",
            committed.index, committed.leader_id.term, theirs.index, theirs.leader_id.term
        )
    })
}

/// Whether one log can have both entries. In a log, terms never fall, and an index has one entry.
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
