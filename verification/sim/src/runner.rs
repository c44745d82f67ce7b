//! [`SeedRunner`]: runs many seeds, each in a process of its own, so that nothing of one is left for the next.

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

use crate::Outcome;

/// What the runs draw their randomness from, in front of libc's.
const GETRANDOM: &str = include_str!("getrandom.c");

/// Of that many seeds one is run twice, to see that it has the same bytes.
const REPEATED: u64 = 100;

/// Starts the processes of runs.
#[derive(Debug)]
pub struct SeedRunner {
    program: PathBuf,
    /// The planted defect that is alive in the runs.
    defect: Option<&'static str>,
    library: PathBuf,
    /// Goes with it.
    _folder: TempDir,
}

impl SeedRunner {
    /// Of this program.
    ///
    /// # Errors
    /// When there is no C compiler.
    pub fn new(program: &Path) -> Result<Self> {
        let folder = tempfile::tempdir()?;
        let (source, library) = (folder.path().join("getrandom.c"), folder.path().join("getrandom.so"));
        std::fs::write(&source, GETRANDOM)?;
        let mut compiler = Command::new("cc");
        compiler.args(["-shared", "-fPIC", "-O2", "-o"]).arg(&library).arg(&source);
        let output = compiler.output().context("cannot start cc: a C compiler is needed")?;
        ensure!(output.status.success(), "cc: {}", String::from_utf8_lossy(&output.stderr));
        let program = program.to_owned();
        Ok(Self { program, defect: None, library, _folder: folder })
    }

    /// The same, with a planted defect alive in the runs, if the program was built for it.
    #[must_use]
    pub fn with_defect(mut self, defect: &'static str) -> Self {
        self.defect = Some(defect);
        self
    }

    fn command(&self, seed: u64) -> Command {
        let mut command = Command::new(&self.program);
        command.args(["--child", &seed.to_string()]).stdin(Stdio::null());
        // The others on the machine are not the run's: what it inherits would be a part of what it does.
        command.env_remove("ELECTION_ZOO").envs(self.defect.map(|defect| ("ELECTION_ZOO", defect)));
        command.env("LD_PRELOAD", &self.library).env("ELECTION_SIM_SEED", seed.to_string());
        command
    }

    /// What the process of a run prints.
    ///
    /// # Errors
    /// When it cannot be started or fails.
    pub fn print(&self, seed: u64, loud: bool) -> Result<Vec<u8>> {
        let mut command = self.command(seed);
        command.args(loud.then_some("--loud"));
        let output = command.output().context("cannot start a run")?;
        if !output.status.success() {
            // A loud run has told what led to it.
            std::io::stdout().write_all(&output.stdout)?;
            let (status, said) = (output.status, last_lines(&output.stderr));
            bail!("the run of seed {seed} failed ({status}): {said}\n{}", again(seed));
        }
        Ok(output.stdout)
    }

    /// The run of a seed.
    ///
    /// # Errors
    /// As [`print`](Self::print).
    pub fn run(&self, seed: u64) -> Result<Outcome> {
        serde_json::from_slice(&self.print(seed, false)?).context("a run prints its outcome")
    }

    /// The run of a seed, made twice: the same events, segments and entries (see [`Outcome::digest`]).
    pub(crate) fn run_twice(&self, seed: u64) -> Result<Outcome> {
        let first = self.print(seed, false)?;
        ensure!(first == self.print(seed, false)?, "seed {seed} had other bytes the second time");
        serde_json::from_slice(&first).context("a run prints its outcome")
    }

    /// The run of a seed, told as it happens.
    ///
    /// # Errors
    /// As [`print`](Self::print).
    pub fn tell(&self, seed: u64) -> Result<Outcome> {
        let story = self.print(seed, true)?;
        let story = story.strip_suffix(b"\n").unwrap_or(&story);
        let last = story.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
        std::io::stdout().write_all(&story[..last])?;
        serde_json::from_slice(&story[last..]).context("a run prints its outcome")
    }

    /// The runs of many seeds, `jobs` at a time; `each` is told of every one. Stops early if it says so. Every hundredth
    /// is [run twice](Self::run_twice).
    ///
    /// # Errors
    /// When a run cannot be carried out, or is another one the second time.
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
                let outcome = if seed % REPEATED == 0 { self.run_twice(seed) } else { self.run(seed) };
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

/// How to run a seed once more, line by line.
#[must_use]
pub fn again(seed: u64) -> String {
    format!("again: cargo xtask sim --seed {seed}")
}

fn last_lines(text: &[u8]) -> String {
    let text = String::from_utf8_lossy(text);
    let lines: Vec<&str> = text.lines().rev().take(20).collect();
    lines.into_iter().rev().collect::<Vec<_>>().join("\n")
}
