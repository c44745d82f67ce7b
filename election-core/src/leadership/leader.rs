//! [`Leader`]: who leads, as other processes see it.

use bytes::Bytes;

use crate::fencing::FencingToken;

/// The current leader of an election, as seen by observers: the candidate whose record is first in the queue.
///
/// That candidate may not know yet that it leads, or may already have stopped because it is partitioned from the
/// service. Only its own [`check`](crate::LeadershipHandle::check) is authoritative. If you forward requests to the
/// leader, avoid loops: reject a request that was already forwarded to you.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Leader {
    /// The candidate's id. For a candidate of a third-party client, such as `etcdctl elect` or Curator's
    /// `LeaderLatch`, this is the name of the candidate's record.
    pub id: String,
    /// The candidate's value.
    pub value: Bytes,
    /// The token of this leadership.
    pub token: FencingToken,
}

impl Leader {
    /// Creates a leader, for backends and tests.
    #[must_use]
    pub fn new(id: impl Into<String>, value: impl Into<Bytes>, token: FencingToken) -> Self {
        Self { id: id.into(), value: value.into(), token }
    }
}
