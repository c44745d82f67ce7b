//! [`Ticks`]: the progress of a scheduled job, as `status` and `serve` report it.

use std::time::Duration;

use election::{
    Coordinator,
    schedule::{State, WallClock},
};
use election_core::backend::log_due;
use serde::Serialize;

/// How late the next tick may be before it is called overdue.
const OVERDUE: Duration = Duration::from_secs(10);

#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct Ticks {
    pub(crate) schedule: String,
    pub(crate) last: Option<Last>,
    last_success: Option<String>,
    pub(crate) next: Option<String>,
    pub(crate) overdue: bool,
    /// Why no tick runs, and the remedy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) problem: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct Last {
    pub(crate) tick: String,
    pub(crate) outcome: String,
    pub(crate) attempts: u32,
}

impl Ticks {
    /// `None` if the election has no schedule, or its checkpoint may not be read: who leads can be told without it.
    /// Fails only with retryable errors.
    pub(crate) async fn read(
        coordinator: &dyn Coordinator,
        election: &str,
    ) -> election::Result<Option<Self>> {
        let checkpoint = match coordinator.checkpoint(election).await {
            Err(error) if !error.is_retryable() => {
                if log_due("the checkpoint cannot be read") {
                    tracing::warn!(%error, "the ticks of scheduled jobs are not shown");
                }
                return Ok(None);
            }
            read => read?,
        };
        let Ok(Some(state)) = State::read(&checkpoint) else { return Ok(None) };
        let now = WallClock::system().now();
        let next = state.next_tick();
        Ok(Some(Self {
            last: state.last.map(|last| Last {
                tick: last.tick.to_string(),
                outcome: last.outcome.to_string(),
                attempts: last.attempts,
            }),
            last_success: state.last_success.map(|tick| tick.to_string()),
            next: next.map(|tick| tick.to_string()),
            overdue: next.is_some_and(|tick| tick.time() + OVERDUE < now),
            problem: state.tick_in_future(now).map(|tick| {
                format!(
                    "the saved tick {tick} lies in the future (it is {} here), and none runs until then: correct the \
                     clock that is wrong, and only if the clock that saved it was ahead, run \
                     `elect checkpoint --rewind {election}`",
                    humantime::format_rfc3339_seconds(now)
                )
            }),
            schedule: state.schedule,
        }))
    }
}
