//! Selects the proposer ("Paxos Made Simple", 2.4). Nothing here is needed for safety: a wrong suspicion costs a few
//! round trips and no session, so a member may suspect early.

use std::sync::Arc;
use std::time::Duration;

use election_core::backend::log_due;
use election_core::clock::Instant;
use election_embedded::network::NodeClient;
use election_embedded::server::{ConnectionLimiter, unreachable_by_majority};
use election_embedded::state_machine::NodeId;
use rand::RngExt;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::address_check::Rivals;
use crate::config::MAX_TTL;
use crate::context::{Context, Replies, call};
use crate::engine::{PaxosEngine, Role};
use crate::messages::{Answer, Ballot, Message, Reply, Request, encode};
use crate::{founding, metrics, proposer};

/// What a majority would support.
enum Plan {
    TakeOver(Ballot),
    Found,
}

/// The life of a member: it follows a proposer, and when there is none it tries to become one. Never returns.
pub(crate) async fn run(
    ctx: Arc<Context>,
    engine: Arc<PaxosEngine>,
    mut rivals: watch::Receiver<Rivals>,
    limiter: &ConnectionLimiter,
) {
    let mut leader = ctx.acceptor().watch_leader();
    loop {
        let followed = *leader.borrow_and_update();
        if let Some(ballot) = followed {
            tokio::select! {
                _ = leader.changed() => {}
                () = proposer_lost(&ctx, ballot) => ctx.acceptor().suspect(ballot),
            }
            continue;
        }
        let unrivalled = async {
            rivals.wait_for(Rivals::is_empty).await.ok();
            pre_vote(&ctx).await
        };
        let plan = tokio::select! {
            biased;
            _ = leader.changed() => continue,
            plan = unrivalled => plan,
        };
        engine.set_role(Role::Candidate);
        let ballot = match plan {
            Plan::TakeOver(ballot) => Some(ballot),
            Plan::Found => founding::found(&ctx).await,
        };
        let mut is_unreachable = false;
        if let Some(ballot) = ballot {
            // Each follower keeps a connection to its proposer, for `Message::Follow`.
            let others = || ctx.peers.clone().into_iter().collect();
            tokio::select! {
                biased;
                _ = rivals.wait_for(|rivals| !rivals.is_empty()) => {}
                _ = proposer::run(&ctx, ballot, |proposer| engine.set_role(Role::Proposer(proposer))) => {}
                () = unreachable_by_majority(limiter, others, ask_whether_it_reaches) => is_unreachable = true,
            }
        }
        if ctx.replica.serving().is_some() {
            tracing::info!(node = ctx.id, "this member is no longer the proposer");
        }
        ctx.replica.stop_leading();
        engine.set_role(Role::Follower);
        metrics::set(metrics::VOTERS, 0);
        let own = leader.borrow().filter(|ballot| ballot.node == ctx.id);
        if let Some(ballot) = own {
            ctx.acceptor().suspect(ballot);
            // At random, so that two members do not fail against each other again.
            let pause = rand::rng().random_range(Duration::ZERO..ctx.config.heartbeat);
            sleep(pause).await;
        }
        if is_unreachable {
            // The others would support this member again, so let them take over first.
            timeout(ctx.config.quorum_timeout(), leader.wait_for(Option::is_some)).await.ok();
        }
    }
}

async fn ask_whether_it_reaches(member: NodeClient, other: NodeId) -> bool {
    let Ok(message) = encode(&Message::Reaches(other)) else { return false };
    call(&member, message).await.unwrap_or(false)
}

/// Completes when the proposer of `ballot` has stepped down, its connection has closed, or it has missed three
/// heartbeats. A crashed process is noticed within a round trip, because its kernel closes the connection.
async fn proposer_lost(ctx: &Context, ballot: Ballot) {
    let gone = async { while ctx.send(ballot.node, &Message::Follow).await.unwrap_or(false) {} };
    let silent = async {
        loop {
            let due = {
                let acceptor = ctx.acceptor();
                // A new proposer sends the unfinished batch again, and so would the next one.
                let is_sent_again = acceptor.accepted_under(ballot).is_none();
                let sending = if is_sent_again { acceptor.batch_time() } else { Duration::ZERO };
                acceptor.last_heard() + ctx.config.heartbeat * 3 + sending
            };
            match due.saturating_duration_since(Instant::now()) {
                Duration::ZERO => return,
                left => sleep(left).await,
            }
        }
    };
    tokio::select! {
        () = gone => {}
        () = silent => {}
    }
}

/// Asks until a majority would support a takeover or a founding, then waits for its turn. Asking first changes nothing,
/// so a member that has merely lost its own link to the proposer does not depose it.
async fn pre_vote(ctx: &Context) -> Plan {
    let started = Instant::now();
    let decide = |replies: &Replies| {
        let plan = decide(ctx, replies);
        if plan.is_none() && Instant::now() > started + MAX_TTL * 2 && log_due("paxos leaderless") {
            let answering: Vec<_> = replies.keys().collect();
            let members = ctx.ids.len();
            tracing::warn!(
                ?answering,
                members,
                "this member has no proposer: is a majority up and connected?"
            );
        }
        plan
    };
    let (plan, turn) = ctx.gather(Request::Poll, decide).await;
    if turn > 0 {
        sleep(ctx.config.heartbeat / 2 * turn as u32).await;
    }
    plan
}

/// The plan that the replies allow, and how many of its supporters should try it first: those with lower ids.
fn decide(ctx: &Context, replies: &Replies) -> Option<(Plan, usize)> {
    let mut own = ctx.acceptor();
    let mut supporters = Vec::<(_, &Reply)>::new();
    let mut founders = Vec::new();
    let founding = own.promised().founding;
    for (node, reply) in replies {
        let Answer::Polled { leaderless, silent, highest } = reply.answer else { continue };
        // So that tokens grow even if the only member that remembers them is not among the founders.
        own.raise_highest(highest);
        // One that is ahead would refuse. It is the better proposer, and is polling too.
        let would_promise = own.seats().get(node) == Some(&reply.incarnation) && reply.index <= own.index();
        if leaderless && would_promise {
            supporters.push((*node, reply));
        }
        if leaderless && silent {
            founders.push(*node);
        }
    }
    if own.is_seated() && ctx.is_majority(supporters.len()) {
        let round =
            supporters.iter().map(|(_, reply)| reply.promised.round).fold(own.promised().round, u64::max);
        let ballot = Ballot { founding, round: round + 1, node: ctx.id, incarnation: own.incarnation() };
        let ahead = supporters.iter().filter(|(node, reply)| *node < ctx.id && reply.index == own.index());
        return Some((Plan::TakeOver(ballot), ahead.count()));
    }
    let turn = founders.iter().position(|node| *node == ctx.id)?;
    ctx.is_majority(founders.len()).then_some((Plan::Found, turn))
}
