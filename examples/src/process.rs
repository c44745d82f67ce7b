//! Child processes that can be killed, paused and shut down.

use std::fs::File;
use std::io;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context, Result};
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep, timeout};

/// Far longer than the slowest shutdown, which takes a few seconds.
const EXIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Far longer than a process needs to react to a signal.
const LOG_TIMEOUT: Duration = Duration::from_secs(3);

/// Something that happens to a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// SIGKILL.
    Kill,
    /// SIGSTOP, which Windows does not have.
    Pause,
    /// SIGTERM. On Windows, the process's standard input is closed instead: see [`told_to_stop`].
    Shutdown,
}

impl Fault {
    /// One fault of each kind.
    pub const ALL: [Self; 3] = [Self::Kill, Self::Pause, Self::Shutdown];
}

/// A child process, which is killed when this value is dropped.
#[derive(Debug)]
pub struct Process {
    name: String,
    command: Command,
    child: Child,
    log: PathBuf,
    /// The length of the log at the latest fault.
    logged: usize,
}

impl Process {
    /// Starts `command`, and appends its standard error to the file `NAME.log` in `directory`.
    pub fn start(name: &str, mut command: Command, directory: &Path) -> Result<Self> {
        let log = directory.join(format!("{name}.log"));
        let stderr = File::options().create(true).append(true).open(&log)?;
        // Each process simulates a separate machine, so a new process must not end a killed process's session.
        command.env("ELECT_LOCK_DIR", "off");
        command.env("NO_COLOR", "1").env("NO_PROXY", "127.0.0.1");
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(stderr).kill_on_drop(true);
        let child = command.spawn().with_context(|| format!("cannot start {name}"))?;
        Ok(Self { name: name.to_owned(), command, child, log, logged: 0 })
    }

    /// Returns the name that was passed to [`start`](Self::start).
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the exit status, or `None` if the process has not exited.
    pub fn exit_status(&mut self) -> Result<Option<ExitStatus>> {
        Ok(self.child.try_wait()?)
    }

    /// Returns all that the process has logged, including before restarts.
    pub fn log(&self) -> Result<String> {
        Ok(std::fs::read_to_string(&self.log)?)
    }

    /// Waits a few seconds for `text` to appear in the log after the latest fault, and returns whether it has.
    pub async fn logs_after_fault(&self, text: &str) -> Result<bool> {
        let began = Instant::now();
        while began.elapsed() < LOG_TIMEOUT {
            if self.log()?[self.logged..].contains(text) {
                return Ok(true);
            }
            sleep(Duration::from_millis(5)).await;
        }
        Ok(false)
    }

    /// Returns the error that the process exited with, or else the last line of its log.
    pub fn last_error(&self) -> Result<String> {
        let log = self.log()?;
        // A backtrace may follow the error.
        let error =
            log.lines().rev().find_map(|line| line.strip_prefix("Error: ").or(line.strip_prefix("error: ")));
        Ok(error.or(log.lines().last()).unwrap_or("its log is empty").to_owned())
    }

    /// Injects `fault`. Returns once a kill or a pause has taken effect, but does not wait for a shutdown.
    pub async fn inject(&mut self, fault: Fault) -> Result<()> {
        if let Some(status) = self.exit_status()? {
            anyhow::bail!("{} exited unexpectedly ({status}): {}", self.name, self.last_error()?);
        }
        self.logged = self.log()?.len();
        match fault {
            Fault::Kill => Ok(self.child.kill().await?),
            Fault::Pause => system::pause(&self.child).await,
            Fault::Shutdown => system::terminate(&mut self.child),
        }
    }

    /// Undoes `fault`: resumes the process, or waits for its exit and starts it again.
    pub async fn recover(&mut self, fault: Fault) -> Result<()> {
        if fault == Fault::Pause {
            return system::resume(&self.child);
        }
        self.exited().await?;
        self.child = self.command.spawn()?;
        Ok(())
    }

    /// Waits until the process has exited.
    pub async fn exited(&mut self) -> Result<ExitStatus> {
        let status = timeout(EXIT_TIMEOUT, self.child.wait()).await;
        Ok(status.with_context(|| format!("{} did not exit", self.name))??)
    }
}

#[cfg(unix)]
mod system {
    use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};

    use super::*;

    fn send(child: &Child, signal: Signal) -> Result<Pid> {
        let pid =
            child.id().and_then(|id| Pid::from_raw(id.cast_signed())).context("the process has exited")?;
        kill_process(pid, signal)?;
        Ok(pid)
    }

    pub(super) async fn pause(child: &Child) -> Result<()> {
        let pid = send(child, Signal::STOP)?;
        // The process's threads keep running for a moment after the signal was sent.
        let options = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        tokio::task::spawn_blocking(move || waitid(WaitId::Pid(pid), options).map(drop)).await??;
        Ok(())
    }

    pub(super) fn resume(child: &Child) -> Result<()> {
        send(child, Signal::CONT).map(drop)
    }

    pub(super) fn terminate(child: &mut Child) -> Result<()> {
        send(child, Signal::TERM).map(drop)
    }
}

#[cfg(windows)]
mod system {
    use super::*;

    pub(super) async fn pause(_: &Child) -> Result<()> {
        anyhow::bail!("Windows has no signal that pauses a process")
    }

    pub(super) fn resume(_: &Child) -> Result<()> {
        Ok(())
    }

    pub(super) fn terminate(child: &mut Child) -> Result<()> {
        child.stdin = None;
        Ok(())
    }
}

/// For the child process: returns a future that completes on a signal, or when the parent closes the child's
/// standard input or dies.
pub fn told_to_stop() -> impl Future<Output = ()> + Send {
    let (closed, is_closed) = tokio::sync::oneshot::channel();
    // Read on a plain thread. With tokio's `stdin`, the pending read would block the runtime's shutdown.
    std::thread::spawn(move || closed.send(io::read_to_string(io::stdin())));
    let signal = election::shutdown_signal();
    async {
        tokio::select! {
            () = signal => {}
            _ = is_closed => {}
        }
    }
}

/// Returns `count` loopback addresses whose ports were free just now.
pub fn free_addresses(count: usize) -> io::Result<Vec<String>> {
    // All listeners are open at once, so that the ports differ.
    let listeners = (0..count).map(|_| TcpListener::bind("127.0.0.1:0")).collect::<io::Result<Vec<_>>>()?;
    listeners.iter().map(|listener| Ok(listener.local_addr()?.to_string())).collect()
}
