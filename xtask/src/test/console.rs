//! Runs commands, writes their output to a log file, and shows only their progress on the console.

use std::{
    fs::{self, File},
    io::{self, BufRead, BufReader, Read, Write},
    mem,
    path::{Path, PathBuf},
    process::Stdio,
    sync::mpsc::{self, RecvTimeoutError, Sender},
    thread,
    time::Duration,
};

use anyhow::{Context, Result};
use indicatif::{MultiProgress, ProgressBar, ProgressDrawTarget, ProgressStyle};

use super::tally::{self, Tally};
use crate::{
    clock::Stopwatch,
    run::{self, Run},
    steps::bold,
};

/// Without a terminal, a running command is reported this often.
const REPORT_EVERY: Duration = Duration::from_secs(60);

/// How often the runner wakes while a command is silent, to draw its live line and to notice a stall.
const TICK: Duration = Duration::from_millis(50);

/// If a tick takes this long, the machine has stood still. A shorter stall ends no session of a test.
const STALL: Duration = Duration::from_millis(200);

/// Of a long output, so many lines are shown at each end. A server's log can have thousands.
const EXCERPT: usize = 20;

/// The console and the log file. Several threads may use it.
#[derive(Debug)]
pub(super) struct Console {
    path: PathBuf,
    log: File,
    /// One live line for each running command. They are hidden unless the output is a terminal.
    live: MultiProgress,
    verbose: bool,
}

impl Console {
    /// Replaces the log file. With `verbose`, the console shows all that goes into it.
    pub(super) fn open(path: PathBuf, verbose: bool) -> Result<Self> {
        let log = path.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| File::create(&path));
        let log = log.with_context(|| format!("cannot write {}", path.display()))?;
        let target = if verbose { ProgressDrawTarget::hidden() } else { ProgressDrawTarget::stdout() };
        Ok(Self { path, log, live: MultiProgress::with_draw_target(target), verbose })
    }

    pub(super) fn log_file(&self) -> &Path {
        &self.path
    }

    /// Writes to the console and to the log.
    pub(super) fn say(&self, text: &str) {
        self.write(text, true);
    }

    fn write(&self, text: &str, show: bool) {
        // One write, so that the lines of several threads stay whole. A full disk is no reason to fail a test.
        let _ = (&self.log).write_all(format!("{text}\n").as_bytes());
        if show || self.verbose {
            self.live.suspend(|| println!("{text}"));
        }
    }

    /// Prints the beginning and the end of an output that is in the log.
    pub(super) fn show(&self, lines: &[&str]) {
        let (start, rest) = lines.split_at(lines.len().min(EXCERPT));
        let (middle, end) = rest.split_at(rest.len().saturating_sub(EXCERPT));
        start.iter().for_each(|line| println!("{line}"));
        if !middle.is_empty() {
            println!("[{} more lines in {}]", middle.len(), self.path.display());
        }
        end.iter().for_each(|line| println!("{line}"));
    }

    /// Runs the command to its end, and then prints one line about it. Kills it if it makes no progress for `patience`.
    pub(super) fn run(&self, name: &str, run: Run, patience: Duration) -> Result<Tally> {
        let mut command = run.into_quiet_command();
        self.write(&format!("{name}: $ {}", run::line(&command)), false);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let watch = Stopwatch::start();
        let mut child =
            command.spawn().with_context(|| format!("cannot start {}", command.get_program().display()))?;
        let (sender, output) = mpsc::channel();
        read_lines(child.stdout.take(), sender.clone());
        read_lines(child.stderr.take(), sender);

        let style = ProgressStyle::with_template("{spinner} {elapsed_precise}  {prefix}: {wide_msg}")?;
        let live = self.live.add(ProgressBar::new_spinner().with_style(style).with_prefix(name.to_owned()));
        let mut tally = Tally::default();
        let (mut reported, mut advanced, mut ticked) = (watch, watch, watch);
        let hangs = loop {
            let received = output.recv_timeout(TICK);
            if mem::replace(&mut ticked, Stopwatch::start()).elapsed() >= STALL {
                tally.note_stall();
            }
            match received {
                Ok(line) => {
                    if !tally::is_json(&line) {
                        self.write(&format!("{name}: {line}"), false);
                    }
                    tally.add(&line);
                }
                Err(RecvTimeoutError::Timeout) => live.tick(),
                Err(RecvTimeoutError::Disconnected) => break false,
            }
            if live.message() != tally.to_string() {
                live.set_message(tally.to_string());
                advanced = ticked;
            } else if advanced.elapsed() >= patience {
                // Its servers end with it.
                child.kill()?;
                break true;
            }
            if self.live.is_hidden() && reported.elapsed() >= REPORT_EVERY {
                reported = ticked;
                self.say(&format!("{:>7.1} s  ...     {name}: {tally}", watch.elapsed().as_secs_f64()));
            }
        };
        live.finish_and_clear();
        let status = child.wait()?;
        if hangs {
            tally.fail(format!("killed after {} without progress", humantime::format_duration(patience)));
        } else if !status.success() || tally.is_running {
            tally.fail(format!("the program ended with {status}"));
        }
        let verdict = if tally.is_success() { "ok    ".to_owned() } else { bold("failed") };
        let line = format!("{:>7.1} s  {verdict}  {name}: {tally}", watch.elapsed().as_secs_f64());
        self.say(line.trim_end_matches(": "));
        Ok(tally)
    }
}

fn read_lines(stream: Option<impl Read + Send + 'static>, sender: Sender<String>) {
    let Some(stream) = stream else { return };
    thread::spawn(move || {
        let mut lines = BufReader::new(stream).split(b'\n').map_while(io::Result::ok);
        lines.try_for_each(|line| sender.send(String::from_utf8_lossy(&line).into_owned()))
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_has_both_streams_and_the_result() -> Result<()> {
        let folder = tempfile::tempdir()?;
        let console = Console::open(folder.path().join("new/test.log"), false)?;
        let script = "echo running 2 tests; echo test a ... ok; echo a panic >&2; exit 3";
        let tally = console.run("core", Run::new("sh").args(["-c", script]), Duration::MAX)?;
        assert_eq!(tally.problems()[0].reason, "the program ended with exit status: 3");
        let log = fs::read_to_string(console.log_file())?;
        for words in ["core: test a ... ok\n", "core: a panic\n", "core: 1 of 2 tests\n"] {
            assert!(log.contains(words), "{words:?} is not in\n{log}");
        }
        Ok(())
    }

    #[test]
    fn a_program_that_exits_before_its_summary_has_failed() -> Result<()> {
        let folder = tempfile::tempdir()?;
        let console = Console::open(folder.path().join("test.log"), false)?;
        assert!(console.run("core", Run::new("echo").args(["running 2 tests"]), Duration::MAX)?.is_final());
        Ok(())
    }

    #[test]
    fn a_test_that_hangs_is_ended_and_named() -> Result<()> {
        let folder = tempfile::tempdir()?;
        let console = Console::open(folder.path().join("test.log"), false)?;
        let script =
            "printf 'test %s has been running for over 60 seconds\n' slow hangs; echo test slow ... ok
                      while sleep 0.1; do echo a line of its log; done";
        let tally = console.run("core", Run::new("sh").args(["-c", script]), Duration::from_secs(1))?;
        anyhow::ensure!(!tally.has_stalled(), "TIMING: the machine stood still");
        let problem = &tally.problems()[0];
        assert_eq!((&*problem.tests, &*problem.reason), ("hangs", "killed after 1s without progress"));
        Ok(())
    }
}
