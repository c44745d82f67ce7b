//! Stubs for the subcommands that supervise a program, on systems other than Linux.

use anyhow::{Error, anyhow};
use clap::{Args, Subcommand};

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Needs Linux
    Run(Ignored),
    /// Needs Linux
    Cron(Ignored),
    /// Needs Linux
    Check(Ignored),
    /// Needs Linux
    Revoke(Ignored),
}

#[derive(Args)]
pub(crate) struct Ignored {
    #[arg(hide = true, allow_hyphen_values = true, trailing_var_arg = true)]
    _arguments: Vec<String>,
}

impl Command {
    pub(crate) fn refusal(&self) -> Error {
        refusal(match self {
            Self::Run(_) => "`elect run`",
            Self::Cron(_) => "`elect cron`",
            Self::Check(_) => "`elect check`",
            Self::Revoke(_) => "`elect revoke`",
        })
    }
}

pub(crate) fn refusal(what: &str) -> Error {
    anyhow!(
        "{what} needs Linux, because process supervision is not implemented for other systems: use a Linux container, \
         or have your program ask `elect serve --campaign` whether it leads"
    )
}
