//! Runs `--health-cmd`, which tests whether this machine is healthy enough to lead.

use std::{
    ffi::OsString,
    os::unix::process::CommandExt,
    process::{Command, Stdio},
    sync::mpsc,
    thread,
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use election::{Health, clock::Instant};
use tokio::io::{AsyncReadExt, stdin};

use crate::{
    exit,
    options::Global,
    supervise::{
        children::{Children, exit_code},
        exec::own_program,
    },
};

/// How often a running health check is polled for its exit status.
const POLL: Duration = Duration::from_millis(10);

pub(crate) struct HealthCheck {
    pub(crate) script: OsString,
    pub(crate) interval: Duration,
    pub(crate) timeout: Duration,
}

impl HealthCheck {
    /// Keeps `health` up to date for as long as the process runs. Blocks until the first result, so that an
    /// unhealthy process never becomes a candidate.
    ///
    /// A dedicated thread spawns the checks, so that the supervisor does not mistake them for COMMAND's
    /// processes.
    pub(crate) fn start(self, health: Health, global: &Global) -> Result<()> {
        let mut probe = own_program("_health", global);
        probe.arg("--").arg(&self.script).stdin(Stdio::piped()).stdout(Stdio::null()).process_group(0);
        let (first, checked) = mpsc::sync_channel(1);
        let check = move || {
            loop {
                match self.run(&mut probe) {
                    Ok(()) => health.set_fit(),
                    Err(reason) => health.set_unfit(format!("{reason:#}")),
                }
                let _ = first.try_send(());
                thread::sleep(self.interval);
            }
        };
        thread::Builder::new()
            .name("health".into())
            .spawn(check)
            .context("cannot start the health check thread")?;
        Ok(checked.recv()?)
    }

    fn run(&self, probe: &mut Command) -> Result<()> {
        let mut child = probe.spawn().context("cannot start a process for `--health-cmd`")?;
        let overdue = Instant::now() + self.timeout;
        loop {
            if let Some(status) = child.try_wait()? {
                ensure!(status.success(), "`--health-cmd` failed with {status}");
                return Ok(());
            }
            if Instant::now() >= overdue {
                drop(child.stdin.take());
                // Reap in the background: a process that is blocked in I/O survives SIGKILL, and must not
                // delay the result.
                let _ = thread::Builder::new().spawn(move || child.wait());
                bail!("`--health-cmd` exceeded the `--health-timeout` of {:?}", self.timeout);
            }
            thread::sleep(POLL);
        }
    }
}

// `elect _health` is the parent and subreaper of one health check. It kills all of the check's processes when
// the shell exits or when its own standard input is closed, which happens at the timeout and when `elect`
// dies.
#[derive(Debug, Args)]
pub(crate) struct Probe {
    _parent: u32,
    script: OsString,
}

impl Probe {
    pub(crate) async fn execute(self) -> Result<u8> {
        let mut children = Children::adopt()?;
        let mut shell = Command::new("/bin/sh");
        // Use a new process group, so that a `kill 0` in the script does not reach this process.
        shell.arg("-c").arg(&self.script).stdin(Stdio::null()).process_group(0);
        children.start(&mut shell).context("cannot start /bin/sh for `--health-cmd`")?;
        let mut input = stdin();
        let code = tokio::select! {
            biased;
            status = children.main_ended() => exit_code(status),
            _ = input.read_u8() => exit::TIMED_OUT,
        };
        children.kill_all().await;
        Ok(code)
    }
}
