//! Model of session renewal and expiry on a compare-and-swap store (rules 1 and 4 of
//! `backend-store/PROTOCOL.md`).
//!
//! The *holder* renews its session by swapping the session's *cell*, which is a key with a value and a
//! version. The *waiter* ends the session once the cell's listed version has not changed for one TTL. Every
//! write that was sent may arrive at any time, any number of times, or never. A swap may succeed even on a
//! deleted cell, as on MinIO. The `deadline` model covers clock drift.
//!
//! | action | code |
//! | --- | --- |
//! | `Begin`, `Renew`, `Prove` | `Session::write` sends a swap and abandons the previous swap; a swap succeeds; the response arrives |
//! | `Find` | after a conflict, the holder reads a version whose write was not confirmed |
//! | `Poll`, `Read`, `Receive` | `poller::poll` sends `list`; the store reads the version; the response arrives |
//! | `SendEnd`, `End`, `Delete` | `poller::end` sends a swap that expects the timed version; the swap succeeds; the cell is deleted |
//! | `Save`, `Exit`, `Resume` | the waiter stores its timer in `meta`; another process replaces the waiter; that process resumes the timer |

use stateright::{Model, Property};

use crate::check::{breaks, holds};

const TTL: u8 = 3;
const RENEWALS: u8 = 3;

#[derive(Clone, Copy, PartialEq)]
enum Rule {
    Real,
    /// The waiter counts from sending the listing that first showed the version.
    WaiterCountsFromSending,
    /// The holder counts its deadline from the answer.
    HolderCountsFromAnswer,
    /// The waiter deletes the cell as soon as its timer has run out.
    DeletesWithoutSwap,
    /// A stored timer is continued although the version has changed.
    SavedTimerIgnoresVersion,
    /// A renewal that is found after a conflict counts as the one that was just sent.
    FoundRenewalProves,
    /// A renewal that is confirmed after the deadline revives the session.
    DeadlineIsNotFinal,
}

