//! Reads process groups and signal masks from `/proc`.

use std::{fmt::Display, fs};

use rustix::process::Signal;

/// Not `getpgid` and `getsid`, which cannot return the 0 that stands for a leader outside of the pid namespace.
pub(super) fn group_and_session(process: impl Display) -> Option<(u32, u32)> {
    let stat = fs::read_to_string(format!("/proc/{process}/stat")).ok()?;
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace().skip(2);
    Some((fields.next()?.parse().ok()?, fields.next()?.parse().ok()?))
}

/// Whether the main thread has `signal` blocked, which a process inherits from its parent.
pub(super) fn is_blocked(signal: Signal) -> bool {
    mask("SigBlk:") & (1 << (signal.as_raw() - 1)) != 0
}

/// A set of signals in this process's status: bit 0 is signal 1.
pub(super) fn mask(field: &str) -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = |line: &str| u64::from_str_radix(line.strip_prefix(field)?.trim(), 16).ok();
    status.lines().find_map(mask).unwrap_or_default()
}
