//! [`Children`]: the processes of a command, and the proof that none is left.

use std::{
    cell::{Cell, OnceCell, RefCell},
    collections::{BTreeSet, HashMap, HashSet, VecDeque},
    fs, io, panic,
    process::{self, Command},
    rc::{Rc, Weak},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use election_core::session_file::ProcessId;
use rustix::{
    io::Errno,
    process::{
        Pid, Signal, WaitOptions, WaitStatus, getpid, getsid, kill_process, set_child_subreaper, wait,
    },
};
use tokio::{
    signal::unix::{self, SignalKind},
    time::{Instant, timeout},
};

use super::procfs::{group_and_session, is_blocked};
use crate::stderr;

/// How soon SIGKILL is repeated, for processes that were forked meanwhile. The interval doubles up to `SLOW`.
const KILL_AGAIN: Duration = Duration::from_millis(1);

/// How long processes may survive SIGKILL before that is logged. Also the longest wait for SIGCHLD, if the parent has
/// left it blocked.
const SLOW: Duration = Duration::from_secs(1);

/// `__WALL`: also children that `clone` created with another exit signal than SIGCHLD. `__WNOTHREAD`: only children of
/// the calling thread.
const OF_THIS_THREAD: WaitOptions = WaitOptions::from_bits_retain(0x4000_0000 | 0x2000_0000);

/// This process as a subreaper: the kernel makes it the parent of every descendant that is orphaned. So no descendant
/// can escape, not even with `setsid`, and when no child is left, no descendant is.
///
/// Use it on the main thread, to which the kernel gives the orphans. Two kinds of children are not the command's, and are
/// neither signalled nor awaited, nor are their descendants:
/// - those of other threads, such as the credential plugin of a kubeconfig. The library that starts them also reaps them;
/// - *bystanders*, which were there before the command. A shell leaves one for `> >(tee log)`.
///
/// For several commands at a time, each has a [sibling](Self::sibling), whose main child must be a subreaper too, and lead
/// a session. Then an orphan comes here only from a main child that was killed. Its session tells whose it is. A daemon
/// has left that, and counts as a process of every command that ran then.
pub(crate) struct Children {
    changed: unix::Signal,
    /// How long to wait for `changed` before looking anyway.
    patience: Duration,
    family: Rc<RefCell<Family>>,
    /// The child that was last started here.
    main: Option<Rc<Main>>,
    /// The descendants that the last search found, except those that `/proc` hides.
    known: Vec<ProcessId>,
}

/// What siblings share, because each may reap any child.
#[derive(Default)]
struct Family {
    /// Those of the siblings that exist.
    mains: Vec<Weak<Main>>,
    /// Not reaped yet, so these pids are not reused.
    bystanders: Vec<u32>,
}

struct Main {
    pid: Pid,
    /// How it ended, once it is reaped. Its pid may then be reused.
    ended: OnceCell<WaitStatus>,
    is_resumed: Cell<bool>,
    /// False once no child is in its session. Only then can another session get that id.
    has_session: Cell<bool>,
    /// The unreaped children from before its command. They may be a sibling's, so they are no bystanders.
    earlier: RefCell<Vec<u32>>,
}

impl Family {
    fn mains(&self) -> impl Iterator<Item = Rc<Main>> {
        self.mains.iter().filter_map(Weak::upgrade)
    }

    /// Call it for each child that is reaped, since its pid may be reused.
    fn forget(&mut self, child: u32) {
        self.bystanders.retain(|other| *other != child);
        self.mains().for_each(|main| main.earlier.borrow_mut().retain(|other| *other != child));
    }

    fn forget_empty_sessions(&self) {
        for main in self.mains() {
            if main.ended.get().is_some() && main.has_session.get() {
                let children = own_children().unwrap_or_default();
                main.has_session.set(children.into_iter().any(|child| is_in_session(child, main.pid)));
            }
        }
    }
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
        panic::set_hook(Box::new(|panic| {
            stderr::queue(format!("elect: {panic}\n"));
            stderr::flush(stderr::BEFORE_EXIT);
            process::abort();
        }));
        let bystanders = own_children().unwrap_or_default();
        Self::of(Rc::new(Family { bystanders, mains: Vec::new() }.into()))
    }

    fn of(family: Rc<RefCell<Family>>) -> Result<Self> {
        Ok(Self {
            changed: unix::signal(SignalKind::child())?,
            patience: if is_blocked(Signal::CHILD) { SLOW } else { Duration::MAX },
            family,
            main: None,
            known: Vec::new(),
        })
    }

    /// For another command. Two may run at a time only if the kernel [lists children](Self::are_listed).
    pub(crate) fn sibling(&self) -> Result<Self> {
        Self::of(self.family.clone())
    }

    pub(crate) fn are_listed() -> bool {
        own_children().is_some()
    }

    /// Notes that no child but the main one is the command's. Call it only before the command starts.
    pub(crate) fn note_bystanders(&mut self) {
        let mut children = own_children().unwrap_or_default();
        children.retain(|pid| Some(*pid) != self.main().map(number));
        let mut family = self.family.borrow_mut();
        if family.mains().count() <= 1 {
            family.bystanders = children;
        } else if let Some(main) = &self.main {
            main.earlier.replace(children);
        }
    }

    pub(crate) fn bystanders(&self) -> Vec<u32> {
        self.family.borrow().bystanders.clone()
    }

    pub(crate) fn start_bystander(&self, command: &mut Command) -> io::Result<()> {
        let pid = command.spawn()?.id();
        self.family.borrow_mut().bystanders.push(pid);
        Ok(())
    }

    /// Starts the main child. An earlier one must have ended.
    pub(crate) fn start(&mut self, command: &mut Command) -> Result<()> {
        let child =
            command.spawn().context("cannot start a process: check `ulimit -u` and the pids limit")?;
        let main = Main {
            pid: Pid::from_child(&child),
            ended: OnceCell::new(),
            is_resumed: false.into(),
            has_session: true.into(),
            earlier: RefCell::default(),
        };
        let mains = &mut self.family.borrow_mut().mains;
        mains.push(Rc::downgrade(self.main.insert(Rc::new(main))));
        mains.retain(|main| main.strong_count() > 0);
        Ok(())
    }

    /// Sends SIGCONT to the present main child whenever it is stopped.
    pub(crate) fn keep_main_running(&mut self) {
        self.main.iter().for_each(|main| main.is_resumed.set(true));
    }

    /// The main child, unless it has been reaped.
    pub(crate) fn main(&self) -> Option<Pid> {
        self.main.as_ref().filter(|main| main.ended.get().is_none()).map(|main| main.pid)
    }

    /// Waits until the main child has ended, and reaps orphans meanwhile. Cancel safe.
    pub(crate) async fn main_ended(&mut self) -> WaitStatus {
        loop {
            self.reap();
            if let Some(status) = self.main.as_ref().and_then(|main| main.ended.get()) {
                return *status;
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

    /// Waits until no child is left in the session that this process leads. A daemon has left it. Cancel safe.
    pub(crate) async fn session_ended(&mut self) {
        let is_inside = |pid: &u32| getsid(Pid::from_raw(pid.cast_signed())) == Ok(getpid());
        while self.any_left() && self.roots().unwrap_or_default().iter().any(is_inside) {
            self.change_within(SLOW).await;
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
        while self.any_left() {
            let left = self.signal_all(Signal::KILL);
            if warn_at.take_if(|at| Instant::now() >= *at).is_some() {
                tracing::warn!(
                    ?left,
                    "waiting for processes that survive SIGKILL: another user's, or blocked in I/O"
                );
            }
            // The children of a process that `/proc` hides are found only when it has died.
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
                    // A stopped process, as after Ctrl-Z, could not shut down.
                    let _ = kill_process(process, Signal::CONT);
                }
            }
        };
        let mut found = Vec::new();
        if signal == Signal::KILL {
            // Those that we know come first: the search takes long on a machine with many processes.
            // The pid of a process that is not our child may have been reused, so look again.
            for process in self.known.iter().filter(|process| identify(process.pid) == Some(**process)) {
                send(process.pid);
            }
            self.walk(HashMap::new(), |pid, _| send(pid));
            self.main().map(number).into_iter().chain(self.roots().unwrap_or_default()).for_each(&mut send);
        } else if Self::are_listed() {
            // Other signals are sent only when the list is complete. It must not include what a process starts in order to
            // shut down, such as the commands of a shell's `trap`.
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

    /// The pids of all descendants, parents first. Those that `/proc` hides have no identity.
    ///
    /// With `hidepid`, it hides even a user's own process if that has a file capability, is setgid or is not dumpable.
    /// Its parent's list of children still has it.
    fn descendants(&self) -> Vec<(u32, Option<ProcessId>)> {
        let mut by_parent = HashMap::<u32, Vec<ProcessId>>::new();
        for (process, parent) in numbered("/proc").filter_map(|pid| ProcessId::with_parent(pid).ok()) {
            by_parent.entry(parent).or_default().push(process);
        }
        let mut found = Vec::new();
        self.walk(by_parent, |pid, process| found.push((pid, process)));
        found
    }

    /// Visits the descendants that are in the kernel's lists of children or in `by_parent`, parents first. A process's
    /// lists are read before its visit, which may end it.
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
        // Twice, for processes that were orphaned during the first pass.
        for _ in 0..2 {
            let mut queue: VecDeque<_> = match self.roots() {
                Some(roots) => roots.into_iter().map(listed).collect(),
                None => scanned(process::id()).into_iter().filter(|(pid, _)| !self.is_other(*pid)).collect(),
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

    /// The children that belong to the command. `None` if the kernel does not list them.
    fn roots(&self) -> Option<Vec<u32>> {
        let mut children = own_children()?;
        children.retain(|child| !self.is_other(*child));
        Some(children)
    }

    /// Whether a child is known not to be this command's.
    fn is_other(&self, child: u32) -> bool {
        let family = self.family.borrow();
        let is_own = |main: &Rc<Main>| self.main.as_ref().is_some_and(|own| Rc::ptr_eq(own, main));
        let mut siblings = family.mains().filter(|main| !is_own(main));
        let has_child = |main: Rc<Main>| {
            (main.ended.get().is_none() && number(main.pid) == child)
                || (main.has_session.get() && is_in_session(child, main.pid))
        };
        siblings.any(has_child)
            || self.main.as_ref().is_some_and(|own| own.earlier.borrow().contains(&child))
            || family.bystanders.contains(&child)
    }

    /// Reaps. Returns `false` only if the kernel says that no child is left but the others. Its list omits none: a child
    /// leaves it only when this thread reaps it.
    pub(crate) fn any_left(&mut self) -> bool {
        let are_others =
            |children: Vec<u32>| !children.is_empty() && children.iter().all(|child| self.is_other(*child));
        self.reap() && !own_children().is_some_and(are_others)
    }

    /// Reaps the children that have ended. Returns `false` only if the kernel says that no child is left.
    fn reap(&self) -> bool {
        loop {
            match wait(WaitOptions::NOHANG | WaitOptions::UNTRACED | OF_THIS_THREAD) {
                Ok(Some((pid, status))) => {
                    let mut family = self.family.borrow_mut();
                    let main = family.mains().find(|main| main.pid == pid && main.ended.get().is_none());
                    match (main, status.stopped()) {
                        (Some(main), true) if main.is_resumed.get() => _ = kill_process(pid, Signal::CONT),
                        (Some(main), false) => _ = main.ended.set(status),
                        _ => {}
                    }
                    if !status.stopped() {
                        family.forget(number(pid));
                    }
                }
                Err(Errno::INTR) => {}
                Err(Errno::CHILD) => return false,
                Ok(None) | Err(_) => {
                    self.family.borrow().forget_empty_sessions();
                    return true;
                }
            }
        }
    }

    async fn change_within(&mut self, limit: Duration) {
        let _ = timeout(limit, self.changed.recv()).await;
    }
}

/// The exit code that a shell would report.
pub(crate) fn exit_code(status: WaitStatus) -> u8 {
    let code = status.exit_status().or(status.terminating_signal().map(|signal| 128 + signal));
    code.and_then(|code| code.try_into().ok()).unwrap_or(u8::MAX)
}

fn number(pid: Pid) -> u32 {
    pid.as_raw_pid().cast_unsigned()
}

/// False also if `/proc` hides it.
fn is_in_session(pid: u32, leader: Pid) -> bool {
    group_and_session(pid).is_some_and(|(_, session)| session == number(leader))
}

/// `None` if there is no such process, or `/proc` hides it.
fn identify(pid: u32) -> Option<ProcessId> {
    ProcessId::with_parent(pid).ok().map(|(process, _)| process)
}

/// The children of the main thread.
fn own_children() -> Option<Vec<u32>> {
    children_of(process::id(), process::id())
}

/// `None` if the process is hidden, or the kernel lacks `CONFIG_PROC_CHILDREN`.
fn children_of(pid: u32, thread: u32) -> Option<Vec<u32>> {
    let list = fs::read_to_string(format!("/proc/{pid}/task/{thread}/children")).ok()?;
    list.split_whitespace().map(|child| child.parse().ok()).collect()
}

/// The entries of a folder whose names are numbers.
fn numbered(folder: &str) -> impl Iterator<Item = u32> + use<> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}
