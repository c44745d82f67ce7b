//! The exit codes. Those of `elect` itself are ones that programs rarely use, because `elect run` passes on COMMAND's.

pub(crate) const SUCCESS: u8 = 0;
/// The answer to a question is no.
pub(crate) const NO: u8 = 1;
/// The same command may succeed later: `EX_TEMPFAIL` of sysexits.h.
pub(crate) const TRY_AGAIN: u8 = 75;
/// `elect` itself failed, and will again. `env`, `timeout` and `docker run` use the same code.
pub(crate) const FAILED: u8 = 125;

/// The end of `--help`.
pub(crate) const HELP: &str = "\
Exit codes:
  0    success
  1    the answer is no (status: an election has no leader)
  75   the coordination service cannot be reached: try again
  125  wrong arguments, URL or credentials: the message says what to change";

pub(crate) fn code_of(error: &anyhow::Error) -> u8 {
    match error.downcast_ref::<election::Error>() {
        Some(error) if error.is_retryable() => TRY_AGAIN,
        _ => FAILED,
    }
}
