//! Model of the PostgreSQL backend's queue and fence (`backend-postgres/src/schema.sql`), under READ COMMITTED.
//!
//! Three candidates with separate sessions each campaign once. A statement reads what was committed when it
//! began, and a lock is held until the commit. A client may stop waiting for any statement, but the statement
//! still runs.
//!
//! | action | code |
//! | --- | --- |
//! | `Send`, `Begin` | the client sends `join_queue`; the statement begins |
//! | `Lock`, `Commit` | the join takes the election's lock and a sequence number, inserts its row and reads the queue; it commits |
//! | `Resend` | a naive client repeats a join that has timed out |
//! | `Read`, `Receive` | a waiting candidate runs `poll`; the response to a join or a poll arrives |
//! | `Leave`, `Withdraw` | the client resigns or cancels; `withdraw` marks the client's row as ended, or inserts a tombstone |
//! | `Lapse`, `EndSession` | the client's deadline passes; `expire` or `close_session` ends the session |
//! | `Delete` | `withdraw` or `purge` deletes an unlocked row, if the row or its session has ended |
//! | `CheckFence`, `LockFence`, `Write` | `fence` reads the row of a current or former leader; it locks the row; the transaction commits |
//!
//! Where the code ends and deletes a row in one transaction, the model takes two steps, which allows more interleavings.

use stateright::{Model, Property};

use crate::check::{breaks, holds};

const CANDIDATES: usize = 3;

#[derive(Clone, Copy, PartialEq)]
enum Recipe {
    Real,
    /// The join is one statement, so it reads the queue from a snapshot older than the election's lock.
    SnapshotBeforeLock,
    /// The join takes no lock, so the numbers of the sequence can commit out of order.
    NoElectionLock,
    /// The number is one more than the highest in the queue.
    NumberFromQueue,
    /// A withdrawal that finds no row leaves no tombstone.
    NoTombstone,
    /// A join that has timed out is repeated with the same serial number.
    JoinRepeated,
    /// A waiter that finds an ended row ahead ends that row's session, which may lead other elections.
    EndedRowEndsSession,
    /// The fence reads the leader's row without locking it.
    FenceWithoutLock,
    /// A candidate leads as soon as the rows ahead have ended, without waiting for their deletion.
    EndedRowsSkipped,
}

