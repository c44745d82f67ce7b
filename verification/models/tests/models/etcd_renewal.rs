//! Model of how the etcd backend proves that a session was renewed (`backend-etcd/src/renewal.rs`). It also
//! shows why a keep-alive response alone is not such a proof.
//!
//! There is one session with one record. The cluster's leader may be deposed once without noticing. The
//! deposed leader keeps answering keep-alives, and its revocations apply to the whole cluster (etcd #15247).
//!
//! | action | code |
//! | --- | --- |
//! | `Begin` | a renewal is due, and the client reads its clock into `sent` |
//! | `AtLeader`, `AtDeposed` | the current or the deposed leader answers the keep-alive |
//! | `Verify`, `Commit`, `Verified` | the barrier is sent; it commits; its response reports the Raft term |
//! | `Grant`, `Granted` | a new lease is granted; the response reports the Raft term |
//! | `Move`, `Moved` | the record is moved to that lease with a guard; the response arrives |
//! | `Revoke` | the old lease is revoked |
//! | `GiveUp` | an attempt times out, but any effects that it already had remain |

use stateright::{Model, Property};

use crate::check::{breaks, holds};

const TTL: u8 = 3;
const LEASES: usize = 4;

#[derive(Clone, Copy, PartialEq)]
enum Proof {
    /// The lease is kept if the barrier commits in the term of its grant, and is replaced otherwise.
    Actual,
    /// A keep-alive response counts as proof.
    KeepAliveTrusted,
    /// A keep-alive response counts if the barrier follows in the same term. This would be safe if a deposed leader could
    /// not revoke leases.
    TermOfKeepAlive,
    /// The grant's response tells the term of the grant.
    TermOfGrantResponse,
    /// A new lease is kept although the move of the record was not confirmed.
    KeptBeforeMove,
    /// Granting the new lease counts as proof, before the record is attached to it.
    ProvenByGrant,
    /// The deadline counts from the move.
    CountsFromMove,
    /// The old lease is revoked before the record has left it.
    RevokesFirst,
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
    KeepAlive {
        age: u8,
    },
    Answered {
        age: u8,
        term: u8,
    },
    Verifying {
        age: u8,
        term: u8,
    },
    Committed {
        age: u8,
        term: u8,
        since: u8,
    },
    Granting {
        age: u8,
    },
    /// The grant was committed in the term `since`, and sent when the client had seen the term `before`.
    GrantCommitted {
        age: u8,
        before: u8,
        since: u8,
    },
    Granted {
        age: u8,
    },
    Moving {
        age: u8,
    },
    Moved {
        age: u8,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct State {
    /// The current leader's term. The deposed leader has term 1.
    term: u8,
    leases: [Option<Lease>; LEASES],
    /// The index of the session's current lease. Each lease is used once.
    present: u8,
    /// The index of the lease that was granted last.
    newest: u8,
    /// The term of the current lease's grant, if the client knows it.
    trusted: Option<u8>,
    /// The term in the client's latest response.
    seen: u8,
    /// Whether the client knows that the record is on the current lease.
    is_moved: bool,
    /// The lease that the record is attached to.
    record: Option<u8>,
    /// The time until the client's deadline.
    left: u8,
    renewal: Renewal,
    /// Old leases that are being revoked.
    revoking: [bool; LEASES],
    /// Bookkeeping for a `sometimes` property.
    kept_after_failover: bool,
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
    Granted { seen: u8 },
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
            | Renewal::GrantCommitted { age, .. }
            | Renewal::Granted { age }
            | Renewal::Moving { age }
            | Renewal::Moved { age } => *age = (*age + 1).min(TTL),
        }
    }

    /// `SessionState::prove`, which has no effect after the deadline.
    fn prove(&mut self, age: u8) {
        if self.left > 0 {
            self.left = self.left.max(TTL - age);
        }
        self.renewal = Renewal::None;
    }
}

