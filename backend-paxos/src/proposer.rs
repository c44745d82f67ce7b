//! The [`Proposer`] of "Paxos Made Simple", acting as the leader of section 3. It runs phase 1 once for all
//! future instances, and then runs phase 2 for one batch at a time.
//!
//! The local acceptor votes first, by the same rules as any other acceptor. As long as its promise is still
//! this proposer's ballot, it has learned nothing from another proposer. The local state therefore contains
//! exactly the batches chosen up to this proposer's latest batch.

use std::collections::BTreeMap;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use election_core::backend::align_down;
use election_core::clock::RawInstant;
use election_embedded::network::Failure;
use election_embedded::server::expire_sessions;
use election_embedded::state_machine::{Command, Incarnation, NodeId, Outcome};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::acceptor::Acceptor;
use crate::context::{Context, Replies};
use crate::link::Link;
use crate::messages::{
    Answer, BATCH_BYTES, Ballot, Batch, Chosen, Index, Message, Proposal, Reply, Request, Seats, command_size,
};
use crate::{metrics, state_transfer};

/// A command, and the channel that receives its index and outcome.
type Write = (Command, oneshot::Sender<(Index, Outcome)>);

/// The proposer for one ballot. Its methods return `None` when the proposer must step down.
pub(crate) struct Proposer {
    ctx: Arc<Context>,
    ballot: Ballot,
    /// The queue of pending writes, which is dropped when this ballot ends. If a queued session expiry
    /// survived until the next ballot, it could end a session that another proposer had renewed in between.
    writes: mpsc::UnboundedSender<Write>,
    /// Incremented to start a new round of requests to the acceptors.
    sequence: watch::Sender<u64>,
    tally: watch::Sender<Tally>,
    /// Notified when an acceptor that is not a voter yet has caught up, so that the next batch can make it a
    /// voter.
    applicant: Notify,
    stepped_down: CancellationToken,
}

/// An acceptor's latest vote.
#[derive(Debug, Clone, Copy)]
struct Vote {
    incarnation: Incarnation,
    /// The round of requests that this vote answers: [`Proposer::sequence`], read before the request was
    /// sent.
    sequence: u64,
    /// See [`Answer::Voted`].
    through: Index,
    received: RawInstant,
}

#[derive(Debug, Default)]
struct Tally {
    /// The incarnations whose votes count.
    seats: Seats,
    votes: BTreeMap<NodeId, Vote>,
    /// The acceptors that are currently receiving a snapshot.
    receiving: Seats,
    /// When each acceptor last acknowledged the ballot without voting, because it was behind or because a
    /// large message was in flight.
    contacts: BTreeMap<NodeId, (Incarnation, RawInstant)>,
}

impl Tally {
    fn is_seated(&self, node: NodeId, vote: &Vote) -> bool {
        self.seats.get(&node) == Some(&vote.incarnation)
    }

    /// Counts the votes that satisfy `matches`, ignoring acceptors that are not voters.
    fn count(&self, matches: impl Fn(&Vote) -> bool) -> usize {
        self.votes.iter().filter(|(node, vote)| self.is_seated(**node, vote) && matches(vote)).count()
    }
}

/// Runs a proposer for `ballot` until it is preempted or loses its majority. Calls `serve` once the proposer
/// is ready for clients.
pub(crate) async fn run(ctx: &Arc<Context>, ballot: Ballot, serve: impl FnOnce(Arc<Proposer>)) -> Option<()> {
    let (index, seats) = {
        let acceptor = ctx.acceptor();
        (acceptor.promised().founding == ballot.founding).then_some(())?;
        (acceptor.index()?, acceptor.seats().clone())
    };
    // Get the local acceptor's promise first, so that the next attempt uses a higher round even if this
    // attempt fails.
    (ctx.handle(&Request::Prepare { ballot, index }).answer != Answer::Refused).then_some(())?;
    let (writes, queue) = mpsc::unbounded_channel();
    let proposer = Arc::new(Proposer {
        ctx: ctx.clone(),
        ballot,
        writes,
        sequence: watch::Sender::new(0),
        tally: watch::Sender::new(Tally { seats, ..Tally::default() }),
        applicant: Notify::new(),
        stepped_down: CancellationToken::new(),
    });
    let _step_down = proposer.stepped_down.clone().drop_guard();
    let propose = async {
        let unfinished = timeout(proposer.patience(), proposer.prepare(index)).await.ok()?;
        let mut links: FuturesUnordered<_> = ctx.peers.keys().map(|node| proposer.link(*node)).collect();
        tokio::select! {
            biased;
            // Check this first, so that a proposer that resumes after a long pause sends nothing more.
            () = proposer.majority_lost() => None,
            ended = proposer.lead(unfinished, queue, serve) => ended,
            Some(ended) = links.next() => ended,
        }
    };
    let mut leader = ctx.acceptor().watch_leader();
    tokio::select! {
        biased;
        _ = leader.wait_for(|leader| *leader != Some(ballot)) => None,
        ended = propose => ended,
    }
}

