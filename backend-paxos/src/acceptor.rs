//! The [`Acceptor`] and learner of "Paxos Made Simple", sections 2.2 and 2.3. It does no I/O.
//!
//! In the paper, an acceptor stores its promises on disk. This acceptor forgets them when its process
//! restarts, so it never rejoins as the same acceptor. The new process is a new acceptor with a new
//! *incarnation* (a random id), and its answers count only after the group has assigned it its member's
//! *seat* (the right to vote). To Paxos, a restart is thus a permanent crash followed by a reconfiguration.
//!
//! If the new process answered in place of its predecessor, two values could be chosen. See Michael et al.,
//! "Recovering Shared Objects Without Stable Storage", DISC 2017.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use election_core::clock::RawInstant;
use election_embedded::state_machine::{Incarnation, Member, NodeId, Outcome, Replica, State};
use rand::RngExt;
use tokio::sync::watch;

use crate::config::MAX_TTL;
use crate::messages::{
    Answer, Ballot, Batch, Chosen, Founders, FoundingId, Index, MAX_BYTES, Proposal, Reply, Request, Seats,
};

/// How many bytes of chosen batches are kept for lagging acceptors. An acceptor that lags further gets a
/// snapshot.
const LOG_BYTES: usize = 4 * MAX_BYTES;

/// Replaces [`LOG_BYTES`] while a member is catching up, because that member needs every batch that is chosen
/// during its snapshot transfer. The value is the maximum size of the state.
const CATCH_UP_LOG_BYTES: usize = 256 * MAX_BYTES;

/// A new group's first index is at least this far above the highest index that a bootstrapping member knows,
/// because that member may have missed the old group's last commands.
///
/// Indices start at the wall clock in microseconds, and should not get ahead of that clock. This margin equals
/// about one second of the clock. A bootstrap takes longer, so the clock advances by more than the margin.
const FOUNDING_GAP: Index = 1 << 20;

/// One process's acceptor.
#[derive(Debug)]
pub(crate) struct Acceptor {
    id: NodeId,
    members: Vec<Member>,
    replica: Replica,
    current: IncarnationState,
    /// The latest time at which this member id may have voted. A new process must assume that its predecessor
    /// voted right until the new process started.
    last_vote: RawInstant,
    /// The highest command index that this process has seen, even before the group was last bootstrapped.
    highest: Index,
    /// The proposer that this acceptor follows, and when it last heard from that proposer. Safety does not
    /// depend on these two fields.
    leader: watch::Sender<Option<Ballot>>,
    last_heard: RawInstant,
    /// A reference count: [`keep_log`](Self::keep_log) hands out one clone for each member that is catching
    /// up.
    catching_up: Arc<()>,
}

/// The acceptor's state under one incarnation (random id). It is discarded when the process joins another
/// group, and picks a new incarnation.
#[derive(Debug, Default)]
struct IncarnationState {
    incarnation: Incarnation,
    /// The highest promised ballot. Its `founding` field identifies the bootstrap that created this
    /// acceptor's group, and is fixed for the incarnation. That field is 0 until the process has joined a
    /// group.
    promised: Ballot,
    /// The proposal accepted in the instance that starts at `index`. Proposals of earlier instances are not
    /// needed, because their values are already chosen.
    accepted: Option<Proposal>,
    /// The replica's applied index, or `None` until this incarnation has received the state.
    index: Option<Index>,
    /// The voters as of `index`. Maps each member id to the random id (incarnation) of the process that may
    /// vote for that member.
    seats: Seats,
    /// The latest chosen batches, without gaps, and their size.
    log: VecDeque<Arc<Batch>>,
    log_bytes: usize,
}