impl EtcdProof {
    /// The steps that keep the current lease.
    fn keep(&self, state: &mut State, action: Action) -> Option<()> {
        let present = state.present as usize;
        state.renewal = match (action, state.renewal) {
            (Action::AtLeader, Renewal::KeepAlive { age }) => match &mut state.leases[present] {
                Some(lease) => {
                    lease.left = TTL;
                    Renewal::Answered { age, term: state.term }
                }
                None => Renewal::Granting { age },
            },
            (Action::AtDeposed, Renewal::KeepAlive { age }) => {
                *state.leases[present].as_mut()?.deposed.as_mut()? = TTL;
                Renewal::Answered { age, term: 1 }
            }
            (Action::Prove, Renewal::Answered { age, .. }) if self.0 == Proof::KeepAliveTrusted => {
                state.prove(age);
                return Some(());
            }
            (Action::Verify, Renewal::Answered { age, term }) => Renewal::Verifying { age, term },
            (Action::Commit, Renewal::Verifying { age, term }) => {
                Renewal::Committed { age, term, since: state.term }
            }
            // A response carries the Raft term in which its request was committed, or a later one.
            (Action::Verified { seen }, Renewal::Committed { age, term, since })
                if (since..=state.term).contains(&seen) =>
            {
                state.seen = seen;
                let expected = if self.0 == Proof::TermOfKeepAlive { Some(term) } else { state.trusted };
                if Some(seen) == expected {
                    state.kept_after_failover |= seen > 1 && state.left > 0;
                    state.prove(age);
                    return Some(());
                }
                Renewal::Granting { age }
            }
            _ => return None,
        };
        Some(())
    }

    /// The steps that replace the current lease.
    fn replace(&self, state: &mut State, action: Action) -> Option<()> {
        state.renewal = match (action, state.renewal) {
            // Any step of a keep-alive can fail.
            (Action::Grant, Renewal::Granting { age } | Renewal::KeepAlive { age }) => {
                state.newest += 1;
                *state.leases.get_mut(state.newest as usize)? = Some(Lease { left: TTL, deposed: None });
                Renewal::GrantCommitted { age, before: state.seen, since: state.term }
            }
            (Action::Granted { seen }, Renewal::GrantCommitted { age, before, since })
                if (since..=state.term).contains(&seen) =>
            {
                state.revoking[state.present as usize] = self.0 == Proof::RevokesFirst;
                (state.present, state.seen, state.is_moved) = (state.newest, seen, false);
                state.trusted = (seen == before || self.0 == Proof::TermOfGrantResponse).then_some(seen);
                Renewal::Granted { age }
            }
            (Action::Prove, Renewal::Granted { age }) if self.0 == Proof::ProvenByGrant => {
                state.prove(age);
                return Some(());
            }
            (Action::Move, Renewal::Granted { age }) => {
                Renewal::Moving { age: if self.0 == Proof::CountsFromMove { 0 } else { age } }
            }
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
                state.is_moved = true;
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
            newest: 0,
            trusted: Some(1),
            seen: 1,
            is_moved: true,
            record: Some(0),
            left: TTL,
            renewal: Renewal::None,
            revoking: [false; LEASES],
            kept_after_failover: false,
        }]
    }

    fn actions(&self, _: &State, actions: &mut Vec<Action>) {
        use Action::*;
        actions.extend([Tick, Failover, Begin, AtLeader, AtDeposed, Verify, Commit]);
        actions.extend([Grant, Move, Moved, Prove, GiveUp]);
        (1..=2).for_each(|seen| actions.extend([Verified { seen }, Granted { seen }]));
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
                let may_keep = state.trusted.is_some() && (state.is_moved || self.0 == Proof::KeptBeforeMove);
                state.renewal =
                    if may_keep { Renewal::KeepAlive { age: 0 } } else { Renewal::Granting { age: 0 } };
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
            _ => self.keep(&mut state, action).or_else(|| self.replace(&mut state, action))?,
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(S1, |_: &Self, state: &State| state.left == 0 || state.record.is_some()),
            Property::sometimes("a lease that is kept after a failover", |_: &Self, state: &State| {
                state.kept_after_failover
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
    holds("etcd, renewal", EtcdProof(Proof::Actual), 50_000);
}

#[test]
fn naive_proofs_are_caught() {
    let naive = |name, proof| breaks(name, EtcdProof(proof), S1);
    naive("etcd, keep-alive answers trusted", Proof::KeepAliveTrusted);
    naive("etcd, the term of the keep-alive trusted", Proof::TermOfKeepAlive);
    naive("etcd, the term of the grant's response trusted", Proof::TermOfGrantResponse);
    naive("etcd, a lease kept before the record is on it", Proof::KeptBeforeMove);
    naive("etcd, a granted lease taken for proof", Proof::ProvenByGrant);
    naive("etcd, the deadline counted from the move", Proof::CountsFromMove);
    naive("etcd, the old lease revoked first", Proof::RevokesFirst);
}
