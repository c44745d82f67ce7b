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
        thread::Builder::new().name("health".into()).spawn(check).context("cannot start a thread")?;
        Ok(checked.recv()?)
    }

    fn run(&self, probe: &mut Command) -> Result<()> {
        let mut child = probe.spawn().context("cannot start a process for --health-cmd")?;
        let overdue = Instant::now() + self.timeout;
        loop {
            if let Some(status) = child.try_wait()? {
                ensure!(status.success(), "--health-cmd has failed with {status}");
                return Ok(());
            }
            if Instant::now() >= overdue {
                drop(child.stdin.take());
                // A process that is blocked in I/O outlives SIGKILL, and must not delay the verdict.
                let _ = thread::Builder::new().spawn(move || child.wait());
                bail!("--health-cmd has exceeded the --health-timeout of {:?}", self.timeout);
            }
            thread::sleep(POLL);
        }
    }
}

// `elect _health`: the parent of one check, which adopts its orphans. It kills all of them when the shell has ended or
// its standard input is closed: at the timeout, or because `elect` has ended in any way.
#[derive(Debug, Args)]
pub(crate) struct Probe {
    _parent: u32,
    script: OsString,
}

impl Probe {
    pub(crate) async fn execute(self) -> Result<u8> {
        let mut children = Children::adopt()?;
        let mut shell = Command::new("/bin/sh");
        // In a group of its own, so that the script's `kill 0` spares this process.
        shell.arg("-c").arg(&self.script).stdin(Stdio::null()).process_group(0);
        children.start(&mut shell).context("cannot start /bin/sh for --health-cmd")?;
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
