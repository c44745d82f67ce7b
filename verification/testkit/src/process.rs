//! Child processes that are killed when the test process exits, for whatever reason.
//!
//! Destructors do not run after SIGKILL, so the kernel has to kill the children. Each child is therefore
//! started through `setpriv --pdeathsig KILL`. The kernel sends that signal when the parent **thread** exits,
//! and libtest runs every test on its own thread. So all children are spawned from one dedicated thread that
//! never exits.

mod lines;
mod usage;

use std::{
    fs::{self, DirEntry},
    io,
    process::{Child, Command, ExitStatus},
    sync::{
        Mutex, MutexGuard, OnceLock, PoisonError,
        mpsc::{self, Sender, SyncSender},
    },
    thread,
    time::Duration,
};

use anyhow::{Context, Result, bail};
use rustix::process::{Pid, Signal, kill_process};

pub use lines::LineProcess;
pub use usage::{Spent, Usage};

/// A shell script that runs the program only if this process (pid `$0`) is still its parent. If we died between the
/// fork and the child's request for the death signal, no signal would come and the program would be left as an orphan.
const ONLY_WITH_PARENT: &str = r#"[ "$PPID" = "$0" ] && exec "$@""#;

/// The variable that sets the directory for lock files. They are off in a [`Process`] unless its command sets it.
pub const LOCK_DIR: &str = "ELECT_LOCK_DIR";

/// The timeout for a process to stop after SIGSTOP, which a busy machine or disk I/O can delay.
const STOPS_WITHIN_MS: u32 = 10_000;

/// A child process, killed and reaped when dropped.
#[derive(Debug)]
pub struct Process {
    /// Reaped only under this lock, so that a signal never goes to another process that reused the pid.
    child: Mutex<Child>,
}

impl Process {
    /// Starts a program that will not outlive this process. Only program, arguments, environment, folder and what
    /// `prepare` sets (the standard streams) are handed on.
    ///
    /// # Errors
    /// When `setpriv` (util-linux) or the program cannot be started.
    pub fn start(command: &Command, prepare: impl FnOnce(&mut Command)) -> Result<Self> {
        Self::start_directly(bound_to_us(command), prepare)
            .with_context(|| format!("cannot start {}", command.get_program().to_string_lossy()))
    }

    /// Starts the program without `setpriv`, a few milliseconds faster. The program must request the death signal
    /// itself.
    ///
    /// # Errors
    /// When it cannot be started.
    pub fn start_directly(mut command: Command, prepare: impl FnOnce(&mut Command)) -> Result<Self> {
        prepare(&mut command);
        // All processes share this host, so a new one would end the session of a killed one before its TTL.
        if command.get_envs().all(|(name, _)| name != LOCK_DIR) {
            command.env(LOCK_DIR, "off");
        }
        // The arguments and the environment may contain a password.
        let what = format!("cannot start {}", command.get_program().display());
        Ok(Self { child: Mutex::new(spawn(command).context(what)?) })
    }

    /// The process id.
    pub fn id(&self) -> u32 {
        self.child().id()
    }

    /// How the process ended, if it has.
    ///
    /// # Errors
    /// When the kernel does not answer.
    pub fn exit_status(&self) -> Result<Option<ExitStatus>> {
        Ok(self.child().try_wait()?)
    }

    /// Sends SIGSTOP and waits until every thread has stopped. Until then the process may still report leadership.
    ///
    /// # Errors
    /// When it has ended, or does not stop.
    pub fn pause(&self) -> Result<()> {
        self.signal(Signal::STOP)?;
        let pid = self.id();
        for _ in 0..STOPS_WITHIN_MS {
            if is_stopped(pid) {
                return Ok(());
            }
            thread::sleep(Duration::from_millis(1));
        }
        bail!("timed out waiting for process {pid} to stop")
    }

    /// Lets it go on (SIGCONT).
    ///
    /// # Errors
    /// When it has ended.
    pub fn resume(&self) -> Result<()> {
        self.signal(Signal::CONT)
    }

    /// Asks it to end (SIGINT), as Ctrl-C does.
    ///
    /// # Errors
    /// When it has ended.
    pub fn interrupt(&self) -> Result<()> {
        self.signal(Signal::INT)
    }

    /// Sends SIGUSR1.
    ///
    /// # Errors
    /// When it has ended.
    pub fn user_signal(&self) -> Result<()> {
        self.signal(Signal::USR1)
    }

    /// Ends it (SIGKILL) and waits until the kernel has closed its sockets and files.
    ///
    /// # Errors
    /// When the kernel refuses.
    pub fn kill(&self) -> Result<ExitStatus> {
        let mut child = self.child();
        child.kill()?;
        Ok(child.wait()?)
    }

