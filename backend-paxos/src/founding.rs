//! Bootstraps a group: at the first start, and whenever fewer than a majority of the old group's voters still
//! have their state. In identifiers, a bootstrap is called a *founding*, and the members that take part are
//! its *founders*.
//!
//! The bootstrapping members cannot know which leases an earlier group has granted, so they wait until all
//! such leases must have expired:
//!
//! 1. A process joins a bootstrap only if its id has not voted for [`MAX_TTL`]. A new process counts from its
//!    start. The limit is a constant, because no member remembers the settings of an earlier group.
//! 2. The process leaves its old group *at the moment it joins*, and picks a new incarnation. If it stayed
//!    until the new group was working, it could give the old group a majority again in the meantime.
//! 3. When a majority of the ids has joined, the initiating member creates an empty state in which exactly
//!    these incarnations hold seats (are voters). From then on the protocol is ordinary Paxos: no client is
//!    served until a majority of the seats has accepted a first batch.
//!
//! Two groups never have leaders at the same time. Consider the instant of step 3. The voters of the first
//! batch are a majority of the ids. At that instant they all belong to the new group, and have not voted for
//! `MAX_TTL`. Every lease of an earlier group was confirmed by a majority, which includes one of these ids,
//! so every such lease has expired. The earlier group can also never regain a majority: it would have to give
//! a seat to a later incarnation of one of these ids, and doing so itself requires a majority.
//!
//! Concurrent bootstraps need no ballots. An incarnation belongs to only one bootstrap, so the same argument
//! applies.
//!
//! The argument makes two assumptions: all members have the same member list, and an id's previous process
//! has exited before the next one starts. (Without a disk, a member that has restarted is indistinguishable
//! from one that runs twice.) When [`crate::address_check`] detects that an assumption is violated, it
//! postpones the bootstrap.

use std::time::Duration;

use election_core::backend::{align_nearest, should_log};
use election_core::clock::{Instant, RawInstant};
use election_embedded::state_machine::State;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use rand::RngExt;
use tokio::time::{sleep, timeout};

use crate::config::MAX_TTL;
use crate::context::{Context, Replies, call};
use crate::messages::{Answer, Ballot, Founders, Index, Message, Request, Seats, encode};
use crate::metrics;

/// The tolerated wall clock skew, in microseconds. A new group's tokens start at the wall clock. While members
/// wait to bootstrap, the clock advances by more than this tolerance. So even with this much skew, the new
/// group's tokens start above those of the old group.
const CLOCK_TOLERANCE: Index = MAX_TTL.as_micros() as Index / 2;
/// How long a bootstrapping member waits for another member to report its clock.
const CLOCK_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a bootstrapping member keeps waiting for unresponsive members if the clocks that it has read
/// disagree.
const MISSING_CLOCKS_TIMEOUT: Duration = Duration::from_secs(3);

/// Tries to bootstrap a group. Returns the ballot under which this member should propose its first batch.
pub(crate) async fn found(ctx: &Context, founders: Founders) -> Option<Ballot> {
    let mut started = Instant::now();
    let give_up = started + MISSING_CLOCKS_TIMEOUT;
    let clock = loop {
        let clocks = read_clocks(ctx).await?;
        if !differ(&clocks) || clocks.len() == ctx.ids.len() || Instant::now() >= give_up {
            break group_clock(ctx, &clocks);
        }
        sleep(ctx.config.heartbeat).await;
        started = Instant::now();
    };
    let founding = rand::rng().random_range(1..=u64::MAX);
    let request = Request::Found { founding, founder: ctx.id, founders };
    let own = ctx.handle(&request);
    (own.answer != Answer::Refused).then_some(())?;
    let decide = |replies: &Replies| {
        let mut seats = Seats::new();
        let mut index = clock;
        for (node, reply) in replies {
            if let Answer::Joined { floor } = reply.answer {
                seats.insert(*node, reply.incarnation);
                // Tokens are indices, so the new group must start above every index that a joining member
                // knows of.
                index = index.max(floor);
            }
        }
        let includes_itself = seats.get(&ctx.id) == Some(&own.incarnation);
        (includes_itself && ctx.is_majority(seats.len())).then_some((seats, index))
    };
    let (seats, index) =
        timeout(ctx.with_round_trips(ctx.config.quorum_timeout()), ctx.gather(request, decide)).await.ok()?;
    // Give up if this process was paused for `MAX_TTL` or longer. Another group may have started and ended
    // since the clocks were read, and may have issued tokens above `index`.
    (Instant::now() < started + MAX_TTL).then_some(())?;
    let ballot = Ballot { founding, round: 1, node: ctx.id, incarnation: own.incarnation };
    let founders: Vec<_> = seats.keys().copied().collect();
    ctx.acceptor().install(ballot, index, seats, State::default(), RawInstant::now()).then_some(())?;
    tracing::info!(name: "paxos.founded", node = ctx.id, founding, ?founders, index, "bootstrapped a new Paxos group");
    metrics::count(metrics::FOUNDINGS);
    Some(ballot)
}

