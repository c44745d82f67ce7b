//! [`SeedRunner`]: runs many seeds, each in its own process so that no state leaks between them.

mod summary;

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

use anyhow::{Context, Result, bail, ensure};
use tempfile::TempDir;

pub use summary::Summary;

use crate::outcome::Outcome;
use crate::scenario::Backend;

/// The library that replaces libc's randomness and clocks in a run.
const PRELOAD: &str = include_str!("preload.c");

/// One seed in this many is run twice, to check determinism.
const REPEAT_EVERY: u64 = 100;

/// Starts a child process for each seed.
#[derive(Debug)]
pub struct SeedRunner {
    backend: Backend,
    program: PathBuf,
    library: PathBuf,
    /// Holds `library`, and is deleted on drop.
    _folder: TempDir,
}

impl SeedRunner {
    /// A runner that starts `program`, for Raft. Compiles the preloaded library.
    ///
    /// # Errors
    /// When there is no C compiler.
    pub fn new(program: &Path) -> Result<Self> {
        let folder = tempfile::tempdir()?;
        let (source, library) = (folder.path().join("preload.c"), folder.path().join("preload.so"));
        std::fs::write(&source, PRELOAD)?;
        let mut compiler = Command::new("cc");
        compiler.args(["-shared", "-fPIC", "-O2", "-o"]).arg(&library).arg(&source).arg("-ldl");
        let output = compiler.output().context("cannot start cc: a C compiler is needed")?;
        ensure!(output.status.success(), "cc: {}", String::from_utf8_lossy(&output.stderr));
        let program = program.to_owned();
        Ok(Self { backend: Backend::Raft, program, library, _folder: folder })
    }

    /// Simulates this engine instead.
    #[must_use]
    pub fn with_backend(self, backend: Backend) -> Self {
        Self { backend, ..self }
    }

    fn command(&self, seed: u64) -> Command {
        let mut command = Command::new(&self.program);
        command.args(["--backend", self.backend.name(), "--child", &seed.to_string()]).stdin(Stdio::null());
        command.env("LD_PRELOAD", &self.library).env("ELECTION_SIM_SEED", seed.to_string());
        command
    }

    /// Runs a seed and returns its standard output.
    ///
    /// # Errors
    /// When it cannot be started or fails.
    pub fn print(&self, seed: u64, verbose: bool) -> Result<Vec<u8>> {
        let mut command = self.command(seed);
        command.args(verbose.then_some("--verbose"));
        let output = command.output().context("cannot start a run")?;
        if !output.status.success() {
            // Show the events that led to the failure, if the run was verbose.
            std::io::stdout().write_all(&output.stdout)?;
            let (status, stderr) = (output.status, last_lines(&output.stderr));
            bail!("the run of seed {seed} failed ({status}): {stderr}\n{}", replay_hint(self.backend, seed));
        }
        Ok(output.stdout)
    }

    /// Runs a seed.
    ///
    /// # Errors
    /// As [`print`](Self::print).
    pub fn run(&self, seed: u64) -> Result<Outcome> {
        serde_json::from_slice(&self.print(seed, false)?).context("a run prints its outcome")
    }

    /// Runs a seed twice and checks that the outputs are equal, including [`Outcome::digest`].
    pub(crate) fn run_twice(&self, seed: u64) -> Result<Outcome> {
        let first = self.print(seed, false)?;
        ensure!(
            first == self.print(seed, false)?,
            "seed {seed} is not deterministic: its second run gave different output"
        );
        serde_json::from_slice(&first).context("a run prints its outcome")
    }

    /// Runs a seed and prints its events.
    ///
    /// # Errors
    /// As [`print`](Self::print).
    pub fn replay(&self, seed: u64) -> Result<Outcome> {
        let output = self.print(seed, true)?;
        let output = output.strip_suffix(b"\n").unwrap_or(&output);
        let last = output.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
        std::io::stdout().write_all(&output[..last])?;
        serde_json::from_slice(&output[last..]).context("a run prints its outcome")
    }

    /// Runs many seeds, `jobs` at a time. Calls `each` with every outcome, and stops early if it returns false. Every
    /// hundredth seed is run twice.
    ///
    /// # Errors
    /// When a run fails or is not deterministic.
    pub fn all(
        &self,
        seeds: std::ops::Range<u64>,
        jobs: usize,
        each: impl FnMut(&Outcome) -> bool + Send,
    ) -> Result<Summary> {
        let (next, enough) = (AtomicU64::new(seeds.start), AtomicBool::new(false));
        let shared = Mutex::new((Summary::default(), each));
        let work = || -> Result<()> {
            loop {
                let seed = next.fetch_add(1, Ordering::SeqCst);
                if seed >= seeds.end || enough.load(Ordering::SeqCst) {
                    return Ok(());
                }
                let outcome = if seed % REPEAT_EVERY == 0 { self.run_twice(seed) } else { self.run(seed) };
                let outcome = outcome.inspect_err(|_| enough.store(true, Ordering::SeqCst))?;
                let mut guard = shared.lock().expect("no run panics while it is counted");
                let (summary, each) = &mut *guard;
                summary.add(&outcome);
                if !each(&outcome) {
                    enough.store(true, Ordering::SeqCst);
                }
            }
        };
        thread::scope(|scope| {
            let workers: Vec<_> = (0..jobs.max(1)).map(|_| scope.spawn(work)).collect();
            workers.into_iter().try_for_each(|worker| worker.join().expect("it does not panic"))
        })?;
        let (mut summary, _) = shared.into_inner().expect("no run panics while it is counted");
        summary.violated.sort();
        Ok(summary)
    }
}

/// The command that replays a seed.
pub fn replay_hint(backend: Backend, seed: u64) -> String {
    match backend {
        Backend::Raft => format!("again: cargo xtask sim --seed {seed}"),
        Backend::Paxos => format!("again: cargo xtask sim --backend paxos --seed {seed}"),
    }
}

fn last_lines(text: &[u8]) -> String {
    let text = String::from_utf8_lossy(text);
    let lines: Vec<&str> = text.lines().rev().take(20).collect();
    lines.into_iter().rev().collect::<Vec<_>>().join("\n")
}
