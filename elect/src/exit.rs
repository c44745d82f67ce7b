//! Exit codes. `elect run` exits with COMMAND's code, so its own codes are values that programs rarely use.

pub(crate) const SUCCESS: u8 = 0;
/// A check had a negative result, such as "not leading", or the request was refused.
pub(crate) const NO: u8 = 1;
/// The same command may succeed later. This is `EX_TEMPFAIL` from sysexits.h.
pub(crate) const TRY_AGAIN: u8 = 75;
/// `elect run` has given up, because another candidate leads.
#[cfg(target_os = "linux")]
pub(crate) const ANOTHER_LEADS: u8 = 76;
/// The last attempt of `elect cron --once` has exceeded `--timeout`. `timeout` uses the same code.
#[cfg(target_os = "linux")]
pub(crate) const TIMED_OUT: u8 = 124;
/// `elect` itself failed, and retrying will not help. `env`, `timeout` and `docker run` use the same code.
pub(crate) const FAILED: u8 = 125;
/// COMMAND cannot be executed. Shells use the same code, as they do `NOT_FOUND` for a missing command.
#[cfg(target_os = "linux")]
pub(crate) const CANNOT_RUN: u8 = 126;
#[cfg(target_os = "linux")]
pub(crate) const NOT_FOUND: u8 = 127;

/// The text at the end of `--help`.
pub(crate) const HELP: &str = "\
Exit codes:
  0    success
  1    negative result (status: no leader, or an unhealthy job; check: not leading;
       cron --once: the tick failed in another process, or was skipped; others: request refused)
  75   try again: the coordination service cannot be reached, a wait timed out, or COMMAND was stopped
  76   run --wait: gave up because another candidate leads
  124  --once, --now: COMMAND exceeded --timeout
  125  invalid arguments, URL, credentials or resource limits: the error message says what to change
  126  COMMAND cannot be executed
  127  COMMAND was not found
Any other code is COMMAND's own, or 128 + N if signal N terminated COMMAND or a waiting elect.";

pub(crate) fn code_of(error: &anyhow::Error) -> u8 {
    match error.downcast_ref::<election::Error>() {
        Some(error) if error.is_retryable() => TRY_AGAIN,
        Some(error) if error.kind() == election::ErrorKind::Refused => NO,
        _ => FAILED,
    }
}
