//! [`Recorder`]: writes the history of one process.

use std::fs::File;
use std::io::{ErrorKind, Read, Seek, SeekFrom, Write};
use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result};

use super::clock::{verify_unfaked, wall_ns};
use super::{Event, Fault, Op, Phase, Stamp};

/// How often the clock is compared with `/proc/uptime`.
const VERIFY_CLOCK_EVERY: Duration = Duration::from_secs(1);

/// Writes each event of a process with a single `write`, so that a SIGKILL can tear only the last line.
#[derive(Debug)]
pub struct Recorder {
    identity: Identity,
    state: Mutex<State>,
}

/// Identifies the process that writes a history.
#[derive(Clone, Debug)]
pub struct Identity {
    /// The candidate's or observer's id, or `harness`.
    pub id: String,
    /// How many times this id has been started, counting this one.
    pub incarnation: u32,
    /// The election.
    pub election: String,
}

#[derive(Debug)]
struct State {
    file: File,
    seq: u64,
    /// When the clock was last compared with `/proc/uptime`.
    clock_verified: u64,
}

impl Recorder {
    /// Opens the file for appending, even if the previous incarnation was killed in the middle of a line.
    ///
    /// # Errors
    /// When the file cannot be written, or this process's clocks are faked.
    pub fn open(path: &Path, identity: Identity) -> Result<Self> {
        let open = || -> std::io::Result<File> {
            let mut file = File::options().create(true).append(true).read(true).open(path)?;
            end_torn_line(&mut file)?;
            Ok(file)
        };
        let file = open().with_context(|| format!("cannot open the history {}", path.display()))?;
        let recorder = Self { identity, state: Mutex::new(State { file, seq: 0, clock_verified: 0 }) };
        recorder.record(Event::new(Op::Run, Phase::Invoke))?;
        Ok(recorder)
    }

    /// This process's incarnation number.
    pub fn incarnation(&self) -> u32 {
        self.identity.incarnation
    }

    /// Timestamps the event and writes it. Call this *before* an operation for `invoke`, and after it for the outcome.
    ///
    /// # Errors
    /// If the write fails. The history is then incomplete, so the process should exit.
    pub fn record(&self, mut event: Event) -> Result<()> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let stamp = Stamp::now();
        if stamp.mono_ns.saturating_sub(state.clock_verified) >= VERIFY_CLOCK_EVERY.as_nanos() as u64 {
            verify_unfaked()?;
            state.clock_verified = stamp.mono_ns;
        }
        event.mono_ns = stamp.mono_ns;
        event.boot_ns = stamp.boot_ns;
        event.wall_ns = Some(wall_ns());
        event.pid = std::process::id();
        event.incarnation = self.identity.incarnation;
        event.id.clone_from(&self.identity.id);
        event.election.clone_from(&self.identity.election);
        event.seq = state.seq;
        state.seq += 1;
        let mut line = serde_json::to_vec(&event)?;
        line.push(b'\n');
        let written = state.file.write(&line).context("cannot write to the history")?;
        anyhow::ensure!(written == line.len(), "short write to the history: the disk is full");
        Ok(())
    }
}

/// The number of the next incarnation to write this history, found by counting `run`/`invoke` events.
///
/// # Errors
/// If the file exists but cannot be read.
pub fn next_incarnation(path: &Path) -> Result<u32> {
    let lines = match std::fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(1),
        lines => lines.with_context(|| format!("cannot read the history {}", path.display()))?,
    };
    let first = br#""op":"run","phase":"invoke""#;
    let begun =
        lines.split(|byte| *byte == b'\n').filter(|line| line.windows(first.len()).any(|at| at == first));
    Ok(u32::try_from(begun.count())? + 1)
}

/// Terminates a line torn by a kill, so that it does not corrupt the next one.
fn end_torn_line(file: &mut File) -> std::io::Result<()> {
    if file.seek(SeekFrom::End(0))? == 0 {
        return Ok(());
    }
    file.seek(SeekFrom::End(-1))?;
    let mut last = [0];
    file.read_exact(&mut last)?;
    if last != *b"\n" {
        file.write_all(b"\n")?;
    }
    Ok(())
}

/// Records the stages of a fault, so that the checker knows when it was certainly active and when it may have been.
#[derive(Debug)]
pub struct Injection<'r> {
    recorder: &'r Recorder,
    fault: Fault,
}

impl Recorder {
    /// Call this before injecting a fault.
    ///
    /// # Errors
    /// As [`record`](Self::record).
    pub fn inject(&self, fault: Fault) -> Result<Injection<'_>> {
        let injection = Injection { recorder: self, fault };
        injection.write(Phase::Invoke)?;
        Ok(injection)
    }
}

impl Injection<'_> {
    /// The fault, to add what is learned later (the token it hit, whether it took effect). The next event records it.
    pub fn fault(&mut self) -> &mut Fault {
        &mut self.fault
    }

    /// Call this once the fault is certainly active, and again just before lifting it.
    ///
    /// # Errors
    /// As [`Recorder::record`].
    pub fn is_active(&self) -> Result<()> {
        self.write(Phase::Info)
    }

    /// Call this once the fault is certainly over.
    ///
    /// # Errors
    /// As [`Recorder::record`].
    pub fn is_over(self) -> Result<()> {
        self.write(Phase::Ok)
    }

    fn write(&self, phase: Phase) -> Result<()> {
        self.recorder.record(Event { fault: Some(self.fault.clone()), ..Event::new(Op::Fault, phase) })
    }
}
