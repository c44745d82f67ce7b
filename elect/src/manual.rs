//! `elect man` and `elect completions`, whose output is generated from the same definitions as `--help`.

use std::{fs, path::PathBuf};

use anyhow::{Context, Result};
use clap::{Args, Command};
use clap_complete::Shell;

use crate::{exit, output};

/// Writes the man pages: elect.1, elect-run.1 and so on
#[derive(Debug, Args)]
pub(crate) struct Man {
    /// Output directory, such as /usr/local/share/man/man1
    dir: PathBuf,
}

impl Man {
    pub(crate) fn execute(self, elect: Command) -> Result<u8> {
        let written = fs::create_dir_all(&self.dir).and_then(|()| clap_mangen::generate_to(elect, &self.dir));
        written.with_context(|| format!("cannot write the man pages to {}", self.dir.display()))?;
        Ok(exit::SUCCESS)
    }
}

/// Prints a shell completion script
///
/// For bash, add this to ~/.bashrc: source <(elect completions bash)
#[derive(Debug, Args)]
pub(crate) struct Completions {
    /// The shell to generate the script for
    shell: Shell,
}

impl Completions {
    pub(crate) fn execute(self, mut elect: Command) -> Result<u8> {
        let mut script = Vec::new();
        clap_complete::generate(self.shell, &mut elect, "elect", &mut script);
        output::print(String::from_utf8(script)?.trim_end())?;
        Ok(exit::SUCCESS)
    }
}
