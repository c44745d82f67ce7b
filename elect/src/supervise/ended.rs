//! The outcome of a run of COMMAND.

use std::fmt;

use election::StepDown;

use super::signals::Received;

/// How a run of COMMAND ended.
#[derive(Debug, Default)]
pub(crate) struct Ended {
    /// COMMAND's exit code, or `None` if it was stopped by force.
    pub(crate) code: Option<u8>,
    /// Why the supervisor asked COMMAND to exit, if it did.
    pub(crate) asked: Option<Reason>,
    /// A stop signal that this process received during the run, and that also reached COMMAND.
    pub(crate) signal: Option<Received>,
    /// A stop signal that did not reach COMMAND, because COMMAND had already exited, or exited within the
    /// drain time.
    pub(crate) late_signal: Option<Received>,
    /// Whether the supervisor noticed COMMAND's exit only after the leadership's deadline. If so, COMMAND may
    /// have exited early because `elect check` failed.
    pub(crate) is_past_deadline: bool,
    /// Whether COMMAND got a signal that can mean either "stop" or "reload", such as SIGHUP, or a stop signal.
    pub(crate) was_signalled: bool,
    /// Whether any of COMMAND's descendants were still running when it exited.
    pub(crate) left_processes: bool,
}

impl Ended {
    /// Returns whether a request of COMMAND may still be in flight. Many programs exit with 0 on SIGTERM, so that
    /// exit code proves nothing if COMMAND was asked to exit.
    pub(crate) fn may_be_cut_off(&self) -> bool {
        self.code != Some(0) || self.asked.is_some() || self.was_signalled || self.left_processes
    }
}

/// Why the supervisor asks COMMAND to exit.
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
