//! The [`Proposer`] of "Paxos Made Simple", as the leader of section 3: it runs phase 1 once for all instances to
//! come, and then phase 2 for one batch after the other.
//!
//! The local acceptor votes first, by the same rules as any other. As long as its promise is this ballot, it has
//! learned nothing from another proposer, so the local state holds exactly the batches chosen up to this proposer's
//! latest.

use std::collections::BTreeMap;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use election_core::backend::at_most;
use election_core::clock::Instant;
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

/// A command, and who waits for its index and outcome.
type Write = (Command, oneshot::Sender<(Index, Outcome)>);

/// The proposer of one ballot. In its methods, `None` means that it must step down.
pub(crate) struct Proposer {
    ctx: Arc<Context>,
    ballot: Ballot,
    /// The queue ends with the ballot. An expiry that waited for the next one could end a session that another
    /// proposer has renewed in between.
    writes: mpsc::UnboundedSender<Write>,
    /// Counts up whenever the acceptors must be asked again.
    sequence: watch::Sender<u64>,
    tally: watch::Sender<Tally>,
    /// Notified when an acceptor without a seat has caught up.
    applicant: Notify,
    stepped_down: CancellationToken,
}

/// An acceptor's latest vote.
#[derive(Debug, Clone, Copy)]
struct Vote {
    incarnation: Incarnation,
    /// [`Proposer::sequence`], read before the request was sent.
    sequence: u64,
    /// See [`Answer::Voted`].
    through: Index,
    received: Instant,
}

#[derive(Debug, Default)]
struct Tally {
    /// Whose votes count.
    seats: Seats,
    votes: BTreeMap<NodeId, Vote>,
    /// The acceptors that are being sent the state.
    receiving: Seats,
    /// When each acceptor last followed the ballot without voting: it was behind, or a large message was under way.
    contacts: BTreeMap<NodeId, (Incarnation, Instant)>,
}

impl Tally {
    fn is_seated(&self, node: NodeId, vote: &Vote) -> bool {
        self.seats.get(&node) == Some(&vote.incarnation)
    }

    /// How many seated acceptors have cast a vote that matches.
    fn count(&self, matches: impl Fn(&Vote) -> bool) -> usize {
        self.votes.iter().filter(|(node, vote)| self.is_seated(**node, vote) && matches(vote)).count()
    }
}

