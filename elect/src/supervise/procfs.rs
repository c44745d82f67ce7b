//! Finds process groups, signal masks and open files in `/proc`.

use std::{fmt::Display, fs};

use rustix::process::Signal;

/// Returns a process's group id. The id is 0 if the group leader is outside this pid namespace. The `getpgid`
/// wrapper cannot return 0, so this reads `/proc` instead.
pub(super) fn process_group(process: impl Display) -> Option<u32> {
    let stat = fs::read_to_string(format!("/proc/{process}/stat")).ok()?;
    stat.rsplit_once(')')?.1.split_whitespace().nth(2)?.parse().ok()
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

/// Returns the path through which this process can open one of its descriptors again.
pub(super) fn descriptor_path(descriptor: impl Display) -> String {
    format!("/proc/self/fd/{descriptor}")
}
