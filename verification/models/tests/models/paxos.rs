//! Model of diskless Paxos, which checks consensus, leases and bootstraps together.
//!
//! `backend-paxos/PROTOCOL.md` has the rules and defines the terms. A *seat* is the right to vote for one
//! member id. An *incarnation* identifies one acceptor, and changes when a process restarts or joins another
//! group. A *founding* is the bootstrap of a new, empty group, and the *founder* is the member that initiates
//! it.
//!
//! There are three members. Initially a group is running, and a client holds a lease from it. Any member may
//! restart, leave its group or join a bootstrap, any number of times.
//!
//! | action | meaning |
//! | --- | --- |
//! | `Restart` | a member loses all of its state |
//! | `Offer`, `Found` | a member that has not voted for one TTL joins a bootstrap; the founder assigns seats to the majority that has joined |
//! | `Promise`, `Lead` | phase 1: a member replies; the proposer counts the replies against the seats of a state that is at least as new as every reply |
//! | `Propose`, `ProposeSeat`, `Accept`, `Choose` | phase 2 |
//! | `Renew`, `Heartbeat`, `Confirm` | a renewal arrives; a member replies to the following heartbeat round; the lease is extended |
//!
//! # Abstractions
//!
//! - Each proposer has exactly one ballot. It is not tied to a member and never crashes, which covers pauses,
//!   and requests that outlive their sender. The proposer's own vote is modelled like any other vote.
//! - A reply is recorded when the member sends it. The proposer may act on the reply at any later time, or
//!   never.
//! - An incarnation is represented by the set of foundings and batches that name it. For a new incarnation,
//!   that set is empty.
//! - A member learns chosen batches, and switches to another group, as late as possible: when it replies, or
//!   is proposed for a seat. Doing so earlier would only make the member refuse more often. In the model, a
//!   member may learn from anyone, whereas in the implementation it learns only from a proposer.
//! - A group's lowest ballot skips phase 1, which cannot find an accepted batch. If no client leads, a
//!   proposer's first batch may already grant the leadership.
//! - Clock drift is always the worst case: during any wait, a member's clock gains [`GAIN`] on the client's
//!   clock. A slower clock only delays an action, which is covered because no action is forced.
//! - Wall clocks provide no information, because they all read zero.
//!
//! # Not covered
//!
//! - Groups of five members.
//! - More ballots, batches and foundings than the [`Bounds`] of the tests allow.
//! - A request that arrives after its proposer has begun another round.
//! - Renewals while a batch is in flight, which the `raft_renewal` model covers.
//! - Liveness.
//! - Two live processes with the same id.
//! - Members whose member lists differ, or whose addresses lead to another group (rules 14 to 16).
//!
//! The simulation covers all of these except the last two.

mod state;
mod tests;

use stateright::{Model, Property};

use state::{Answer, Batch, Command, Lease, MEMBERS, Member, Names, Phase, Proposer, State};

/// How many ticks a member's clock may gain on a client's during one TTL.
const GAIN: u8 = 1;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Variant {
    Correct,
    /// A restarted process answers for its predecessor's seat.
    OldSeatAnsweredFor,
    /// A process that returns to a group is the incarnation that it was there before.
    IncarnationReused,
    /// A process promises a founder without having been silent.
    FoundsAtOnce,
    /// Only the start of a process begins its silence, not its votes.
    SilentSinceStart,
    /// The longest TTL is a setting, and restarted processes have a lower one.
    LongestTtlIsASetting,
    /// A process that has promised a founder stays in its old group until it hears of the new one.
    StaysAfterOffer,
    /// A heartbeat is answered whatever its ballot.
    HeartbeatBelowPromise,
    /// A new proposer takes the session's deadline from the transferred state.
    DeadlinesTransferred,
    /// A new proposer serves right after phase one.
    ServesBeforeFirstBatch,
    /// A new proposer serves once it has finished its predecessor's batch, without one of its own.
    ServesAfterUnfinishedBatch,
    /// The accepted batch is kept when the index moves on.
    AcceptedWithoutIndex,
    /// The client counts on its whole TTL.
    DriftIgnored,
    /// A founding starts above what the founders have applied, not above what they have accepted.
    StartsAboveApplied,
}

/// The size of a search.
#[derive(Clone, Copy)]
struct Bounds {
    /// The group of each proposer, in the order of their ballots. Group 0 is running, under proposer 0; the others have
    /// yet to be founded.
    proposers: &'static [u8],
    /// How many batches each group may choose.
    batches: [u8; 3],
    /// The TTL, which is also the longest, in ticks. With `GAIN` it is over at once, which leaves time out.
    ttl: u8,
    /// Whether proposers give seats.
    seats: bool,
    /// Whether members restart. Tokens are compared only if they do not: after that they rest on the wall clock.
    restarts: bool,
}

