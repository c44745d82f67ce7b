//! Model of how the PostgreSQL backend proves that a session was renewed (`backend-postgres/src/session.rs`),
//! and of the rule by which one client ends another client's session (`poller.rs`, `timers.rs`).
//!
//! The database never expires a session by itself. The *holder* renews its session by incrementing a counter.
//! The *waiter* reads that counter, and ends the session once the counter has not changed for the session's
//! TTL, on the waiter's own clock. Initially, the waiter may be timing a different session whose counter has
//! the same value. The `deadline` model covers clock drift.
//!
//! | action | code |
//! | --- | --- |
//! | `Begin`, `Renew`, `Prove` | the holder sends `renew`; it commits; the response arrives |
//! | `GiveUp`, `RenewLate` | the attempt times out; the statement may still commit |
//! | `Poll`, `Read`, `Receive` | the waiter sends `poll`; the statement takes its snapshot; the response arrives |
//! | `SendEnd`, `End` | the waiter sends `expire` with the counter value that it timed; the statement commits |
//! | `Save`, `Exit` | `save_timers` stores the waiter's timer; another process replaces the waiter and resumes the timer |
//! | `StepClock` | the wall clock of the database's host is set forward |

use stateright::{Model, Property};

use crate::check::{breaks, holds};

const TTL: u8 = 3;
const WAITERS_TTL: u8 = 2;
const RENEWALS: u8 = 3;

#[derive(Clone, Copy, PartialEq)]
enum Rule {
    Real,
    /// The waiter counts from sending the read that first showed the counter.
    WaiterCountsFromSending,
    /// The waiter waits for its own TTL, which is shorter.
    WaiterUsesOwnTtl,
    /// The waiter keeps its timer when the session ahead changes but the counter is the same.
    TimerIgnoresSession,
    /// A stored timer is continued although the counter has changed.
    SavedTimerIgnoresCounter,
    /// The session is ended without comparing the counter.
    EndsUnconditionally,
    /// The holder counts its deadline from the response.
    HolderCountsFromResponse,
    /// The session is ended when `now()` is past an `expires_at` column.
    DatabaseClock,
}

