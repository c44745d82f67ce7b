//! [`Event`]: one line of a history.

use election_core::LeaderEvent;
use serde::{Deserialize, Serialize};

/// The operation that an event reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Op {
    /// The process itself: `invoke` is its first event and `ok` its last; `info` means it has stopped campaigning.
    Run,
    /// Connecting to the service.
    Connect,
    /// A campaign: `ok` is won, `fail` ended with an error, `info` was dropped before it ended.
    Campaign,
    /// One `check()`, started at `began_ns`: `ok` or `fail`. Every check is recorded.
    Check,
    /// `cancelled()` has fired.
    Lost,
    /// A resignation: the claim ends between `invoke` and `info`; `ok` or `fail` is the result.
    Resign,
    /// A leadership dropped without a resign: the claim ends between `invoke` and `ok`.
    Drop,
    /// The coordinator closed: all claims of the process end between `invoke` and `ok` or `fail`.
    Close,
    /// A unit of work written to the sink: `ok` is committed, `fail` was refused and rolled back, `info` is unknown.
    Unit,
    /// The save of the checkpoint that is number `unit` in its leadership. Unless it is `ok`, its outcome is unknown.
    Save,
    /// A successful load of the checkpoint, started at `began_ns`, with what was `loaded`.
    Load,
    /// A scheduled job's attempt at the tick `unit`: `invoke` is its start, `ok` its completion.
    Tick,
    /// An observation: `invoke` opens a stream, each `info` is an item with its `view`, `ok` means the observer dropped
    /// the stream, and `fail` that it ended by itself.
    Observe,
    /// An injected fault: `invoke` before it starts, `info` while it is certainly active, `ok` once it is certainly
    /// over.
    Fault,
    /// A snapshot of the election's records, which the harness read from the service between `began_ns` and `mono_ns`.
    Records,
}

/// The stage of an operation, as in Jepsen histories.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// About to start.
    Invoke,
    /// Completed successfully.
    Ok,
    /// Failed, or had no effect.
    Fail,
    /// Anything else: unknown outcomes and observations.
    Info,
}

/// What an observer saw.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", tag = "state")]
pub enum View {
    /// There is a leader.
    Elected {
        /// The candidate's id.
        id: String,
        /// Its value.
        value: String,
        /// Its token.
        token: u64,
    },
    /// There is no leader.
    Vacant,
    /// The service cannot be reached.
    Disconnected {
        /// The token of the last leader seen.
        last: Option<u64>,
    },
}

impl From<LeaderEvent> for View {
    fn from(event: LeaderEvent) -> Self {
        match event {
            LeaderEvent::Elected(leader) => Self::Elected {
                id: leader.id,
                value: String::from_utf8_lossy(&leader.value).into_owned(),
                token: leader.token.get(),
            },
            LeaderEvent::Vacant => Self::Vacant,
            LeaderEvent::Disconnected { last, .. } => {
                Self::Disconnected { last: last.map(|leader| leader.token.get()) }
            }
        }
    }
}

/// What a load of the checkpoint returned.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Loaded {
    /// The token of the leadership that saved it, and the number of that save. `None` if it was never saved.
    pub save: Option<(u64, u64)>,
    /// Whether the backend said that a later save may be lost.
    pub may_be_stale: bool,
}

/// What a scheduled job promises.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Guarantee {
    /// No tick starts twice.
    AtMostOnce,
    /// Every tick is completed.
    AtLeastOnce,
}

/// An injected fault and its target.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fault {
    /// Unique within a run.
    pub number: u64,
    /// The kind, e.g. `pause-leader`.
    pub kind: String,
    /// The name of the target process or server.
    #[serde(default)]
    pub target: String,
    /// The process that is paused, killed or cut off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pid: Option<u32>,
    /// Its effect on the contract. If the events of one fault disagree, the last one counts.
    #[serde(default)]
    pub effect: Effect,
    /// The token of the record that an administrator deleted, or whose session was ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<u64>,
    /// Whether the fault took effect, where only the harness can tell: e.g. that the leader's server was in the
    /// minority.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exercised: Option<bool>,
}

