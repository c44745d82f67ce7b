//! Founds a group: at the first start, and whenever a majority of the seats has lost its memory or its contact.
//!
//! The founders cannot know what an earlier group has promised. So they wait until it cannot matter:
//!
//! 1. A process joins a founding only if its id has not voted for [`MAX_TTL`](crate::MAX_TTL). A new process counts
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
//! a member that has restarted from one that runs twice.

use election_core::clock::Instant;
use election_embedded::state_machine::State;
use rand::RngExt;
use tokio::time::timeout;

use crate::context::{Context, Replies};
use crate::messages::{Answer, Ballot, Request, Seats};
use crate::metrics;

/// Tries to found a group. Returns the ballot under which this member should propose its first batch.
pub(crate) async fn found(ctx: &Context) -> Option<Ballot> {
    let founding = rand::rng().random_range(1..=u64::MAX);
    let request = Request::Found { founding, founder: ctx.id };
    let own = ctx.handle(&request);
    (own.answer != Answer::Refused).then_some(())?;
    let decide = |replies: &Replies| {
        let mut seats = Seats::new();
        let mut index = 0;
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
    let (seats, index) = timeout(ctx.config.quorum_timeout(), ctx.gather(request, decide)).await.ok()?;
    let ballot = Ballot { founding, round: 1, node: ctx.id, incarnation: own.incarnation };
    ctx.acceptor().install(ballot, index, seats, State::default(), Instant::now()).then_some(())?;
    tracing::info!(name: "paxos.founded", node = ctx.id, founding, index, "this member has founded a group");
    metrics::count(metrics::FOUNDINGS);
    Some(ballot)
}
