//! The exit codes. Those of `elect` itself are ones that programs rarely use, because `elect run` passes on COMMAND's.

pub(crate) const SUCCESS: u8 = 0;
/// The answer to a question is no.
pub(crate) const NO: u8 = 1;
/// The same command may succeed later: `EX_TEMPFAIL` of sysexits.h.
pub(crate) const TRY_AGAIN: u8 = 75;
/// `elect run` has given up, because another candidate leads.
#[cfg(target_os = "linux")]
pub(crate) const ANOTHER_LEADS: u8 = 76;
/// The last attempt of `elect cron --once` has exceeded `--timeout`. `timeout` uses the same code.
#[cfg(target_os = "linux")]
pub(crate) const TIMED_OUT: u8 = 124;
/// `elect` itself failed, and will again. `env`, `timeout` and `docker run` use the same code.
pub(crate) const FAILED: u8 = 125;
/// COMMAND cannot be executed, or does not exist: the codes of a shell.
#[cfg(target_os = "linux")]
pub(crate) const CANNOT_RUN: u8 = 126;
#[cfg(target_os = "linux")]
pub(crate) const NOT_FOUND: u8 = 127;

/// The end of `--help`.
pub(crate) const HELP: &str = "\
Exit codes:
  0    success
  1    the answer is no (status: no leader, or a job in trouble; check: not leading;
       cron --once: the tick has failed elsewhere, or was skipped; others: refused)
  75   the coordination service cannot be reached, a wait has timed out, or COMMAND was stopped: try again
  76   run has given up, because another candidate leads (--wait)
  124  --once, --now: COMMAND has exceeded --timeout
  125  wrong arguments, URL, credentials or resource limits: the message says what to change
  126  COMMAND cannot be executed
  127  COMMAND was not found
Otherwise the code is COMMAND's own, or 128 plus the number of the signal that ended it or the wait.";

pub(crate) fn code_of(error: &anyhow::Error) -> u8 {
    match error.downcast_ref::<election::Error>() {
        Some(error) if error.is_retryable() => TRY_AGAIN,
        Some(error) if error.kind() == election::ErrorKind::Refused => NO,
        _ => FAILED,
    }
}
