//! Which messages of a Raft leader stop a node, because they contradict its committed entries.

use openraft::EntryPayload;
use openraft::async_runtime::WatchReceiver;
use openraft::entry::RaftEntry;
use openraft::raft::AppendEntriesRequest;

use super::single_node;
use crate::node::divergence::find;
use crate::raft_messages::{RaftRequest, SnapshotChunk};
use crate::types::{CommittedLeaderId, Entry, LogId, SnapshotMeta, Vote};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_current_leader_that_lacks_a_committed_entry_stops_a_node() {
    let (_dir, node) = single_node().await;
    let last = node.ctx.raft.write_blank().await.unwrap().log_id;
    node.ctx.raft.wait(None).applied_index_at_least(Some(last.index), "the blank entry").await.unwrap();
    let own = node.ctx.raft.metrics().borrow_watched().vote;
    let later = Vote::new_committed(9, 2);
    let of_later = |index| LogId::new(CommittedLeaderId { term: 9, node_id: 2 }, index);
    let append = |vote, prev_log_id, entries| {
        RaftRequest::Append(AppendEntriesRequest { vote, prev_log_id, entries, leader_commit: None })
    };
    let snapshot = |id| {
        let meta = SnapshotMeta { last_log_id: Some(id), ..SnapshotMeta::default() };
        RaftRequest::Snapshot(SnapshotChunk {
            vote: later,
            meta,
            offset: 0,
            bytes: Vec::new().into(),
            last: true,
        })
    };
    let blank = |id| vec![Entry::new(id, EntryPayload::Blank)];
    let other_content = vec![Entry::new(last, EntryPayload::Membership(crate::tests::samples::membership()))];
    let deposed = Vote::new_committed(0, 2);
    let of_deposed = LogId::new(CommittedLeaderId { term: 0, node_id: 2 }, 1000);
    for (request, stops) in [
        (append(later, Some(of_later(last.index)), vec![]), true),
        (append(later, None, blank(of_later(1))), true),
        (snapshot(of_later(1)), true),
        (append(own, None, other_content), true),
        (append(own, None, blank(last)), false),
        (append(later, Some(of_later(1000)), vec![]), false),
        (snapshot(of_later(1000)), false),
        (append(deposed, Some(of_deposed), vec![]), false),
    ] {
        assert_eq!(find(&node.ctx, &request).await.is_some(), stops, "{request:?}");
    }
    node.shutdown().await;
}
