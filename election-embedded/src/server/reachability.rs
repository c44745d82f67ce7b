//! Detects a group leader that reaches the other members, but that cannot be reached.
//!
//! Heartbeats are small, and travel on connections that the leader opens. So two faults cause no election, although
//! clients cannot be served:
//!
//! - A firewall drops what is sent to the leader's port. To reveal that, each follower keeps a connection open to its
//!   leader.
//! - The leader's host drops large packets, as with an MTU that is too small even for the segments of [`crate::host`]. A
//!   connection that carries one falls silent. After any connection has, the followers send the leader a large message.
//!
//! The fault may be the followers' own, and then they could elect no leader. So the leader first asks them whether they
//! reach each other. Nothing here is needed for safety.

use std::time::Duration;

use election_core::backend::{about, log_due};
use futures::future::join_all;
use tokio::time::{sleep, timeout};

use super::connection_limits::ConnectionLimiter;
use crate::network::limits::READ_TIMEOUT;
use crate::network::{NodeClient, Request};
use crate::state_machine::NodeId;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How many checks in a row must fail: followers need time to connect to a new leader. They are counted rather than
/// timed, so that a pause of this process counts as one.
const CHECKS: u32 = 8;

/// Larger than a jumbo frame.
static LARGE_MESSAGE: [u8; 10_000] = [0; _];

/// Whether a large message passes to the member behind `client`, and back, within two seconds.
pub async fn echoes(client: &NodeClient) -> bool {
    // A connection that was merely reset is no evidence.
    let passes = async {
        while client.call(Request::Echo(LARGE_MESSAGE[..].into()), READ_TIMEOUT).await.is_err() {
            sleep(CHECK_INTERVAL).await;
        }
    };
    timeout(READ_TIMEOUT, passes).await.is_ok()
}

/// Completes when a majority of the group accepts the connections of this member, `own`, but cannot reach it, and the
/// others can elect a leader without it. The caller, which leads the group, must then let them lead.
///
/// `others` returns the clients of the other voters. `reaches` asks the member behind a client whether another one
/// [`echoes`], and yields `None` if there is no answer.
pub async fn unreachable_by_majority<F: Future<Output = Option<bool>>>(
    own: NodeId,
    limiter: &ConnectionLimiter,
    others: impl Fn() -> Vec<(NodeId, NodeClient)>,
    reaches: impl Fn(NodeClient, NodeId) -> F,
) {
    let mut failed = 0;
    loop {
        sleep(about(CHECK_INTERVAL)).await;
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
                "this member reaches the others, but they cannot reach it, so it gives up leading the group: check \
                 the firewall in front of its port, and its MTU"
            );
        }
        failed = 0;
        if log_due("members cannot connect") {
            tracing::warn!(
                ?members,
                "the others cannot reach this member, and do not confirm that they reach each other, so it keeps \
                 leading the group: check their outgoing connections, their name servers and the network's MTU"
            );
        }
    }
}

/// Whether `count` members are a majority of the group, which consists of `others` and this member.
pub fn is_majority<T>(count: usize, others: &[T]) -> bool {
    count * 2 > others.len() + 1
}

/// Whether a majority of the group could each collect a majority's votes without this member. One such member would not
/// be enough, because its log may lag.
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
