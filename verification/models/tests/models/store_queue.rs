//! Model of the candidate queue on a compare-and-swap store (rules 2 to 5 of `backend-store/PROTOCOL.md`).
//! The queue is stored in the election's *cell*, which is a key with a value and a version.
//!
//! Versions are implicit. Every written value is unique, so a successful swap invalidates all swaps in
//! flight, including its own duplicates. A swap from an outdated copy can only fail, so `Send` starts from
//! the current cell. Tokens do not use the wall clock in this model. There are two candidates, and each keeps
//! sending after its session has ended.
//!
//! | action | code |
//! | --- | --- |
//! | `Open`, `Expire` | the creation of the session's cell is confirmed; the session is ended, which `store_renewal` shows to happen after its deadline |
//! | `Send`, `SendPruned` | `Election::update` joins, takes the token, saves or withdraws; the same, but it also removes the records of dead sessions |
//! | `Apply`, `Confirm` | the swap succeeds; the response arrives |
//! | `GiveUp`, `ApplyLate` | the swap times out or conflicts with its own duplicate; it may have succeeded, or may still succeed |
//! | `Withdraw` | the campaign is dropped, or the leader resigns |

use stateright::{Model, Property};

use crate::check::{breaks, holds};

const CANDIDATES: usize = 2;
const SAVES: u8 = 2;

#[derive(Clone, Copy, PartialEq)]
enum Rule {
    Real,
    /// A session counts as ended if an earlier listing lacks it.
    AbsentFromListing,
    /// A waiter leads as soon as it reads that only dead records are ahead.
    LeadsOnRead,
    /// A join that was not confirmed is taken to have failed, so the next attempt adds a record.
    ConflictMeansFailure,
    /// The version is a hash of the value, which has no nonce.
    ValuesRepeat,
    /// A withdrawal that finds no record writes nothing, even if it has never seen it.
    WithdrawsWithoutWrite,
    /// A save does not require that its record is first.
    SavesWithoutRecord,
}