impl Acceptor {
    /// Creates the acceptor of a process that starts at `now`.
    pub(crate) fn new(id: NodeId, members: Vec<Member>, replica: Replica, now: RawInstant) -> Self {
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
    pub(crate) fn handle(&mut self, request: &Request, now: RawInstant) -> Reply {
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

    /// Phase 1b: promises to accept nothing below `ballot`, and reports the proposal that this acceptor has
    /// accepted.
    fn prepare(&mut self, ballot: Ballot, index: Index, now: RawInstant) -> Answer {
        // An acceptor that is ahead of the proposer must refuse, because it has discarded the proposal that
        // it accepted in the proposer's instance. An acceptor that is behind may promise, because it has
        // accepted nothing there.
        if self.current.index > Some(index) || !self.promise(ballot, now) {
            return Answer::Refused;
        }
        Answer::Promised(self.current.accepted.clone())
    }

    /// Phase 2b: accepts `proposal` unless this acceptor has promised a higher ballot.
    ///
    /// A heartbeat has no proposal, but follows the same rules. Votes on heartbeats confirm session renewals,
    /// so a deposed proposer must not receive them.
    fn accept(
        &mut self,
        ballot: Ballot,
        proposal: Option<&Proposal>,
        chosen: &Chosen,
        now: RawInstant,
    ) -> Answer {
        // If this acceptor follows no proposer, join the sender's group. This is how a restarted process, or
        // a process that was left out of a bootstrap, finds the running group.
        if ballot.founding != self.current.promised.founding && self.leader().is_none() {
            self.leave_for(ballot.founding);
        }
        if !self.promise(ballot, now) {
            return Answer::Refused;
        }
        self.learn(ballot, chosen);
        // Vote only after applying every earlier Paxos instance. An acceptor then holds at most one undecided
        // proposal, `accepted`, so phase 1 has only that proposal to collect.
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

    /// Raises the promise to `ballot`. Returns `false` if a higher ballot was promised, or if `ballot`
    /// belongs to a group from another bootstrap.
    ///
    /// Every message from a proposer raises the promise, not just `Prepare`. Otherwise an acceptor that
    /// missed phase 1 could replace its accepted proposal with an older proposal.
    fn promise(&mut self, ballot: Ballot, now: RawInstant) -> bool {
        if ballot.founding != self.current.promised.founding || ballot < self.current.promised {
            return false;
        }
        if ballot > self.current.promised {
            // Stop serving clients while the acceptor is still locked, because another proposer may now
            // change the state.
            self.replica.stop_leading();
            self.current.promised = ballot;
        }
        self.follow(ballot, now);
        true
    }

    /// Applies the batches that the proposer of `ballot` reports as chosen. If they include the batch that
    /// this acceptor has accepted under `ballot`, returns the outcomes of that batch's commands.
    pub(crate) fn learn(&mut self, ballot: Ballot, chosen: &Chosen) -> Vec<Outcome> {
        // A proposer proposes one batch per instance, and advances only when that batch is chosen. So if
        // `chosen.index` covers a batch accepted under this ballot, that batch was chosen. A batch from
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
            tracing::info!(name: "paxos.seated", node, founding, "this member is now a voter");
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

    /// Logs the state at trace level. The state is encoded only if the event is enabled, as it is in the
    /// simulation.
    fn trace_state(&self) {
        tracing::trace!(
            name: "paxos.state",
            founding = self.current.promised.founding,
            index = self.current.index,
            state = self.replica.with_state(State::encode).ok().as_deref(),
            "the state has changed"
        );
    }

    /// Installs the snapshot at `index` from the proposer of `ballot`. Returns `false` if the ballot is
    /// rejected.
    ///
    /// A snapshot contains no session deadlines, because they would refer to another member's clock, and
    /// would miss the latest renewals.
    pub(crate) fn install(
        &mut self,
        ballot: Ballot,
        index: Index,
        seats: Seats,
        state: State,
        now: RawInstant,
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
                tracing::info!(name: "paxos.seated", node, founding, "this member is now a voter");
            }
        }
        true
    }

    /// Handles an invitation to bootstrap a new group. The acceptor leaves its old group only if no lease can
    /// still depend on its votes: see [`crate::founding`].
    fn found(
        &mut self,
        founding: FoundingId,
        founder: NodeId,
        founders: &Founders,
        now: RawInstant,
    ) -> Answer {
        if !self.is_silent(now) {
            return Answer::Refused;
        }
        if founding != self.current.promised.founding {
            // Refuse while following another member, so that a concurrent bootstrap can finish. Also refuse
            // if this acceptor's incarnation or index has changed since the bootstrapping member polled it.
            // The acceptor may have rejoined the old group, which might then have a majority again.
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

    /// Returns whether at least `MAX_TTL` has passed since this member id last voted. If so, every lease that
    /// its votes confirmed has expired. Promises do not count as votes, because they confirm no lease.
    fn is_silent(&self, now: RawInstant) -> bool {
        now >= self.last_vote + MAX_TTL
    }

    /// Discards all state, and becomes a new acceptor in the group that the bootstrap `founding` created.
    /// This is always safe, because it is equivalent to a restart. The old incarnation (random id) is never
    /// used again.
    fn leave_for(&mut self, founding: FoundingId) {
        tracing::info!(name: "paxos.reincarnated", node = self.id, founding, "clearing this member's state to join a Paxos group");
        let incarnation = rand::rng().random();
        let promised = Ballot { founding, ..Ballot::default() };
        self.current = IncarnationState { incarnation, promised, ..Default::default() };
        self.replica.install(State::default(), 0, Vec::new());
    }

    /// Acts as if this member had voted at `until`, which postpones any bootstrap until `MAX_TTL` after that
    /// time. Call this when another process may vote until then: a previous process with this id, or a member
    /// with a different member list.
    pub(crate) fn assume_vote(&mut self, until: RawInstant) {
        self.last_vote = self.last_vote.max(until);
    }

    /// Records an index that another member has seen.
    pub(crate) fn raise_highest(&mut self, index: Index) {
        self.highest = self.highest.max(index);
    }

    fn follow(&mut self, ballot: Ballot, now: RawInstant) {
        self.leader.send_if_modified(|leader| leader.replace(ballot) != Some(ballot));
        self.last_heard = now;
    }

    /// Stops following the proposer of `ballot`, until that proposer's next message arrives.
    pub(crate) fn suspect(&mut self, ballot: Ballot) {
        self.leader.send_if_modified(|leader| leader.take_if(|leader| *leader == ballot).is_some());
    }

    /// Returns the ballot of the proposer that this acceptor follows. The proposer may be this member itself.
    pub(crate) fn leader(&self) -> Option<Ballot> {
        *self.leader.borrow()
    }

    pub(crate) fn watch_leader(&self) -> watch::Receiver<Option<Ballot>> {
        self.leader.subscribe()
    }

    pub(crate) fn last_heard(&self) -> RawInstant {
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

    /// Returns whether this incarnation holds its member's seat (is a voter), according to the local state.
    pub(crate) fn is_seated(&self) -> bool {
        self.current.seats.get(&self.id) == Some(&self.current.incarnation)
    }

    /// Returns the batch accepted in the current instance, if it was accepted under `ballot`.
    pub(crate) fn accepted_under(&self, ballot: Ballot) -> Option<&Arc<Batch>> {
        self.current
            .accepted
            .as_ref()
            .filter(|accepted| accepted.ballot == ballot)
            .map(|accepted| &accepted.batch)
    }

    /// Returns how long it takes to send the currently accepted batch at 1 Mbit/s. If all connections share
    /// one network queue, no other message gets through during that time.
    pub(crate) fn batch_time(&self) -> Duration {
        let bytes = self.current.accepted.as_ref().map_or(0, |accepted| accepted.batch.size());
        Duration::from_micros(8 * bytes as u64)
    }

    /// Lets the log grow to [`CATCH_UP_LOG_BYTES`] until the returned guard is dropped.
    pub(crate) fn keep_log(&self) -> Arc<()> {
        self.catching_up.clone()
    }

    /// Returns about `budget` bytes of the batches that were chosen after `index`, or `None` if the log no
    /// longer reaches back that far.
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
