//! Model of a store that can lose writes, such as Redis (`backend-store/src/meta.rs`).
//!
//! The store starts a new *generation* whenever it may have lost data. No candidate leads in a new generation
//! until a process has waited for `max_ttl` and marked the generation as *open* in the `meta` cell.
//!
//! Requests are atomic in this model. That is sufficient, because a request that arrives in another
//! generation fails, and a slow response only lengthens a wait or shortens a deadline. `store_renewal` and
//! `store_queue` cover delays within a generation. Tokens are not modelled, because their order across
//! generations depends on the wall clock.
//!
//! | action | code |
//! | --- | --- |
//! | `Connect` | the first swap of a new session or a new process is confirmed, and its wait begins |
//! | `ReadMeta`, `WriteMeta` | `meta::read` resumes the stored wait; `meta::write` stores the wait's progress, or opens the generation |
//! | `Lead`, `Renew`, `Save` | a swap that takes the token, renews the session, or saves the checkpoint |
//! | `Snapshot`, `Restore`, `Flush` | the store copies its cells; it starts a generation from that copy; it starts an empty generation |
//!
//! All processes use the same `max_ttl`. So the model tracks the remaining wait instead of the elapsed time,
//! and omits `check_max_ttl`.

use stateright::{Model, Property};

use crate::check::{breaks, holds};

const MAX_TTL: u8 = 2;
const TTLS: [u8; 2] = [MAX_TTL, 1];
const LAST_GENERATION: u8 = 2;

#[derive(Clone, Copy, PartialEq)]
enum Rule {
    Real,
    /// A new generation is open at once, as with `SET NX`.
    OpensAtOnce,
    /// A process waits for its own TTL.
    WaitsForOwnTtl,
    /// A process continues the wait that it began in an earlier generation.
    WaitOutlivesGeneration,
    /// `meta` does not name its generation.
    MetaIgnoresGeneration,
    /// A checkpoint does not name its generation.
    CheckpointIgnoresGeneration,
    /// The assumption is broken: an earlier generation still confirms renewals.
    OldPrimaryRuns,
}

#[derive(Clone)]
struct StoreGeneration(Rule);

/// Each begins with the generation in which it was written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Cells {
    /// What is left of the wait. At zero the generation is open.
    meta: Option<(u8, u8)>,
    /// Whether it is the latest save, which no process can see.
    checkpoint: Option<(u8, bool)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Process {
    generation: u8,
    /// The time until it may open its generation.
    wait: u8,
    is_open: bool,
    /// The time until the deadline of its leadership.
    left: u8,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct State {
    generation: u8,
    cells: Cells,
    snapshot: Cells,
    processes: [Process; 2],
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Action {
    Tick,
    Snapshot,
    Restore,
    Flush,
    Process(usize, Step),
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Step {
    Connect,
    ReadMeta,
    WriteMeta,
    Lead,
    Renew,
    Save,
}

impl StoreGeneration {
    fn step(&self, state: &mut State, who: usize, step: Step) -> Option<()> {
        let generation = state.generation;
        // A queue of another generation is empty.
        let is_vacant = state.processes.iter().all(|other| other.left == 0 || other.generation != generation);
        let me = &mut state.processes[who];
        let is_current = me.generation == generation;
        match step {
            Step::Connect => {
                let wait = match self.0 {
                    Rule::OpensAtOnce => 0,
                    Rule::WaitsForOwnTtl => TTLS[who],
                    Rule::WaitOutlivesGeneration if !me.is_open => me.wait,
                    _ => MAX_TTL,
                };
                *me = Process { generation, wait, is_open: false, left: 0 };
            }
            Step::Renew if me.left > 0 && (is_current || self.0 == Rule::OldPrimaryRuns) => {
                me.left = TTLS[who]
            }
            _ if !is_current => return None,
            Step::ReadMeta => {
                let meta = state.cells.meta;
                let (_, wait) =
                    meta.filter(|meta| meta.0 == generation || self.0 == Rule::MetaIgnoresGeneration)?;
                me.wait = me.wait.min(wait);
                me.is_open |= wait == 0;
            }
            Step::WriteMeta => {
                state.cells.meta = Some((generation, me.wait));
                me.is_open |= me.wait == 0;
            }
            Step::Lead if me.is_open && is_vacant => me.left = TTLS[who],
            Step::Save if me.left > 0 => {
                state.cells.checkpoint = Some((generation, true));
                state.snapshot.checkpoint = state.snapshot.checkpoint.map(|(saved_in, _)| (saved_in, false));
            }
            _ => return None,
        }
        Some(())
    }
}

impl Model for StoreGeneration {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let process = Process { generation: 0, wait: MAX_TTL, is_open: false, left: 0 };
        vec![State {
            generation: 0,
            cells: Cells::default(),
            snapshot: Cells::default(),
            processes: [process; 2],
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        actions.push(Action::Tick);
        if state.generation < LAST_GENERATION {
            actions.extend([Action::Snapshot, Action::Restore, Action::Flush]);
        }
        for step in [Step::Connect, Step::ReadMeta, Step::WriteMeta, Step::Lead, Step::Renew, Step::Save] {
            actions.extend((0..TTLS.len()).map(|who| Action::Process(who, step)));
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        match action {
            Action::Tick => {
                for process in &mut state.processes {
                    process.wait = process.wait.saturating_sub(1);
                    process.left = process.left.saturating_sub(1);
                }
            }
            Action::Snapshot => state.snapshot = state.cells,
            Action::Restore | Action::Flush => {
                state.generation += 1;
                state.cells = if action == Action::Restore { state.snapshot } else { Cells::default() };
            }
            Action::Process(who, step) => self.step(&mut state, who, step)?,
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(S1, |_: &Self, state: &State| {
                state.processes.iter().any(|process| process.left == 0)
            }),
            Property::always(C4, |model: &Self, state: &State| {
                state.cells.checkpoint.is_none_or(|(saved_in, is_latest)| {
                    is_latest || saved_in != state.generation && model.0 != Rule::CheckpointIgnoresGeneration
                })
            }),
            Property::sometimes("a save in the last generation", |_: &Self, state: &State| {
                state.cells.checkpoint == Some((LAST_GENERATION, true))
            }),
            Property::sometimes("a leader that outlives two generations", |_: &Self, state: &State| {
                state
                    .processes
                    .iter()
                    .any(|process| process.left > 0 && process.generation + 2 == state.generation)
            }),
        ]
    }
}

const S1: &str = "S1: at most one process leads";
const C4: &str = "C4: an outdated checkpoint is reported as possibly stale";

#[test]
fn the_opening_holds() {
    holds("store, generations", StoreGeneration(Rule::Real), 20_000);
}

#[test]
fn naive_rules_are_caught() {
    let naive = |name, rule, property| breaks(name, StoreGeneration(rule), property);
    naive("store, opening at once", Rule::OpensAtOnce, S1);
    naive("store, opening after one's own TTL", Rule::WaitsForOwnTtl, S1);
    naive("store, one wait for successive generations", Rule::WaitOutlivesGeneration, S1);
    naive("store, an opening from an old snapshot", Rule::MetaIgnoresGeneration, S1);
    naive("store, a checkpoint from an old snapshot", Rule::CheckpointIgnoresGeneration, C4);
    naive("store, an old primary that still runs", Rule::OldPrimaryRuns, S1);
}
