//! Founds a group: at the first start, and whenever no majority of the seats is left that remembers the old one.
//!
//! The founders cannot know what an earlier group has promised. So they wait until it cannot matter:
//!
//! 1. A process joins a founding only if its id has not voted for [`MAX_TTL`]. A new process counts
//!    from its start. That limit is a constant, because no member remembers the settings of an earlier group.
//! 2. It leaves its old group *when it joins*, and draws a new incarnation. If it stayed until the new group worked,
//!    it could help the old one to a majority again in between.
//! 3. When a majority of the ids has joined, the founder seats exactly these incarnations in an empty state. From there
//!    on it is Paxos: nothing is served before a majority of the seats has accepted a first batch.
//!
//! Why two groups never have leaders at once: take the instant of step 3. The voters of the first batch are a majority
//! of the ids; they all belong to the new group at that instant, and have been silent for `MAX_TTL`. Every lease of an
//! earlier group was proven by a majority, so by one of these ids, and has therefore run out. And that group can never
//! have a majority again: it would have to seat a later incarnation of one of these ids, which takes a majority.
//!
//! Rival founders need no ballots. An incarnation belongs to one founding, so the same argument covers them.
//!
//! All this assumes that an id's previous process has ended when the next one starts. Without a disk, nothing can tell
//! a member that has restarted from one that runs twice. It also assumes one member list. What a member can see of
//! either, [`crate::address_check`] turns into a longer wait.

use std::time::Duration;

use election_core::backend::{about, log_due};
use election_core::clock::Instant;
use election_embedded::state_machine::State;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use rand::RngExt;
use tokio::time::{sleep, timeout};

use crate::config::MAX_TTL;
use crate::context::{Context, Replies, call};
use crate::messages::{Answer, Ballot, Founders, Index, Message, Request, Seats, encode};
use crate::metrics;

/// Wall clocks that differ by less cannot lower the tokens, because a founding takes longer. In microseconds.
const CLOCK_TOLERANCE: Index = MAX_TTL.as_micros() as Index / 2;
/// How long a founder waits for a member's clock.
const CLOCK_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a founder waits for the members that are missing, if the clocks of the others differ.
const MISSING_CLOCKS_TIMEOUT: Duration = Duration::from_secs(3);

/// Tries to found a group. Returns the ballot under which this member should propose its first batch.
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
                // Tokens are indices, so the new group starts above whatever any founder knows of.
                index = index.max(floor);
            }
        }
        let includes_itself = seats.get(&ctx.id) == Some(&own.incarnation);
        (includes_itself && ctx.is_majority(seats.len())).then_some((seats, index))
    };
    let (seats, index) =
        timeout(ctx.with_round_trips(ctx.config.quorum_timeout()), ctx.gather(request, decide)).await.ok()?;
    // After so long a pause, another group may have come and gone since the clocks were read.
    (Instant::now() < started + MAX_TTL).then_some(())?;
    let ballot = Ballot { founding, round: 1, node: ctx.id, incarnation: own.incarnation };
    let founders: Vec<_> = seats.keys().copied().collect();
    ctx.acceptor().install(ballot, index, seats, State::default(), Instant::now()).then_some(())?;
    tracing::info!(name: "paxos.founded", node = ctx.id, founding, ?founders, index, "this member has founded a group");
    metrics::count(metrics::FOUNDINGS);
    Some(ballot)
}

/// Whether sorted clocks are further apart than the tolerance.
fn differ(clocks: &[Index]) -> bool {
    clocks[clocks.len() - 1] - clocks[0] > CLOCK_TOLERANCE
}

/// The sorted wall clocks of a majority that agrees, or else of all members within reach. `None` if no majority has
/// answered.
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

/// The lowest of the sorted clocks that is not behind a majority of the members' clocks: of three, the median. A minority
/// of clocks that are behind cannot lower it. A minority that are ahead raise it only if too few of the others answer.
fn group_clock(ctx: &Context, clocks: &[Index]) -> Index {
    let majority = ctx.ids.len() / 2 + 1;
    let clock = clocks[majority - 1];
    if differ(clocks) && log_due("paxos clocks") {
        tracing::warn!(
            ?clocks,
            chosen = clock,
            "the members' wall clocks differ (in microseconds, with their epochs), and a new group's tokens start at \
             one of them: set the clocks, and give all members the same epoch"
        );
    }
    clock
}

/// Warns while the tokens are ahead of this member's wall clock: nothing can tell any more once all members have
/// restarted. Never returns.
pub(crate) async fn watch_clock(ctx: &Context) {
    loop {
        sleep(about(CLOCK_TIMEOUT)).await;
        let ahead = ctx.acceptor().index().unwrap_or(0).saturating_sub(ctx.clock());
        if ahead > CLOCK_TOLERANCE && log_due("paxos tokens ahead") {
            tracing::warn!(
                "the group's tokens are {} s ahead of this member's wall clock, and may fall if all members restart \
                 within that time: set this clock if it is wrong, or else give every member a higher epoch",
                ahead / 1_000_000
            );
        }
    }
}