#[derive(Clone)]
struct StoreRenewal(Rule);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Cell {
    /// With its version: the number of the renewal that wrote it.
    Live(u8),
    Ended,
    #[default]
    Absent,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Renewal {
    age: u8,
    applied: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Poll {
    /// Only [`Rule::WaiterCountsFromSending`] counts it.
    age: u8,
    version: Option<u8>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Timer {
    version: u8,
    age: u8,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct State {
    cell: Cell,
    /// The cell has been ended or absent, so the session's records may be gone.
    ended: bool,
    /// The time until the holder's deadline.
    left: u8,
    /// The version from which the holder swaps next.
    expected: u8,
    /// The version that each renewal so far expects.
    sent: Vec<u8>,
    /// The last of them, while the holder awaits its answer.
    renewal: Option<Renewal>,
    poll: Option<Poll>,
    timer: Option<Timer>,
    /// The timer in `meta`. It does not age.
    saved: Option<Timer>,
    /// The version that the last request to end the session expects.
    ending: Option<u8>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Action {
    Tick,
    Begin,
    Renew(u8),
    Prove,
    Find,
    Poll,
    Read,
    Receive,
    Save,
    Exit,
    Resume,
    SendEnd,
    End,
    Delete,
}

impl State {
    fn version(&self) -> Option<u8> {
        if let Cell::Live(version) = self.cell { Some(version) } else { None }
    }

    fn swap(&mut self, expected: u8, cell: Cell) -> Option<()> {
        [Cell::Live(expected), Cell::Absent].contains(&self.cell).then(|| self.cell = cell)
    }
}

impl StoreRenewal {
    fn tick(&self, state: &mut State) {
        state.left = state.left.saturating_sub(1);
        let ages = [
            state.renewal.as_mut().map(|renewal| &mut renewal.age),
            state.poll.as_mut().filter(|_| self.0 == Rule::WaiterCountsFromSending).map(|poll| &mut poll.age),
            state.timer.as_mut().map(|timer| &mut timer.age),
        ];
        ages.into_iter().flatten().for_each(|age| *age = (*age + 1).min(TTL));
    }

    fn holder_action(&self, state: &mut State, action: Action) -> Option<()> {
        let last = state.sent.len() as u8;
        match action {
            Action::Begin if state.left > 0 && last < RENEWALS => {
                state.sent.push(state.expected);
                state.renewal = Some(Renewal { age: 0, applied: false });
            }
            Action::Renew(number) => {
                let expected = *state.sent.get(usize::from(number - 1))?;
                state.swap(expected, Cell::Live(number))?;
                if let Some(renewal) = &mut state.renewal {
                    renewal.applied |= number == last;
                }
            }
            Action::Prove if state.left > 0 || self.0 == Rule::DeadlineIsNotFinal => {
                let age = state.renewal.take().filter(|renewal| renewal.applied)?.age;
                state.left = if self.0 == Rule::HolderCountsFromAnswer { TTL } else { TTL - age };
                state.expected = last;
            }
            Action::Find if state.left > 0 => {
                let age = state.renewal.take()?.age;
                state.expected = state.version().filter(|version| *version != state.expected)?;
                if self.0 == Rule::FoundRenewalProves {
                    state.left = TTL - age;
                }
            }
            _ => return None,
        }
        Some(())
    }

    fn waiter_action(&self, state: &mut State, action: Action) -> Option<()> {
        match (action, state.poll) {
            (Action::Delete, _) if state.ended => state.cell = Cell::Absent,
            (Action::End, _) => {
                let expected = state.ending?;
                if self.0 == Rule::DeletesWithoutSwap {
                    state.cell = Cell::Absent;
                } else {
                    state.swap(expected, Cell::Ended)?;
                }
                state.ended = true;
                (state.poll, state.timer, state.saved) = (None, None, None);
            }
            // Timing a cell that has come back could only lead to another `Delete`.
            (Action::Poll, None) if !state.ended => state.poll = Some(Poll { age: 0, version: None }),
            (Action::Read, Some(Poll { age, version: None })) => {
                state.poll = Some(Poll { age, version: state.version() });
            }
            (Action::Receive, Some(Poll { age, version: Some(version) })) => {
                state.timer =
                    state.timer.filter(|timer| timer.version == version).or(Some(Timer { version, age }));
                state.poll = None;
            }
            (Action::Save, _) => state.saved = Some(state.timer?),
            (Action::Exit, None) => state.timer = None,
            (Action::Resume, _) => {
                let (saved, timer) = (state.saved?, state.timer.as_mut()?);
                if saved.version == timer.version || self.0 == Rule::SavedTimerIgnoresVersion {
                    timer.age = timer.age.max(saved.age);
                }
            }
            (Action::SendEnd, _) => {
                state.ending = Some(state.timer.filter(|timer| timer.age == TTL)?.version)
            }
            _ => return None,
        }
        Some(())
    }
}

impl Model for StoreRenewal {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State { cell: Cell::Live(0), left: TTL, ..State::default() }]
    }

    fn actions(&self, _: &State, actions: &mut Vec<Action>) {
        use Action::*;
        actions.extend([
            Tick, Begin, Prove, Find, Poll, Read, Receive, Save, Exit, Resume, SendEnd, End, Delete,
        ]);
        actions.extend((1..=RENEWALS).map(Renew));
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        match action {
            Action::Tick => self.tick(&mut state),
            Action::Begin | Action::Renew(_) | Action::Prove | Action::Find => {
                self.holder_action(&mut state, action)?
            }
            _ => self.waiter_action(&mut state, action)?,
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(S1, |_: &Self, state: &State| state.left == 0 || !state.ended),
            Property::sometimes("a renewed session that is ended", |_: &Self, state: &State| {
                state.ended && state.expected == RENEWALS
            }),
            Property::sometimes("a late renewal that brings the cell back", |_: &Self, state: &State| {
                state.ended && state.version().is_some()
            }),
        ]
    }
}

const S1: &str = "S1: the session is not ended before the deadline";

#[test]
fn the_proof_holds() {
    holds("store, renewal", StoreRenewal(Rule::Real), 50_000);
}

#[test]
fn naive_rules_are_caught() {
    let naive = |name, rule| breaks(name, StoreRenewal(rule), S1);
    naive("store, rule 1: the waiter counts from sending", Rule::WaiterCountsFromSending);
    naive("store, rule 1: the holder counts from the answer", Rule::HolderCountsFromAnswer);
    naive("store, rule 1: deleting without a swap", Rule::DeletesWithoutSwap);
    naive("store, rule 1: a stored timer outlives a renewal", Rule::SavedTimerIgnoresVersion);
    naive("store, rule 4: a renewal that is found counts", Rule::FoundRenewalProves);
    naive("store, a swap on a deleted cell revives the session", Rule::DeadlineIsNotFinal);
}
