//! Helpers for running external commands.

use std::{
    env,
    ffi::{OsStr, OsString},
    fs::{self, File},
    io::Write,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use anyhow::{Context, Result, bail};

/// A command, printed before it runs.
#[derive(Debug)]
pub(crate) struct Run {
    command: Command,
}

impl Run {
    /// Creates a command without the environment variables that cargo has set for this package. Build scripts such as
    /// ring's depend on these variables, so a nested cargo that inherited them would rebuild half of the workspace.
    pub(crate) fn new(program: impl AsRef<OsStr>) -> Self {
        let mut command = Command::new(program);
        for name in package_variables() {
            command.env_remove(name);
        }
        Self { command }
    }

    /// Creates a command for the cargo binary that started this process.
    pub(crate) fn cargo() -> Self {
        Self::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()))
    }

    pub(crate) fn args<S: AsRef<OsStr>>(mut self, args: impl IntoIterator<Item = S>) -> Self {
        self.command.args(args);
        self
    }

    pub(crate) fn env(mut self, name: &str, value: impl AsRef<OsStr>) -> Self {
        self.command.env(name, value);
        self
    }

    pub(crate) fn current_dir(mut self, folder: &Path) -> Self {
        self.command.current_dir(folder);
        self
    }

    /// Runs the command with inherited standard input and output. Fails unless the command succeeds.
    pub(crate) fn succeed(mut self) -> Result<()> {
        self.print();
        let status = self.command.status().with_context(|| self.cannot_start())?;
        if !status.success() {
            bail!("`{}` failed ({status})", line(&self.command));
        }
        Ok(())
    }

    /// Runs an installer, and appends its output to `setup.log` in the target directory. If the installer fails,
    /// the error quotes the end of that output.
    pub(crate) fn install(mut self) -> Result<()> {
        const QUOTED_LINES: usize = 5;
        let path = target_dir().join("setup.log");
        fs::create_dir_all(target_dir())?;
        let log = File::options().create(true).append(true).open(&path);
        let mut log = log.with_context(|| format!("cannot write {}", path.display()))?;
        writeln!(log, "$ {}", line(&self.command))?;
        let start = usize::try_from(log.metadata()?.len())?;
        self.command.stdout(log.try_clone()?).stderr(log);
        let status = self.command.status().with_context(|| self.cannot_start())?;
        if !status.success() {
            let log = fs::read(&path)?;
            let output = String::from_utf8_lossy(log.get(start..).unwrap_or_default());
            let lines = Vec::from_iter(output.lines());
            let end = lines[lines.len().saturating_sub(QUOTED_LINES)..].join("\n  ");
            bail!("the installer failed ({status}). Its output in {} ends with:\n  {end}", path.display());
        }
        Ok(())
    }

    /// Returns whether the command can be started and succeeds. Discards its output.
    pub(crate) fn try_quietly(mut self) -> bool {
        self.command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        self.command.status().is_ok_and(|status| status.success())
    }

    /// Runs the command, and returns its standard output.
    pub(crate) fn output(mut self) -> Result<String> {
        let output = self.command.stderr(Stdio::inherit()).output().with_context(|| self.cannot_start())?;
        if !output.status.success() {
            bail!("`{}` failed ({})", line(&self.command), output.status);
        }
        Ok(String::from_utf8(output.stdout)?)
    }

    /// Prints the command, and returns it unstarted.
    pub(crate) fn into_command(self) -> Command {
        self.print();
        self.command
    }

    /// Returns the command unstarted, without printing it.
    pub(crate) fn into_quiet_command(self) -> Command {
        self.command
    }

    fn print(&self) {
        println!("$ {}", line(&self.command));
    }

    fn cannot_start(&self) -> String {
        format!("cannot start `{}`", line(&self.command))
    }
}

/// Formats the command as a user would type it.
pub(crate) fn line(command: &Command) -> String {
    // `CARGO` holds a full path. Print only the file name, which is easier to read and copy.
    let program = Path::new(command.get_program()).file_name().unwrap_or_default();
    let words = [program].into_iter().chain(command.get_args());
    words.map(OsStr::to_string_lossy).collect::<Vec<_>>().join(" ")
}

/// Returns the environment variables that cargo sets to describe the `xtask` package to this program.
fn package_variables() -> impl Iterator<Item = OsString> {
    let names = env::vars_os().map(|(name, _)| name);
    names.filter(|name| {
        ["CARGO_PKG_", "CARGO_MANIFEST_"].iter().any(|it| name.to_string_lossy().starts_with(it))
    })
}

/// Returns cargo's target directory, as an absolute path.
pub(crate) fn target_dir() -> PathBuf {
    let target = env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into());
    env::current_dir().unwrap_or_default().join(target)
}

/// Returns the project's tracked and untracked files, except for ignored files. A deleted file is listed until its
/// deletion is staged.
pub(crate) fn source_files() -> Result<Vec<String>> {
    let list =
        Run::new("git").args(["ls-files", "--cached", "--others", "--exclude-standard", "-z"]).output()?;
    Ok(list.split_terminator('\0').map(str::to_owned).collect())
}

/// Searches `PATH` and the `sbin` directories for `program`, and returns its full path.
pub(crate) fn on_path(program: &str) -> Option<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    env::split_paths(&path)
        .chain(["/usr/sbin", "/sbin"].map(PathBuf::from))
        .map(|folder| folder.join(program))
        .find(|candidate| candidate.is_file())
}
