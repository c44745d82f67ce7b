//! Model of how the etcd backend proves that a session was renewed (`backend-etcd/src/session.rs`). It also
//! shows why a keep-alive response alone is not such a proof.
//!
//! There is one session with one record. The cluster's leader may be deposed once without noticing. The
//! deposed leader keeps answering keep-alives, and its revocations apply to the whole cluster (etcd #15247).
//!
//! | action | code |
//! | --- | --- |
//! | `Begin` | a renewal is due, and the client reads its clock into `sent` |
//! | `AtLeader`, `AtDeposed` | the current or the deposed leader answers the keep-alive |
//! | `Verify`, `Commit`, `Verified` | a transaction that compares the record is sent; it commits; its response reports the Raft term |
//! | `Grant`, `Move`, `Moved` | `replace_lease`: grant a new lease, move the record with a guard, get the response |
//! | `Revoke` | the old lease is revoked |
//! | `GiveUp` | an attempt times out, but any effects that it already had remain |

use stateright::{Model, Property};

use crate::check::{breaks, holds};

const TTL: u8 = 3;
const LEASES: usize = 4;

#[derive(Clone, Copy, PartialEq)]
enum Proof {
    /// A keep-alive response counts as proof.
    KeepAliveTrusted,
    /// A keep-alive response counts if a comparison of the record follows in the same term. This would be safe if a
    /// deposed leader could not revoke leases.
    KeepAliveCompared,
    Swap,
    /// Granting the new lease counts as proof, before the record is attached to it.
    SwapProvenByGrant,
    /// The deadline counts from the move.
    SwapCountsFromMove,
    /// The old lease is revoked before the record has left it.
    SwapRevokesFirst,
}

