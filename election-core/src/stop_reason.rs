//! [`StepDown`] and [`StopReason`]: why a leader gives up a leadership that is still valid, and why its work stops.

use std::fmt;

/// Why a leader is asked to stop its work and resign. See
/// [`step_down_requested`](crate::LeadershipHandle::step_down_requested).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum StepDown {
    /// An operator has asked for a [transfer](crate::Coordinator::transfer).
    Transferred,
    /// The next candidate has a higher priority, and [preempts](crate::Candidate::with_preemption).
    Preempted,
    /// The application has reported that it is [unfit](crate::Health).
    Unfit,
    /// A recipe is moving the leadership to a candidate that requested it, for example to balance the load.
    Rebalanced,
}

impl StepDown {
    /// Returns the value of the metric label `why`.
    pub(crate) const fn label(self) -> &'static str {
        match self {
            Self::Transferred => "transferred",
            Self::Preempted => "preempted",
            Self::Unfit => "unfit",
            Self::Rebalanced => "rebalanced",
        }
    }
}

impl fmt::Display for StepDown {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.label())
    }
}

/// Why work is told to stop although its leadership is still valid. See [`Loss::Stopped`](crate::Loss::Stopped).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum StopReason {
    /// The process is shutting down.
    Shutdown,
    /// The leader is stepping down.
    StepDown(StepDown),
    /// The work has exceeded its timeout. The leadership continues.
    TimedOut,
    /// The work has returned, or its worker has failed or was dropped. Tasks that outlive the work see this
    /// reason.
    Ended,
}

impl fmt::Display for StopReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Shutdown => f.write_str("shutting down"),
            Self::StepDown(why) => write!(f, "stepping down ({why})"),
            Self::TimedOut => f.write_str("the attempt has exceeded its timeout"),
            Self::Ended => f.write_str("the leader's work has ended"),
        }
    }
}