impl Proposer {
    /// Phase 1: gets promises from a majority of the voters. If any of them has accepted a batch in the
    /// instance at `index`, returns the batch with the highest ballot. That batch may have been chosen, so it
    /// must be proposed again.
    async fn prepare(&self, index: Index) -> Option<Arc<Batch>> {
        let seats = self.tally.borrow().seats.clone();
        let decide = |replies: &Replies| {
            let seated = replies.iter().filter(|(node, reply)| seats.get(node) == Some(&reply.incarnation));
            let promises = seated.filter_map(|(_, reply)| match &reply.answer {
                Answer::Promised(accepted) => Some(accepted.as_ref()),
                _ => None,
            });
            let here = promises.clone().flatten().filter(|accepted| accepted.batch.start == index);
            let highest = here.max_by_key(|accepted| accepted.ballot).map(|accepted| accepted.batch.clone());
            self.ctx.is_majority(promises.count()).then_some(highest)
        };
        self.ctx.gather(Request::Prepare { ballot: self.ballot, index }, decide).await
    }

    /// Completes any batch that an earlier proposer left unfinished, and then serves clients.
    async fn lead(
        self: &Arc<Self>,
        unfinished: Option<Arc<Batch>>,
        queue: mpsc::UnboundedReceiver<Write>,
        serve: impl FnOnce(Arc<Self>),
    ) -> Option<()> {
        if let Some(batch) = unfinished {
            self.choose(batch).await?;
        }
        // Commit an empty batch as a barrier: after it, no earlier proposal can be chosen. Re-proposing the unfinished
        // batch is not enough. If that batch was already chosen, a minority may hold a proposal for the next instance,
        // such as a session expiry. A later proposer could commit that expiry after we have renewed the session.
        self.choose(self.batch(Vec::new(), Seats::new())?).await?;
        // Give every session a full TTL from now. Earlier proposers confirmed all their renewals before now,
        // so no session ends sooner than its client was promised.
        let term = self.acceptor().map(|_locked| self.ctx.replica.start_leading())?;
        serve(self.clone());
        let Ballot { node, founding, round, .. } = self.ballot;
        tracing::info!(name: "paxos.leadership_started", node, founding, round, "this member is the proposer");
        metrics::count(metrics::LEADERSHIPS);
        let expire = |sessions| async { self.write(Command::ExpireSessions { sessions }).await.is_ok() };
        tokio::select! {
            () = expire_sessions(&self.ctx.replica, term, expire) => None,
            ended = self.choose_batches(queue) => ended,
        }
    }

    /// Proposes batches in a loop. Each batch holds the writes that were queued while the previous batch was
    /// being chosen, and makes voters of the acceptors that have caught up.
    async fn choose_batches(&self, mut queue: mpsc::UnboundedReceiver<Write>) -> Option<()> {
        loop {
            let mut next = tokio::select! {
                write = queue.recv() => write,
                () = self.applicant.notified() => None,
            };
            let mut commands = Vec::new();
            let mut waiters = Vec::new();
            let mut bytes = 0;
            while let Some((command, waiter)) = next {
                bytes += command_size(&command);
                commands.push(command);
                waiters.push(waiter);
                next = if bytes < BATCH_BYTES { queue.try_recv().ok() } else { None };
            }
            let applicants: Seats = {
                let tally = self.tally.borrow();
                let unseated = tally.votes.iter().filter(|(node, vote)| !tally.is_seated(**node, vote));
                unseated.map(|(node, vote)| (*node, vote.incarnation)).collect()
            };
            if commands.is_empty() && applicants.is_empty() {
                continue;
            }
            let batch = self.batch(commands, applicants)?;
            let outcomes = (batch.start + 1..).zip(self.choose(batch).await?);
            for (waiter, outcome) in waiters.into_iter().zip(outcomes) {
                waiter.send(outcome).ok();
            }
        }
    }

    fn batch(&self, commands: Vec<Command>, seats: Seats) -> Option<Arc<Batch>> {
        Some(Arc::new(Batch { start: self.acceptor()?.index()?, commands, seats }))
    }

