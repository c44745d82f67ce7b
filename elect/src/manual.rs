//! `elect man` and `elect completions`, which are made from the same definitions as `--help`.

use std::{fs, path::PathBuf};

use anyhow::{Context, Result};
use clap::{Args, Command};
use clap_complete::Shell;

use crate::{exit, output};

/// Writes the man pages: elect.1, elect-run.1 and so on
#[derive(Debug, Args)]
pub(crate) struct Man {
    /// The folder, such as /usr/local/share/man/man1
    folder: PathBuf,
}

impl Man {
    pub(crate) fn execute(self, elect: Command) -> Result<u8> {
        let written =
            fs::create_dir_all(&self.folder).and_then(|()| clap_mangen::generate_to(elect, &self.folder));
        written.with_context(|| format!("cannot write the man pages to {}", self.folder.display()))?;
        Ok(exit::SUCCESS)
    }
}

/// Prints the completions for a shell
///
/// For bash, add this to ~/.bashrc: source <(elect completions bash)
#[derive(Debug, Args)]
pub(crate) struct Completions {
    /// The shell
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
