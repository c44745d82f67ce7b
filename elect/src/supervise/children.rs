//! Tracks the processes of a command, and proves that none is left.

use std::{
    collections::{BTreeSet, HashMap, HashSet, VecDeque},
    fs, panic,
    process::{self, Command},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use election_core::session_file::ProcessId;
use rustix::{
    io::Errno,
    process::{Pid, Signal, WaitOptions, WaitStatus, getpid, kill_process, set_child_subreaper, wait},
};
use tokio::{
    signal::unix::{self, SignalKind},
    time::{Instant, timeout},
};

use super::procfs::is_blocked;
use crate::stderr;

/// Initial interval for repeating SIGKILL, to catch newly forked processes. The interval doubles up to
/// `SLOW`.
const KILL_AGAIN: Duration = Duration::from_millis(1);

/// How long processes may survive SIGKILL before a warning is logged. Also the polling interval if this
/// process has inherited a signal mask that blocks SIGCHLD.
const SLOW: Duration = Duration::from_secs(1);

/// `__WALL | __WNOTHREAD`. `__WALL` includes children that `clone` created with an exit signal other than
/// SIGCHLD. `__WNOTHREAD` restricts `wait` to the children of the calling thread.
const OF_THIS_THREAD: WaitOptions = WaitOptions::from_bits_retain(0x4000_0000 | 0x2000_0000);

/// Supervises the descendants of a command.
///
/// This process is a subreaper: the kernel makes it the parent of every orphaned descendant. No descendant
/// can escape, not even with `setsid`, so once no child is left, no descendant is left either.
///
/// Use this type on the main thread, because the kernel reparents orphans to that thread. Two kinds of
/// children do not belong to the command, so neither they nor their descendants are signalled or awaited:
/// - children of other threads, such as a kubeconfig's credential plugin. The library that starts such a child
///   also reaps it;
/// - *bystanders*, which existed before the command. For example, a shell leaves one for `> >(tee log)`.
pub(crate) struct Children {
    changed: unix::Signal,
    /// How long to wait for `changed` (SIGCHLD) before polling anyway.
    patience: Duration,
    /// The child that `start` spawned most recently.
    main: Option<Main>,
    /// The descendants that the last search found, except those that `/proc` hides.
    known: Vec<ProcessId>,
    /// The pids of the bystanders. They have not been reaped yet, so the kernel cannot reuse these pids.
    bystanders: Vec<u32>,
}

struct Main {
    pid: Pid,
    /// The exit status, once the child has been reaped. From then on, its pid may be reused.
    ended: Option<WaitStatus>,
    is_resumed: bool,
}

impl Children {
    pub(crate) fn adopt() -> Result<Self> {
        let own = fs::read_link("/proc/self").context("/proc is not mounted")?;
        ensure!(
            own.to_str() == Some(&process::id().to_string()),
            "/proc belongs to another pid namespace: mount /proc for this namespace, as `unshare --mount-proc` does"
        );
        set_child_subreaper(Some(getpid()))
            .context("cannot become a subreaper to track orphaned processes")?;
        // Abort on panic. Unwinding would resign the leadership while COMMAND still runs. In a watchdog, it
        // would also produce an exit code that looks like COMMAND's.
        panic::set_hook(Box::new(|panic| {
            stderr::queue(format!("elect: {panic}\n"));
            stderr::flush(stderr::BEFORE_EXIT);
            process::abort();
        }));
        Ok(Self {
            changed: unix::signal(SignalKind::child())?,
            patience: if is_blocked(Signal::CHILD) { SLOW } else { Duration::MAX },
            main: None,
            known: Vec::new(),
            bystanders: own_children().unwrap_or_default(),
        })
    }

    /// Records that the current children, except the main child, do not belong to the command. Call this only
    /// while the command is not running.
    pub(crate) fn note_bystanders(&mut self) {
        let main = self.main().map(number);
        self.bystanders = own_children().unwrap_or_default();
        self.bystanders.retain(|pid| Some(*pid) != main);
    }

    pub(crate) fn bystanders(&self) -> Vec<u32> {
        self.bystanders.clone()
    }

    /// Starts the main child. The previous main child must have exited.
    pub(crate) fn start(&mut self, command: &mut Command) -> Result<()> {
        let child = command
            .spawn()
            .context("cannot start a process: check `ulimit -u` and the cgroup's PID limit")?;
        self.main = Some(Main { pid: Pid::from_child(&child), ended: None, is_resumed: false });
        Ok(())
    }

    /// Makes `reap` send SIGCONT to the current main child whenever that child is stopped.
    pub(crate) fn keep_main_running(&mut self) {
        if let Some(main) = &mut self.main {
            main.is_resumed = true;
        }
    }

    /// Returns the pid of the main child, unless it has been reaped.
    pub(crate) fn main(&self) -> Option<Pid> {
        self.main.as_ref().filter(|main| main.ended.is_none()).map(|main| main.pid)
    }

    /// Returns the pids of the main child and of its direct children.
    pub(crate) fn main_and_its_children(&self) -> Vec<u32> {
        let main = self.main().map(number);
        main.into_iter().chain(main.and_then(|main| children_of(main, main)).unwrap_or_default()).collect()
    }

    /// Waits until the main child has ended, and reaps orphans meanwhile. Cancel safe.
    pub(crate) async fn main_ended(&mut self) -> WaitStatus {
        loop {
            self.reap();
            if let Some(status) = self.main.as_ref().and_then(|main| main.ended) {
                return status;
            }
            self.change_within(self.patience).await;
        }
    }

    /// Waits until no descendant is left. Cancel safe.
    pub(crate) async fn all_ended(&mut self) {
        while self.any_left() {
            self.change_within(SLOW).await;
        }
    }

    /// Kills all descendants, and returns only when none is left.
    pub(crate) async fn kill_all(&mut self) {
        let mut interval = KILL_AGAIN;
        let mut warn_at = Some(Instant::now() + SLOW);
        while self.any_left() {
            let left = self.signal_all(Signal::KILL);
            if warn_at.take_if(|at| Instant::now() >= *at).is_some() {
                tracing::warn!(
                    ?left,
                    "waiting for processes that survive SIGKILL: they belong to another user, or are blocked in I/O"
                );
            }
            // Repeat, because the children of a process that `/proc` hides are found only after that process
            // dies.
            self.change_within(interval).await;
            interval = SLOW.min(interval * 2);
        }
    }

    /// Sends a signal to all descendants, once to each, and returns their pids.
    pub(crate) fn signal_all(&mut self, signal: Signal) -> Vec<u32> {
        let mut signalled = BTreeSet::new();
        let mut send = |pid: u32| {
            if let Some(process) = Pid::from_raw(pid.cast_signed()).filter(|_| signalled.insert(pid)) {
                let _ = kill_process(process, signal);
                if signal == Signal::TERM {
                    // Also resume the process: if it is stopped, as after Ctrl-Z, it cannot handle SIGTERM.
                    let _ = kill_process(process, Signal::CONT);
                }
            }
        };
        let mut found = Vec::new();
        if signal == Signal::KILL {
            // Kill the known descendants first, because the search is slow on a machine with many processes.
            // Compare each `ProcessId` first: if the process was not our child, it may have been reaped
            // elsewhere, and an unrelated process may now have its pid.
            for process in self.known.iter().filter(|process| identify(process.pid) == Some(**process)) {
                send(process.pid);
            }
            self.walk(HashMap::new(), |pid, _| send(pid));
            self.main().map(number).into_iter().chain(self.roots().unwrap_or_default()).for_each(&mut send);
        } else if own_children().is_some() {
            // For other signals, list all processes before signalling any. Otherwise the list could include
            // processes that were started to handle the signal, such as the commands of a shell's `trap`.
            self.walk(HashMap::new(), |pid, process| found.push((pid, process)));
        }
        if found.is_empty() {
            found = self.descendants();
        }
        self.main().map(number).into_iter().for_each(&mut send);
        for (pid, _) in found.iter().filter(|(pid, process)| identify(*pid) == *process) {
            send(*pid);
        }
        self.known = found.into_iter().filter_map(|(_, process)| process).collect();
        signalled.into_iter().collect()
    }

    /// Returns the pids of all descendants, parents first. Processes that `/proc` hides have no `ProcessId`.
    ///
    /// With `hidepid`, `/proc` hides even the user's own process if that process has a file capability, is
    /// setgid or is not dumpable. Such a process still appears in its parent's list of children.
    fn descendants(&self) -> Vec<(u32, Option<ProcessId>)> {
        let mut by_parent = HashMap::<u32, Vec<ProcessId>>::new();
        for (process, parent) in numbered("/proc").filter_map(|pid| ProcessId::with_parent(pid).ok()) {
            by_parent.entry(parent).or_default().push(process);
        }
        let mut found = Vec::new();
        self.walk(by_parent, |pid, process| found.push((pid, process)));
        found
    }

    /// Visits the descendants that are in the kernel's lists of children or in `by_parent`, parents first. A
    /// process's children are read before the process is visited, because `visit` may kill it.
    fn walk(
        &self,
        mut by_parent: HashMap<u32, Vec<ProcessId>>,
        mut visit: impl FnMut(u32, Option<ProcessId>),
    ) {
        let mut scanned = |parent| {
            let children = by_parent.remove(&parent).unwrap_or_default();
            children.into_iter().map(|child| (child.pid, Some(child))).collect::<Vec<_>>()
        };
        let listed = |pid| (pid, identify(pid));
        let mut seen = HashSet::new();
        // Walk twice, to find processes that were orphaned during the first pass.
        for _ in 0..2 {
            let mut queue: VecDeque<_> = match self.roots() {
                Some(roots) => roots.into_iter().map(listed).collect(),
                None => scanned(process::id())
                    .into_iter()
                    .filter(|(pid, _)| !self.bystanders.contains(pid))
                    .collect(),
            };
            while let Some((pid, process)) = queue.pop_front() {
                if identify(pid) == process && seen.insert(pid) {
                    queue.extend(scanned(pid));
                    let threads = numbered(&format!("/proc/{pid}/task"));
                    queue.extend(threads.filter_map(|thread| children_of(pid, thread)).flatten().map(listed));
                    if identify(pid) == process {
                        visit(pid, process);
                    }
                }
            }
        }
    }

    /// Returns the direct children that belong to the command, or `None` if the kernel does not list
    /// children.
    fn roots(&self) -> Option<Vec<u32>> {
        let mut children = own_children()?;
        children.retain(|child| !self.bystanders.contains(child));
        Some(children)
    }

    /// Reaps exited children, and returns whether any process of the command may be left.
    ///
    /// Returns `false` only if the kernel reports no children, or only bystanders. The kernel's list is
    /// complete, because a child leaves it only when this thread reaps that child.
    pub(crate) fn any_left(&mut self) -> bool {
        if !self.reap() {
            return false;
        }
        let children = own_children().unwrap_or_default();
        children.is_empty() || children.iter().any(|child| !self.bystanders.contains(child))
    }

    /// Reaps the children that have ended. Returns `false` only if the kernel says that no child is left.
    fn reap(&mut self) -> bool {
        loop {
            match wait(WaitOptions::NOHANG | WaitOptions::UNTRACED | OF_THIS_THREAD) {
                Ok(Some((pid, status))) => {
                    let main = self.main.as_mut().filter(|main| main.pid == pid && main.ended.is_none());
                    match (main, status.stopped()) {
                        (Some(main), true) if main.is_resumed => _ = kill_process(pid, Signal::CONT),
                        (_, true) => {}
                        (Some(main), false) => main.ended = Some(status),
                        (None, false) => self.bystanders.retain(|other| *other != number(pid)),
                    }
                }
                Err(Errno::INTR) => {}
                Err(Errno::CHILD) => return false,
                Ok(None) | Err(_) => return true,
            }
        }
    }

    async fn change_within(&mut self, limit: Duration) {
        let _ = timeout(limit, self.changed.recv()).await;
    }
}

/// Returns the exit code that a shell would report for `status`.
pub(crate) fn exit_code(status: WaitStatus) -> u8 {
    let code = status.exit_status().or(status.terminating_signal().map(|signal| 128 + signal));
    code.and_then(|code| code.try_into().ok()).unwrap_or(u8::MAX)
}

fn number(pid: Pid) -> u32 {
    pid.as_raw_pid().cast_unsigned()
}

/// Returns the identity of `pid`, or `None` if the process does not exist or `/proc` hides it.
fn identify(pid: u32) -> Option<ProcessId> {
    ProcessId::with_parent(pid).ok().map(|(process, _)| process)
}

/// Returns the children of this process's main thread.
fn own_children() -> Option<Vec<u32>> {
    children_of(process::id(), process::id())
}

/// Returns a thread's children, or `None` if the process is hidden or the kernel lacks
/// `CONFIG_PROC_CHILDREN`.
fn children_of(pid: u32, thread: u32) -> Option<Vec<u32>> {
    let list = fs::read_to_string(format!("/proc/{pid}/task/{thread}/children")).ok()?;
    list.split_whitespace().map(|child| child.parse().ok()).collect()
}

/// Returns the numeric entry names in a directory.
fn numbered(dir: &str) -> impl Iterator<Item = u32> + use<> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}