    /// Phase 2: waits until a majority has accepted `batch`, and applies it.
    async fn choose(&self, batch: Arc<Batch>) -> Option<Vec<Outcome>> {
        // If this batch replaces a voter, ignore that voter's vote on the batch. The majority that accepts
        // the batch then consists of voters that remain in the next instance, so their votes also serve as
        // phase 1 of that instance.
        self.tally.send_modify(|tally| tally.seats.retain(|node, _| !batch.seats.contains_key(node)));
        let end = batch.end();
        self.request_votes(Some(batch))?;
        self.majority(|vote| vote.through == end).await;
        let (outcomes, seats) = {
            let mut acceptor = self.acceptor()?;
            (
                acceptor.learn(self.ballot, &Chosen { index: end, missed: Vec::new() }),
                acceptor.seats().clone(),
            )
        };
        self.tally.send_modify(|tally| tally.seats = seats);
        Some(outcomes)
    }

    /// Proposes a command, waits until it is chosen, and returns its index and outcome.
    pub(crate) async fn write(&self, command: Command) -> Result<(Index, Outcome), Failure> {
        let (waiter, outcome) = oneshot::channel();
        self.writes.send((command, waiter)).map_err(|_| Failure::NotLeader { leader: None })?;
        outcome.await.map_err(|_| Failure::OutcomeUnknown)
    }

    /// Confirms the ballot with a majority, and returns the chosen index. Only votes on requests sent after
    /// this call count, which proves that no higher ballot had completed phase 1 when the call was made.
    pub(crate) async fn confirm(&self) -> Option<Index> {
        let (sequence, index) = self.request_votes(None)?;
        let confirmed = self.majority(|vote| vote.sequence >= sequence);
        self.stepped_down.run_until_cancelled(confirmed).await.map(|()| index)
    }

    /// Gets the local acceptor's vote on a batch or a heartbeat, and wakes the `link` tasks to collect the
    /// other votes. Returns the new sequence number and the chosen index.
    fn request_votes(&self, batch: Option<Arc<Batch>>) -> Option<(u64, Index)> {
        let mut acceptor = self.acceptor()?;
        let index = acceptor.index()?;
        let reply =
            acceptor.handle(&self.request(batch, Chosen { index, missed: Vec::new() }), RawInstant::now());
        self.sequence.send_modify(|sequence| *sequence += 1);
        let sequence = *self.sequence.borrow();
        self.record(self.ctx.id, sequence, &reply).map(|_| (sequence, index))
    }

    fn request(&self, batch: Option<Arc<Batch>>, chosen: Chosen) -> Request {
        match batch {
            Some(batch) => Request::Accept(Proposal { ballot: self.ballot, batch }, chosen),
            None => Request::Heartbeat(self.ballot, chosen),
        }
    }

    /// Records `reply` if it is a vote, and returns the index up to which the acceptor has all batches.
    fn record(&self, node: NodeId, sequence: u64, reply: &Reply) -> Option<Index> {
        let Answer::Voted { through } = reply.answer else { return None };
        let vote = Vote { incarnation: reply.incarnation, sequence, through, received: RawInstant::now() };
        self.tally.send_modify(|tally| {
            tally.votes.insert(node, vote);
            if !tally.is_seated(node, &vote) {
                self.applicant.notify_one();
            }
        });
        Some(through)
    }

    /// Records that an acceptor follows this ballot, if `reply` shows that. This does not count as a vote. It
    /// only keeps the proposer from stepping down.
    fn record_contact(&self, node: NodeId, reply: &Reply) {
        if reply.promised == self.ballot {
            self.tally
                .send_modify(|tally| tally.contacts.extend([(node, (reply.incarnation, RawInstant::now()))]));
        }
    }

    async fn majority(&self, matches: impl Fn(&Vote) -> bool) {
        // This cannot fail, because `self` owns the sender.
        self.tally.subscribe().wait_for(|tally| self.ctx.is_majority(tally.count(&matches))).await.ok();
    }

