//! `elect _exec`: becomes COMMAND, after asking the kernel to kill it when its parent dies.
//!
//! That request must be made in the child. Between `fork` and `exec` it would need `unsafe`.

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
    /// Returns what starts `command`. Spawn it on the main thread: the kernel kills it when the spawning thread ends.
    pub(crate) fn command(command: &[OsString], global: &Global) -> Command {
        let mut exec = own_program("_exec", global);
        exec.arg("--").args(command);
        exec
    }

    pub(crate) fn execute(self, global: &Global) -> Result<u8> {
        set_parent_process_death_signal(Some(Signal::KILL))?;
        ensure!(parent_id() == self.parent, "the supervisor of the command has died");
        let (program, arguments) = self.command.split_first().context("no command is given")?;
        let error = Command::new(program).args(arguments).exec();
        let code = if error.kind() == ErrorKind::NotFound { exit::NOT_FOUND } else { exit::CANNOT_RUN };
        output::error(&anyhow::Error::new(error).context(format!("cannot run {program:?}")), global.json);
        Ok(code)
    }
}

/// A hidden subcommand of this very program, even if its file was replaced. The first argument is our pid.
pub(crate) fn own_program(subcommand: &str, global: &Global) -> Command {
    let mut command = Command::new("/proc/self/exe");
    command
        .arg0("elect")
        .args(global.json.then_some("--json"))
        .arg(subcommand)
        .arg(process::id().to_string());
    command
}
