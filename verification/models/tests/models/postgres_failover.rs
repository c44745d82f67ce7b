//! Model of the PostgreSQL backend's epochs (`backend-postgres/src/schema.sql`), across failovers that lose commits.
//!
//! The standby can be any earlier state of the primary. A new epoch begins at most twice, either because the
//! standby is promoted onto a new timeline or because an operator raises `epoch_offset`. The model keeps only
//! the first row of the queue, because `postgres_queue` and `postgres_renewal` cover the rest. Two clients
//! lead in turn, and a third client opens new epochs.
//!
//! | action | code |
//! | --- | --- |
//! | `Replicate`, `Promote` | the standby catches up; it becomes the primary |
//! | `RaiseOffset` | the offset is raised on the running primary, by an operator or because a restore was detected, and the change is replicated |
//! | `Enter`, `Lead` | a new session's `join_queue` or `poll` passes the `enter` check; the session's next statement finds no preceding row |
//! | `Renew`, `Resign` | `renew`; the leadership ends locally |
//! | `Delete` | the leader's row is deleted, because the leader resigned, or its session expired or belongs to an earlier epoch |
//! | `SeeEpoch`, `SendOpen`, `Open` | `open_session` returns the epoch; after `max_ttl`, `open_epoch` is sent; it commits |
//! | `Write` | a current or former leader runs a transaction with `fence` |

use stateright::{Model, Property};

use crate::check::{breaks, holds};

const MAX_TTL: u8 = 2;
const OPENERS_TTL: u8 = 1;
const EPOCHS: u8 = 3;
const LEADERSHIPS: u8 = 3;

#[derive(Clone, Copy, PartialEq)]
enum Recipe {
    Real,
    /// The token is the sequence's number alone.
    TokenWithoutEpoch,
    /// A new epoch is open at once.
    NoWait,
    /// The client that opens an epoch waits for its own TTL, which is less than the maximum.
    WaitsOwnTtl,
    /// The request opens the epoch in which it arrives, not the one that was waited for.
    OpensAnyEpoch,
    /// The epoch is compared only in `enter`, not in the snapshot that shows the queue.
    EpochComparedEarly,
    /// A session of an earlier epoch can still be renewed.
    RenewalIgnoresEpoch,
    /// The fence accepts a session of an earlier epoch.
    FenceIgnoresEpoch,
    /// The old primary still acknowledges commits. No client can detect this: the deployment must prevent it.
    OldPrimaryCommits,
}

#[derive(Clone)]
struct PostgresFailover(Recipe);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Token {
    epoch: u8,
    number: u8,
}