/// Runs `ballot` until it is preempted or has lost its majority. Calls `serve` when clients may use the proposer.
pub(crate) async fn run(ctx: &Arc<Context>, ballot: Ballot, serve: impl FnOnce(Arc<Proposer>)) -> Option<()> {
    let (index, seats) = {
        let acceptor = ctx.acceptor();
        (acceptor.promised().founding == ballot.founding).then_some(())?;
        (acceptor.index()?, acceptor.seats().clone())
    };
    // Its own promise comes first, so that the next attempt takes a higher round whatever becomes of this one.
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
            // First, so that a proposer that wakes from a pause sends nothing more.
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
    /// Phase 1: gets promises from a majority of the seats. Returns the batch with the highest ballot that any of them
    /// has accepted in the instance at `index`. It may have been chosen, so it must be proposed again.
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

    /// Finishes what earlier proposers have left, then serves.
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
        // Gives every session a full TTL from now, which is after every renewal that an earlier proposer has proven.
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

    /// Proposes as one batch whatever has come up while the previous one was being chosen.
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
        // A seat that changes hands does not vote. The voters are then a majority of the next instance's seats too, so
        // their votes serve as its phase 1.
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

    /// Has a command chosen, and returns its index and outcome.
    pub(crate) async fn write(&self, command: Command) -> Result<(Index, Outcome), Failure> {
        let (waiter, outcome) = oneshot::channel();
        self.writes.send((command, waiter)).map_err(|_| Failure::NotLeader { leader: None })?;
        outcome.await.map_err(|_| Failure::OutcomeUnknown)
    }

    /// Has a majority confirm the ballot, in answer to requests that are sent after this call. No higher ballot had
    /// finished phase 1 by then. Returns the index up to which batches are chosen.
    pub(crate) async fn confirm(&self) -> Option<Index> {
        let (sequence, index) = self.request_votes(None)?;
        let confirmed = self.majority(|vote| vote.sequence >= sequence);
        self.stepped_down.run_until_cancelled(confirmed).await.map(|()| index)
    }

    /// Gets this member's vote, for a batch or a heartbeat, and wakes the links to get the others'. Returns the
    /// new sequence number, and the index.
    fn request_votes(&self, batch: Option<Arc<Batch>>) -> Option<(u64, Index)> {
        let mut acceptor = self.acceptor()?;
        let index = acceptor.index()?;
        let reply =
            acceptor.handle(&self.request(batch, Chosen { index, missed: Vec::new() }), Instant::now());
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

    /// Records a vote, and returns its index.
    fn record(&self, node: NodeId, sequence: u64, reply: &Reply) -> Option<Index> {
        let Answer::Voted { through } = reply.answer else { return None };
        let vote = Vote { incarnation: reply.incarnation, sequence, through, received: Instant::now() };
        self.tally.send_modify(|tally| {
            tally.votes.insert(node, vote);
            if !tally.is_seated(node, &vote) {
                self.applicant.notify_one();
            }
        });
        Some(through)
    }

    /// Records that an acceptor follows this ballot, if it does. That proves nothing, and only keeps the proposer going.
    fn record_contact(&self, node: NodeId, reply: &Reply) {
        if reply.promised == self.ballot {
            self.tally
                .send_modify(|tally| tally.contacts.extend([(node, (reply.incarnation, Instant::now()))]));
        }
    }

    async fn majority(&self, matches: impl Fn(&Vote) -> bool) {
        // The sender lives as long as self.
        self.tally.subscribe().wait_for(|tally| self.ctx.is_majority(tally.count(&matches))).await.ok();
    }

    /// Keeps another acceptor up to date, one request at a time, and collects its votes.
    async fn link(&self, node: NodeId) -> Option<()> {
        let ctx = &*self.ctx;
        let mut asked = self.sequence.subscribe();
        // How far it is believed to have the batches. If that is wrong, it answers `Behind`.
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
                // An acceptor that stays behind cannot vote, so the batch would only take up the link.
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
                timeout(at_most(ctx.config.heartbeat), asked.changed()).await.ok();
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

    /// Completes when no majority has been in contact for a while. The acceptors that this proposer still reaches must
    /// be free to follow another one, or to fall silent for a founding.
    async fn majority_lost(&self) {
        // The timeout counts from `excused`: the start, or the last time that the majority depended on an acceptor
        // that is still being sent what it needs to vote.
        let mut excused = Instant::now();
        loop {
            sleep(at_most(self.ctx.config.heartbeat)).await;
            let patience = self.patience();
            let now = Instant::now();
            let tally = self.tally.borrow();
            let is_recent =
                |vote: &Vote| vote.incarnation == self.ballot.incarnation || now < vote.received + patience;
            let voters = tally.count(is_recent);
            metrics::set(metrics::VOTERS, voters as u64);
            // A state transfer, a catch-up or one large message can outlast the timeout. Do not step down while its
            // recipient is needed for a majority, or it would be sent again forever.
            let loading = tally.seats.iter().filter(|(node, seated)| {
                let is_in_contact =
                    |(from, at): &(Incarnation, Instant)| from == *seated && now < *at + patience;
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
                    "the proposer steps down: no majority has voted for {patience:?}"
                );
            }
        }
    }

    /// How long it goes on without a majority.
    fn patience(&self) -> Duration {
        self.ctx.with_round_trips(self.ctx.config.quorum_timeout()) + self.ctx.acceptor().batch_time()
    }

    /// This member's acceptor, unless it has promised another ballot since.
    fn acceptor(&self) -> Option<MutexGuard<'_, Acceptor>> {
        let acceptor = self.ctx.acceptor();
        (acceptor.promised() == self.ballot && acceptor.incarnation() == self.ballot.incarnation)
            .then_some(acceptor)
    }
}
