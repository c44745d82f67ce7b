//! [`RunMetadata`]: what no history tells.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

/// Lies beside the histories.
const FILE: &str = "metadata.json";

/// What the harness knows besides the histories.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RunMetadata {
    /// The election that is checked.
    pub election: String,
    /// What the backend and the machine are held to.
    pub bounds: Bounds,
    /// The election's records in the service after all contenders had ended and a takeover bound had passed; `None` if
    /// nobody looked.
    pub records: Option<Vec<LeftoverRecord>>,
    /// All that the sink accepted, in its order; `None` if there was none.
    pub sink: Option<Vec<SinkRow>>,
    /// What the run must have exercised to count.
    pub required: Vec<Requirement>,
}

/// The durations that the laws speak of.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Bounds {
    /// The longest that a session outlives its process, as granted.
    pub ttl: Duration,
    /// From the end of the last fault, or from the end of a leader without a resign, to the next claim.
    pub takeover: Duration,
    /// From a resign to the next claim.
    pub handover: Duration,
    /// From the deletion of a record to the owner's first failing check: one push of a watch.
    pub depose: Duration,
    /// From a change to its being seen.
    pub observe: Duration,
}

/// A record that was found at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeftoverRecord {
    /// Its token.
    pub token: u64,
    /// The candidate's value.
    pub value: String,
}

/// A unit that the sink accepted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SinkRow {
    /// The order in which the sink accepted them.
    pub place: u64,
    /// The unit.
    pub unit: u64,
    /// The token that it was accepted under.
    pub token: u64,
    /// `<id>/<incarnation>`.
    pub writer: String,
}

/// A fault that a run must have exercised, and what makes it one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Requirement {
    /// The kind of the fault.
    pub kind: String,
    /// How often at least.
    pub times: usize,
    /// What counts.
    pub exercise: Exercise,
}

/// What makes a fault count as exercised, unless the harness denies it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Exercise {
    /// It hit a leader, and for longer than the leader's deadline at its begin.
    OutlastedDeadline,
    /// The harness says so in [`Fault::exercised`](crate::Fault::exercised).
    Confirmed,
}

impl RunMetadata {
    /// RunMetadata about an election of which only the bounds are known.
    #[must_use]
    pub fn new(election: impl Into<String>, bounds: Bounds) -> Self {
        Self { election: election.into(), bounds, records: None, sink: None, required: Vec::new() }
    }

    /// Writes them beside the histories, so that the folder can be kept and checked again.
    ///
    /// # Errors
    /// When the folder cannot be written to.
    pub fn save(&self, folder: &Path) -> Result<()> {
        let file = folder.join(FILE);
        fs::write(&file, serde_json::to_vec_pretty(self)?)
            .with_context(|| format!("cannot write {}", file.display()))
    }

    /// Reads what [`save`](Self::save) wrote.
    ///
    /// # Errors
    /// When there is no such file, or it is not one of ours.
    pub fn load(folder: &Path) -> Result<Self> {
        let file = folder.join(FILE);
        let text = fs::read(&file).with_context(|| format!("cannot read {}", file.display()))?;
        serde_json::from_slice(&text).with_context(|| format!("{} holds no metadata", file.display()))
    }
}

impl Bounds {
    /// Bounds for a TTL: a takeover within two TTL (a service whose own leader dies lets every session live a second one)
    /// and the allowance, all else within the allowance.
    #[must_use]
    pub fn with_allowance(ttl: Duration, allowance: Duration) -> Self {
        let takeover = ttl * 2 + allowance;
        Self { ttl, takeover, handover: allowance, depose: allowance, observe: allowance }
    }

    /// The same on a busy machine: with a second.
    #[must_use]
    pub fn for_ttl(ttl: Duration) -> Self {
        Self::with_allowance(ttl, Duration::from_secs(1))
    }
}