#[derive(Clone)]
struct StoreQueue(Rule);

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Cell {
    /// Each record's owner and token.
    queue: Vec<(usize, Option<u8>)>,
    last_token: u8,
    /// The token and the sequence of the save.
    checkpoint: (u8, u8),
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Swap {
    from: Cell,
    to: Cell,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Phase {
    #[default]
    Unopened,
    Joining,
    Waiting,
    Leading {
        token: u8,
        saves: u8,
    },
    Leaving,
    Done,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Candidate {
    phase: Phase,
    expired: bool,
    /// Whether its removal has seen the record.
    was_found: bool,
    /// The sessions that its first listing lacked. Only [`Rule::AbsentFromListing`] uses it.
    unlisted: [bool; CANDIDATES],
    /// The swap that it awaits, until that succeeds.
    request: Option<Swap>,
    /// What that swap has written, until the answer arrives.
    answer: Option<Cell>,
    /// A swap that it has given up.
    late: Option<Swap>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct State {
    cell: Cell,
    candidates: [Candidate; CANDIDATES],
    /// The token of the latest leadership, which loads the checkpoint at once.
    elected: u8,
    /// The latest save that was confirmed.
    saved: (u8, u8),
    token_fell: bool,
    saved_after_load: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Step {
    Open,
    Expire,
    Send,
    SendPruned,
    Apply,
    Confirm,
    GiveUp,
    ApplyLate,
    Withdraw,
}

impl Cell {
    fn place(&self, who: usize) -> Option<usize> {
        self.queue.iter().position(|(owner, _)| *owner == who)
    }

    fn take_token(&mut self, who: usize) -> Option<u8> {
        let next = self.last_token + 1;
        let first = self.queue.first_mut().filter(|first| first.0 == who)?;
        self.last_token = *first.1.get_or_insert(next);
        Some(self.last_token)
    }
}

impl Candidate {
    fn leads(&self) -> bool {
        !self.expired && matches!(self.phase, Phase::Leading { .. })
    }
}

impl State {
    fn elect(&mut self, who: usize, token: u8) -> Option<()> {
        (!self.candidates[who].expired).then(|| {
            self.token_fell |= token <= self.elected;
            self.elected = token;
            self.candidates[who].phase = Phase::Leading { token, saves: 0 };
        })
    }

    fn confirm(&mut self, who: usize) -> Option<()> {
        let written = self.candidates[who].answer.take()?;
        match (self.candidates[who].phase, written.queue.first().copied()) {
            (Phase::Leading { .. }, _) => self.saved = self.saved.max(written.checkpoint),
            (Phase::Leaving, _) => self.candidates[who].phase = Phase::Done,
            (_, Some((owner, Some(token)))) if owner == who => self.elect(who, token)?,
            _ => self.candidates[who].phase = Phase::Waiting,
        }
        Some(())
    }
}

impl StoreQueue {
    fn send(&self, state: &mut State, who: usize, prunes: bool) -> Option<()> {
        let Candidate { phase, expired, unlisted, was_found, .. } = state.candidates[who];
        let mut cell = state.cell.clone();
        if prunes {
            cell.queue
                .retain(|&(owner, _)| owner == who || !(state.candidates[owner].expired || unlisted[owner]));
        }
        let place = cell.place(who);
        match phase {
            // The coordinator drops a join with its session.
            Phase::Joining if !expired => {
                if place.is_none() || self.0 == Rule::ConflictMeansFailure && cell.queue.len() < CANDIDATES {
                    cell.queue.push((who, None));
                }
                cell.take_token(who);
            }
            Phase::Waiting => {
                let token = cell.take_token(who)?;
                if self.0 == Rule::LeadsOnRead {
                    return state.elect(who, token);
                }
            }
            Phase::Leading { token, saves }
                if saves < SAVES && (place == Some(0) || self.0 == Rule::SavesWithoutRecord) =>
            {
                cell.checkpoint = (token, saves + 1);
                state.candidates[who].phase = Phase::Leading { token, saves: saves + 1 };
            }
            Phase::Leaving => {
                if let Some(place) = place {
                    cell.queue.remove(place);
                    state.candidates[who].was_found = true;
                } else if was_found || self.0 == Rule::WithdrawsWithoutWrite {
                    state.candidates[who].phase = Phase::Done;
                    return Some(());
                }
            }
            _ => return None,
        }
        state.candidates[who].request = Some(Swap { from: state.cell.clone(), to: cell });
        Some(())
    }

    fn apply(&self, state: &mut State, Swap { from, to }: Swap) -> Option<()> {
        if from != state.cell {
            return None;
        }
        state.saved_after_load |= to.checkpoint != from.checkpoint && to.checkpoint.0 < state.elected;
        if self.0 != Rule::ValuesRepeat {
            for candidate in &mut state.candidates {
                (candidate.request, candidate.late) = (None, None);
            }
        }
        state.cell = to;
        Some(())
    }
}

impl Model for StoreQueue {
    type State = State;
    type Action = (usize, Step);

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, _: &State, actions: &mut Vec<(usize, Step)>) {
        for step in [
            Step::Open,
            Step::Expire,
            Step::Send,
            Step::SendPruned,
            Step::Apply,
            Step::Confirm,
            Step::GiveUp,
            Step::ApplyLate,
            Step::Withdraw,
        ] {
            actions.extend((0..CANDIDATES).map(|who| (who, step)));
        }
    }

    fn next_state(&self, last: &State, (who, step): (usize, Step)) -> Option<State> {
        let mut state = last.clone();
        let me = &mut state.candidates[who];
        let is_idle = me.request.is_none() && me.answer.is_none();
        match (step, me.phase) {
            (Step::Open, Phase::Unopened) => {
                me.phase = Phase::Joining;
                if self.0 == Rule::AbsentFromListing {
                    me.unlisted = last.candidates.each_ref().map(|other| other.phase == Phase::Unopened);
                }
            }
            (_, Phase::Unopened) | (Step::Withdraw, Phase::Done) => return None,
            (Step::Expire, _) => me.expired = true,
            (Step::Send | Step::SendPruned, _) if is_idle => {
                self.send(&mut state, who, step == Step::SendPruned)?
            }
            (Step::Apply, _) => {
                let swap = me.request.take()?;
                me.answer = Some(swap.to.clone());
                self.apply(&mut state, swap)?;
            }
            (Step::Confirm, _) => state.confirm(who)?,
            (Step::GiveUp, _) => {
                me.late = me.request.take().or(me.late.take());
                me.answer = None;
            }
            (Step::ApplyLate, _) => {
                let swap = me.late.take()?;
                self.apply(&mut state, swap)?;
            }
            (Step::Withdraw, _) if is_idle => {
                me.was_found |= matches!(me.phase, Phase::Waiting | Phase::Leading { .. });
                me.phase = Phase::Leaving;
            }
            _ => return None,
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(S1, |_: &Self, state: &State| {
                state.candidates.iter().filter(|candidate| candidate.leads()).count() <= 1
            }),
            Property::always(S2, |_: &Self, state: &State| !state.token_fell),
            Property::always(L3, |_: &Self, state: &State| {
                state.cell.queue.iter().all(|(owner, _)| state.candidates[*owner].phase != Phase::Done)
            }),
            Property::always(C1, |_: &Self, state: &State| state.cell.checkpoint >= state.saved),
            Property::always(C2, |_: &Self, state: &State| !state.saved_after_load),
            Property::sometimes("a successor that saves", |_: &Self, state: &State| {
                state.saved == (2, SAVES)
            }),
        ]
    }
}

const S1: &str = "S1: at most one candidate leads";
const S2: &str = "S2: tokens rise";
const L3: &str = "L3: a withdrawal leaves no record";
const C1: &str = "C1, C3: only a later save replaces a confirmed one";
const C2: &str = "C2: no save takes effect after a successor's load";

#[test]
fn the_queue_holds() {
    holds("store, queue", StoreQueue(Rule::Real), 50_000);
}

#[test]
fn naive_rules_are_caught() {
    let naive = |name, rule, property| breaks(name, StoreQueue(rule), property);
    naive("store, rule 2: absence from a listing", Rule::AbsentFromListing, S1);
    naive("store, rule 3: leading after a read", Rule::LeadsOnRead, C2);
    naive("store, rule 4: a conflict means failure", Rule::ConflictMeansFailure, L3);
    naive("store, rule 5: values repeat", Rule::ValuesRepeat, L3);
    naive("store, rule 5: a withdrawal without a write", Rule::WithdrawsWithoutWrite, L3);
    naive("store, a save without a record", Rule::SavesWithoutRecord, C2);
}