#[derive(Clone)]
struct EtcdProof(Proof);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Lease {
    /// The time until the current etcd leader expires this lease.
    left: u8,
    /// The time until the deposed etcd leader expires it; `None` if that server does not know the lease.
    deposed: Option<u8>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Renewal {
    None,
    KeepAlive { age: u8 },
    Answered { age: u8, term: u8 },
    Verifying { age: u8, term: u8 },
    Committed { age: u8, term: u8, since: u8 },
    Granting { age: u8 },
    Granted { age: u8 },
    Moving { age: u8 },
    Moved { age: u8 },
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct State {
    /// The current leader's term. The deposed leader has term 1.
    term: u8,
    leases: [Option<Lease>; LEASES],
    /// The index of the session's current lease. Each lease is used once.
    present: u8,
    /// The lease that the record is attached to.
    record: Option<u8>,
    /// The time until the client's deadline.
    left: u8,
    renewal: Renewal,
    /// Old leases that are being revoked.
    revoking: [bool; LEASES],
    /// Bookkeeping for a `sometimes` property.
    proven_after_failover: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Action {
    Tick,
    Failover,
    Begin,
    AtLeader,
    AtDeposed,
    Verify,
    Commit,
    Verified { seen: u8 },
    Grant,
    Move,
    Moved,
    Prove,
    GiveUp,
    Revoke(u8),
    Expire(u8),
    DeposedRevokes(u8),
}

impl State {
    fn lose(&mut self, lease: u8) {
        self.leases[lease as usize] = None;
        self.record = self.record.filter(|on| *on != lease);
    }

    fn tick(&mut self) {
        for lease in self.leases.iter_mut().flatten() {
            lease.left = lease.left.saturating_sub(1);
            lease.deposed = lease.deposed.map(|left| left.saturating_sub(1));
        }
        self.left = self.left.saturating_sub(1);
        match &mut self.renewal {
            Renewal::None => {}
            Renewal::KeepAlive { age }
            | Renewal::Answered { age, .. }
            | Renewal::Verifying { age, .. }
            | Renewal::Committed { age, .. }
            | Renewal::Granting { age }
            | Renewal::Granted { age }
            | Renewal::Moving { age }
            | Renewal::Moved { age } => *age = (*age + 1).min(TTL),
        }
    }

    /// `SessionState::prove`, which has no effect after the deadline.
    fn prove(&mut self, age: u8) {
        if self.left > 0 {
            self.left = self.left.max(TTL - age);
            self.proven_after_failover |= self.term > 1;
        }
        self.renewal = Renewal::None;
    }
}

impl EtcdProof {
    fn swaps(&self) -> bool {
        !matches!(self.0, Proof::KeepAliveTrusted | Proof::KeepAliveCompared)
    }

    fn keep_alive(&self, state: &mut State, action: Action) -> Option<()> {
        state.renewal = match (action, state.renewal) {
            (Action::AtLeader, Renewal::KeepAlive { age }) => match &mut state.leases[0] {
                Some(lease) => {
                    lease.left = TTL;
                    Renewal::Answered { age, term: state.term }
                }
                None => {
                    state.left = 0;
                    Renewal::None
                }
            },
            (Action::AtDeposed, Renewal::KeepAlive { age }) => {
                *state.leases[0].as_mut()?.deposed.as_mut()? = TTL;
                Renewal::Answered { age, term: 1 }
            }
            (Action::Prove, Renewal::Answered { age, .. }) if self.0 == Proof::KeepAliveTrusted => {
                state.prove(age);
                return Some(());
            }
            (Action::Verify, Renewal::Answered { age, term }) => Renewal::Verifying { age, term },
            // Only the current leader commits; the record is compared when the entry is applied.
            (Action::Commit, Renewal::Verifying { age, term }) => {
                if state.record.is_none() {
                    state.left = 0;
                }
                Renewal::Committed { age, term, since: state.term }
            }
            // The response carries the Raft term in which the comparison was committed, or a later one.
            (Action::Verified { seen }, Renewal::Committed { age, term, since }) => {
                if !(since..=state.term).contains(&seen) {
                    return None;
                }
                if seen == term {
                    state.prove(age);
                    return Some(());
                }
                Renewal::None
            }
            _ => return None,
        };
        Some(())
    }

    fn swap(&self, state: &mut State, action: Action) -> Option<()> {
        state.renewal = match (action, state.renewal) {
            (Action::Grant, Renewal::Granting { age }) => {
                let next = state.present + 1;
                *state.leases.get_mut(next as usize)? = Some(Lease { left: TTL, deposed: None });
                state.revoking[state.present as usize] = self.0 == Proof::SwapRevokesFirst;
                state.present = next;
                Renewal::Granted { age }
            }
            (Action::Prove, Renewal::Granted { age }) if self.0 == Proof::SwapProvenByGrant => {
                state.prove(age);
                return Some(());
            }
            (Action::Move, Renewal::Granted { age }) if self.0 == Proof::SwapCountsFromMove => {
                let _ = age;
                Renewal::Moving { age: 0 }
            }
            (Action::Move, Renewal::Granted { age }) => Renewal::Moving { age },
            (Action::Moved, Renewal::Moving { age }) => {
                // The move fails if its lease is gone, and detects a deleted record.
                state.leases[state.present as usize]?;
                match &mut state.record {
                    Some(on) => *on = state.present,
                    None => state.left = 0,
                }
                Renewal::Moved { age }
            }
            (Action::Prove, Renewal::Moved { age }) => {
                (0..state.present as usize).for_each(|old| state.revoking[old] = true);
                state.prove(age);
                return Some(());
            }
            _ => return None,
        };
        Some(())
    }

    /// The actions of the servers.
    fn environment_action(&self, state: &mut State, action: Action) -> Option<()> {
        match action {
            Action::Tick => state.tick(),
            Action::Failover if state.term == 1 => {
                state.term = 2;
                for lease in state.leases.iter_mut().flatten() {
                    *lease = Lease { left: TTL, deposed: Some(lease.left) };
                }
            }
            Action::Revoke(lease) if state.revoking[lease as usize] => {
                state.revoking[lease as usize] = false;
                state.lose(lease);
            }
            Action::Expire(lease) if state.leases[lease as usize]?.left == 0 => state.lose(lease),
            Action::DeposedRevokes(lease) if state.leases[lease as usize]?.deposed? == 0 => state.lose(lease),
            _ => return None,
        }
        Some(())
    }
}

impl Model for EtcdProof {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let mut leases = [None; LEASES];
        leases[0] = Some(Lease { left: TTL, deposed: None });
        vec![State {
            term: 1,
            leases,
            present: 0,
            record: Some(0),
            left: TTL,
            renewal: Renewal::None,
            revoking: [false; LEASES],
            proven_after_failover: false,
        }]
    }

    fn actions(&self, _: &State, actions: &mut Vec<Action>) {
        use Action::*;
        actions.extend([Tick, Failover, Begin, AtLeader, AtDeposed, Verify, Commit]);
        actions.extend([Verified { seen: 1 }, Verified { seen: 2 }, Grant, Move, Moved, Prove, GiveUp]);
        (0..LEASES as u8)
            .for_each(|lease| actions.extend([Revoke(lease), Expire(lease), DeposedRevokes(lease)]));
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        match action {
            Action::Begin => {
                if state.renewal != Renewal::None || state.left == 0 {
                    return None;
                }
                state.renewal =
                    if self.swaps() { Renewal::Granting { age: 0 } } else { Renewal::KeepAlive { age: 0 } };
            }
            Action::GiveUp => {
                if std::mem::replace(&mut state.renewal, Renewal::None) == Renewal::None {
                    return None;
                }
            }
            Action::Tick
            | Action::Failover
            | Action::Revoke(_)
            | Action::Expire(_)
            | Action::DeposedRevokes(_) => self.environment_action(&mut state, action)?,
            _ if self.swaps() => self.swap(&mut state, action)?,
            _ => self.keep_alive(&mut state, action)?,
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(S1, |_: &Self, state: &State| state.left == 0 || state.record.is_some()),
            Property::sometimes("a renewal proven after a failover", |_: &Self, state: &State| {
                state.proven_after_failover
            }),
            Property::sometimes("a session that expires", |_: &Self, state: &State| state.record.is_none()),
            Property::sometimes("a record that outlives the claim", |_: &Self, state: &State| {
                state.left == 0 && state.record.is_some()
            }),
        ]
    }
}

const S1: &str = "S1: the record exists until the deadline";

#[test]
fn the_proof_holds() {
    holds("etcd, swap", EtcdProof(Proof::Swap), 50_000);
}

#[test]
fn naive_proofs_are_caught() {
    let naive = |name, proof| breaks(name, EtcdProof(proof), S1);
    naive("etcd, keep-alive answers trusted", Proof::KeepAliveTrusted);
    naive("etcd, keep-alive answers and a comparison trusted", Proof::KeepAliveCompared);
    naive("etcd, a granted lease taken for proof", Proof::SwapProvenByGrant);
    naive("etcd, the deadline counted from the move", Proof::SwapCountsFromMove);
    naive("etcd, the old lease revoked first", Proof::SwapRevokesFirst);
}
