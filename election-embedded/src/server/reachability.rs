//! Detects a group leader that reaches the other members, but that cannot be reached.
//!
//! Heartbeats travel on connections that the leader opens. So a firewall that drops what is sent to the leader's port
//! causes no election, although no client can be served. To reveal that, each follower keeps a connection open to its
//! leader. Nothing here is needed for safety: a wrong suspicion only moves the leadership of the group.

use std::time::Duration;

use tokio::time::sleep;

use super::connection_limits::ConnectionLimiter;
use crate::network::NodeClient;
use crate::state_machine::NodeId;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How many checks in a row must fail: followers need time to connect to a new leader. They are counted rather than
/// timed, so that a pause of this process counts as one.
const CHECKS: u32 = 8;

/// Completes when a majority of the group accepts this member's connections, but has none to this member. The caller,
/// which leads the group, must then let that majority lead. `others` returns the clients of the other voters.
pub async fn unreachable_by_majority(
    limiter: &ConnectionLimiter,
    others: impl Fn() -> Vec<(NodeId, NodeClient)>,
) {
    let mut failed = 0;
    loop {
        sleep(CHECK_INTERVAL).await;
        let others = others();
        let one_way = others.iter().filter(|(id, client)| client.is_connected() && !limiter.has_member(*id));
        let members: Vec<NodeId> = one_way.map(|(id, _)| *id).collect();
        failed = if members.len() * 2 > others.len() + 1 { failed + 1 } else { 0 };
        if failed == CHECKS {
            return tracing::warn!(
                ?members,
                "this member reaches the others, but they cannot reach it, so it gives up leading the group: check \
                 the firewall in front of its port"
            );
        }
    }
}
