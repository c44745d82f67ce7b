//! Model of the Kubernetes backend's queue and tokens (`backend-kubernetes/src/campaign.rs` and `lease.rs`).
//!
//! Three candidates share one Lease. Each candidate modifies its own copy, which may be stale, and writes it
//! with a compare-and-swap. Candidates 0 and 1 have the same pod name, as a process does before and after a
//! restart.
//!
//! | action | code |
//! | --- | --- |
//! | `Read` | a read or a watch event updates the candidate's copy |
//! | `Write` | the candidate creates the Lease, joins, claims or withdraws, whichever is due. The response arrives or is lost, or the request is delayed |
//! | `Arrive` | the delayed request reaches the server |
//! | `Leave` | the campaign is dropped, or the leader resigns |
//! | `Lapse` | the candidate's deadline passes, so rivals may now find that its TTL has expired |
//! | `Evict` | the candidate concludes, rightly or wrongly, that its predecessor is dead |
//! | `Delete` | an administrator deletes the Lease, and the holder's deadline passes before the Lease is recreated |

use stateright::{Model, Property};

use crate::check::{breaks, holds};

const CANDIDATES: usize = 3;
/// The last revision that a write may create.
const REVISIONS: u8 = 7;

#[derive(Clone, Copy, PartialEq)]
enum Rule {
    Real,
    /// A write compares nothing, as a patch does.
    NoCompare,
    /// An update carries no `uid`, so it creates a deleted Lease anew.
    NoUid,
    /// `holderIdentity` is only the pod's name.
    IdentityWithoutSession,
    /// The token is `leaseTransitions`.
    TokenFromTransitions,
    /// The request that creates the Lease also grants it, with the version of the absent object as its token.
    CreateGrants,
    /// The token is not stored: observers take the object's `resourceVersion`.
    TokenNotStored,
    /// Naming the next holder leaves the last token in the Lease.
    NamingKeepsToken,
    /// A withdrawal that finds no record writes nothing, although the join may still be in flight.
    WithdrawsWithoutWriting,
    /// A candidate that was taken for dead while it waited is removed even if it has since claimed the Lease.
    EvictsLeader,
    /// Any candidate that finds the Lease free takes it.
    IgnoresQueue,
}

