//! [`HealthCheck`]: a command that tells whether this machine is fit to lead.

use std::{
    ffi::OsString,
    os::unix::process::CommandExt,
    process::{Command, Stdio},
    sync::mpsc,
    thread,
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use election::{Health, clock::Instant};
use rustix::process::{Pid, Signal, kill_process_group};

/// How often a running check is looked at.
const POLL: Duration = Duration::from_millis(10);

pub(crate) struct HealthCheck {
    pub(crate) script: OsString,
    pub(crate) interval: Duration,
    pub(crate) timeout: Duration,
}

impl HealthCheck {
    /// Keeps `health` up to date for as long as the process runs. Blocks until the first result, so that an unfit process
    /// never joins the queue.
    ///
    /// The checks are children of a thread of their own, so the supervisor does not take them for COMMAND's.
    pub(crate) fn start(self, health: Health) -> Result<()> {
        let (first, checked) = mpsc::sync_channel(1);
        let check = move || {
            loop {
                match self.run() {
                    Ok(()) => health.set_fit(),
                    Err(reason) => health.set_unfit(format!("{reason:#}")),
                }
                let _ = first.try_send(());
                thread::sleep(self.interval);
            }
        };
        thread::Builder::new().name("health".into()).spawn(check).context("cannot start a thread")?;
        Ok(checked.recv()?)
    }

    fn run(&self) -> Result<()> {
        let mut shell = Command::new("/bin/sh");
        shell.arg("-c").arg(&self.script).stdin(Stdio::null()).stdout(Stdio::null()).process_group(0);
        let mut child = shell.spawn().context("cannot start /bin/sh for --health-cmd")?;
        let overdue = Instant::now() + self.timeout;
        loop {
            if let Some(status) = child.try_wait()? {
                ensure!(status.success(), "--health-cmd has failed with {status}");
                return Ok(());
            }
            if Instant::now() >= overdue {
                let _ = kill_process_group(Pid::from_child(&child), Signal::KILL);
                // A process that is blocked in I/O outlives SIGKILL, and must not delay the verdict.
                let _ = thread::Builder::new().spawn(move || child.wait());
                bail!("--health-cmd has exceeded the --health-timeout of {:?}", self.timeout);
            }
            thread::sleep(POLL);
        }
    }
}
