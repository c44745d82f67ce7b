//! [`Ended`]: how a run of COMMAND has ended.

use std::fmt;

use election::StepDown;

use super::signals::Received;

/// How a run has ended.
#[derive(Debug, Default)]
pub(crate) struct Ended {
    /// COMMAND's exit code; `None` if it was stopped by force.
    pub(crate) code: Option<u8>,
    /// Whether `code` is that of a watchdog which could not start COMMAND.
    pub(crate) could_not_start: bool,
    /// Why the supervisor has asked COMMAND to end, if it has.
    pub(crate) asked: Option<Reason>,
    /// The signal by which this process was told to stop meanwhile. COMMAND has got it too.
    pub(crate) signal: Option<Received>,
    /// One that COMMAND has not got, because it had ended before, or did within the drain time.
    pub(crate) late_signal: Option<Received>,
    /// Whether the end was seen only after the deadline, when `elect check` may already have failed.
    pub(crate) is_past_deadline: bool,
}

/// Why the supervisor asks COMMAND to end.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Reason {
    StepDown(StepDown),
    Timeout,
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::StepDown(why) => why.fmt(f),
            Self::Timeout => f.write_str("timeout"),
        }
    }
}
