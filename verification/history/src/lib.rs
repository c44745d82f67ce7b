//! Records what each process of a test run did and saw, and checks it against the election contract.
//!
//! Each process writes JSON lines to its own file with a [`Recorder`]. [`History::read_dir`] merges the files, and the
//! [`checker`] evaluates them. Timestamps use `CLOCK_MONOTONIC`, which all processes and network namespaces of a host
//! share, and are real even under libfaketime: see [`Stamp`].
//!
//! # What a timestamp proves
//! An `invoke` event is stamped *before* its operation, and every other event is stamped *after* its
//! operation. So the operation happened between an earlier timestamp (the `invoke` event, or `began_ns`) and
//! `mono_ns`. A pause between the clock read and the operation widens that interval, but never makes it
//! wrong. For a successful check, the interval ends no later than the deadline that the check reported,
//! because a check succeeds only before the deadline.
//!
//! # Use in a harness
//! ```
//! use std::time::Duration;
//! use history::checker::{self, Bounds, Exercise, RunMetadata, Requirement, Verdict};
//! use history::{Effect, Event, Fault, History, Op, Phase, Recorder, Stamp, Identity};
//!
//! # fn main() -> anyhow::Result<()> {
//! # let folder = tempfile::tempdir()?;
//! # let folder = folder.path();
//! let identity = Identity { id: "harness".into(), incarnation: 1, election: "chaos".into() };
//! let recorder = Recorder::open(&folder.join("harness.jsonl"), identity)?;
//!
//! let pause = Fault {
//!     number: 1,
//!     kind: "pause-leader".into(),
//!     target: "worker-2".into(),
//!     pid: Some(4711),
//!     effect: Effect::Pauses,
//!     ..Fault::default()
//! };
//! let pause = recorder.inject(pause)?;
//! // SIGSTOP
//! pause.is_active()?;
//! // wait for 3 TTL
//! pause.is_active()?;
//! // SIGCONT
//! pause.is_over()?;
//!
//! let began = Stamp::now();
//! let tokens = vec![17]; // a linearizable read of the election's records
//! recorder.record(Event::records(tokens, began))?;
//! recorder.record(Event::new(Op::Run, Phase::Ok))?;
//!
//! let history = History::read_dir(folder)?;
//! assert_eq!(history.events.len(), 7);
//!
//! let metadata = RunMetadata {
//!     records: Some(vec![]), // the records left after all processes ended
//!     required: vec![Requirement { kind: "pause-leader".into(), times: 1, exercise: Exercise::OutlastedDeadline }],
//!     ..RunMetadata::new("chaos", Bounds::for_ttl(Duration::from_secs(2)))
//! };
//! let report = checker::check(&history, &metadata);
//! assert_eq!(report.verdict(), Verdict::NotExercised, "nobody led: {report}");
//! for violation in &report.violations {
//!     std::fs::write("violation.svg", checker::render(&history, &metadata.election, violation))?;
//! }
//! # Ok(()) }
//! ```

#![forbid(unsafe_code)]

pub mod checker;
mod clock;
mod event;
mod leader_tracker;
mod reader;
mod recorder;
mod recording_elector;
#[cfg(test)]
mod tests;

pub use clock::{Stamp, wall_ns};
pub use event::{Effect, Event, Fault, Guarantee, Loaded, Op, Phase, View};
pub use leader_tracker::LeaderTracker;
pub use reader::History;
pub use recorder::{Identity, Injection, Recorder, next_incarnation};
pub use recording_elector::{Leave, Record, RecordedHandle, RecordingElector, failed};
