//! Reads process groups and signal masks from `/proc`.

use std::{fmt::Display, fs};

use rustix::process::Signal;

/// Returns a process's group id and session id. An id is 0 if the group leader or session leader is outside
/// this pid namespace. The `getpgid` and `getsid` wrappers cannot return 0, so this reads `/proc` instead.
pub(super) fn group_and_session(process: impl Display) -> Option<(u32, u32)> {
    let stat = fs::read_to_string(format!("/proc/{process}/stat")).ok()?;
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace().skip(2);
    Some((fields.next()?.parse().ok()?, fields.next()?.parse().ok()?))
}

/// Returns whether the main thread blocks `signal`. A process inherits its signal mask from its parent.
pub(super) fn is_blocked(signal: Signal) -> bool {
    mask("SigBlk:") & (1 << (signal.as_raw() - 1)) != 0
}

/// Reads a signal mask from `/proc/self/status`. Bit 0 is signal 1.
pub(super) fn mask(field: &str) -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = |line: &str| u64::from_str_radix(line.strip_prefix(field)?.trim(), 16).ok();
    status.lines().find_map(mask).unwrap_or_default()
}
