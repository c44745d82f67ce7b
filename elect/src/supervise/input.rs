//! Gives each run of COMMAND the same standard input. Otherwise a later run could find its input already
//! consumed, and succeed without doing its work.

use std::{
    ffi::OsString,
    fs,
    future::pending,
    io::{self, ErrorKind, stdin},
    os::unix::fs::FileTypeExt,
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result, bail};
use election_core::Backoff;
use rustix::{
    fs::{FileType, Mode, OFlags, SeekFrom, fstat, open, seek, tell},
    io::{Errno, ioctl_fionread},
    pipe::{SpliceFlags, tee},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::unix::pipe,
    time::sleep,
};

use super::{
    procfs::descriptor_path,
    watchdog::{Order, Orders},
};

const CHUNK_BYTES: usize = 64 * 1024;

/// Maximum amount of piped input that is kept in memory for later runs.
const MAX_KEPT_MIB: usize = 64;

pub(crate) enum Input {
    /// COMMAND inherits the standard input unchanged.
    Inherited,
    /// A file, which is read again from this offset.
    File(u64),
    /// A pipe or a socket. It may never end, so it is read only as fast as COMMAND consumes it.
    Stream(Stream),
}

pub(crate) struct Stream {
    source: tokio::io::Stdin,
    /// Whether COMMAND has ever read from the stream.
    is_wanted: bool,
    /// Everything read so far, or `None` once that exceeds `MAX_KEPT_MIB`.
    kept: Option<Vec<u8>>,
    error: Option<io::Error>,
    /// The pipe to the next run.
    pipe: Option<pipe::Sender>,
}

impl Input {
    /// Wraps this process's standard input so that it can be replayed. A terminal or `/dev/null` is
    /// inherited.
    pub(crate) fn repeatable() -> Self {
        match fstat(stdin()).map(|status| FileType::from_raw_mode(status.st_mode)) {
            Ok(FileType::Fifo | FileType::Socket) => Self::Stream(Stream {
                source: tokio::io::stdin(),
                is_wanted: false,
                kept: Some(Vec::new()),
                error: None,
                pipe: None,
            }),
            _ => tell(stdin()).map_or(Self::Inherited, Self::File),
        }
    }

    /// Sets the watchdog's standard input, which the next run of COMMAND inherits.
    pub(super) fn connect(&mut self, watchdog: &mut Command) -> io::Result<()> {
        if let Self::Stream(stream) = self {
            let (sender, receiver) = pipe::pipe()?;
            watchdog.stdin(receiver.into_blocking_fd()?);
            stream.pipe = Some(sender);
        }
        Ok(())
    }

    /// Rewinds the input. Call this before each run. Fails if the run would not get the whole input.
    pub(crate) fn rewind(&self) -> Result<()> {
        match self {
            Self::File(offset) => seek(stdin(), SeekFrom::Start(*offset))
                .map(drop)
                .context("cannot read the standard input again"),
            Self::Stream(Stream { kept: None, .. }) => bail!(
                "cannot replay the standard input, because it is a pipe with more than {MAX_KEPT_MIB} MiB: redirect it \
                 from a file, or move the pipeline into COMMAND"
            ),
            _ => self.check(),
        }
    }

    /// Fails if reading the input failed. COMMAND would have seen that error as a normal end of input.
    pub(crate) fn check(&self) -> Result<()> {
        match self {
            Self::Stream(Stream { error: Some(error), .. }) => {
                bail!("cannot read the standard input: {error}")
            }
            _ => Ok(()),
        }
    }

    /// Copies the input to COMMAND while it runs. Dropping the future loses no data for the next run.
    pub(super) async fn feed(&mut self, orders: &Orders) -> ! {
        if let Self::Stream(stream) = self
            && let Some(pipe) = stream.pipe.take()
        {
            // Ignore write errors, because COMMAND need not read all of its input.
            let _ = stream.copy_to(pipe).await;
            orders.send(&Order::EndOfInput);
        }
        pending().await
    }
}

