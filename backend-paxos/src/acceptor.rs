//! The [`Acceptor`] and learner of "Paxos Made Simple", sections 2.2 and 2.3. It does no I/O.
//!
//! The paper's acceptor keeps its promises on a disk. This one forgets them when it restarts, so it never comes back:
//! the new process is a new acceptor, with a new incarnation, whose answers count only after the group has given it
//! the seat. To Paxos a restart is a permanent crash and a reconfiguration. (If it answered for its predecessor, two
//! values could be chosen: Michael et al., "Recovering Shared Objects Without Stable Storage", DISC 2017.)

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use election_core::clock::Instant;
use election_embedded::state_machine::{Incarnation, Member, NodeId, Outcome, Replica, State};
use rand::RngExt;
use tokio::sync::watch;

use crate::config::MAX_TTL;
use crate::messages::{
    Answer, Ballot, Batch, Chosen, Founders, FoundingId, Index, MAX_BYTES, Proposal, Reply, Request, Seats,
};

/// How many bytes of chosen batches are kept for acceptors that lag. One that lags further gets the whole state.
const LOG_BYTES: usize = 4 * MAX_BYTES;

/// The same while a member catches up, which needs everything that is chosen during its state transfer. It is the size
/// of the largest state.
const CATCH_UP_LOG_BYTES: usize = 256 * MAX_BYTES;

/// A new group starts this far above the highest index that a founder knows, because that founder may have lagged.
/// It is less than the wall clock advances during a founding, so indices do not run ahead of the clock.
const FOUNDING_GAP: Index = 1 << 20;

/// One process's acceptor.
#[derive(Debug)]
pub(crate) struct Acceptor {
    id: NodeId,
    members: Vec<Member>,
    replica: Replica,
    current: IncarnationState,
    /// When this id may last have voted. A new process must assume that its predecessor did so until it started.
    last_vote: Instant,
    /// The highest index that this process has heard of, in any founding.
    highest: Index,
    /// The proposer that it follows, and when it last heard from it. They matter for liveness only.
    leader: watch::Sender<Option<Ballot>>,
    last_heard: Instant,
    /// Has a clone for each member that is catching up.
    catching_up: Arc<()>,
}

/// What belongs to one incarnation, and is forgotten with it.
#[derive(Debug, Default)]
struct IncarnationState {
    incarnation: Incarnation,
    /// Its founding never changes. That of a fresh process is 0, which no group has.
    promised: Ballot,
    /// In the instance that starts at `index`. Those of earlier instances are not needed: their values are chosen.
    accepted: Option<Proposal>,
    /// Up to where the replica has applied the commands; `None` until it has got the state.
    index: Option<Index>,
    /// As of `index`.
    seats: Seats,
    /// The latest chosen batches, without gaps, and their size.
    log: VecDeque<Arc<Batch>>,
    log_bytes: usize,
}

impl Acceptor {
    /// The acceptor of a process that starts at `now`.
    pub(crate) fn new(id: NodeId, members: Vec<Member>, replica: Replica, now: Instant) -> Self {
        let current = IncarnationState { incarnation: rand::rng().random(), ..Default::default() };
        let leader = watch::Sender::new(None);
        Self {
            id,
            members,
            replica,
            current,
            last_vote: now,
            highest: 0,
            leader,
            last_heard: now,
            catching_up: Arc::default(),
        }
    }

    /// Answers a request. `now` must be read after the request has arrived.
    pub(crate) fn handle(&mut self, request: &Request, now: Instant) -> Reply {
        let answer = match request {
            Request::Poll => Answer::Polled {
                leaderless: self.leader().is_none(),
                silent: self.is_silent(now),
                highest: self.highest,
                seats: self.current.seats.clone(),
            },
            Request::Found { founding, founder, founders } => self.found(*founding, *founder, founders, now),
            Request::Prepare { ballot, index } => self.prepare(*ballot, *index, now),
            Request::Accept(proposal, chosen) => self.accept(proposal.ballot, Some(proposal), chosen, now),
            Request::Heartbeat(ballot, chosen) => self.accept(*ballot, None, chosen, now),
        };
        let IncarnationState { incarnation, promised, index, .. } = self.current;
        Reply { answer, incarnation, promised, index }
    }

    /// Phase 1b: promises to accept nothing below `ballot`, and reports what it has accepted.
    fn prepare(&mut self, ballot: Ballot, index: Index, now: Instant) -> Answer {
        // An acceptor that is ahead has dropped what it accepted in the proposer's instance, so it cannot report it.
        // One that is behind may promise: it has accepted nothing there.
        if self.current.index > Some(index) || !self.promise(ballot, now) {
            return Answer::Refused;
        }
        Answer::Promised(self.current.accepted.clone())
    }