    /// Takes one of the standard streams that `prepare` piped.
    pub fn take<T>(&self, stream: impl FnOnce(&mut Child) -> Option<T>) -> Option<T> {
        stream(&mut self.child())
    }

    /// Sends it a signal, safely against pid reuse.
    ///
    /// # Errors
    /// When it has ended.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        let mut child = self.child();
        if let Some(status) = child.try_wait()? {
            bail!("process {} has ended: {status}", child.id());
        }
        let pid =
            i32::try_from(child.id()).ok().and_then(Pid::from_raw).context("a process id out of range")?;
        Ok(kill_process(pid, signal)?)
    }

    /// Sends a signal to its children and, for SIGKILL and SIGSTOP, waits until none of them runs. The process must be
    /// paused, so that it neither starts nor reaps a child meanwhile.
    pub(crate) fn signal_children(&self, signal: Signal) -> Result<()> {
        let (parent, children) = (self.id(), children(self.id()));
        children
            .iter()
            .filter_map(|pid| Pid::from_raw(pid.cast_signed()))
            .try_for_each(|pid| kill_process(pid, signal))?;
        let is_done =
            |state| signal == Signal::CONT || state == 'Z' || state == 'T' && signal == Signal::STOP;
        for _ in 0..STOPS_WITHIN_MS {
            if children.iter().all(|pid| child_state(parent, *pid).is_none_or(is_done)) {
                return Ok(());
            }
            thread::sleep(Duration::from_millis(1));
        }
        bail!("timed out waiting for the children of process {parent} to stop")
    }

    fn child(&self) -> MutexGuard<'_, Child> {
        self.child.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.kill();
    }
}

/// The ids of a process's children.
pub fn children(parent: u32) -> Vec<u32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let all = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    all.filter(|pid| child_state(parent, *pid).is_some()).collect()
}

/// The state of a process, if it is a child of `parent`.
fn child_state(parent: u32, pid: u32) -> Option<char> {
    // The state and the parent are the words after the name in parentheses.
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let mut words = stat.rsplit_once(") ")?.1.split(' ');
    words.next()?.chars().next().filter(|_| words.next().and_then(|word| word.parse().ok()) == Some(parent))
}

/// Whether the kernel reports every thread of the process as stopped. False if the process does not exist.
pub(crate) fn is_stopped(pid: u32) -> bool {
    // The state is the word after the name in parentheses.
    let stopped = |thread: io::Result<DirEntry>| {
        let stat = fs::read_to_string(thread?.path().join("stat"))?;
        io::Result::Ok(stat.rsplit_once(") ").is_some_and(|(_, rest)| rest.starts_with('T')))
    };
    let Ok(mut threads) = fs::read_dir(format!("/proc/{pid}/task")) else { return false };
    threads.all(|thread| stopped(thread).unwrap_or(false))
}

/// The same command, through `setpriv`.
fn bound_to_us(command: &Command) -> Command {
    let mut wrapped = Command::new("setpriv");
    wrapped.args(["--pdeathsig", "KILL", "--", "sh", "-c", ONLY_WITH_PARENT]);
    wrapped.arg(std::process::id().to_string());
    append(&mut wrapped, command);
    if let Some(folder) = command.get_current_dir() {
        wrapped.current_dir(folder);
    }
    wrapped
}

/// Hands the program, the arguments and the environment of `command` to a wrapper that runs it.
pub(crate) fn append(wrapper: &mut Command, command: &Command) {
    wrapper.arg(command.get_program()).args(command.get_args());
    for (name, value) in command.get_envs() {
        match value {
            Some(value) => wrapper.env(name, value),
            None => wrapper.env_remove(name),
        };
    }
}

struct SpawnRequest {
    command: Command,
    reply: SyncSender<io::Result<Child>>,
}

/// Starts the command from the thread that never ends.
fn spawn(command: Command) -> io::Result<Child> {
    static SPAWNER: OnceLock<Sender<SpawnRequest>> = OnceLock::new();
    let spawner = SPAWNER.get_or_init(|| {
        let (sender, requests) = mpsc::channel::<SpawnRequest>();
        let work = move || {
            for mut request in requests {
                let _ = request.reply.send(request.command.spawn());
            }
        };
        // No test can continue without this thread.
        thread::Builder::new().name("testkit-spawner".into()).spawn(work).expect("a thread for the spawner");
        sender
    });
    let (reply, answer) = mpsc::sync_channel(1);
    let gone = || io::Error::other("the spawner thread has ended");
    spawner.send(SpawnRequest { command, reply }).map_err(|_| gone())?;
    answer.recv().map_err(|_| gone())?
}