/// The effect of a fault, as far as the checker needs to know.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Effect {
    /// It delays or blocks operations. The contract holds.
    #[default]
    Disturbs,
    /// It pauses the process `pid`. The contract holds, and the first check after a pause longer than the TTL fails.
    Pauses,
    /// It kills the process `pid`. The contract holds.
    Kills,
    /// An administrator deletes a record or ends a session. A successor may lead while the notification to the deposed
    /// leader is in flight.
    Deposes,
    /// An administrator has a session's renewals refused. The contract holds, but a leader that learns of it gives up
    /// its session, so a successor may lead before the old deadline.
    RefusesRenewals,
}

/// One line of a history. Build it with [`Event::new`]; the [`Recorder`](super::Recorder) fills in the timestamps and
/// the writer.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Event {
    /// `CLOCK_MONOTONIC` when the line was written: before the operation on `invoke`, else after it.
    pub mono_ns: u64,
    /// `CLOCK_BOOTTIME` at the same moment.
    pub boot_ns: u64,
    /// The wall clock as the process sees it. Recorded only to show that it was faked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wall_ns: Option<u64>,
    /// The process.
    pub pid: u32,
    /// How many times this id has been started, counting this one.
    pub incarnation: u32,
    /// The sequence number within the incarnation.
    pub seq: u64,
    /// The writer: a candidate's or observer's id, or `harness`.
    pub id: String,
    /// The election.
    pub election: String,
    /// The shard, if the event is not about the election but about one of the group that its candidates form.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shard: Option<u32>,
    /// The operation.
    pub op: Op,
    /// Its stage.
    pub phase: Phase,
    /// The campaign or the observation that it belongs to, counted from 1 in each incarnation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub number: Option<u64>,
    /// `CLOCK_MONOTONIC` before an operation that has no `invoke` event.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub began_ns: Option<u64>,
    /// The clock that deadlines use, read after `began_ns` and before the operation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clock_ns: Option<u64>,
    /// The fencing token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<u64>,
    /// The deadline, on the clock of `clock_ns`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub valid_until: Option<u64>,
    /// The unit of work.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unit: Option<u64>,
    /// What a load of the checkpoint returned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub loaded: Option<Loaded>,
    /// The job that a tick belongs to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub job: Option<Guarantee>,
    /// What an observer saw.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub view: Option<View>,
    /// The injected fault.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fault: Option<Fault>,
    /// The tokens of the records, in queue order.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub records: Option<Vec<u64>>,
    /// Why it failed, in one word: a `Loss`, an `ErrorKind` or `fenced`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// Free text for a human reader.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
}

impl Event {
    /// Whether a check has failed because the process itself gave the leadership up, which is no loss.
    pub(crate) fn is_release(&self) -> bool {
        let reason = self.reason.as_deref().unwrap_or_default();
        matches!(reason, "Resigned" | "Closed") || reason.starts_with("Stopped(")
    }

    /// An event with only its operation and phase set.
    pub fn new(op: Op, phase: Phase) -> Self {
        Self {
            mono_ns: 0,
            boot_ns: 0,
            wall_ns: None,
            pid: 0,
            incarnation: 0,
            seq: 0,
            id: String::new(),
            election: String::new(),
            shard: None,
            op,
            phase,
            number: None,
            began_ns: None,
            clock_ns: None,
            token: None,
            valid_until: None,
            unit: None,
            loaded: None,
            job: None,
            view: None,
            fault: None,
            records: None,
            reason: None,
            note: None,
        }
    }

    /// A snapshot of the service's records. `began` is a timestamp from before the request.
    pub fn records(tokens: Vec<u64>, began: super::Stamp) -> Self {
        Self { records: Some(tokens), began_ns: Some(began.mono_ns), ..Self::new(Op::Records, Phase::Info) }
    }

    /// The earliest time at which the reported operation can have happened.
    pub fn earliest(&self) -> u64 {
        self.began_ns.unwrap_or(self.mono_ns)
    }
}
