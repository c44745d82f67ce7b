//! `_guardian`: the parent of the watchdog, which kills COMMAND's processes if the watchdog is killed.
//!
//! `elect run` does the same, but `pkill -9 -f elect` kills it together with the watchdog. The kernel then kills only
//! COMMAND itself, and COMMAND's children would keep working beside the next leader. So neither the guardian's name nor
//! its command line mentions `elect` or COMMAND: it receives the watchdog's arguments in environment variables. And since
//! `killall /usr/bin/elect` and `pidof` select processes by their executable, the guardian runs through an
//! [`Alias`](super::alias::Alias).

use std::{
    env,
    os::{fd::RawFd, unix::process::CommandExt},
    process::Command,
    time::Duration,
};

use anyhow::Result;
use clap::Args;
use rustix::process::{Signal, getpid, kill_process, setsid};
use tokio::time::timeout;

use super::{
    alias::{Binary, Launch},
    children::{Children, exit_code},
    exec::own_binary,
    signals::Signals,
};
use crate::{exit, options::Global, stderr};

/// How long the guardian keeps killing. A process that survives this long cannot be killed, and `elect run` must learn
/// that the watchdog is gone.
const KILL_FOR: Duration = Duration::from_millis(250);

#[derive(Debug, Args)]
pub(crate) struct Guardian {
    /// The number of the watchdog's arguments.
    arguments: usize,
    /// The inherited descriptor of this binary, if it runs through an alias.
    binary: Option<RawFd>,
}

fn variable(argument: usize) -> String {
    format!("ELECT_WATCHDOG_ARGUMENT_{argument}")
}

impl Guardian {
    /// Returns a `Command` that runs this binary with the arguments of `watchdog`, as the child of a guardian.
    pub(super) fn command(watchdog: &Command, launch: Option<&Launch>, global: &Global) -> Command {
        let mut guardian = launch.map_or_else(own_binary, Launch::command);
        guardian.arg0("guardian").args(global.json.then_some("--json"));
        guardian.arg("_guardian").arg(watchdog.get_args().len().to_string());
        guardian.args(launch.map(|launch| launch.descriptor().to_string()));
        guardian.envs(watchdog.get_args().enumerate().map(|(number, argument)| (variable(number), argument)));
        guardian
    }

    /// Ends in the same way as the watchdog: with its exit code, or by SIGKILL.
    pub(crate) async fn execute(self) -> Result<u8> {
        // Catch signals so that they do not kill the guardian.
        let _signals = Signals::catch()?;
        let mut children = Children::adopt()?;
        let binary = self.binary.map(Binary::inherited).transpose()?;
        let mut watchdog = binary.as_ref().map_or_else(own_binary, Binary::command);
        for name in (0..self.arguments).map(variable) {
            watchdog.args(env::var_os(&name)).env_remove(name);
        }
        children.start(&mut watchdog)?;
        children.keep_main_running();
        // Leave the process group of `elect run`, so that a signal to that group cannot kill the guardian too.
        let _ = setsid();
        let status = children.main_ended().await;
        if !children.any_left() {
            return Ok(if status.exited() { exit_code(status) } else { die() });
        }
        let pids = children.signal_all(Signal::KILL);
        tracing::warn!(event = "killed", ?pids, "the watchdog process was killed: sent SIGKILL");
        let _ = timeout(KILL_FOR, children.kill_all()).await;
        Ok(die())
    }
}

/// Kills this process with SIGKILL, which cannot be mistaken for an exit code of COMMAND.
pub(super) fn die() -> u8 {
    stderr::flush(stderr::BEFORE_EXIT);
    let _ = kill_process(getpid(), Signal::KILL);
    exit::TRY_AGAIN
}