#[derive(Clone)]
struct Paxos(Variant, Bounds);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Action {
    Tick,
    Restart { member: usize },
    // Only in the variants in which a member that turns to a group may find that it has a seat there.
    Switch { member: usize, group: u8 },
    Offer { member: usize, group: u8 },
    Found { group: u8 },
    Promise { member: usize, proposer: usize, index: u8 },
    Lead { proposer: usize, index: u8 },
    Propose { proposer: usize, command: Command },
    ProposeSeat { proposer: usize, member: usize, anew: bool },
    Accept { member: usize, proposer: usize },
    Choose { proposer: usize },
    Renew { proposer: usize },
    Heartbeat { member: usize, proposer: usize },
    Confirm { proposer: usize },
}

fn require(condition: bool) -> Option<()> {
    condition.then_some(())
}

fn is_majority(count: usize) -> bool {
    count * 2 > MEMBERS
}

/// Time.
impl Paxos {
    /// The least that a member's wait of one TTL takes.
    fn wait(&self) -> u8 {
        self.1.ttl - GAIN
    }

    /// The most that a client's lease lasts.
    fn lease(&self) -> u8 {
        if self.0 == Variant::DriftIgnored { self.1.ttl } else { self.wait() }
    }

    fn tick(&self, state: &mut State) {
        let count_down = |left: &mut u8| *left = left.saturating_sub(1);
        state.lease = state.lease.filter(|lease| lease.left > 1).map(|it| Lease { left: it.left - 1, ..it });
        count_down(&mut state.transferred_deadline);
        state.members.iter_mut().for_each(|member| count_down(&mut member.silent_in));
        for proposer in 0..self.1.proposers.len() {
            let Proposer { phase, deadline, .. } = &mut state.proposers[proposer];
            deadline.iter_mut().for_each(count_down);
            match phase {
                Phase::Confirming { left: 1 } => state.end_round(proposer),
                Phase::Confirming { left } | Phase::Accepting { left, .. } => count_down(left),
                Phase::Preparing { .. } | Phase::Idle => {}
            }
        }
    }
}

/// Incarnations and foundings.
impl Paxos {
    fn restart(&self, member: &mut Member) {
        let (group, names) = (member.group, member.names);
        member.reincarnate(None);
        member.silent_in = self.wait() - u8::from(self.0 == Variant::LongestTtlIsASetting);
        if self.0 == Variant::OldSeatAnsweredFor {
            (member.group, member.names) = (group, names);
        }
    }

    fn turn_to(&self, member: &mut Member, group: u8) {
        let kept = match self.0 {
            Variant::IncarnationReused => member.names,
            Variant::StaysAfterOffer => member.names.and(Names::founding(group)),
            _ => Names::default(),
        };
        member.reincarnate(Some(group));
        member.names = kept;
    }

    fn offer(&self, state: &mut State, member: usize, group: u8) -> Option<()> {
        let (member, founding) = (&mut state.members[member], &mut state.groups[usize::from(group)]);
        require(!founding.is_founded && (member.silent_in == 0 || self.0 == Variant::FoundsAtOnce))?;
        if self.0 != Variant::StaysAfterOffer {
            self.turn_to(member, group);
        }
        member.name_in(Names::founding(group), true);
        founding.start = founding.start.max(member.highest);
        Some(())
    }

    fn found(&self, state: &mut State, group: u8) -> Option<()> {
        let offers = state.members.iter().filter(|member| member.filled_by.meets(Names::founding(group)));
        require(is_majority(offers.count()))?;
        state.groups[usize::from(group)].is_founded = true;
        state.end_round(self.1.proposers.iter().position(|of| *of == group)?);
        Some(())
    }
}

/// The acceptor.
impl Paxos {
    fn ballot(&self, proposer: usize) -> u8 {
        self.1.proposers[..proposer].iter().filter(|group| **group == self.1.proposers[proposer]).count()
            as u8
    }

    /// Raises the member's promise to the proposer's ballot, unless it refuses.
    fn admit(&self, member: &mut Member, proposer: usize) -> Option<()> {
        require(
            member.group == Some(self.1.proposers[proposer]) && member.answers[proposer] == Answer::None,
        )?;
        require(self.ballot(proposer) >= member.promised)?;
        member.promised = self.ballot(proposer);
        Some(())
    }

