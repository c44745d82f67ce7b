//! An operator's exceptions to "ticks only go forward": [`Rerun`] and [`rewind`].

use super::clock::WallClock;
use super::expression::Schedule;
use super::outcome::{Gap, Outcome};
use super::refused;
use super::state::State;
use super::store::{Store, read};
use super::tick::Tick;
use crate::candidate::Candidate;
use crate::elector::Coordinator;
use crate::elector_ext::ElectorExt;
#[cfg(doc)]
use crate::error::Kind;
use crate::error::Result;
use crate::leadership::LeadershipHandle;

/// The tick for [`Job::rerun`](super::Job::rerun).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
pub struct Rerun {
    pub(super) tick: Tick,
    is_forced: bool,
}

impl Rerun {
    /// Selects a tick that is known not to have finished. [`State::gaps`] lists the most recent such ticks.
    pub fn of(tick: Tick) -> Self {
        Self { tick, is_forced: false }
    }

    /// Runs the tick even if it has finished, [may have](super::Reason::is_in_doubt), or is too old for that to be known.
    pub fn force(self) -> Self {
        Self { is_forced: true, ..self }
    }

    /// Returns the state if it allows this rerun.
    pub(super) fn check(self, state: Option<State>, schedule: &Schedule) -> Result<State> {
        let tick = self.tick;
        let state = state.ok_or_else(|| {
            refused("no job has run in this election: check its name, which `elect status` lists".into())
        })?;
        if !state.is_done_with(tick) {
            return Err(refused(format!(
                "the tick {tick} has no outcome yet, so the schedule may still run it: wait for that, or name one that \
                 `elect status` lists"
            )));
        }
        let gap = state.gap_at(tick);
        let objection = match gap {
            _ if self.is_forced => return Ok(state),
            _ if !schedule.names(tick) && gap.is_none_or(|gap| ![gap.first, gap.last].contains(&tick)) => {
                format!("{tick} is not a tick of \"{schedule}\"")
            }
            Some(gap) if !gap.reason.is_in_doubt() => return Ok(state),
            Some(gap) => format!("{}, so its work may be done", Gap::of(tick, gap.reason)),
            None if state.outcome(tick) == Some(Outcome::Finished) => format!("the tick {tick} has finished"),
            None => format!("the record does not tell whether the tick {tick} has finished"),
        };
        Err(refused(format!("{objection}: to run it all the same, force it (--force)")))
    }
}

/// What [`rewind`] has done.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Rewound {
    /// The saved tick that lay in the future.
    pub from: Tick,
    /// The schedule resumes with the first tick after this time.
    pub to: Tick,
}

/// Repairs a job whose saved tick lies [in the future](State::tick_in_future) because a leader's clock was ahead. The
/// schedule resumes from the current time of `clock`, and the cursor is kept. Returns `None` if no repair is needed.
///
/// Correct the clocks first. **The ticks that ran early run again** when their time comes. If `clock` itself is behind,
/// ticks that finished on time run again too.
///
/// This campaigns, and makes the repair as the leader. The job's processes can keep running, because a leader that
/// finds a tick in the future resigns.
///
/// # Errors
/// [`Refused`](Kind::Refused) if the checkpoint is not a schedule's, and the errors of [`lead`](ElectorExt::lead) and
/// [`save_checkpoint`](LeadershipHandle::save_checkpoint).
///
/// # Cancel safety
/// If the future is dropped, the schedule may or may not be rewound.
pub async fn rewind(
    coordinator: &dyn Coordinator,
    election: &str,
    candidate: Candidate,
    clock: &WallClock,
) -> Result<Option<Rewound>> {
    if read(coordinator, election).await?.0.and_then(|state| state.tick_in_future(clock.now())).is_none() {
        return Ok(None);
    }
    let mend = |leadership: LeadershipHandle| async move {
        let checkpoint = leadership.load_checkpoint().await?;
        let Some(mut state) = State::read(&checkpoint)? else { return Ok(None) };
        let Some(from) = state.tick_in_future(clock.now()) else { return Ok(None) };
        let to = Tick::floor(clock.now());
        state.rewind(to);
        state.doubt_if_stale(&checkpoint, to);
        Store::create(leadership, state).await?;
        Ok(Some(Rewound { from, to }))
    };
    coordinator.elector(election)?.lead(candidate, mend).await?
}
