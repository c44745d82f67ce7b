//! [`Children`]: all descendants of this process, and the proof that none is left.

use std::{
    collections::{HashMap, HashSet},
    fs, io, panic,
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

/// How soon SIGKILL is repeated, for processes that were forked meanwhile. The interval doubles up to `SLOW`.
const KILL_AGAIN: Duration = Duration::from_millis(1);

/// How long processes may survive SIGKILL before that is logged.
const SLOW: Duration = Duration::from_secs(1);

/// This process as a subreaper: the kernel makes it the parent of every descendant that is orphaned. So no descendant
/// can escape, not even with `setsid`, and when no child is left, no descendant is.
pub(crate) struct Children {
    changed: unix::Signal,
    /// The one child that was started here.
    main: Option<Pid>,
    /// How it ended, once it is reaped. Its pid may then be reused.
    ended: Option<WaitStatus>,
    resumes_main: bool,
    /// The descendants that the last search found.
    known: Vec<ProcessId>,
}

impl Children {
    pub(crate) fn adopt() -> Result<Self> {
        let own = fs::read_link("/proc/self").context("/proc is not mounted")?;
        ensure!(
            own.to_str() == Some(&process::id().to_string()),
            "/proc belongs to another pid namespace: mount this one's, as `unshare --mount-proc` does"
        );
        set_child_subreaper(Some(getpid())).context("cannot become a subreaper")?;
        // Unwinding would resign a leadership while COMMAND runs, and end a watchdog with a code that looks like
        // COMMAND's.
        let report = panic::take_hook();
        panic::set_hook(Box::new(move |panic| {
            report(panic);
            process::abort();
        }));
        Ok(Self {
            changed: unix::signal(SignalKind::child())?,
            main: None,
            ended: None,
            resumes_main: false,
            known: Vec::new(),
        })
    }

    /// Starts the main child.
    pub(crate) fn start(&mut self, command: &mut Command) -> io::Result<()> {
        self.main = Some(Pid::from_child(&command.spawn()?));
        Ok(())
    }

    /// From now on, sends SIGCONT to the main child whenever it is stopped.
    pub(crate) fn keep_main_running(&mut self) {
        self.resumes_main = true;
    }

    /// The main child, unless it has been reaped.
    pub(crate) fn main(&self) -> Option<Pid> {
        self.main.filter(|_| self.ended.is_none())
    }

    /// Waits until the main child has ended, and reaps orphans meanwhile. Cancel safe.
    pub(crate) async fn main_ended(&mut self) -> WaitStatus {
        loop {
            self.reap();
            if let Some(status) = self.ended {
                return status;
            }
            self.changed.recv().await;
        }
    }

    /// Waits until no descendant is left. Cancel safe.
    pub(crate) async fn all_ended(&mut self) {
        while self.reap() {
            self.changed.recv().await;
        }
    }

    /// Kills the main child only, unless it has ended.
    pub(crate) async fn kill_main(&mut self) {
        if let Some(main) = self.main() {
            let _ = kill_process(main, Signal::KILL);
            self.main_ended().await;
        }
    }

    /// Kills all descendants, and returns only when none is left.
    pub(crate) async fn kill_all(&mut self) {
        let mut interval = KILL_AGAIN;
        let mut warn_at = Some(Instant::now() + SLOW);
        while self.reap() {
            let left = self.signal_all(Signal::KILL);
            if warn_at.take_if(|at| Instant::now() >= *at).is_some() {
                tracing::warn!(
                    ?left,
                    "waiting for processes that survive SIGKILL: another user's, or blocked in I/O"
                );
            }
            let _ = timeout(interval, self.all_ended()).await;
            interval = SLOW.min(interval * 2);
        }
    }

    /// Sends a signal to all descendants, parents first, and returns their pids.
    pub(crate) fn signal_all(&mut self, signal: Signal) -> Vec<u32> {
        // Those that we know come first: the search takes long on a machine with many processes.
        if let Some(main) = self.main() {
            let _ = kill_process(main, signal);
        }
        self.known.iter().for_each(|process| self.signal_other(*process, signal));
        let found = descendants();
        let signalled: HashSet<_> = self.known.iter().map(|process| (process.pid, process.started)).collect();
        for process in found.iter().filter(|process| !signalled.contains(&(process.pid, process.started))) {
            self.signal_other(*process, signal);
        }
        self.known = found;
        self.known.iter().map(|process| process.pid).collect()
    }

    /// Signals a descendant other than the main child. Its pid may have been reused, so this looks again.
    fn signal_other(&self, process: ProcessId, signal: Signal) {
        if let Some(pid) = Pid::from_raw(process.pid.cast_signed()).filter(|pid| Some(*pid) != self.main())
            && ProcessId::with_parent(process.pid).is_ok_and(|(now, _)| now == process)
        {
            let _ = kill_process(pid, signal);
        }
    }

    /// Reaps the children that have ended. Returns `false` only if the kernel says that no child is left.
    fn reap(&mut self) -> bool {
        // `__WALL`: also children that `clone` created with another exit signal than SIGCHLD.
        let options =
            WaitOptions::NOHANG | WaitOptions::UNTRACED | WaitOptions::from_bits_retain(0x4000_0000);
        loop {
            match wait(options) {
                Ok(Some((pid, _))) if Some(pid) != self.main() => {}
                Ok(Some((_, status))) if !status.stopped() => self.ended = Some(status),
                Ok(Some((pid, _))) if self.resumes_main => drop(kill_process(pid, Signal::CONT)),
                Ok(Some(_)) | Err(Errno::INTR) => {}
                Err(Errno::CHILD) => return false,
                Ok(None) | Err(_) => return true,
            }
        }
    }
}

/// The exit code that a shell would report.
pub(crate) fn exit_code(status: WaitStatus) -> u8 {
    let code = status.exit_status().or(status.terminating_signal().map(|signal| 128 + signal));
    code.and_then(|code| code.try_into().ok()).unwrap_or(u8::MAX)
}

fn descendants() -> Vec<ProcessId> {
    let mut by_parent = HashMap::<u32, Vec<ProcessId>>::new();
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    for (process, parent) in pids.filter_map(|pid| ProcessId::with_parent(pid).ok()) {
        by_parent.entry(parent).or_default().push(process);
    }
    let mut found = by_parent.remove(&process::id()).unwrap_or_default();
    let mut next = 0;
    while let Some(parent) = found.get(next).map(|process| process.pid) {
        found.extend(by_parent.remove(&parent).unwrap_or_default());
        next += 1;
    }
    found
}