    fn promise(&self, state: &mut State, member: usize, proposer: usize, index: u8) -> Option<()> {
        require(state.groups[usize::from(self.1.proposers[proposer])].is_founded)?;
        self.learn(state, member, index)?;
        let (member, Proposer { phase, index, .. }) =
            (&mut state.members[member], &mut state.proposers[proposer]);
        let Phase::Preparing { accepted } = phase else { return None };
        self.admit(member, proposer)?;
        member.answers[proposer] = Answer::Promised;
        let ballot = |accepted: Option<(u8, Batch)>| accepted.map(|(ballot, _)| ballot);
        if (member.index, ballot(member.accepted)) > (*index, ballot(*accepted)) {
            (*index, *accepted) = (member.index, member.accepted);
        }
        Some(())
    }

    /// Counts the member for the proposer's round. A vote that would not count is left out: it only makes the member
    /// refuse more.
    fn vote(&self, state: &mut State, member: usize, proposer: usize) -> Option<()> {
        let (group, index) = (self.1.proposers[proposer], state.proposers[proposer].index);
        let seat = state.seat(member, group, index);
        let member = &mut state.members[member];
        require(member.names.meets(seat))?;
        member.answers[proposer] = Answer::Voted;
        if self.0 != Variant::SilentSinceStart {
            member.silent_in = self.wait();
        }
        Some(())
    }

    fn accept(&self, state: &mut State, member: usize, proposer: usize) -> Option<()> {
        let Proposer { phase: Phase::Accepting { batch, .. }, index, .. } = state.proposers[proposer] else {
            return None;
        };
        self.learn(state, member, index)?;
        let acceptor = &mut state.members[member];
        require(!acceptor.filled_by.meets(batch.name))?;
        self.admit(acceptor, proposer)?;
        acceptor.accepted = Some((self.ballot(proposer), batch));
        if self.0 != Variant::StartsAboveApplied {
            self.remember(state, member, index + 1);
        }
        self.vote(state, member, proposer)
    }

    fn heartbeat(&self, state: &mut State, member: usize, proposer: usize) -> Option<()> {
        require(matches!(state.proposers[proposer].phase, Phase::Confirming { .. }))?;
        require(!is_majority(state.votes(proposer)))?;
        let acceptor = &mut state.members[member];
        let is_waived = self.0 == Variant::HeartbeatBelowPromise && acceptor.promised > self.ballot(proposer);
        if !is_waived {
            self.admit(acceptor, proposer)?;
        }
        self.vote(state, member, proposer)
    }

    /// Brings the member to `index`, unless it is past it.
    fn learn(&self, state: &mut State, member: usize, index: u8) -> Option<()> {
        let learner = &mut state.members[member];
        require(learner.index <= index && index <= state.groups[usize::from(learner.group?)].chosen())?;
        if learner.index < index && self.0 != Variant::AcceptedWithoutIndex {
            learner.accepted = None;
        }
        learner.index = index;
        self.remember(state, member, index);
        Some(())
    }

    fn remember(&self, state: &mut State, member: usize, index: u8) {
        let member = &mut state.members[member];
        if let Some(group) = member.group.filter(|_| !self.1.restarts) {
            member.highest = member.highest.max(state.groups[usize::from(group)].start + index);
        }
    }
}

/// The proposer.
impl Paxos {
    /// Ends phase one with the state at `index`, which is at least as new as every answer.
    fn lead(&self, state: &mut State, proposer: usize, index: u8) -> Option<()> {
        let Proposer { phase: Phase::Preparing { accepted }, index: newest, .. } = state.proposers[proposer]
        else {
            return None;
        };
        let group = self.1.proposers[proposer];
        require(newest <= index && index <= state.groups[usize::from(group)].chosen())?;
        let is_seated = |member: &usize| {
            state.members[*member].promised_as(proposer).meets(state.seat(*member, group, index))
        };
        require(is_majority((0..MEMBERS).filter(is_seated).count()))?;
        state.end_round(proposer);
        let leader = &mut state.proposers[proposer];
        leader.index = index;
        if self.0 == Variant::ServesBeforeFirstBatch {
            leader.deadline = Some(self.wait());
        } else if let Some((_, batch)) = accepted.filter(|_| newest == index) {
            leader.phase = Phase::Accepting { batch, left: 0 };
        }
        Some(())
    }