/// Returns whether the sorted `clocks` differ by more than [`CLOCK_TOLERANCE`].
fn differ(clocks: &[Index]) -> bool {
    clocks[clocks.len() - 1] - clocks[0] > CLOCK_TOLERANCE
}

/// Reads the members' wall clocks, and returns them sorted. Stops early if a majority has answered and their
/// clocks agree, and otherwise waits for all reachable members. Returns `None` if no majority answers.
async fn read_clocks(ctx: &Context) -> Option<Vec<Index>> {
    let message = encode(&Message::Clock).ok()?;
    let ask = |peer| timeout(ctx.with_round_trips(CLOCK_TIMEOUT), call::<Index>(peer, message.clone()));
    let mut answers: FuturesUnordered<_> = ctx.peers.values().map(ask).collect();
    let mut clocks = vec![ctx.clock()];
    while (!ctx.is_majority(clocks.len()) || differ(&clocks))
        && let Some(answer) = answers.next().await
    {
        if let Ok(Ok(clock)) = answer {
            clocks.push(clock);
            clocks.sort_unstable();
        }
    }
    ctx.is_majority(clocks.len()).then_some(clocks)
}

/// Picks the clock value at which a new group's tokens start: the n-th lowest of the sorted `clocks`, where n
/// is the size of a majority. With three members, this is the median.
///
/// A minority of slow clocks cannot lower the result. A minority of fast clocks can raise it only if too few
/// of the other members answer.
fn group_clock(ctx: &Context, clocks: &[Index]) -> Index {
    let majority = ctx.ids.len() / 2 + 1;
    let clock = clocks[majority - 1];
    if differ(clocks) && should_log("paxos clocks") {
        tracing::warn!(
            ?clocks,
            chosen = clock,
            "the members' wall clocks differ, so the new group's fencing tokens may start too high or too low (`chosen` is the \
             clock value used, in microseconds plus the `epoch` offset): synchronise the clocks, and set the same `epoch` on all members"
        );
    }
    clock
}

/// Logs a warning while the group's tokens are ahead of this member's wall clock. If all members restarted
/// now, the new group's tokens would start at the clock and so decrease, and no member would remember the old
/// tokens to notice it. Never returns.
pub(crate) async fn watch_clock(ctx: &Context) {
    loop {
        sleep(align_nearest(CLOCK_TIMEOUT)).await;
        let ahead = ctx.acceptor().index().unwrap_or(0).saturating_sub(ctx.clock());
        if ahead > CLOCK_TOLERANCE && should_log("paxos tokens ahead") {
            tracing::warn!(
                "a group's fencing tokens start from the wall clock, but this group's tokens are {} s ahead of this member's wall clock, \
                 and may decrease if all members restart before the clock catches up: correct this clock if it is wrong, \
                 or else raise `epoch` on every member",
                ahead / 1_000_000
            );
        }
    }
}