    /// Replicates to the acceptor on `node`, one request at a time, and collects its votes.
    async fn link(&self, node: NodeId) -> Option<()> {
        let ctx = &*self.ctx;
        let mut asked = self.sequence.subscribe();
        // The index up to which the peer is assumed to have all batches. If the guess is too high, the peer
        // answers `Behind`.
        let mut through = self.acceptor()?.index()?;
        // Retains the log from the start of a state transfer until the peer votes or fails. If the log were trimmed
        // meanwhile, the peer would need another transfer.
        let mut kept_log = None;
        let on_contact = |reply: &Reply| self.record_contact(node, reply);
        let mut link = Link::new(ctx, node, self.ballot, &on_contact);
        loop {
            let sequence = *asked.borrow_and_update();
            let request = {
                let acceptor = self.acceptor()?;
                let missed = acceptor.chosen_after(through, link.budget()).unwrap_or_default();
                // Include the current batch only if this message brings the peer up to date. A peer that is
                // still behind cannot vote, so the batch would waste bandwidth.
                let reached = missed.last().map_or(through, |batch| batch.end());
                let batch = acceptor.accepted_under(self.ballot).filter(|batch| batch.start == reached);
                self.request(batch.cloned(), Chosen { index: acceptor.index()?, missed })
            };
            let Ok(reply) = link.send::<Reply>(&Message::Paxos(request)).await else {
                kept_log.take();
                sleep(ctx.config.heartbeat).await;
                continue;
            };
            if let Some(voted) = self.record(node, sequence, &reply) {
                through = voted;
                kept_log.take();
                timeout(align_down(ctx.config.heartbeat), asked.changed()).await.ok();
            } else if reply.promised.founding == self.ballot.founding && reply.promised > self.ballot {
                return None;
            } else if reply.answer != Answer::Behind {
                kept_log.take();
                sleep(ctx.config.heartbeat).await;
            } else if let Some(index) = reply.index.filter(|index| self.can_send_batches_after(*index)) {
                on_contact(&reply);
                through = index;
            } else {
                kept_log.replace(self.acceptor()?.keep_log());
                let snapshot = state_transfer::Snapshot::of(&*self.acceptor()?, &ctx.replica)?;
                self.tally.send_modify(|tally| tally.receiving.extend([(node, reply.incarnation)]));
                let taken = snapshot.send(&mut link, node).await;
                self.tally.send_modify(|tally| tally.receiving.retain(|receiver, _| *receiver != node));
                match taken {
                    Some(index) => through = index,
                    None => sleep(ctx.config.heartbeat).await,
                }
            }
        }
    }

    fn can_send_batches_after(&self, index: Index) -> bool {
        self.ctx.acceptor().chosen_after(index, 0).is_some()
    }

    /// Completes when this proposer has been out of contact with a majority for [`patience`](Self::patience).
    /// The proposer must then step down, so that the acceptors that it still reaches stop voting for it. They
    /// can then follow another proposer, or go without voting for `MAX_TTL`, as a bootstrap requires.
    async fn majority_lost(&self) {
        // The timeout runs from the time in `excused`. That time is reset whenever the proposer lacks a
        // majority only because some acceptors are still receiving the data that they need to vote.
        let mut excused = RawInstant::now();
        loop {
            sleep(align_down(self.ctx.config.heartbeat)).await;
            let patience = self.patience();
            let now = RawInstant::now();
            let tally = self.tally.borrow();
            let is_recent =
                |vote: &Vote| vote.incarnation == self.ballot.incarnation || now < vote.received + patience;
            let voters = tally.count(is_recent);
            metrics::set(metrics::VOTERS, voters as u64);
            // A state transfer, a catch-up or one large message can outlast the timeout. If its recipient is
            // needed for a majority, do not step down. Otherwise each new proposer would restart the transfer
            // and time out too.
            let loading = tally.seats.iter().filter(|(node, seated)| {
                let is_in_contact =
                    |(from, at): &(Incarnation, RawInstant)| from == *seated && now < *at + patience;
                !tally.votes.get(node).is_some_and(is_recent)
                    && (tally.receiving.get(node) == Some(seated)
                        || tally.contacts.get(node).is_some_and(is_in_contact))
            });
            if self.ctx.is_majority(voters) {
                continue;
            }
            if self.ctx.is_majority(voters + loading.count()) {
                excused = now;
            } else if now >= excused + patience {
                return tracing::warn!(
                    voters,
                    "this member steps down as the Paxos proposer, because no majority has answered in {patience:?}: check the other members"
                );
            }
        }
    }

    /// Returns how long the proposer waits for a majority before it steps down.
    fn patience(&self) -> Duration {
        self.ctx.with_round_trips(self.ctx.config.quorum_timeout()) + self.ctx.acceptor().batch_time()
    }

    /// Locks the local acceptor. Returns `None` if the acceptor has moved on to another ballot or
    /// incarnation.
    fn acceptor(&self) -> Option<MutexGuard<'_, Acceptor>> {
        let acceptor = self.ctx.acceptor();
        (acceptor.promised() == self.ballot && acceptor.incarnation() == self.ballot.incarnation)
            .then_some(acceptor)
    }
}