    fn propose(&self, state: &mut State, proposer: usize, command: Command) -> Option<Batch> {
        let group = usize::from(self.1.proposers[proposer]);
        let is_vacant = state.holder(self.1.proposers[proposer], state.proposers[proposer].index).is_none();
        let Proposer { phase, index, deadline } = &mut state.proposers[proposer];
        require(*phase == Phase::Idle && *index < self.1.batches[group])?;
        let left = match command {
            Command::Blank => require(!is_vacant && deadline.is_none()).map(|()| 0)?,
            Command::Seat => 0,
            Command::Grant => require(is_vacant || *deadline == Some(0)).map(|()| self.lease())?,
        };
        let batch = Batch { name: Names::batch(proposer, *index), command };
        *phase = Phase::Accepting { batch, left };
        Some(batch)
    }

    /// Names a new incarnation, or else the current one if it waits for a seat, or else one that is gone: its request
    /// was late.
    fn propose_seat(&self, state: &mut State, proposer: usize, member: usize, anew: bool) -> Option<()> {
        let group = self.1.proposers[proposer];
        let seat = state.seat(member, group, state.proposers[proposer].index);
        let batch = self.propose(state, proposer, Command::Seat)?;
        let member = &mut state.members[member];
        if anew {
            self.turn_to(member, group);
        }
        member.name_in(batch.name, anew || member.group == Some(group) && !member.names.meets(seat));
        Some(())
    }

    fn choose(&self, state: &mut State, proposer: usize) -> Option<()> {
        let Proposer { phase: Phase::Accepting { batch, left }, index, deadline } = state.proposers[proposer]
        else {
            return None;
        };
        require(is_majority(state.votes(proposer)))?;
        let group = self.1.proposers[proposer];
        let log = &mut state.groups[usize::from(group)].log;
        state.two_histories |= *log[usize::from(index)].get_or_insert(batch) != batch;
        let is_own = batch.name == Names::batch(proposer, index);
        let deadline = match (batch.command, deadline) {
            _ if !is_own && self.0 != Variant::ServesAfterUnfinishedBatch => None,
            (Command::Grant, _) => Some(self.wait()),
            (_, Some(deadline)) => Some(deadline),
            (_, None) if state.holder(group, index).is_none() => Some(0),
            (_, None) if self.0 == Variant::DeadlinesTransferred => Some(state.transferred_deadline),
            (_, None) => Some(self.wait()),
        };
        state.end_round(proposer);
        state.proposers[proposer] = Proposer { phase: Phase::Idle, index: index + 1, deadline };
        self.extend_lease(state, proposer, left);
        Some(())
    }

    fn renew(&self, state: &mut State, proposer: usize) -> Option<()> {
        let Proposer { phase, index, deadline } = state.proposers[proposer];
        require(phase == Phase::Idle && deadline.is_some() && self.lease() > 0)?;
        state.holder(self.1.proposers[proposer], index)?;
        state.proposers[proposer].phase = Phase::Confirming { left: self.lease() };
        Some(())
    }

    fn confirm(&self, state: &mut State, proposer: usize) -> Option<()> {
        let Phase::Confirming { left } = state.proposers[proposer].phase else { return None };
        require(is_majority(state.votes(proposer)))?;
        state.end_round(proposer);
        let deadline = &mut state.proposers[proposer].deadline;
        *deadline = (*deadline).max(Some(left.min(self.wait())));
        self.extend_lease(state, proposer, left);
        Some(())
    }

    /// The client that leads in the proposer's state learns that it may do so for `left` more ticks.
    fn extend_lease(&self, state: &mut State, proposer: usize, left: u8) {
        let group = self.1.proposers[proposer];
        let Some(index) = state.holder(group, state.proposers[proposer].index).filter(|_| left > 0) else {
            return;
        };
        let before = state.lease.unwrap_or(Lease { holder: (group, index), left });
        state.two_leaders |= before.holder != (group, index);
        state.lease = Some(Lease { holder: (group, index), left: left.max(before.left) });
        if !self.1.restarts {
            let token = (state.groups[usize::from(group)].start + index, group);
            state.token_fell |= token != state.last_token && token.0 <= state.last_token.0;
            state.last_token = token;
        }
    }
}

impl Paxos {
    /// Clears what no action will read again, so that states which differ only in that are one.
    fn forget(&self, state: &mut State) {
        let (mut prepares, mut founds) = ([false; 3], false);
        for (proposer, group) in state.proposers.iter_mut().zip(self.1.proposers) {
            let group = usize::from(*group);
            prepares[group] |= matches!(proposer.phase, Phase::Preparing { .. });
            founds |= !state.groups[group].is_founded;
            if proposer.index == self.1.batches[group] {
                proposer.deadline = proposer.deadline.map(|_| 0);
            }
        }
        for member in &mut state.members {
            member.accepted.take_if(|_| member.group.is_some_and(|group| !prepares[usize::from(group)]));
            if !founds {
                (member.silent_in, member.highest) = (0, 0);
            }
        }
    }
}

