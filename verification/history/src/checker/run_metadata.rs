//! [`RunMetadata`]: the time bounds, final state and required faults of a run, which the checker needs in
//! addition to the histories.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

/// Stored in the same directory as the histories.
const FILE: &str = "metadata.json";

/// What the harness knows about a run besides the histories.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RunMetadata {
    /// The election that is checked.
    pub election: String,
    /// The time bounds that the run must meet.
    pub bounds: Bounds,
    /// The election's records in the service, read one takeover bound after the last candidate ended. `None` if not
    /// read.
    pub records: Option<Vec<LeftoverRecord>>,
    /// The rows that the sink (the fenced resource) accepted, in order. `None` if the run had no sink.
    pub sink: Option<Vec<SinkRow>>,
    /// The faults that must have taken effect for the run to count.
    pub required: Vec<Requirement>,
    /// The number of shards in the group of which all candidates were members; 0 if there was none.
    #[serde(default)]
    pub shards: u32,
    /// A busy machine can stop the service without an injected fault. A leader whose loads and saves go unanswered for
    /// this long is evidence of that. `None` if only injected faults excuse an outage.
    #[serde(default)]
    pub outage_after: Option<Duration>,
    /// Whether a restarted process may end its predecessor's session. The predecessor's claim then ends at the restart, if that
    /// precedes its deadline.
    #[serde(default)]
    pub has_lock_files: bool,
}

/// The time bounds used by the laws.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Bounds {
    /// The granted TTL: the longest that a session outlives its process.
    pub ttl: Duration,
    /// From the end of the last fault, or of a leadership that was not resigned, to the next claim.
    pub takeover: Duration,
    /// From a resign to the next claim.
    pub handover: Duration,
    /// From the deletion of a record to its owner's first failing check: one watch notification.
    pub depose: Duration,
    /// From a change of leader to its delivery to observers.
    pub observe: Duration,
}

/// A record still in the service at the end of the run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeftoverRecord {
    /// Its token.
    pub token: u64,
    /// The candidate's value.
    pub value: String,
}

/// A unit of work that the sink accepted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SinkRow {
    /// Its position in the order of acceptance.
    pub place: u64,
    /// The number of the unit.
    pub unit: u64,
    /// The token that it was accepted under.
    pub token: u64,
    /// `<id>/<incarnation>`.
    pub writer: String,
}

/// A kind of fault that must take effect during a run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Requirement {
    /// The kind of the fault.
    pub kind: String,
    /// The minimum number of times.
    pub times: usize,
    /// The criterion for taking effect.
    pub exercise: Exercise,
}

/// The criterion by which a fault counts as exercised. One that the harness recorded as missed never counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Exercise {
    /// It hit a leader and lasted beyond that leader's deadline.
    OutlastedDeadline,
    /// The harness confirmed it in [`Fault::exercised`](crate::Fault::exercised).
    Confirmed,
}

impl RunMetadata {
    /// Metadata with only the election and the bounds.
    pub fn new(election: impl Into<String>, bounds: Bounds) -> Self {
        Self {
            election: election.into(),
            bounds,
            records: None,
            sink: None,
            required: Vec::new(),
            shards: 0,
            outage_after: None,
            has_lock_files: false,
        }
    }

    /// Saves the metadata beside the histories, so that the run can be checked again later.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn save(&self, folder: &Path) -> Result<()> {
        let file = folder.join(FILE);
        fs::write(&file, serde_json::to_vec_pretty(self)?)
            .with_context(|| format!("cannot write {}", file.display()))
    }

    /// Reads what [`save`](Self::save) wrote.
    ///
    /// # Errors
    /// If the file is missing or malformed.
    pub fn load(folder: &Path) -> Result<Self> {
        let file = folder.join(FILE);
        let text = fs::read(&file).with_context(|| format!("cannot read {}", file.display()))?;
        serde_json::from_slice(&text).with_context(|| format!("cannot parse {}", file.display()))
    }
}

impl Bounds {
    /// Bounds for a TTL. A takeover may take two TTLs plus `allowance`, because a service whose own leader dies extends
    /// every session by one TTL. Everything else may take `allowance`.
    pub fn with_allowance(ttl: Duration, allowance: Duration) -> Self {
        let takeover = ttl * 2 + allowance;
        Self { ttl, takeover, handover: allowance, depose: allowance, observe: allowance }
    }

    /// Bounds with an allowance of one second, enough for a busy machine.
    pub fn for_ttl(ttl: Duration) -> Self {
        Self::with_allowance(ttl, Duration::from_secs(1))
    }
}