#[derive(Clone)]
struct PostgresQueue(Recipe);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Client {
    #[default]
    Idle,
    Joining,
    Waiting,
    /// A response that shows no row ahead is in flight.
    Winning {
        token: u8,
    },
    Leading,
    Leaving,
    Left,
    Lapsed,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Row {
    #[default]
    None,
    Tombstone,
    Queued {
        number: u8,
        ended: bool,
    },
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Join {
    #[default]
    None,
    Sent,
    /// Only [`Recipe::SnapshotBeforeLock`] reads the queue this early.
    Begun {
        first: bool,
    },
    Uncommitted {
        number: u8,
        first: bool,
    },
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Fence {
    #[default]
    None,
    Checked,
    Passed,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Candidate {
    client: Client,
    /// The token that the client has won. It may use it in a fence at any later time.
    token: Option<u8>,
    session_ended: bool,
    row: Row,
    join: Join,
    /// A second copy of the join is in flight.
    resent: bool,
    fence: Fence,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct State {
    candidates: [Candidate; CANDIDATES],
    last_number: u8,
    highest_token: u8,
    token_out_of_order: bool,
    wrote_after_takeover: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Step {
    Send,
    Begin,
    Lock,
    Commit,
    Resend,
    Read,
    Receive,
    Leave,
    Withdraw,
    Lapse,
    EndSession,
    Delete,
    CheckFence,
    LockFence,
    Write,
}

impl Candidate {
    /// The number of the committed row, if there is one.
    fn number(&self) -> Option<u8> {
        if let Row::Queued { number, .. } = self.row { Some(number) } else { None }
    }

    fn is_live(&self) -> bool {
        matches!(self.row, Row::Queued { ended: false, .. }) && !self.session_ended
    }

    fn is_inserting(&self) -> bool {
        matches!(self.join, Join::Uncommitted { .. })
    }
}

impl PostgresQueue {
    fn none_ahead(&self, state: &State, number: u8) -> bool {
        let blocks = |other: &&Candidate| other.is_live() || self.0 != Recipe::EndedRowsSkipped;
        state.candidates.iter().filter(blocks).filter_map(Candidate::number).all(|other| other >= number)
    }

    fn join(&self, state: &mut State, own: &mut Candidate, step: Step) -> Option<()> {
        let early = self.0 == Recipe::SnapshotBeforeLock;
        own.join = match (step, own.join) {
            (Step::Begin, Join::Sent) if early => Join::Begun { first: self.none_ahead(state, u8::MAX) },
            (Step::Lock, Join::Sent) if early => return None,
            // The tombstone, or the ended session, makes the join fail.
            (Step::Lock, Join::Sent | Join::Begun { .. }) if own.row != Row::None || own.session_ended => {
                Join::None
            }
            (Step::Lock, Join::Sent | Join::Begun { .. }) => {
                if self.0 != Recipe::NoElectionLock && state.candidates.iter().any(Candidate::is_inserting) {
                    return None;
                }
                if self.0 == Recipe::NumberFromQueue {
                    state.last_number =
                        state.candidates.iter().filter_map(Candidate::number).max().unwrap_or(0);
                }
                state.last_number += 1;
                let number = state.last_number;
                let first =
                    if let Join::Begun { first } = own.join { first } else { self.none_ahead(state, number) };
                Join::Uncommitted { number, first }
            }
            (Step::Commit, Join::Uncommitted { number, first }) => {
                own.row = Row::Queued { number, ended: false };
                if own.client == Client::Joining {
                    own.client = if first { Client::Winning { token: number } } else { Client::Waiting };
                }
                if std::mem::take(&mut own.resent) { Join::Sent } else { Join::None }
            }
            _ => return None,
        };
        Some(())
    }

    fn client(&self, state: &mut State, own: &mut Candidate, step: Step) -> Option<()> {
        use Client::*;
        own.client = match (step, own.client) {
            (Step::Send, Idle) => {
                own.join = Join::Sent;
                Joining
            }
            (Step::Resend, Joining) if self.0 == Recipe::JoinRepeated => {
                own.resent = true;
                Joining
            }
            (Step::Read, Waiting) => {
                Winning { token: own.number().filter(|number| self.none_ahead(state, *number))? }
            }
            (Step::Receive, Winning { token }) => {
                state.token_out_of_order |= token <= state.highest_token;
                state.highest_token = token;
                own.token = Some(token);
                Leading
            }
            (Step::Leave, Joining | Waiting | Winning { .. } | Leading) => Leaving,
            (Step::Withdraw, Leaving) => {
                own.row = match own.row {
                    Row::Queued { number, .. } => Row::Queued { number, ended: true },
                    _ if self.0 == Recipe::NoTombstone => Row::None,
                    // The insert waits for an uncommitted row with the same key.
                    _ if own.is_inserting() => return None,
                    _ => Row::Tombstone,
                };
                Left
            }
            (Step::Lapse, Joining | Waiting | Winning { .. } | Leading | Leaving | Left) => Lapsed,
            _ => return None,
        };
        Some(())
    }

    fn clean_up(&self, own: &mut Candidate, step: Step) -> Option<()> {
        let locked = own.fence == Fence::Passed && self.0 != Recipe::FenceWithoutLock;
        match (step, own.row) {
            (Step::EndSession, _) if own.client == Client::Lapsed => own.session_ended = true,
            (Step::EndSession, Row::Queued { ended: true, .. }) if self.0 == Recipe::EndedRowEndsSession => {
                own.session_ended = true;
            }
            (Step::Delete, Row::Tombstone) if own.session_ended => own.row = Row::None,
            (Step::Delete, Row::Queued { .. }) if !own.is_live() && !locked => {
                own.row = Row::None;
                // No fence can pass from now on, so forgetting the token only merges equivalent states.
                own.token = own.token.filter(|_| own.fence != Fence::None);
            }
            _ => return None,
        }
        Some(())
    }

    fn fence(&self, state: &mut State, own: &mut Candidate, step: Step) -> Option<()> {
        let token = own.token?;
        own.fence = match (step, own.fence) {
            (Step::CheckFence, Fence::None) if own.is_live() => Fence::Checked,
            // `FOR KEY SHARE` notices a deletion since the snapshot, but not an update of `ended`.
            (Step::LockFence, Fence::Checked) if own.number().is_some() => Fence::Passed,
            (Step::Write, Fence::Passed) => {
                state.wrote_after_takeover |= token < state.highest_token;
                Fence::None
            }
            _ => return None,
        };
        Some(())
    }
}

impl Model for PostgresQueue {
    type State = State;
    type Action = (usize, Step);

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, state: &State, actions: &mut Vec<(usize, Step)>) {
        use Step::*;
        let steps = [
            Send, Begin, Lock, Commit, Resend, Read, Receive, Leave, Withdraw, Lapse, EndSession, Delete,
            CheckFence, LockFence, Write,
        ];
        // Candidates are interchangeable, so of several in the same state only the first needs to act.
        for (index, own) in state.candidates.iter().enumerate() {
            if !state.candidates[..index].contains(own) {
                actions.extend(steps.map(|step| (index, step)));
            }
        }
    }

    fn next_state(&self, last: &State, (index, step): (usize, Step)) -> Option<State> {
        let mut state = last.clone();
        let mut own = state.candidates[index];
        match step {
            Step::Begin | Step::Lock | Step::Commit => self.join(&mut state, &mut own, step)?,
            Step::EndSession | Step::Delete => self.clean_up(&mut own, step)?,
            Step::CheckFence | Step::LockFence | Step::Write => self.fence(&mut state, &mut own, step)?,
            _ => self.client(&mut state, &mut own, step)?,
        }
        state.candidates[index] = own;
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(S1, |_: &Self, state: &State| {
                state.candidates.iter().filter(|own| own.client == Client::Leading).count() <= 1
            }),
            Property::always(S2, |_: &Self, state: &State| !state.token_out_of_order),
            Property::always(S3, |_: &Self, state: &State| !state.wrote_after_takeover),
            Property::always(L3, |_: &Self, state: &State| {
                !state.candidates.iter().any(|own| own.client == Client::Left && own.is_live())
            }),
            Property::always(L5, |_: &Self, state: &State| {
                state.candidates.iter().all(|own| own.client != Client::Leading || own.is_live())
            }),
            Property::always(SESSION, |_: &Self, state: &State| {
                state.candidates.iter().all(|own| !own.session_ended || own.client == Client::Lapsed)
            }),
            Property::sometimes("the last candidate leads", |_: &Self, state: &State| {
                usize::from(state.highest_token) == CANDIDATES
            }),
            Property::sometimes("a withdrawal overtakes its join", |_: &Self, state: &State| {
                state.candidates.iter().any(|own| own.row == Row::Tombstone && own.join == Join::Sent)
            }),
            Property::sometimes("a fenced transaction outlives its session", |_: &Self, state: &State| {
                state.candidates.iter().any(|own| own.fence == Fence::Passed && own.session_ended)
            }),
        ]
    }
}

const S1: &str = "S1: at most one leader";
const SESSION: &str = "S1: a session is not ended before its deadline";
const S2: &str = "S2: tokens strictly increase";
const S3: &str = "S3: no fenced write commits after a takeover";
const L3: &str = "L3: a withdrawn candidate leaves no live row";
const L5: &str = "L5: a leader has a live row";

#[test]
fn the_queue_holds() {
    holds("PostgreSQL, queue", PostgresQueue(Recipe::Real), 50_000);
}

#[test]
fn naive_queues_are_caught() {
    let naive = |name, recipe, property| breaks(name, PostgresQueue(recipe), property);
    naive("PostgreSQL, the queue read from a snapshot older than the lock", Recipe::SnapshotBeforeLock, S1);
    naive("PostgreSQL, a join without the election's lock", Recipe::NoElectionLock, S1);
    naive("PostgreSQL, numbers from the queue", Recipe::NumberFromQueue, S2);
    naive("PostgreSQL, a withdrawal without a tombstone", Recipe::NoTombstone, L3);
    naive("PostgreSQL, a join repeated with the same serial number", Recipe::JoinRepeated, L3);
    naive("PostgreSQL, an ended row ends its session", Recipe::EndedRowEndsSession, SESSION);
    naive("PostgreSQL, a fence without a row lock", Recipe::FenceWithoutLock, S3);
    naive("PostgreSQL, ended rows skipped", Recipe::EndedRowsSkipped, S3);
}