impl Model for Paxos {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let mut state = State::running(self.wait(), self.lease());
        if self.0 == Variant::DeadlinesTransferred {
            state.transferred_deadline = self.wait();
        }
        vec![state]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        use Action::*;
        let last_group = self.1.proposers.iter().copied().max().unwrap_or(0);
        actions.push(Tick);
        actions.extend((1..=last_group).map(|group| Found { group }));
        for member in 0..MEMBERS {
            actions.extend(self.1.restarts.then_some(Restart { member }));
            actions.extend((1..=last_group).map(|group| Offer { member, group }));
            if matches!(self.0, Variant::StaysAfterOffer | Variant::IncarnationReused) {
                actions.extend((0..=last_group).map(|group| Switch { member, group }));
            }
        }
        for (proposer, group) in self.1.proposers.iter().enumerate() {
            let members = 0..MEMBERS;
            match state.proposers[proposer].phase {
                Phase::Preparing { .. } => {
                    for index in 0..self.1.batches[usize::from(*group)] {
                        actions.extend(members.clone().map(|member| Promise { member, proposer, index }));
                        actions.push(Lead { proposer, index });
                    }
                }
                Phase::Idle => {
                    actions.push(Renew { proposer });
                    actions.extend(
                        [Command::Blank, Command::Grant].map(|command| Propose { proposer, command }),
                    );
                    for member in members.filter(|_| self.1.seats) {
                        actions.extend([true, false].map(|anew| ProposeSeat { proposer, member, anew }));
                    }
                }
                Phase::Accepting { .. } => {
                    actions.push(Choose { proposer });
                    actions.extend(members.map(|member| Accept { member, proposer }));
                }
                Phase::Confirming { .. } => {
                    actions.push(Confirm { proposer });
                    actions.extend(members.map(|member| Heartbeat { member, proposer }));
                }
            }
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut next = *last;
        let state = &mut next;
        match action {
            Action::Tick => self.tick(state),
            Action::Restart { member } => self.restart(&mut state.members[member]),
            Action::Switch { member, group } => self.turn_to(&mut state.members[member], group),
            Action::Offer { member, group } => self.offer(state, member, group)?,
            Action::Found { group } => self.found(state, group)?,
            Action::Promise { member, proposer, index } => self.promise(state, member, proposer, index)?,
            Action::Lead { proposer, index } => self.lead(state, proposer, index)?,
            Action::Propose { proposer, command } => drop(self.propose(state, proposer, command)?),
            Action::ProposeSeat { proposer, member, anew } => {
                self.propose_seat(state, proposer, member, anew)?
            }
            Action::Accept { member, proposer } => self.accept(state, member, proposer)?,
            Action::Choose { proposer } => self.choose(state, proposer)?,
            Action::Renew { proposer } => self.renew(state, proposer)?,
            Action::Heartbeat { member, proposer } => self.heartbeat(state, member, proposer)?,
            Action::Confirm { proposer } => self.confirm(state, proposer)?,
        }
        self.forget(state);
        (next != *last).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut properties = vec![
            Property::always(ONE_HISTORY, |_: &Self, state: &State| !state.two_histories),
            Property::always(S1, |_: &Self, state: &State| !state.two_leaders),
            Property::always(S2, |_: &Self, state: &State| !state.token_fell),
            Property::sometimes("the last proposer chooses the last batch", |model: &Self, state: &State| {
                let last = model.1.proposers.len() - 1;
                let Proposer { index, deadline, .. } = state.proposers[last];
                deadline.is_some() && index == model.1.batches[usize::from(model.1.proposers[last])]
            }),
        ];
        if self.1.seats && self.1.batches.iter().any(|batches| *batches > 1) {
            properties.push(Property::sometimes("a newly seated member votes", |_: &Self, state: &State| {
                state.members.iter().any(|it| {
                    it.answers.contains(&Answer::Voted)
                        && it.names != Names::default()
                        && !it.names.meets(Names::FOUNDINGS)
                })
            }));
        }
        if self.lease() > 0 {
            properties.push(Property::sometimes("another client leads", |_: &Self, state: &State| {
                state.lease.is_some_and(|lease| lease.holder != (0, 0))
            }));
        }
        properties
    }
}

const ONE_HISTORY: &str = "a group chooses one batch at each index";
const S1: &str = "S1: no two clients hold a lease at once";
const S2: &str = "S2: without restarts, tokens grow whatever the wall clocks show";