impl Stream {
    async fn copy_to(&mut self, mut pipe: pipe::Sender) -> io::Result<()> {
        let kept = self.kept.as_deref().unwrap_or_default();
        pipe.write_all(kept).await?;
        let mut offered = if self.is_wanted { 0 } else { offer(&pipe).await };
        self.is_wanted = true;
        let mut buffer = vec![0; CHUNK_BYTES];
        loop {
            match self.source.read(&mut buffer).await {
                Ok(0) => return Ok(()),
                Ok(length) => {
                    self.kept.take_if(|kept| kept.len() + length > MAX_KEPT_MIB << 20);
                    self.kept.iter_mut().for_each(|kept| kept.extend_from_slice(&buffer[..length]));
                    pipe.write_all(&buffer[offered.min(length)..length]).await?;
                    offered = offered.saturating_sub(length);
                }
                // The parent process has left the standard input in non-blocking mode.
                Err(error) if error.kind() == ErrorKind::WouldBlock => sleep(Duration::from_millis(20)).await,
                Err(error) => {
                    self.error = Some(error);
                    return Ok(());
                }
            }
        }
    }
}

/// Copies the start of the input to `pipe` without consuming it, waits until COMMAND reads, and returns the
/// number of bytes copied. If COMMAND never reads, the input remains for the calling script, as in a
/// `while read` loop. Returns 0 for a socket, which `tee` does not support.
async fn offer(pipe: &pipe::Sender) -> usize {
    let mut backoff = Backoff::new(Duration::from_millis(2), Duration::from_millis(500));
    let offered = loop {
        match tee(stdin(), pipe, CHUNK_BYTES, SpliceFlags::NONBLOCK) {
            Err(Errno::AGAIN | Errno::INTR) => sleep(backoff.next_delay()).await,
            offered => break offered.unwrap_or(0),
        }
    };
    backoff.reset();
    while offered > 0 && ioctl_fionread(pipe) == Ok(offered as u64) {
        sleep(backoff.next_delay()).await;
    }
    offered
}

/// The other readable descriptors that COMMAND inherits, as in `psql -f <(…)`. Their input cannot be
/// replayed.
pub(crate) struct OtherInputs {
    /// Each descriptor, with its position before the first run.
    positions: Vec<(u32, Position)>,
    has_run: bool,
}

/// A descriptor's read position, which changes when COMMAND reads from it.
enum Position {
    Offset(u64),
    /// The number of unread bytes in a pipe.
    Unread(u64),
}

impl Position {
    fn is_past(&self, first: &Self) -> bool {
        match (self, first) {
            (Self::Offset(now), Self::Offset(first)) => now > first,
            (Self::Unread(now), Self::Unread(first)) => now < first,
            _ => false,
        }
    }
}

impl OtherInputs {
    pub(crate) fn find() -> Self {
        let names = fs::read_dir("/proc/self/fd").into_iter().flatten().flatten();
        let numbers =
            names.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).filter(|number| *number > 2);
        Self {
            positions: numbers.filter_map(|number| Some((number, position(number)?))).collect(),
            has_run: false,
        }
    }

    /// Fails if an earlier run has read from one of the descriptors, or if `command` names one of the pipes
    /// as `/dev/fd/N` and has already run. Call this before each run.
    pub(crate) fn check(&mut self, command: &[OsString]) -> Result<()> {
        let has_run = std::mem::replace(&mut self.has_run, true);
        for (number, first) in self.positions.iter().filter(|_| has_run) {
            let names_it =
                |argument: &OsString| argument.to_string_lossy().ends_with(&format!("/fd/{number}"));
            let is_named_pipe = matches!(first, Position::Unread(_)) && command.iter().any(names_it);
            if is_named_pipe || position(*number).is_some_and(|now| now.is_past(first)) {
                bail!(
                    "an earlier run has consumed the input on file descriptor {number}: pass that input as standard input \
                     or as a file name, or open it inside COMMAND"
                );
            }
        }
        Ok(())
    }
}

/// Returns the position of a descriptor, or `None` unless the descriptor is inheritable and read-only.
fn position(number: u32) -> Option<Position> {
    let info = fs::read_to_string(format!("/proc/self/fdinfo/{number}")).ok()?;
    let field = |name| info.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
    let flags = OFlags::from_bits_retain(u32::from_str_radix(field("flags:")?, 8).ok()?);
    if flags.intersects(OFlags::CLOEXEC | OFlags::WRONLY | OFlags::RDWR) {
        return None;
    }
    let path = descriptor_path(number);
    if !fs::metadata(&path).ok()?.file_type().is_fifo() {
        return field("pos:")?.parse().ok().map(Position::Offset);
    }
    let pipe = open(path, OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty()).ok()?;
    ioctl_fionread(pipe).ok().map(Position::Unread)
}
