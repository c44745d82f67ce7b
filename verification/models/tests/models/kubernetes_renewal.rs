//! Model of how the Kubernetes backend proves that a session was renewed
//! (`backend-kubernetes/src/session.rs`), and of the timer after which a rival takes over a Lease
//! (`election.rs`).
//!
//! The API server never expires a Lease by itself. The *holder* is the candidate that the Lease names. The
//! holder claims and renews the Lease by changing `renewTime`. The *rival* is a candidate of this library or
//! of client-go. It takes over once `renewTime` has not changed for the holder's TTL, on the rival's own
//! clock. The `deadline` model covers clock drift.
//!
//! | action | code |
//! | --- | --- |
//! | `Begin`, `Commit`, `Confirm` | the holder sends a claim or a renewal; it commits; the response arrives |
//! | `GiveUp`, `CommitLate` | the attempt times out; it may still commit |
//! | `RenewSession` | before the holder leads, its session is renewed without a write to this Lease |
//! | `Join` | another candidate changes the queue, which also changes the Lease's version |
//! | `Ask`, `Snapshot`, `Receive` | the rival requests the Lease or its next event; the server responds; the response arrives |
//! | `SendSwap`, `Swap` | the rival sends its claim, conditional on the last version that it saw; the claim commits |
//! | `Delete` | an administrator deletes the Lease |
//! | `StepClock` | the rival's wall clock is set forward |

use stateright::{Model, Property};

use crate::check::{breaks, holds};

const TTL: u8 = 3;
const RENEWALS: u8 = 3;

#[derive(Clone, Copy, PartialEq)]
enum Rule {
    Real,
    /// The rival compares `renewTime` with its wall clock.
    ComparesWallClocks,
    /// The rival counts from its request, not from the receipt of what first showed the renewal.
    RivalCountsFromAsking,
    /// The rival waits less than the TTL: the duration was rounded down, or it is client-go with a shorter one.
    RivalWaitsLess,
    /// The rival's timer restarts with every version of the object.
    TimesTheObject,
    /// The rival creates a deleted Lease anew at once, as client-go does.
    ForgetsDeletedHolder,
    /// Renewals go to an object of the session, which the rival reads but does not compare.
    RenewsAnotherObject,
    /// A renewal may keep the second of `renewTime`, and the rival compares whole seconds.
    RenewsWithinTheSecond,
    /// A renewal may change nothing at all. The server confirms it without a commit.
    RenewsWithoutChange,
    /// The holder leads when it hears that it was named.
    LeadsWhenNamed,
    /// The holder leads on its session's deadline, even if that has moved since the claim was sent.
    TrustsTheSession,
    /// The holder counts its deadline from the response.
    HolderCountsFromResponse,
}

#[derive(Clone)]
struct KubernetesRenewal(Rule);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Write {
    age: u8,
    committed: bool,
}

