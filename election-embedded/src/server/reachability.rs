//! Detects a group leader that can reach the other members, but that they cannot reach.
//!
//! Heartbeats are small, and travel on connections that the leader opens. So the following two faults make
//! the group unavailable to clients without triggering an election:
//!
//! - A firewall drops traffic to the leader's port. To detect this, each follower keeps its own connection to
//!   the leader open.
//! - The leader's host drops large packets, for example because its MTU is too small even for the TCP segment
//!   size in [`crate::host`]. A connection stalls once it carries a large packet. So after any connection has
//!   timed out, the leader asks the followers to send it a large test message.
//!
//! The fault may also be on the followers' side, in which case they could not elect a new leader. So before
//! the leader steps down, it asks the followers whether they can reach each other. Safety does not depend on
//! this module.

use std::time::Duration;

use election_core::backend::{align_nearest, should_log};
use futures::future::join_all;
use tokio::time::{sleep, timeout};

use super::connection_limits::ConnectionLimiter;
use crate::network::limits::READ_TIMEOUT;
use crate::network::{NodeClient, Request};
use crate::state_machine::NodeId;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How many consecutive checks must fail, which gives the followers time to connect to a new leader. Counting
/// checks rather than elapsed time means that a pause of this process counts as only one check.
const CHECKS: u32 = 8;

/// The test message, which is larger than a jumbo frame.
static LARGE_MESSAGE: [u8; 10_000] = [0; 10_000];

/// Returns whether a large message reaches the member behind `client`, and comes back, within two seconds.
pub async fn echoes(client: &NodeClient) -> bool {
    // Retry after an error, because a connection reset does not show that large packets are dropped.
    let passes = async {
        while client.call(Request::Echo(LARGE_MESSAGE[..].into()), READ_TIMEOUT).await.is_err() {
            sleep(CHECK_INTERVAL).await;
        }
    };
    timeout(READ_TIMEOUT, passes).await.is_ok()
}

/// Completes when the group leader, `own`, must step down because it is unreachable. Two conditions must hold:
///
/// - A majority of the group cannot reach the leader, although the leader can connect to those members.
/// - The other members can elect a new leader among themselves.
///
/// `others` returns the clients of the other voters. `reaches(client, id)` asks the member behind `client` to
/// run [`echoes`] against member `id`, and yields `None` if there is no answer.
pub async fn unreachable_by_majority<F: Future<Output = Option<bool>>>(
    own: NodeId,
    limiter: &ConnectionLimiter,
    others: impl Fn() -> Vec<(NodeId, NodeClient)>,
    reaches: impl Fn(NodeClient, NodeId) -> F,
) {
    let mut failed = 0;
    loop {
        sleep(align_nearest(CHECK_INTERVAL)).await;
        let others = others();
        let one_way = others.iter().filter(|(id, client)| client.is_connected() && !limiter.has_member(*id));
        let mut members: Vec<NodeId> = one_way.map(|(id, _)| *id).collect();
        failed = if is_majority(members.len(), &others) { failed + 1 } else { 0 };
        if failed < CHECKS {
            if failed > 0 || !limiter.take_silent_connection() {
                continue;
            }
            let answers = join_all(others.iter().map(|(_, client)| reaches(client.clone(), own))).await;
            let blocked = others.iter().zip(answers).filter(|(_, answer)| *answer == Some(false));
            members = blocked.map(|((id, _), _)| *id).collect();
            if !is_majority(members.len(), &others) {
                continue;
            }
        }
        if can_elect(&others, &reaches).await {
            return tracing::warn!(
                ?members,
                "this member gives up leading the group, because it reaches the other members but they cannot reach it: \
                 check this host's firewall and MTU"
            );
        }
        failed = 0;
        if should_log("members cannot connect") {
            tracing::warn!(
                ?members,
                "the other members cannot reach this member. It keeps leading the group, because they might also be unable to reach each \
                 other and elect a successor. Check their outgoing connections, their name servers and the network's MTU"
            );
        }
    }
}

/// Returns whether `count` members are a majority of the group, which consists of `others` and this member.
pub fn is_majority<T>(count: usize, others: &[T]) -> bool {
    count * 2 > others.len() + 1
}

/// Returns whether the other members can elect a leader without this member. A member can win if it reaches a
/// majority, and its log is up to date. This function does not know whose logs are up to date, so it requires
/// that a majority of the members could each reach enough voters to win.
async fn can_elect<F: Future<Output = Option<bool>>>(
    others: &[(NodeId, NodeClient)],
    reaches: &impl Fn(NodeClient, NodeId) -> F,
) -> bool {
    let mut asked = Vec::new();
    for (from, client) in others {
        let mut questions = Vec::new();
        for (to, _) in others {
            if to != from {
                questions.push(reaches(client.clone(), *to));
            }
        }
        asked.push(join_all(questions));
    }
    let answers = join_all(asked).await;
    let votes = answers.iter().map(|reached| 1 + reached.iter().filter(|it| **it == Some(true)).count());
    is_majority(votes.filter(|votes| is_majority(*votes, others)).count(), others)
}