    /// Phase 2b: accepts a proposal unless it has promised a higher ballot. Without a proposal it is a heartbeat, and
    /// the rules are the same: it is the proof of a renewal, so a deposed proposer must not get it.
    fn accept(
        &mut self,
        ballot: Ballot,
        proposal: Option<&Proposal>,
        chosen: &Chosen,
        now: Instant,
    ) -> Answer {
        // This is how a restarted process, or one that was left out of a founding, finds the living group.
        if ballot.founding != self.current.promised.founding && self.leader().is_none() {
            self.leave_for(ballot.founding);
        }
        if !self.promise(ballot, now) {
            return Answer::Refused;
        }
        self.learn(ballot, chosen);
        // It votes in its current instance only, so that `accepted` is all that phase 1 has to ask for.
        if self.current.index < Some(chosen.index) {
            return Answer::Behind;
        }
        if self.current.index > Some(chosen.index) {
            return Answer::Refused;
        }
        if let Some(proposal) = proposal {
            self.current.accepted = Some(proposal.clone());
        }
        let through = self.accepted_under(ballot).map_or(chosen.index, |batch| batch.end());
        self.highest = self.highest.max(through);
        self.last_vote = now;
        Answer::Voted { through }
    }

    /// Raises the promise to `ballot`; false if it is higher already. Every message of a proposer does that, not just
    /// `Prepare`: an acceptor that missed phase 1 could otherwise replace what it has accepted by an older proposal.
    fn promise(&mut self, ballot: Ballot, now: Instant) -> bool {
        if ballot.founding != self.current.promised.founding || ballot < self.current.promised {
            return false;
        }
        if ballot > self.current.promised {
            // Stop serving under this lock: another proposer may now change the state.
            self.replica.stop_leading();
            self.current.promised = ballot;
        }
        self.follow(ballot, now);
        true
    }

    /// Applies what the proposer of `ballot` reports as chosen, and returns the outcomes of this member's accepted batch.
    pub(crate) fn learn(&mut self, ballot: Ballot, chosen: &Chosen) -> Vec<Outcome> {
        // A ballot proposes one batch per instance, and moves on only when that is chosen. What was accepted under
        // another ballot may have lost.
        let own = self.accepted_under(ballot).filter(|batch| batch.end() <= chosen.index).cloned();
        let outcomes = own.map(|batch| self.apply(batch)).unwrap_or_default();
        for batch in &chosen.missed {
            if self.current.index == Some(batch.start) {
                self.apply(batch.clone());
            }
        }
        outcomes
    }

    fn apply(&mut self, batch: Arc<Batch>) -> Vec<Outcome> {
        let node = self.id;
        let current = &mut self.current;
        let founding = current.promised.founding;
        tracing::trace!(name: "paxos.chosen", node, founding, index = batch.start, ?batch, "a batch is chosen");
        let commands = (batch.start + 1..).zip(&batch.commands);
        let outcomes = commands.map(|(index, command)| self.replica.apply(index, command)).collect();
        self.replica.skip(batch.end());
        (current.index, current.accepted) = (Some(batch.end()), None);
        current.seats.extend(&batch.seats);
        if batch.seats.get(&node) == Some(&current.incarnation) {
            tracing::info!(name: "paxos.seated", node, founding, "this member has its seat, and votes");
        }
        current.log_bytes += batch.size();
        current.log.push_back(batch);
        let limit = if Arc::strong_count(&self.catching_up) > 1 { CATCH_UP_LOG_BYTES } else { LOG_BYTES };
        while current.log_bytes > limit {
            current.log_bytes -= current.log.pop_front().map_or(current.log_bytes, |oldest| oldest.size());
        }
        self.trace_state();
        outcomes
    }

    /// The state is encoded only if the event is enabled, as it is in the simulation.
    fn trace_state(&self) {
        tracing::trace!(
            name: "paxos.state",
            founding = self.current.promised.founding,
            index = self.current.index,
            state = self.replica.with_state(State::encode).ok().as_deref(),
            "the state has changed"
        );
    }

    /// Takes the state as of `index` from the proposer of `ballot`; false if it has promised a higher one. The state
    /// has no deadlines: they would be on another clock, and older than the latest renewals.
    pub(crate) fn install(
        &mut self,
        ballot: Ballot,
        index: Index,
        seats: Seats,
        state: State,
        now: Instant,
    ) -> bool {
        if !self.promise(ballot, now) {
            return false;
        }
        if self.current.index < Some(index) {
            let IncarnationState { incarnation, promised, .. } = self.current;
            self.current =
                IncarnationState { incarnation, promised, index: Some(index), seats, ..Default::default() };
            self.replica.install(state, index, self.members.clone());
            self.trace_state();
            if self.is_seated() {
                let node = self.id;
                let founding = ballot.founding;
                tracing::info!(name: "paxos.seated", node, founding, "this member has its seat, and votes");
            }
        }
        true
    }