#[derive(Clone)]
struct KubernetesQueue(Rule);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Lease {
    /// The `resourceVersion`, or 0 if the Lease does not exist.
    version: u8,
    holder: Option<u8>,
    token: Option<u8>,
    /// Only [`Rule::TokenFromTransitions`] counts them.
    transitions: u8,
    queue: [Option<u8>; CANDIDATES],
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Stage {
    #[default]
    Joining,
    Waiting,
    Leading(u8),
    Leaving,
    Left,
    Lapsed,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Candidate {
    stage: Stage,
    view: Lease,
    /// Whether a request without a response tried to replace the version of the view.
    in_doubt: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct State {
    lease: Lease,
    revision: u8,
    candidates: [Candidate; CANDIDATES],
    /// The request that is held back. Its `version` is the one that it replaces.
    held_back: Option<Lease>,
    /// Whether a request or its response has been delayed or lost. That happens once.
    failed: bool,
    deleted: bool,
    highest: Option<u8>,
    token_fell: bool,
    overtaken: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fate {
    Answered,
    ResponseLost,
    HeldBack,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Action {
    Read(u8),
    Write(u8, Fate),
    Leave(u8),
    Lapse(u8),
    Evict(u8),
    Arrive,
    Delete,
}

impl Lease {
    fn contains(&self, who: u8) -> bool {
        self.holder == Some(who) || self.queue.contains(&Some(who))
    }

    fn dequeue(&mut self, who: u8) {
        if let Some(index) = self.queue.iter().position(|one| *one == Some(who)) {
            self.queue[index] = None;
            self.queue[index..].rotate_left(1);
        }
    }
}

impl KubernetesQueue {
    fn name(&self, lease: &mut Lease, who: u8) {
        lease.dequeue(who);
        lease.holder = Some(who);
        lease.token = lease.token.filter(|_| self.0 == Rule::NamingKeepsToken);
        lease.transitions += u8::from(self.0 == Rule::TokenFromTransitions);
    }

    fn remove(&self, lease: &mut Lease, who: u8) {
        lease.dequeue(who);
        if lease.holder == Some(who) {
            (lease.holder, lease.token) = (None, lease.token.filter(|_| self.0 == Rule::NamingKeepsToken));
            if let Some(next) = lease.queue[0] {
                self.name(lease, next);
            }
        }
    }

    /// Claims the Lease if it is this candidate's turn, and returns the token.
    fn claim(&self, state: &State, lease: &mut Lease, who: u8) -> Option<u8> {
        let is_same_pod = self.0 == Rule::IdentityWithoutSession && who < 2 && lease.holder == Some(1 - who);
        let is_free = lease.holder.is_none_or(|holder| state.candidate(holder).stage == Stage::Lapsed);
        if is_same_pod || is_free && (lease.queue[0] == Some(who) || self.0 == Rule::IgnoresQueue) {
            self.name(lease, who);
        }
        (lease.holder == Some(who)).then_some(())?;
        let token = if self.0 == Rule::TokenFromTransitions { lease.transitions } else { lease.version };
        Some(*lease.token.get_or_insert(token))
    }

    /// Returns the write that is due, and the candidate's stage once that is confirmed.
    fn next_write(&self, state: &State, who: u8) -> Option<(Lease, Stage)> {
        let Candidate { stage, view: mut lease, in_doubt } = state.candidate(who);
        let stage = match stage {
            Stage::Joining if lease.version == 0 && self.0 != Rule::CreateGrants => Stage::Joining,
            Stage::Joining => {
                if !lease.contains(who) {
                    *lease.queue.iter_mut().find(|place| place.is_none())? = Some(who);
                }
                self.claim(state, &mut lease, who).map_or(Stage::Waiting, Stage::Leading)
            }
            Stage::Waiting if lease.contains(who) => Stage::Leading(self.claim(state, &mut lease, who)?),
            Stage::Leaving if lease.contains(who) || in_doubt => {
                self.remove(&mut lease, who);
                Stage::Left
            }
            _ => return None,
        };
        Some((lease, stage))
    }

    /// The server's compare-and-swap. A version is never used twice, so with the `uid` it identifies the object too.
    fn commit(&self, state: &mut State, lease: Lease) -> Option<()> {
        let compares = !(self.0 == Rule::NoCompare || self.0 == Rule::NoUid && state.lease.version == 0);
        if compares && lease.version != state.lease.version || state.revision == REVISIONS {
            return None;
        }
        let is_new_holder = lease.holder.is_some() && lease.holder != state.lease.holder;
        state.overtaken |=
            is_new_holder && state.lease.queue[0].is_some_and(|first| lease.queue[0] == Some(first));
        state.revision += 1;
        state.lease = Lease { version: state.revision, ..lease };
        Some(())
    }

    fn write(&self, state: &mut State, who: u8, fate: Fate) -> Option<()> {
        let (lease, stage) = self.next_write(state, who)?;
        if fate == Fate::HeldBack {
            state.held_back = Some(lease);
        } else {
            self.commit(state, lease)?;
        }
        if fate != Fate::Answered {
            (!state.failed).then_some(())?;
            state.failed = true;
            // A create that arrives late adds no record.
            state.candidates[usize::from(who)].in_doubt =
                lease.version != 0 && self.0 != Rule::WithdrawsWithoutWriting;
            return Some(());
        }
        if let Stage::Leading(token) = stage {
            state.token_fell |= Some(token) <= state.highest;
            state.highest = Some(token);
        }
        state.candidates[usize::from(who)] = Candidate { stage, view: state.lease, in_doubt: false };
        Some(())
    }

    fn evict(&self, state: &mut State, who: u8) -> Option<()> {
        let Candidate { stage, view: mut lease, .. } = state.candidate(who);
        let ahead = match (stage, lease.queue.iter().position(|one| *one == Some(who))) {
            (Stage::Waiting, Some(0)) => {
                lease.holder.filter(|_| lease.token.is_none() || self.0 == Rule::EvictsLeader)
            }
            (Stage::Waiting, Some(index)) => lease.queue[index - 1],
            (Stage::Leading(_), _) => lease.queue.into_iter().flatten().next_back(),
            _ => None,
        };
        self.remove(&mut lease, ahead?);
        self.commit(state, lease)?;
        state.learn(who);
        Some(())
    }

    /// Returns the token that observers see.
    fn observed(&self, lease: &Lease) -> Option<u8> {
        lease.holder?;
        lease.token.map(|token| if self.0 == Rule::TokenNotStored { lease.version - 1 } else { token })
    }
}

impl State {
    fn candidate(&self, who: u8) -> Candidate {
        self.candidates[usize::from(who)]
    }

    fn learn(&mut self, who: u8) {
        let candidate = &mut self.candidates[usize::from(who)];
        candidate.in_doubt &= candidate.view.version == self.lease.version;
        candidate.view = self.lease;
    }

    fn leaders(&self) -> impl Iterator<Item = u8> {
        let token = |one: &Candidate| if let Stage::Leading(token) = one.stage { Some(token) } else { None };
        self.candidates.iter().filter_map(token)
    }

    /// Forgets what can no longer matter, so that states which differ only in that are one.
    fn normalize(&mut self) {
        for (who, one) in (0..).zip(&mut self.candidates) {
            if one.stage == Stage::Leaving && !one.view.contains(who) && !one.in_doubt {
                one.stage = Stage::Left;
            }
            if matches!(one.stage, Stage::Left | Stage::Lapsed) {
                *one = Candidate { stage: one.stage, ..Candidate::default() };
            }
        }
    }
}

impl Model for KubernetesQueue {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, _: &State, actions: &mut Vec<Action>) {
        for who in 0..CANDIDATES as u8 {
            actions.extend([Action::Read(who), Action::Leave(who), Action::Lapse(who), Action::Evict(who)]);
            actions.extend(
                [Fate::Answered, Fate::ResponseLost, Fate::HeldBack].map(|fate| Action::Write(who, fate)),
            );
        }
        actions.extend([Action::Arrive, Action::Delete]);
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        let is_active = |who| !matches!(last.candidate(who).stage, Stage::Left | Stage::Lapsed);
        match action {
            Action::Read(who) => state.learn(who),
            Action::Write(who, fate) => self.write(&mut state, who, fate)?,
            Action::Leave(who) if is_active(who) => state.candidates[usize::from(who)].stage = Stage::Leaving,
            Action::Lapse(who) if is_active(who) => state.candidates[usize::from(who)].stage = Stage::Lapsed,
            Action::Evict(who) => self.evict(&mut state, who)?,
            Action::Arrive => {
                let lease = state.held_back.take()?;
                self.commit(&mut state, lease)?;
            }
            Action::Delete if !last.deleted && last.lease.version != 0 => {
                if let Some(holder) = last.lease.holder {
                    state.candidates[usize::from(holder)].stage = Stage::Lapsed;
                }
                (state.lease, state.deleted) = (Lease::default(), true);
            }
            _ => return None,
        }
        state.normalize();
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(S1, |_: &Self, state: &State| state.leaders().count() <= 1),
            Property::always(S2, |_: &Self, state: &State| !state.token_fell),
            Property::always(S5, |model: &Self, state: &State| {
                state.leaders().all(|token| model.observed(&state.lease) == Some(token))
            }),
            Property::always(L3, |_: &Self, state: &State| {
                (0..)
                    .zip(state.candidates)
                    .all(|(who, one)| one.stage != Stage::Left || !state.lease.contains(who))
            }),
            Property::always(ORDER, |_: &Self, state: &State| !state.overtaken),
            Property::sometimes("a full queue", |_: &Self, state: &State| state.lease.queue[1].is_some()),
            Property::sometimes("a holder that is only named", |_: &Self, state: &State| {
                state.lease.holder.is_some() && state.lease.token.is_none()
            }),
            Property::sometimes("a leader after a deletion and a fault", |_: &Self, state: &State| {
                state.deleted && state.failed && state.leaders().any(|token| token > 3)
            }),
        ]
    }
}

const S1: &str = "S1: at most one leader";
const S2: &str = "S2: tokens strictly increase";
const S5: &str = "S5: observers see the leader's token";
const L3: &str = "L3: a candidate that has withdrawn has no record";
const ORDER: &str = "nobody overtakes the first in the queue";

#[test]
fn the_queue_holds() {
    holds("Kubernetes, queue", KubernetesQueue(Rule::Real), 100_000);
}

#[test]
fn naive_rules_are_caught() {
    let naive = |name, rule, property| breaks(name, KubernetesQueue(rule), property);
    naive("Kubernetes, writes that compare nothing", Rule::NoCompare, S1);
    naive("Kubernetes, updates without the uid", Rule::NoUid, S2);
    naive("Kubernetes, the pod's name as the holder", Rule::IdentityWithoutSession, S1);
    naive("Kubernetes, leaseTransitions as the token", Rule::TokenFromTransitions, S2);
    naive("Kubernetes, creating the Lease grants it", Rule::CreateGrants, S2);
    naive("Kubernetes, the object's version as the token", Rule::TokenNotStored, S5);
    naive("Kubernetes, naming keeps the token", Rule::NamingKeepsToken, S2);
    naive("Kubernetes, a withdrawal that its join overtakes", Rule::WithdrawsWithoutWriting, L3);
    naive("Kubernetes, a dead waiter's removal hits a leader", Rule::EvictsLeader, S1);
    naive("Kubernetes, the fastest candidate takes a free Lease", Rule::IgnoresQueue, ORDER);
}