/// A session with its candidate. Ids are random, so they are not reused after commits are lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Session {
    id: u8,
    epoch: u8,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Database {
    open_epoch: u8,
    last_number: u8,
    leader: Option<Session>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Client {
    /// The session with which it last led.
    session: Option<Session>,
    /// The epoch in which its running request has passed `enter`.
    entered: Option<u8>,
    /// The time until its deadline.
    left: u8,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct State {
    epoch: u8,
    primary: Database,
    standby: Database,
    clients: [Client; 2],
    /// The epoch that the opening client knows, and for how long it has known it.
    known: (u8, u8),
    /// The epoch in a request to open that is in flight.
    opening: Option<u8>,
    /// The number of leaderships so far, which is also the id of the latest session.
    leaderships: u8,
    highest_token: Token,
    token_out_of_order: bool,
    wrote_after_takeover: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Action {
    Tick,
    Replicate,
    Promote,
    RaiseOffset,
    Delete,
    SeeEpoch,
    SendOpen,
    Open,
    Enter(usize),
    Lead(usize),
    Renew(usize),
    Resign(usize),
    Write(usize),
}

impl Client {
    fn leads(&self) -> bool {
        self.session.is_some() && self.left > 0
    }
}

impl PostgresFailover {
    fn lead(&self, state: &mut State, client: usize) -> Option<()> {
        let Client { entered, left, .. } = state.clients[client];
        let epoch = entered?;
        let open = state.primary.open_epoch == epoch || self.0 == Recipe::NoWait;
        let current = epoch == state.epoch || self.0 == Recipe::EpochComparedEarly;
        if !open
            || !current
            || left == 0
            || state.primary.leader.is_some()
            || state.leaderships == LEADERSHIPS
        {
            return None;
        }
        state.leaderships += 1;
        state.primary.last_number += 1;
        state.primary.leader = Some(Session { id: state.leaderships, epoch });
        state.clients[client] = Client { session: state.primary.leader, entered: None, left };
        let epoch = if self.0 == Recipe::TokenWithoutEpoch { 0 } else { epoch };
        let token = Token { epoch, number: state.primary.last_number };
        state.token_out_of_order |= token <= state.highest_token;
        state.highest_token = token;
        Some(())
    }

    fn leader_action(&self, state: &mut State, client: usize, action: Action) -> Option<()> {
        let own = &mut state.clients[client];
        let session = own.session?;
        let stored = state.primary.leader == Some(session);
        let current = session.epoch == state.epoch;
        match action {
            Action::Renew(_) if own.left > 0 => {
                let at_primary = stored && (current || self.0 == Recipe::RenewalIgnoresEpoch);
                let at_old_primary = !current && self.0 == Recipe::OldPrimaryCommits;
                own.left = (at_primary || at_old_primary).then_some(MAX_TTL)?;
            }
            Action::Resign(_) => own.left = 0,
            Action::Write(_) if stored && (current || self.0 == Recipe::FenceIgnoresEpoch) => {
                state.wrote_after_takeover |= session.id < state.leaderships;
            }
            _ => return None,
        }
        Some(())
    }
}

impl Model for PostgresFailover {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let database = Database { open_epoch: 1, ..Database::default() };
        vec![State {
            epoch: 1,
            primary: database,
            standby: database,
            known: (1, MAX_TTL),
            ..State::default()
        }]
    }

    fn actions(&self, _: &State, actions: &mut Vec<Action>) {
        use Action::*;
        actions.extend([Tick, Replicate, Promote, RaiseOffset, Delete, SeeEpoch, SendOpen, Open]);
        actions.extend(
            (0..2).flat_map(|client| {
                [Enter(client), Lead(client), Renew(client), Resign(client), Write(client)]
            }),
        );
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        match action {
            Action::Tick => {
                state.clients.iter_mut().for_each(|client| client.left = client.left.saturating_sub(1));
                state.known.1 = (state.known.1 + 1).min(MAX_TTL);
            }
            Action::Replicate => state.standby = state.primary,
            Action::Promote if state.epoch < EPOCHS => {
                state.epoch += 1;
                state.primary = state.standby;
                // A running request does not move to the new primary.
                state
                    .clients
                    .iter_mut()
                    .filter(|own| own.entered.is_some())
                    .for_each(|own| *own = Client::default());
            }
            Action::RaiseOffset if state.epoch < EPOCHS => {
                state.epoch += 1;
                state.standby = state.primary;
            }
            Action::Enter(client) if state.clients[client].left == 0 => {
                state.clients[client] = Client { session: None, entered: Some(state.epoch), left: MAX_TTL };
            }
            Action::Delete => {
                let session = state.primary.leader.take()?;
                let valid = state.clients.iter().any(|own| own.session == Some(session) && own.left > 0);
                if valid && session.epoch == state.epoch {
                    return None;
                }
            }
            Action::SeeEpoch if state.known.0 != state.epoch => state.known = (state.epoch, 0),
            Action::SendOpen => {
                let (epoch, age) = state.known;
                let wait = if self.0 == Recipe::WaitsOwnTtl { OPENERS_TTL } else { MAX_TTL };
                state.opening = Some((age >= wait).then_some(epoch)?);
            }
            Action::Open => {
                if state.opening.take()? == state.epoch || self.0 == Recipe::OpensAnyEpoch {
                    state.primary.open_epoch = state.epoch;
                }
            }
            Action::Lead(client) => self.lead(&mut state, client)?,
            Action::Renew(client) | Action::Resign(client) | Action::Write(client) => {
                self.leader_action(&mut state, client, action)?;
            }
            Action::Promote | Action::RaiseOffset | Action::Enter(_) | Action::SeeEpoch => return None,
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(S1, |_: &Self, state: &State| !state.clients.iter().all(Client::leads)),
            Property::always(S2, |_: &Self, state: &State| !state.token_out_of_order),
            Property::always(S3, |_: &Self, state: &State| !state.wrote_after_takeover),
            Property::sometimes("a leader in the last epoch", |_: &Self, state: &State| {
                state.highest_token.epoch == EPOCHS
            }),
            Property::sometimes("a valid leader whose row was lost", |_: &Self, state: &State| {
                state.primary.last_number == 0 && state.clients.iter().any(Client::leads)
            }),
            Property::sometimes("a past leader whose row has returned", |_: &Self, state: &State| {
                state.primary.leader.is_some_and(|session| session.id < state.leaderships)
            }),
        ]
    }
}

const S1: &str = "S1: at most one leader";
const S2: &str = "S2: tokens strictly increase";
const S3: &str = "S3: no fenced write commits after a takeover";

#[test]
fn failover_holds() {
    holds("PostgreSQL, failover", PostgresFailover(Recipe::Real), 100_000);
}

#[test]
fn naive_failovers_are_caught() {
    let naive = |name, recipe, property| breaks(name, PostgresFailover(recipe), property);
    naive("PostgreSQL, tokens without an epoch", Recipe::TokenWithoutEpoch, S2);
    naive("PostgreSQL, no wait on a new timeline", Recipe::NoWait, S1);
    naive("PostgreSQL, a wait shorter than the maximum TTL", Recipe::WaitsOwnTtl, S1);
    naive("PostgreSQL, opening without comparing the epoch", Recipe::OpensAnyEpoch, S1);
    naive("PostgreSQL, the epoch compared before the queue is read", Recipe::EpochComparedEarly, S1);
    naive("PostgreSQL, sessions renewed on a new timeline", Recipe::RenewalIgnoresEpoch, S1);
    naive("PostgreSQL, a fence that ignores the epoch", Recipe::FenceIgnoresEpoch, S3);
    naive("PostgreSQL, an old primary that still commits", Recipe::OldPrimaryCommits, S1);
}