#[derive(Clone)]
struct PostgresRenewal(Rule);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Renewal {
    age: u8,
    committed: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Poll {
    age: u8,
    /// The counter in the read's snapshot, once it has one.
    counter: Option<u8>,
    /// The age of the stored timer in that snapshot.
    saved_age: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Timer {
    /// Whether it times the holder's session or another one.
    of_holder: bool,
    counter: u8,
    age: u8,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct State {
    counter: u8,
    ended: bool,
    /// The time until `expires_at`. Only [`Rule::DatabaseClock`] uses it.
    expires_in: u8,
    /// The time until the holder's deadline.
    left: u8,
    renewal: Option<Renewal>,
    /// A renewal that timed out is still in flight.
    late: bool,
    poll: Option<Poll>,
    timer: Option<Timer>,
    /// The timer in the session's row. It does not age.
    saved: Option<Timer>,
    /// The counter in a request to end the session that is in flight.
    ending: Option<u8>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Action {
    Tick,
    StepClock,
    Begin,
    Renew,
    Prove,
    GiveUp,
    RenewLate,
    Poll,
    Read,
    Receive,
    Save,
    Exit,
    SendEnd,
    End,
}

impl State {
    fn tick(&mut self) {
        self.left = self.left.saturating_sub(1);
        self.expires_in = self.expires_in.saturating_sub(1);
        let ages = [
            self.renewal.as_mut().map(|renewal| &mut renewal.age),
            self.poll.as_mut().map(|poll| &mut poll.age),
            self.timer.as_mut().map(|timer| &mut timer.age),
        ];
        ages.into_iter().flatten().for_each(|age| *age = (*age + 1).min(TTL));
    }
}

impl PostgresRenewal {
    fn expires_in(&self) -> u8 {
        if self.0 == Rule::DatabaseClock { TTL } else { 0 }
    }

    fn renew(&self, state: &mut State) -> Option<()> {
        (!state.ended && state.counter < RENEWALS).then(|| {
            state.counter += 1;
            state.expires_in = self.expires_in();
        })
    }

    fn holder_action(&self, state: &mut State, action: Action) -> Option<()> {
        match (action, state.renewal) {
            (Action::Begin, None) if state.left > 0 => {
                state.renewal = Some(Renewal { age: 0, committed: false });
            }
            (Action::Renew, Some(Renewal { age, committed: false })) => {
                self.renew(state)?;
                state.renewal = Some(Renewal { age, committed: true });
            }
            (Action::Prove, Some(Renewal { age, committed: true })) if state.left > 0 => {
                let age = if self.0 == Rule::HolderCountsFromResponse { 0 } else { age };
                state.left = state.left.max(TTL - age);
                state.renewal = None;
            }
            (Action::GiveUp, Some(Renewal { committed, .. })) => {
                state.late |= !committed;
                state.renewal = None;
            }
            (Action::RenewLate, _) if state.late => {
                self.renew(state)?;
                state.late = false;
            }
            _ => return None,
        }
        Some(())
    }

    fn waiter_action(&self, state: &mut State, action: Action) -> Option<()> {
        match (action, state.poll) {
            (Action::Poll, None) => state.poll = Some(Poll { age: 0, counter: None, saved_age: 0 }),
            (Action::Read, Some(Poll { age, counter: None, .. })) => {
                let applies = |saved: &Timer| {
                    saved.counter == state.counter || self.0 == Rule::SavedTimerIgnoresCounter
                };
                let saved_age = state.saved.filter(applies).map_or(0, |saved| saved.age);
                state.poll = Some(Poll { age, counter: Some(state.counter), saved_age });
            }
            (Action::Receive, Some(Poll { age, counter: Some(counter), saved_age })) => {
                let same = |timer: &Timer| {
                    timer.counter == counter && (timer.of_holder || self.0 == Rule::TimerIgnoresSession)
                };
                let start = if self.0 == Rule::WaiterCountsFromSending { age } else { 0 };
                let age = state.timer.filter(same).map_or(start, |timer| timer.age).max(saved_age);
                state.timer = Some(Timer { of_holder: true, counter, age });
                state.poll = None;
            }
            (Action::Save, _) => {
                state.saved =
                    Some(state.timer.filter(|timer| timer.of_holder && timer.counter == state.counter)?);
            }
            (Action::Exit, None) => state.timer = None,
            (Action::SendEnd, _) => {
                let ttl = if self.0 == Rule::WaiterUsesOwnTtl { WAITERS_TTL } else { TTL };
                state.ending = Some(state.timer.filter(|timer| timer.of_holder && timer.age >= ttl)?.counter);
            }
            (Action::End, _) if self.0 == Rule::DatabaseClock => state.ended |= state.expires_in == 0,
            (Action::End, _) => {
                state.ended |= state.ending.take()? == state.counter || self.0 == Rule::EndsUnconditionally;
            }
            _ => return None,
        }
        Some(())
    }
}

impl Model for PostgresRenewal {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let state = State { left: TTL, expires_in: self.expires_in(), ..State::default() };
        let timer = Some(Timer { of_holder: false, counter: 0, age: TTL });
        vec![State { timer, ..state.clone() }, state]
    }

    fn actions(&self, _: &State, actions: &mut Vec<Action>) {
        use Action::*;
        actions.extend([Tick, StepClock, Begin, Renew, Prove, GiveUp, RenewLate]);
        actions.extend([Poll, Read, Receive, Save, Exit, SendEnd, End]);
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        match action {
            Action::Tick => state.tick(),
            Action::StepClock => state.expires_in = 0,
            Action::Begin | Action::Renew | Action::Prove | Action::GiveUp | Action::RenewLate => {
                self.holder_action(&mut state, action)?;
            }
            _ => self.waiter_action(&mut state, action)?,
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(S1, |_: &Self, state: &State| state.left == 0 || !state.ended),
            Property::sometimes("a renewed session that is ended", |_: &Self, state: &State| {
                state.ended && state.counter == RENEWALS
            }),
            Property::sometimes(
                "a request to end a session that is still valid",
                |_: &Self, state: &State| state.ending.is_some() && state.left > 0,
            ),
        ]
    }
}

const S1: &str = "S1: the session is not ended before the deadline";

#[test]
fn the_proof_holds() {
    holds("PostgreSQL, renewal", PostgresRenewal(Rule::Real), 20_000);
}

#[test]
fn naive_rules_are_caught() {
    let naive = |name, rule| breaks(name, PostgresRenewal(rule), S1);
    naive("PostgreSQL, the waiter counts from sending", Rule::WaiterCountsFromSending);
    naive("PostgreSQL, the waiter uses its own TTL", Rule::WaiterUsesOwnTtl);
    naive("PostgreSQL, one timer for successive sessions", Rule::TimerIgnoresSession);
    naive("PostgreSQL, a stored timer outlives a renewal", Rule::SavedTimerIgnoresCounter);
    naive("PostgreSQL, ending without comparing the counter", Rule::EndsUnconditionally);
    naive("PostgreSQL, the holder counts from the response", Rule::HolderCountsFromResponse);
    naive("PostgreSQL, expiry by the database's clock", Rule::DatabaseClock);
}
