//! [`Owner`]: the identity of a process, as Linux reports it in `/proc`.

use std::{fmt, fs, io};

/// The process that wrote a session file, with the details that a supervisor needs to prove that it has died.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Owner {
    /// The kernel's random id of this boot. The other fields mean nothing in another boot, or on another machine.
    pub boot: String,
    /// The pid namespace, as in `pid:[4026531836]`.
    pub pid_namespace: String,
    /// The process itself.
    pub process: ProcessId,
    /// The process's parent, grandparent and so on, as far as they are visible.
    pub ancestors: Vec<ProcessId>,
    /// The cgroup namespace; empty if the kernel has none.
    pub cgroup_namespace: String,
    /// The path of the process's cgroup (version 2) in that namespace; empty if it has none.
    pub cgroup: String,
}

impl Owner {
    /// Describes the calling process.
    ///
    /// # Errors
    /// If `/proc` cannot be read.
    pub fn current() -> io::Result<Self> {
        let namespace =
            |kind| fs::read_link(format!("/proc/self/ns/{kind}")).map(|link| link.display().to_string());
        let (process, mut parent) = stat("self")?;
        let mut ancestors = Vec::new();
        let mut child = process;
        // A "parent" that is younger than its child has reused the pid of the real one.
        while let Ok((ancestor, next)) = stat(parent)
            && ancestor.started <= child.started
        {
            ancestors.push(ancestor);
            (child, parent) = (ancestor, next);
        }
        let cgroups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        Ok(Self {
            boot: fs::read_to_string("/proc/sys/kernel/random/boot_id")?.trim().to_owned(),
            pid_namespace: namespace("pid")?,
            process,
            ancestors,
            cgroup_namespace: namespace("cgroup").unwrap_or_default(),
            cgroup: cgroups.lines().find_map(|line| line.strip_prefix("0::")).unwrap_or_default().to_owned(),
        })
    }

    /// Returns whether `self` and `other` describe the same process, possibly at different times.
    #[must_use]
    pub fn is_same_process(&self, other: &Self) -> bool {
        self.shares_pids_with(other) && self.process == other.process
    }

    /// Returns whether both processes have the same boot and pid namespace, so that their [`ProcessId`]s are
    /// comparable.
    #[must_use]
    pub fn shares_pids_with(&self, other: &Self) -> bool {
        self.boot == other.boot && self.pid_namespace == other.pid_namespace
    }
}

/// A pid and a start time. Unlike a pid alone, it is not reused within a boot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct ProcessId {
    /// The pid.
    pub pid: u32,
    /// When the process started, in clock ticks since boot.
    pub started: u64,
}

impl ProcessId {
    /// Returns the process that has this pid now, and the pid of its parent.
    ///
    /// # Errors
    /// If no such process exists, or `/proc` hides it.
    pub fn with_parent(pid: u32) -> io::Result<(Self, u32)> {
        stat(pid)
    }

    /// Returns whether `/proc` shows this process. `false` does not prove that it is dead, since it may be
    /// hidden.
    #[must_use]
    pub fn exists(self) -> bool {
        stat(self.pid).is_ok_and(|(now, _)| now == self)
    }

    pub(super) fn parse(text: &str) -> Option<Self> {
        let (pid, started) = text.split_once('@')?;
        Some(Self { pid: pid.parse().ok()?, started: started.parse().ok()? })
    }
}

impl fmt::Display for ProcessId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.pid, self.started)
    }
}

fn stat(process: impl fmt::Display) -> io::Result<(ProcessId, u32)> {
    let line = fs::read(format!("/proc/{process}/stat"))?;
    parse_stat(&String::from_utf8_lossy(&line)).ok_or_else(|| io::ErrorKind::InvalidData.into())
}

/// Parses the pid, the start time and the parent's pid: fields 1, 22 and 4 of proc_pid_stat(5). Field 2, the
/// name, may contain spaces and parentheses.
pub(super) fn parse_stat(line: &str) -> Option<(ProcessId, u32)> {
    let pid = line.split_once(' ')?.0.parse().ok()?;
    let from_third: Vec<&str> = line.rsplit_once(')')?.1.split_whitespace().collect();
    Some((ProcessId { pid, started: from_third.get(19)?.parse().ok()? }, from_third.get(1)?.parse().ok()?))
}