    /// Leaves its group for a new one, if no leadership can still rest on its votes: see [`crate::founding`].
    fn found(&mut self, founding: FoundingId, founder: NodeId, founders: &Founders, now: Instant) -> Answer {
        if !self.is_silent(now) {
            return Answer::Refused;
        }
        if founding != self.current.promised.founding {
            // Let a rival founder finish. And keep a state that the founder has not seen: with it, the old group might
            // be able to go on.
            let own = (self.current.incarnation, self.current.index);
            if self.leader().is_some() || founders.get(&self.id) != Some(&own) {
                return Answer::Refused;
            }
            self.leave_for(founding);
        }
        if self.current.index.is_none() {
            self.follow(Ballot { founding, node: founder, ..Ballot::default() }, now);
        }
        Answer::Joined { floor: self.highest + FOUNDING_GAP }
    }

    /// Whether every lease that this id has helped to prove has run out. Promises prove none, so they do not count.
    fn is_silent(&self, now: Instant) -> bool {
        now >= self.last_vote + MAX_TTL
    }

    /// Becomes a new acceptor, of another founding. That is always safe, because it is what a restart does. There is
    /// no way back: an incarnation belongs to one founding.
    fn leave_for(&mut self, founding: FoundingId) {
        tracing::info!(name: "paxos.reincarnated", node = self.id, founding, "this member joins a group, with an empty state");
        let incarnation = rand::rng().random();
        let promised = Ballot { founding, ..Ballot::default() };
        self.current = IncarnationState { incarnation, promised, ..Default::default() };
        self.replica.install(State::default(), 0, Vec::new());
    }

    /// Counts the silence from `until`, because another process may vote until then: a previous one of this id, or a
    /// member with another list.
    pub(crate) fn assume_vote(&mut self, until: Instant) {
        self.last_vote = self.last_vote.max(until);
    }

    /// Notes an index that another member has heard of.
    pub(crate) fn raise_highest(&mut self, index: Index) {
        self.highest = self.highest.max(index);
    }

    fn follow(&mut self, ballot: Ballot, now: Instant) {
        self.leader.send_if_modified(|leader| leader.replace(ballot) != Some(ballot));
        self.last_heard = now;
    }

    /// Stops following the proposer of `ballot`, until it is heard again.
    pub(crate) fn suspect(&mut self, ballot: Ballot) {
        self.leader.send_if_modified(|leader| leader.take_if(|leader| *leader == ballot).is_some());
    }

    /// The ballot of the proposer that it follows, which may be this member's own.
    pub(crate) fn leader(&self) -> Option<Ballot> {
        *self.leader.borrow()
    }

    pub(crate) fn watch_leader(&self) -> watch::Receiver<Option<Ballot>> {
        self.leader.subscribe()
    }

    pub(crate) fn last_heard(&self) -> Instant {
        self.last_heard
    }

    pub(crate) fn incarnation(&self) -> Incarnation {
        self.current.incarnation
    }

    pub(crate) fn promised(&self) -> Ballot {
        self.current.promised
    }

    pub(crate) fn index(&self) -> Option<Index> {
        self.current.index
    }

    pub(crate) fn seats(&self) -> &Seats {
        &self.current.seats
    }

    /// Whether its own state says that its answers count.
    pub(crate) fn is_seated(&self) -> bool {
        self.current.seats.get(&self.id) == Some(&self.current.incarnation)
    }

    /// The batch that it has accepted in its current instance, if that was under `ballot`.
    pub(crate) fn accepted_under(&self, ballot: Ballot) -> Option<&Arc<Batch>> {
        self.current
            .accepted
            .as_ref()
            .filter(|accepted| accepted.ballot == ballot)
            .map(|accepted| &accepted.batch)
    }

    /// How long the batch that it has accepted in its current instance takes on a link of 1 Mbit/s. Where a link has
    /// one queue for all connections, nothing else passes in that time.
    pub(crate) fn batch_time(&self) -> Duration {
        let bytes = self.current.accepted.as_ref().map_or(0, |accepted| accepted.batch.size());
        Duration::from_micros(8 * bytes as u64)
    }

    /// Lets the log grow to [`CATCH_UP_LOG_BYTES`] until the result is dropped.
    pub(crate) fn keep_log(&self) -> Arc<()> {
        self.catching_up.clone()
    }

    /// About `budget` bytes of the batches that were chosen after `index`; `None` if the log does not reach back to it.
    pub(crate) fn chosen_after(&self, index: Index, budget: usize) -> Option<Vec<Arc<Batch>>> {
        if Some(index) >= self.current.index {
            return Some(Vec::new());
        }
        let first = self.current.log.binary_search_by_key(&index, |batch| batch.start).ok()?;
        let mut bytes = 0;
        let fits = |batch: &&Arc<Batch>| {
            let fits = bytes < budget;
            bytes += batch.size();
            fits
        };
        Some(self.current.log.range(first..).take_while(fits).cloned().collect())
    }
}