/// A copy of the Lease.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Version {
    /// `renewTime`, or `None` if the Lease is deleted.
    renewed: Option<u8>,
    /// Whether the stored Lease still has this `resourceVersion`.
    is_current: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Event {
    age: u8,
    version: Option<Version>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct State {
    /// The stored `renewTime`, or `None` if the Lease is deleted.
    renewed: Option<u8>,
    /// The time until `renewTime` + TTL on the rival's wall clock. Only [`Rule::ComparesWallClocks`] uses it.
    expires_in: u8,
    taken_over: bool,
    /// The time until the deadline of the holder's session.
    left: u8,
    leads: bool,
    write: Option<Write>,
    /// A write that timed out is still in flight.
    late: bool,
    event: Option<Event>,
    view: Version,
    timer: u8,
    /// How long the rival has known the `renewTime` of its view.
    known_for: u8,
    /// The version that a claim in flight replaces.
    swap: Option<Version>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Action {
    Tick,
    StepClock,
    Join,
    Delete,
    RenewSession,
    HearOfNaming,
    Begin,
    Commit,
    CommitInTheSameSecond,
    Confirm,
    GiveUp,
    CommitLate,
    Ask,
    Snapshot,
    Receive,
    SendSwap,
    Swap,
}

impl State {
    fn tick(&mut self) {
        self.left = self.left.saturating_sub(1);
        self.expires_in = self.expires_in.saturating_sub(1);
        let ages = [
            self.write.as_mut().map(|write| &mut write.age),
            self.event.as_mut().map(|event| &mut event.age),
            Some(&mut self.timer),
            Some(&mut self.known_for),
        ];
        ages.into_iter().flatten().for_each(|age| *age = (*age + 1).min(TTL));
    }

    /// Gives the stored Lease a new `resourceVersion`.
    fn new_version(&mut self) {
        let in_flight = self.event.as_mut().and_then(|event| event.version.as_mut());
        for version in [Some(&mut self.view), self.swap.as_mut(), in_flight].into_iter().flatten() {
            version.is_current = false;
        }
    }

    /// Returns `renewTime` if the Lease still names the holder.
    fn held(&self) -> Option<u8> {
        self.renewed.filter(|_| !self.taken_over)
    }
}

impl KubernetesRenewal {
    fn expires_in(&self) -> u8 {
        if self.0 == Rule::ComparesWallClocks { TTL } else { 0 }
    }

    fn renew(&self, state: &mut State) -> Option<()> {
        state.renewed = Some(state.held().filter(|renewed| *renewed < RENEWALS)? + 1);
        state.expires_in = self.expires_in();
        if !(self.0 == Rule::RenewsAnotherObject && state.leads) {
            state.new_version();
        }
        Some(())
    }

    fn holder_action(&self, state: &mut State, action: Action) -> Option<()> {
        let is_valid = state.left > 0;
        match (action, state.write) {
            (Action::RenewSession, _) if is_valid && !state.leads => state.left = TTL,
            (Action::HearOfNaming, _) if self.0 == Rule::LeadsWhenNamed => state.leads = true,
            (Action::Begin, None) if is_valid => state.write = Some(Write { age: 0, committed: false }),
            (Action::Commit, Some(Write { age, committed: false })) => {
                self.renew(state)?;
                state.write = Some(Write { age, committed: true });
            }
            (Action::CommitInTheSameSecond, Some(Write { age, committed: false })) => {
                state.held()?;
                match self.0 {
                    Rule::RenewsWithinTheSecond => state.new_version(),
                    Rule::RenewsWithoutChange => {}
                    _ => return None,
                }
                state.write = Some(Write { age, committed: true });
            }
            (Action::Confirm, Some(Write { age, committed: true })) if is_valid => {
                let proven = if self.0 == Rule::HolderCountsFromResponse { TTL } else { TTL - age };
                if state.leads {
                    state.left = state.left.max(proven);
                } else {
                    state.leads = state.left <= proven || self.0 == Rule::TrustsTheSession;
                }
                state.write = None;
            }
            (Action::GiveUp, Some(Write { committed, .. })) => {
                state.late |= !committed;
                state.write = None;
            }
            (Action::CommitLate, _) if state.late => {
                self.renew(state)?;
                state.late = false;
            }
            _ => return None,
        }
        Some(())
    }

    fn rival_action(&self, state: &mut State, action: Action) -> Option<()> {
        match (action, state.event) {
            _ if state.taken_over => return None,
            (Action::Ask, None) => state.event = Some(Event { age: 0, version: None }),
            (Action::Snapshot, Some(Event { age, version: None })) => {
                let version = Some(Version { renewed: state.renewed, is_current: true });
                state.event = Some(Event { age, version });
            }
            (Action::Receive, Some(Event { age, version: Some(version) })) => {
                if version.renewed != state.view.renewed {
                    state.known_for = 0;
                    state.timer = match self.0 {
                        Rule::RivalCountsFromAsking => age,
                        Rule::ForgetsDeletedHolder if version.renewed.is_none() => TTL,
                        _ => 0,
                    };
                } else if self.0 == Rule::TimesTheObject && !state.view.is_current {
                    state.timer = 0;
                }
                (state.view, state.event) = (version, None);
            }
            (Action::SendSwap, _) => {
                let has_expired = match self.0 {
                    Rule::ComparesWallClocks => state.expires_in == 0,
                    Rule::RivalWaitsLess => state.timer >= TTL - 1,
                    _ => state.timer >= TTL,
                };
                state.swap = Some(has_expired.then_some(state.view)?);
            }
            (Action::Swap, _) => state.taken_over = state.swap.take()?.is_current,
            _ => return None,
        }
        Some(())
    }
}

impl Model for KubernetesRenewal {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let view = Version { renewed: Some(0), is_current: true };
        vec![State { renewed: Some(0), left: TTL, expires_in: self.expires_in(), view, ..State::default() }]
    }

    fn actions(&self, _: &State, actions: &mut Vec<Action>) {
        use Action::*;
        actions.extend([Tick, StepClock, Join, Delete, RenewSession, HearOfNaming]);
        actions.extend([Begin, Commit, CommitInTheSameSecond, Confirm, GiveUp, CommitLate]);
        actions.extend([Ask, Snapshot, Receive, SendSwap, Swap]);
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        match action {
            Action::Tick => state.tick(),
            Action::StepClock => state.expires_in = 0,
            Action::Join | Action::Delete => {
                state.renewed = (action == Action::Join).then_some(state.held()?);
                state.new_version();
            }
            Action::Ask | Action::Snapshot | Action::Receive | Action::SendSwap | Action::Swap => {
                self.rival_action(&mut state, action)?;
            }
            _ => self.holder_action(&mut state, action)?,
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(S1, |_: &Self, state: &State| {
                !(state.leads && state.left > 0 && state.taken_over)
            }),
            Property::always(L1, |_: &Self, state: &State| state.known_for < TTL || state.timer >= TTL),
            Property::sometimes("a takeover from a leader that has renewed", |_: &Self, state: &State| {
                state.leads && state.taken_over && state.renewed == Some(RENEWALS)
            }),
            Property::sometimes("a takeover after a deletion", |_: &Self, state: &State| {
                state.leads && state.taken_over && state.renewed.is_none()
            }),
            Property::sometimes("a claim in flight against a valid leader", |_: &Self, state: &State| {
                state.swap.is_some() && state.leads && state.left > 0
            }),
        ]
    }
}

const S1: &str = "S1: the Lease is not taken over before the leader's deadline";
const L1: &str = "L1: a rival that has seen no renewal for a TTL may take over";

#[test]
fn the_proof_holds() {
    holds("Kubernetes, renewal", KubernetesRenewal(Rule::Real), 20_000);
}

#[test]
fn naive_rules_are_caught() {
    let naive = |name, rule| breaks(name, KubernetesRenewal(rule), S1);
    naive("Kubernetes, wall clocks are compared", Rule::ComparesWallClocks);
    naive("Kubernetes, the rival counts from its request", Rule::RivalCountsFromAsking);
    naive("Kubernetes, the rival waits less than the TTL", Rule::RivalWaitsLess);
    naive("Kubernetes, a deleted Lease is taken at once", Rule::ForgetsDeletedHolder);
    naive("Kubernetes, renewals in another object", Rule::RenewsAnotherObject);
    naive("Kubernetes, a renewal within the same second", Rule::RenewsWithinTheSecond);
    naive("Kubernetes, a renewal that changes nothing", Rule::RenewsWithoutChange);
    naive("Kubernetes, leading as soon as named", Rule::LeadsWhenNamed);
    naive("Kubernetes, leading on the session's deadline", Rule::TrustsTheSession);
    naive("Kubernetes, the holder counts from the response", Rule::HolderCountsFromResponse);
    breaks("Kubernetes, every change restarts the timer", KubernetesRenewal(Rule::TimesTheObject), L1);
}
