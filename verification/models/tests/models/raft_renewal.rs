//! Model of how the Raft backend proves that a session was renewed (the read index and the session deadlines
//! in `election-embedded`).
//!
//! There is one session, and two successive Raft leaders. The model assumes Raft's log safety: only the
//! newest leader commits, and an entry that its predecessor left uncommitted may be inherited or lost. The
//! old leader may keep serving indefinitely.
//!
//! | action | code |
//! | --- | --- |
//! | `Send`, `Arrive` | the client reads its clock into `sent`; the leader reads the renewal's arrival time |
//! | `Confirm` | read index: a quorum acknowledges a round that started after the arrival |
//! | `Renew`, `Proven` | the leader extends the session while it holds the lock on the deadlines; `SessionState::prove` |
//! | `Mark`, `Propose`, `Commit` | an overdue session is marked as expiring, its end is proposed, and the entry is applied |
//! | `StepDown`, `StartServing` | a leader stops serving, for example on losing its quorum; a leader commits its barrier entry and starts serving |
//! | `Elect` | a new leader is elected at any time. Renewals use no leader lease, so voting need not be restricted |
//! | `Restart`, `Heartbeat` | only in the naive variants that confirm renewals from a leader lease |

use stateright::{Model, Property};

use crate::check::{breaks, holds};

const TTL: u8 = 3;
/// The length of a leader lease, in the variants that have one.
const LEASE: u8 = 2;

#[derive(Clone, Copy, PartialEq)]
enum Variant {
    Correct,
    /// Any node that believes it is the leader answers renewals.
    Unconfirmed,
    /// A leader answers if it heard from a quorum within the lease. No node votes during the lease, even after a
    /// restart.
    LeaseRead,
    /// As `LeaseRead`, but a restarted node votes immediately.
    LeaseReadVotesAtOnce,
    /// A new leader does not give sessions a full TTL.
    NoFullTtl,
    /// A leader resumes serving after a quorum round, without committing the entries in its log.
    NoBarrier,
    /// A session is renewed though its end has been proposed.
    RenewsExpiring,
}

