//! `elect _exec`: sets the parent-death signal to SIGKILL, and then executes COMMAND.
//!
//! Only the child can set that signal. Doing so between `fork` and `exec` would need `unsafe`, hence this
//! subcommand.

use std::{
    ffi::OsString,
    io::ErrorKind,
    os::unix::process::{CommandExt, parent_id},
    process::{self, Command},
};

use anyhow::{Context, Result, ensure};
use clap::Args;
use rustix::process::{Signal, set_parent_process_death_signal};

use crate::{exit, options::Global, output};

#[derive(Debug, Args)]
pub(crate) struct Exec {
    parent: u32,
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

impl Exec {
    /// Returns a `Command` that runs `command` through `elect _exec`. Spawn it on the main thread, because
    /// the kernel kills the child when the spawning thread exits.
    pub(crate) fn command(command: &[OsString], global: &Global) -> Command {
        let mut exec = own_program("_exec", global);
        exec.arg("--").args(command);
        exec
    }

    pub(crate) fn execute(self, global: &Global) -> Result<u8> {
        set_parent_process_death_signal(Some(Signal::KILL))?;
        ensure!(parent_id() == self.parent, "the supervisor of the command has died");
        let (program, arguments) = self.command.split_first().context("no command was specified")?;
        let error = Command::new(program).args(arguments).exec();
        let code = if error.kind() == ErrorKind::NotFound { exit::NOT_FOUND } else { exit::CANNOT_RUN };
        output::error(&anyhow::Error::new(error).context(format!("cannot run {program:?}")), global.json);
        Ok(code)
    }
}

/// Returns a `Command` that runs this binary, even if the file on disk has been replaced.
pub(super) fn own_binary() -> Command {
    let mut command = Command::new("/proc/self/exe");
    command.arg0("elect");
    command
}

/// Returns a `Command` that runs a hidden subcommand of this binary. The subcommand's first argument is our pid.
pub(crate) fn own_program(subcommand: &str, global: &Global) -> Command {
    let mut command = own_binary();
    command.args(global.json.then_some("--json")).arg(subcommand).arg(process::id().to_string());
    command
}
