//! Selects the proposer ("Paxos Made Simple", 2.4).
//!
//! Safety does not depend on this module. Wrongly suspecting the proposer costs a few round trips and ends no
//! session, so the failure detector can be aggressive. Bootstrapping a new group loses all state, so it is
//! the last resort.

use std::sync::Arc;
use std::time::Duration;

use election_core::backend::{Mutex, should_log};
use election_core::clock::RawInstant;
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
use crate::messages::{Answer, Ballot, Founders, Message, Reply, Request, Seats, encode};
use crate::{founding, metrics, proposer};

/// The action that a majority would support: taking over as the proposer, or bootstrapping a new group.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Plan {
    TakeOver(Ballot),
    Found(Founders),
}

/// Runs a member's main loop: follows the proposer, and tries to become the proposer when there is none.
/// Never returns.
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
            Plan::Found(founders) => founding::found(&ctx, founders).await,
        };
        let mut is_unreachable = false;
        if let Some(ballot) = ballot {
            // The check for an unreachable proposer relies on each follower keeping a connection to its
            // proposer. Followers do so for their `Message::Follow` long polls.
            let others = || ctx.peers.clone().into_iter().collect();
            tokio::select! {
                biased;
                _ = rivals.wait_for(|rivals| !rivals.is_empty()) => {}
                _ = proposer::run(&ctx, ballot, |proposer| engine.set_role(Role::Proposer(proposer))) => {}
                () = unreachable_by_majority(ctx.id, limiter, others, ask_whether_it_reaches) => is_unreachable = true,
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
            // Back off for a random time, so that two competing proposers do not preempt each other again.
            let pause = rand::rng().random_range(Duration::ZERO..ctx.config.heartbeat);
            sleep(pause).await;
        }
        if is_unreachable {
            // This member stepped down because the others cannot connect to it. Its own requests still reach
            // them, so it could become the proposer again at once. Wait for another member to take over
            // first.
            timeout(ctx.config.quorum_timeout(), leader.wait_for(Option::is_some)).await.ok();
        }
    }
}

async fn ask_whether_it_reaches(member: NodeClient, other: NodeId) -> Option<bool> {
    call(&member, encode(&Message::Reaches(other)).ok()?).await.ok()
}

/// Completes when the proposer of `ballot` has stepped down, its connection has closed, or it has missed three
/// heartbeats. A crashed process is noticed within a round trip, because its kernel closes the connection.
async fn proposer_lost(ctx: &Context, ballot: Ballot) {
    let gone = async { while ctx.follow(ballot.node).await == Some(true) {} };
    let silent = async {
        loop {
            let due = {
                let acceptor = ctx.acceptor();
                // A new proposer first resends the unfinished batch. Allow time for that, because replacing
                // the proposer would only make its successor send the same batch.
                let is_sent_again = acceptor.accepted_under(ballot).is_none();
                let sending = if is_sent_again { acceptor.batch_time() } else { Duration::ZERO };
                let round_trip = ctx.peers.get(&ballot.node).map_or(Duration::ZERO, NodeClient::round_trip);
                acceptor.last_heard() + ctx.config.heartbeat * 3 + round_trip * 2 + sending
            };
            match due.saturating_duration_since(RawInstant::now()) {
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

/// Polls the acceptors until a majority would support a takeover or a bootstrap, and then waits for this
/// member's turn. Polling has no side effects, so a member that has only lost its own link to the proposer
/// does not depose it.
async fn pre_vote(ctx: &Context) -> Plan {
    let started = RawInstant::now();
    let majority_since = Mutex::new(None);
    let decide = |replies: &Replies| {
        let (now, mut since) = (RawInstant::now(), majority_since.lock());
        *since = ctx.is_majority(replies.len()).then(|| since.unwrap_or(now));
        let plan = decide(ctx, replies, now.saturating_duration_since(since.unwrap_or(now)));
        if plan.is_none() && now > started + MAX_TTL * 2 && should_log("paxos leaderless") {
            let answering: Vec<_> = replies.keys().collect();
            let members = ctx.ids.len();
            let ahead = replies.iter().max_by_key(|(_, reply)| reply.index).map(|(node, _)| node);
            tracing::warn!(
                ?answering,
                members,
                ahead,
                "found no Paxos proposer: check that a majority of the members is up, and that the most up-to-date member \
                 (its id is in the `ahead` field) can connect to this member"
            );
        }
        plan
    };
    let (plan, turn) = ctx.gather(Request::Poll, decide).await;
    if turn > 0 {
        sleep(ctx.with_round_trips(ctx.config.heartbeat / 2) * turn as u32).await;
    }
    plan
}

/// Returns the plan that the poll `replies` allow, and how many members with lower ids should try that plan
/// first. `in_contact` is how long a majority has been responding.
pub(crate) fn decide(ctx: &Context, replies: &Replies, in_contact: Duration) -> Option<(Plan, usize)> {
    let mut own = ctx.acceptor();
    let mut supporters = Vec::<(_, &Reply)>::new();
    let mut founders = Founders::new();
    let founding = own.promised().founding;
    for (node, reply) in replies {
        let Answer::Polled { leaderless, silent, highest, .. } = reply.answer else { continue };
        // Remember the highest index, so that tokens keep increasing even if the only member that knew the
        // index does not take part in the bootstrap.
        own.raise_highest(highest);
        // Do not count on an acceptor that has applied more than this member, because it would refuse to
        // promise. That member is trying to take over too, and is the better choice.
        let would_promise = own.seats().get(node) == Some(&reply.incarnation) && reply.index <= own.index();
        if leaderless && would_promise {
            supporters.push((*node, reply));
        }
        if leaderless && silent {
            founders.insert(*node, (reply.incarnation, reply.index));
        }
    }
    if own.is_seated() && ctx.is_majority(supporters.len()) {
        let round =
            supporters.iter().map(|(_, reply)| reply.promised.round).fold(own.promised().round, u64::max);
        let ballot = Ballot { founding, round: round + 1, node: ctx.id, incarnation: own.incarnation() };
        let ahead = supporters.iter().filter(|(node, reply)| *node < ctx.id && reply.index == own.index());
        return Some((Plan::TakeOver(ballot), ahead.count()));
    }
    let turn = founders.keys().position(|node| *node == ctx.id)?;
    // Wait for missing members before bootstrapping. After a network failure the links do not all recover at
    // once, and a missing member may restore the old group's majority. This adds no delay after a restart,
    // because restarted members have to wait for `MAX_TTL` anyway.
    let awaits_missing = in_contact < MAX_TTL
        && replies.len() < ctx.ids.len()
        && replies.values().any(|reply| reply.index.is_some());
    (ctx.is_majority(founders.len()) && !awaits_missing && !can_go_on(ctx, replies))
        .then_some((Plan::Found(founders), turn))
}

/// Returns whether the existing group can continue without a bootstrap. It can if a majority of its voters,
/// as listed in some voter's state, have responded and still have their state. The most up-to-date of them
/// can then take over.
fn can_go_on(ctx: &Context, replies: &Replies) -> bool {
    let holds = |node: &NodeId, seats: &Seats| {
        replies.get(node).is_some_and(|it| seats.get(node) == Some(&it.incarnation))
    };
    replies.iter().any(|(node, reply)| {
        let Answer::Polled { seats, .. } = &reply.answer else { return false };
        holds(node, seats) && ctx.is_majority(seats.keys().filter(|node| holds(node, seats)).count())
    })
}