#[derive(Clone)]
struct RaftProof(Variant);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Leader {
    Inactive,
    Serving { left: u8, expiring: bool },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Renewal {
    None,
    Sent { age: u8 },
    Arrived { at: u8, age: u8, since: u8 },
    Confirmed { at: u8, age: u8, since: u8 },
    Renewed { age: u8 },
    Refused,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct State {
    /// The current leader: 0 or 1.
    leader: u8,
    /// The session exists in the committed state.
    alive: bool,
    leaders: [Leader; 2],
    /// For each leader, whether its log has an uncommitted entry that ends the session.
    pending: [bool; 2],
    /// For each leader, the time since it last heard from a quorum.
    heard: [u8; 2],
    /// A voter has restarted since it last heard from its leader.
    voter_restarted: bool,
    left: u8,
    /// The remaining lifetime that a leader has promised in a response to a renewal.
    promised: u8,
    renewal: Renewal,
    step_downs: u8,
    proven_by_new: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Action {
    Tick,
    Send,
    Arrive(u8),
    Confirm,
    Renew,
    Proven,
    GiveUp,
    Heartbeat,
    Restart,
    Elect { inherits: bool },
    Mark(u8),
    Propose(u8),
    Commit(u8),
    StepDown(u8),
    StartServing(u8),
}

impl RaftProof {
    fn reads_lease(&self) -> bool {
        matches!(self.0, Variant::LeaseRead | Variant::LeaseReadVotesAtOnce)
    }

    fn renewal(&self, state: &mut State, action: Action) -> Option<()> {
        state.renewal = match (action, state.renewal) {
            (Action::Send, Renewal::None) if state.left > 0 => Renewal::Sent { age: 0 },
            (Action::Arrive(at), Renewal::Sent { age }) => match state.leaders[at as usize] {
                Leader::Serving { .. } => Renewal::Arrived { at, age, since: 0 },
                Leader::Inactive => return None,
            },
            (Action::Confirm, Renewal::Arrived { at, age, since }) => {
                let confirmed = match self.0 {
                    Variant::Unconfirmed => true,
                    _ if self.reads_lease() => state.heard[at as usize] < LEASE,
                    _ => at == state.leader,
                };
                confirmed.then_some(Renewal::Confirmed { at, age, since })?
            }
            (Action::Renew, Renewal::Confirmed { at, age, since }) => match &mut state.leaders[at as usize] {
                Leader::Serving { expiring: true, .. } if self.0 != Variant::RenewsExpiring => {
                    Renewal::Refused
                }
                Leader::Serving { left, expiring } => {
                    *left = (*left).max(TTL - since);
                    *expiring = false;
                    state.promised = state.promised.max(TTL - since);
                    Renewal::Renewed { age }
                }
                Leader::Inactive => Renewal::None,
            },
            (Action::Proven, Renewal::Renewed { age }) => {
                if state.left > 0 {
                    state.left = state.left.max(TTL - age);
                    state.proven_by_new |= state.leader == 1 && state.left == TTL - age;
                }
                Renewal::None
            }
            (Action::Proven, Renewal::Refused) => {
                state.left = 0;
                Renewal::None
            }
            (Action::GiveUp, Renewal::None) => return None,
            (Action::GiveUp, _) => Renewal::None,
            _ => return None,
        };
        Some(())
    }

    fn tick(state: &mut State) {
        state.left = state.left.saturating_sub(1);
        state.promised = state.promised.saturating_sub(1);
        for leader in &mut state.leaders {
            if let Leader::Serving { left, .. } = leader {
                *left = left.saturating_sub(1);
            }
        }
        state.heard.iter_mut().for_each(|since| *since = (*since + 1).min(LEASE));
        match &mut state.renewal {
            Renewal::Sent { age } | Renewal::Renewed { age } => *age = (*age + 1).min(TTL),
            Renewal::Arrived { age, since, .. } | Renewal::Confirmed { age, since, .. } => {
                (*age, *since) = ((*age + 1).min(TTL), (*since + 1).min(TTL));
            }
            Renewal::None | Renewal::Refused => {}
        }
    }

    fn elect(&self, state: &mut State, inherits: bool) -> Option<()> {
        let voters_are_free = match self.0 {
            Variant::LeaseRead => state.heard[0] == LEASE,
            Variant::LeaseReadVotesAtOnce => state.heard[0] == LEASE || state.voter_restarted,
            _ => true,
        };
        if state.leader == 1 || !voters_are_free || inherits && !state.pending[0] {
            return None;
        }
        state.leader = 1;
        state.pending[1] = inherits;
        state.heard[1] = 0;
        Some(())
    }

    fn leader_action(&self, state: &mut State, action: Action) -> Option<()> {
        match action {
            Action::Mark(n) => match &mut state.leaders[n as usize] {
                Leader::Serving { left: 0, expiring } if !*expiring => *expiring = true,
                _ => return None,
            },
            Action::Propose(n) => {
                let Leader::Serving { expiring: true, .. } = state.leaders[n as usize] else { return None };
                state.pending[n as usize] = true;
            }
            Action::Commit(n) if n == state.leader && state.pending[n as usize] => {
                state.pending[n as usize] = false;
                state.alive = false;
                state.leaders[n as usize] = Leader::Inactive;
            }
            Action::StepDown(n) if state.step_downs < 2 && state.leaders[n as usize] != Leader::Inactive => {
                state.leaders[n as usize] = Leader::Inactive;
                state.step_downs += 1;
            }
            Action::StartServing(n)
                if n == state.leader && state.leaders[n as usize] == Leader::Inactive && state.alive =>
            {
                let pending = &mut state.pending[n as usize];
                if self.0 != Variant::NoBarrier && std::mem::replace(pending, false) {
                    state.alive = false;
                    return Some(());
                }
                let left = if self.0 == Variant::NoFullTtl { 0 } else { TTL };
                state.leaders[n as usize] = Leader::Serving { left, expiring: false };
            }
            _ => return None,
        }
        Some(())
    }
}

impl Model for RaftProof {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State {
            leader: 0,
            alive: true,
            leaders: [Leader::Serving { left: TTL, expiring: false }, Leader::Inactive],
            pending: [false; 2],
            heard: [0; 2],
            voter_restarted: false,
            left: TTL,
            promised: 0,
            renewal: Renewal::None,
            step_downs: 0,
            proven_by_new: false,
        }]
    }

    fn actions(&self, _: &State, actions: &mut Vec<Action>) {
        use Action::*;
        actions.extend([Tick, Send, Confirm, Renew, Proven, GiveUp]);
        actions.extend([Elect { inherits: false }, Elect { inherits: true }]);
        if self.reads_lease() {
            actions.extend([Heartbeat, Restart]);
        }
        (0..2).for_each(|n| {
            actions.extend([Arrive(n), Mark(n), Propose(n), Commit(n), StepDown(n), StartServing(n)])
        });
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        match action {
            Action::Tick => Self::tick(&mut state),
            Action::Heartbeat => {
                state.heard[state.leader as usize] = 0;
                state.voter_restarted = false;
            }
            Action::Restart => state.voter_restarted = true,
            Action::Elect { inherits } => self.elect(&mut state, inherits)?,
            Action::Mark(_)
            | Action::Propose(_)
            | Action::Commit(_)
            | Action::StepDown(_)
            | Action::StartServing(_) => {
                self.leader_action(&mut state, action)?;
            }
            _ => self.renewal(&mut state, action)?,
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(S1, |_: &Self, state: &State| state.left == 0 || state.alive),
            Property::always(KEPT, |_: &Self, state: &State| state.promised == 0 || state.alive),
            Property::sometimes("a renewal proven by the new leader", |_: &Self, state: &State| {
                state.proven_by_new
            }),
            Property::sometimes("a session that expires", |_: &Self, state: &State| !state.alive),
            Property::sometimes("two leaders serve", |_: &Self, state: &State| {
                state.leaders.iter().all(|leader| *leader != Leader::Inactive)
            }),
            Property::sometimes("the end of a session is left in the log", |_: &Self, state: &State| {
                state.pending[0] && state.leaders[0] == Leader::Inactive
            }),
        ]
    }
}

const S1: &str = "S1: the session exists until the deadline";
/// Stronger than S1 needs. A Raft leader marks a session as expiring only after the client's deadline has passed, and
/// the client ignores any later response, so breaking this promise alone would not give two leaders.
const KEPT: &str = "a session lives as long as a renewal response promised";

#[test]
fn a_confirmed_renewal_is_proof() {
    holds("raft, renewals confirmed by a quorum", RaftProof(Variant::Correct), 20_000);
    // Not the backend's algorithm. It shows that a leader lease is safe only if restarted nodes wait before voting.
    holds("raft, leader lease, no votes during the lease", RaftProof(Variant::LeaseRead), 20_000);
}

#[test]
fn naive_proofs_are_caught() {
    breaks("raft, renewals not confirmed", RaftProof(Variant::Unconfirmed), S1);
    breaks("raft, leader lease, votes right after a restart", RaftProof(Variant::LeaseReadVotesAtOnce), S1);
    breaks("raft, no full TTL under a new leader", RaftProof(Variant::NoFullTtl), S1);
    breaks("raft, serving without a barrier", RaftProof(Variant::NoBarrier), KEPT);
    breaks("raft, renewed while expiring", RaftProof(Variant::RenewsExpiring), KEPT);
}
