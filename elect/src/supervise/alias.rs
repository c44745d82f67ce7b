//! [`Alias`]: runs this binary so that the kernel reports another file as the process's executable.

use std::{
    fs::{self, File},
    io,
    os::{
        fd::{AsRawFd, OwnedFd, RawFd},
        unix::process::CommandExt,
    },
    path::PathBuf,
    process::{self, Command, Stdio},
};

use anyhow::{Context, Result, ensure};
use rustix::{
    fs::{MemfdFlags, memfd_create},
    process::{DumpableBehavior, Resource, dumpable_behavior, getrlimit},
};

use super::procfs::descriptor_path;

const OWN_BINARY: &str = "/proc/self/exe";

/// A way to run this binary. It holds the binary as a descriptor, because the path would mention `elect`, and may lead to
/// another release by now.
pub(super) struct Alias {
    /// The dynamic loader, which then counts as the executable. Without one, `binary` is a copy in memory.
    loader: Option<PathBuf>,
    binary: File,
}

/// A process that is about to be started through an [`Alias`].
///
/// Every new process inherits `binary`, so drop this value as soon as the command has started.
pub(super) struct Launch<'a> {
    alias: &'a Alias,
    binary: OwnedFd,
}

impl Alias {
    /// Returns `None` for PID 1, whose death ends all other processes anyway, or after a warning.
    pub(super) fn find() -> Option<Self> {
        if process::id() == 1 {
            return None;
        }
        let found = Self::through_loader().and_then(Self::tried).or_else(|_| Self::copy()?.tried());
        let warn = |error: &anyhow::Error| {
            tracing::warn!(
                error = format!("{error:#}"),
                "killing all processes by the path of `elect`, as `killall PATH` does, would leave COMMAND's children running"
            );
        };
        found.inspect_err(warn).ok()
    }

    fn through_loader() -> Result<Self> {
        Ok(Self {
            loader: Some(loader_path().context("no dynamic loader")?),
            binary: File::open(OWN_BINARY)?,
        })
    }

    fn copy() -> Result<Self> {
        let mut original = File::open(OWN_BINARY).context("cannot read this binary")?;
        let size = original.metadata()?.len();
        ensure!(
            getrlimit(Resource::Fsize).current.is_none_or(|limit| size <= limit),
            "a copy of this binary would exceed the file size limit (`ulimit -f`)"
        );
        let create = |flags| memfd_create("guardian", MemfdFlags::CLOEXEC | flags);
        // Kernels before 6.3 do not know `EXEC`, and do not need it.
        let mut copy = File::from(create(MemfdFlags::EXEC).or_else(|_| create(MemfdFlags::empty()))?);
        io::copy(&mut original, &mut copy).context("cannot copy this binary into memory")?;
        // Some kernels refuse to run a file that is open for writing.
        Ok(Self { loader: None, binary: File::open(descriptor_path(copy.as_raw_fd()))? })
    }

    /// Checks that the binary runs in this way, which a security policy may forbid.
    fn tried(self) -> Result<Self> {
        ensure!(
            dumpable_behavior() == Ok(DumpableBehavior::Dumpable),
            "another file would lack this binary's capabilities or set-user-ID bit"
        );
        let trial =
            self.launch()?.command().arg("--help").stdout(Stdio::null()).stderr(Stdio::null()).status();
        let trial = trial.context("cannot run this binary from memory")?;
        ensure!(trial.success(), "a trial run has failed with {trial}");
        Ok(self)
    }

    /// Returns whether an upgrade of the C library has removed the loader.
    pub(super) fn is_gone(&self) -> bool {
        self.loader.as_ref().is_some_and(|loader| !loader.exists())
    }

    pub(super) fn launch(&self) -> io::Result<Launch<'_>> {
        Ok(Launch { alias: self, binary: rustix::io::dup(&self.binary)? })
    }
}

impl Launch<'_> {
    /// Returns a `Command` that runs this binary. Pass [`descriptor`](Self::descriptor) to it, for [`Binary::inherited`].
    pub(super) fn command(&self) -> Command {
        let binary = descriptor_path(self.descriptor());
        let Some(loader) = &self.alias.loader else { return Command::new(binary) };
        let mut command = Command::new(loader);
        command.arg(binary);
        command
    }

    pub(super) fn descriptor(&self) -> RawFd {
        self.binary.as_raw_fd()
    }
}

/// This binary, in a process that a [`Launch`] has started. `/proc/self/exe` may be the loader there.
pub(super) struct Binary(File);

impl Binary {
    /// Replaces `descriptor` with one that COMMAND will not inherit.
    pub(super) fn inherited(descriptor: RawFd) -> io::Result<Self> {
        let file = File::open(descriptor_path(descriptor))?;
        nix::unistd::close(descriptor)?;
        Ok(Self(file))
    }

    pub(super) fn command(&self) -> Command {
        let mut command = Command::new(descriptor_path(self.0.as_raw_fd()));
        command.arg0("elect");
        command
    }
}

/// Returns the file that the kernel has mapped as this process's dynamic loader.
fn loader_path() -> Option<PathBuf> {
    /// The key of the loader's address in the auxiliary vector.
    const AT_BASE: usize = 7;
    let vector = fs::read("/proc/self/auxv").ok()?;
    let words = Vec::from_iter(vector.as_chunks().0.iter().map(|word| usize::from_ne_bytes(*word)));
    let [_, address] = words.as_chunks().0.iter().find(|[key, _]| *key == AT_BASE)?;
    let maps = fs::read("/proc/self/maps").ok()?;
    let maps = String::from_utf8_lossy(&maps);
    let mapping = maps.lines().find(|line| line.starts_with(&format!("{address:08x}-")))?;
    mapping.split_whitespace().nth(5).map(PathBuf::from)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    /// `killall PATH` and `pidof` compare the device and the inode. A static build has only the copy.
    #[test]
    fn each_alias_runs_this_binary_as_another_executable() -> Result<()> {
        let identity = |path: &str| fs::metadata(path).map(|file| (file.dev(), file.ino()));
        for alias in [Alias::through_loader()?, Alias::copy()?] {
            let alias = alias.tried()?;
            let launch = alias.launch()?;
            let mut command = launch.command();
            let program = command.get_program().to_str().context("a path")?;
            assert_ne!(identity(program)?, identity(OWN_BINARY)?);
            let tests = String::from_utf8(command.arg("--list").output()?.stdout)?;
            assert!(tests.contains("each_alias_runs_this_binary"), "{tests}");
        }
        Ok(())
    }
}
