//! Merges `AppendEntries` requests that only advance the commit index into the next request with entries.

use std::pin::Pin;
use std::time::Duration;

use futures::stream::{self, BoxStream, Stream, StreamExt};
use openraft::raft::AppendEntriesRequest;
use tokio::time::{Instant, timeout_at};

use crate::types::TypeConfig;

type Append = AppendEntriesRequest<TypeConfig>;

/// Holds an empty request back for up to `max_delay`, and drops it if the next request supersedes it.
///
/// openraft emits an empty request as soon as the commit index moves, and sends one request at a time.
/// Without this delay, the next entries would wait for the reply to the empty request, and every entry would
/// cost two round trips per follower. Nothing waits for a follower to learn the commit index, which any later
/// message carries (Raft paper, 5.3). A dropped request gets no reply, which is harmless: the reply to the
/// next request confirms at least the same log prefix.
///
/// The first request is never held back: it probes the follower's log.
pub(super) fn coalesce<S>(requests: S, max_delay: Duration) -> BoxStream<'static, Append>
where
    S: Stream<Item = Append> + Send + Unpin + 'static,
{
    let state = (requests.peekable(), true);
    let coalesced = stream::unfold(state, move |(mut requests, is_first)| async move {
        let mut request = requests.next().await?;
        let until = Instant::now() + max_delay;
        while !is_first && request.entries.is_empty() {
            match timeout_at(until, Pin::new(&mut requests).peek()).await {
                Ok(Some(next)) if next.prev_log_id == request.prev_log_id && next.vote == request.vote => {
                    request = requests.next().await?;
                }
                Ok(_) | Err(_) => break,
            }
        }
        Some((request, (requests, false)))
    });
    coalesced.boxed()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use election_embedded::testing::members::answering;
    use futures::channel::mpsc;
    use openraft::entry::RaftEntry;
    use openraft::network::RPCOption;
    use openraft::{BasicNode, RaftNetworkFactory, RaftNetworkV2};

    use super::super::tests::peers;
    use super::*;
    use crate::raft_messages::{RaftRequest, RaftResponse, decode, encode};
    use crate::tests::samples::{log_id, vote};
    use crate::types::Entry;
    use election_embedded::network::{Request, Response};

    const MAX_DELAY: Duration = Duration::from_millis(50);

    /// A request with `entries` entries after index `after`, and the commit index `committed`.
    fn append(after: u64, entries: u64, committed: u64) -> Append {
        AppendEntriesRequest {
            vote: vote(),
            prev_log_id: Some(log_id(after)),
            entries: (1..=entries).map(|next| Entry::new_blank(log_id(after + next))).collect(),
            leader_commit: Some(log_id(committed)),
        }
    }

    /// The next request as (previous index, number of entries, commit index).
    async fn next(coalesced: &mut BoxStream<'static, Append>) -> Option<(u64, usize, u64)> {
        let index = |id: Option<crate::types::LogId>| id.unwrap().index;
        let request = coalesced.next().await?;
        Some((index(request.prev_log_id), request.entries.len(), index(request.leader_commit)))
    }

    #[tokio::test(start_paused = true)]
    async fn the_commit_index_is_sent_with_the_next_entries() {
        let (send, requests) = mpsc::unbounded();
        let mut coalesced = coalesce(requests, MAX_DELAY);
        send.unbounded_send(append(5, 1, 5)).unwrap();
        assert_eq!(next(&mut coalesced).await, Some((5, 1, 5)));
        send.unbounded_send(append(6, 0, 5)).unwrap();
        send.unbounded_send(append(6, 0, 6)).unwrap();
        let begun = Instant::now();
        let (request, ()) = tokio::join!(next(&mut coalesced), async {
            tokio::time::sleep(MAX_DELAY / 2).await;
            send.unbounded_send(append(6, 3, 6)).unwrap();
        });
        assert_eq!(request, Some((6, 3, 6)));
        assert_eq!(begun.elapsed(), MAX_DELAY / 2);
    }

    #[tokio::test(start_paused = true)]
    async fn the_commit_index_is_sent_alone_if_no_entries_follow() {
        let (send, requests) = mpsc::unbounded();
        let mut coalesced = coalesce(requests, MAX_DELAY);
        send.unbounded_send(append(5, 0, 4)).unwrap();
        let begun = Instant::now();
        assert_eq!(next(&mut coalesced).await, Some((5, 0, 4)), "a probe does not wait");
        assert_eq!(begun.elapsed(), Duration::ZERO);
        send.unbounded_send(append(5, 0, 5)).unwrap();
        assert_eq!(next(&mut coalesced).await, Some((5, 0, 5)));
        assert_eq!(begun.elapsed(), MAX_DELAY);
        // The next request has another previous index, so both are sent, in order.
        send.unbounded_send(append(5, 0, 5)).unwrap();
        send.unbounded_send(append(9, 1, 5)).unwrap();
        assert_eq!(next(&mut coalesced).await, Some((5, 0, 5)));
        assert_eq!(next(&mut coalesced).await, Some((9, 1, 5)));
        // A held request is sent when the stream ends.
        send.unbounded_send(append(10, 0, 10)).unwrap();
        drop(send);
        assert_eq!(next(&mut coalesced).await, Some((10, 0, 10)));
        assert_eq!(next(&mut coalesced).await, None);
    }

    #[tokio::test]
    async fn an_entry_costs_one_message_per_follower() {
        let received = Arc::new(AtomicUsize::new(0));
        let counted = received.clone();
        let address = answering(move |request| {
            let Request::Peer(message) = request else { panic!("{request:?}") };
            let Ok(RaftRequest::Append(append)) = decode(&message) else { panic!("{message:?}") };
            let last = append.entries.last().map(|entry| entry.log_id).or(append.prev_log_id);
            counted.fetch_add(1, Ordering::Relaxed);
            encode(&RaftResponse::Append(Ok(last), 0)).map(Response::Peer)
        });
        let node = BasicNode::new(address.await);
        let mut follower = peers().new_client(2, &node).await;
        let (send, requests) = mpsc::unbounded();
        for after in 5..15 {
            send.unbounded_send(append(after, 1, after)).unwrap();
            send.unbounded_send(append(after + 1, 0, after + 1)).unwrap();
        }
        drop(send);
        let answers = follower.stream_append(requests, RPCOption::new(MAX_DELAY)).await.unwrap();
        let answers: Vec<_> = answers.map(|answer| answer.unwrap().unwrap()).collect().await;
        // Ten entries and the final commit index.
        assert_eq!((received.load(Ordering::Relaxed), answers.len()), (11, 11));
        assert_eq!(answers.last(), Some(&Some(log_id(15))));
    }
}
