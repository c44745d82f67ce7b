//! Copies COMMAND's output to the output of `elect`, and prefixes each line with the election's name.

use std::{
    convert::Infallible,
    io::{self, BufRead, BufReader, PipeWriter, Read},
    process::Command,
    sync::Mutex,
    thread,
    time::Duration,
};

use election_core::backend::should_log;
use rustix::fs::fstat;
use serde_json::json;
use tokio::{
    sync::{Semaphore, mpsc},
    time::timeout,
};

use crate::{clock::Timestamp, stdio::write_all};

/// Maximum line length in bytes. Longer lines are split.
const LONGEST_LINE: u64 = 64 * 1024;

/// How long to wait for the remaining output at the end of a run.
const LAST_LINES: Duration = Duration::from_secs(1);

/// Maximum number of streams that may be waiting to write. Lines from further streams are dropped. Otherwise
/// each run would leak blocked threads while nothing reads the output.
const MAX_WAITING: usize = 256;

/// Copies standard output and standard error, each on its own thread. A slow reader blocks COMMAND's writes.
pub(super) struct PrefixedOutput {
    /// Closed when both threads have ended.
    threads: mpsc::Receiver<Infallible>,
}

impl PrefixedOutput {
    pub(super) fn connect(command: &mut Command, election: &str, json: bool) -> io::Result<Self> {
        let (running, threads) = mpsc::channel(1);
        let start = |stream: &'static str,
                     turn: &'static Turn,
                     write: fn(&[u8]) -> io::Result<()>|
         -> io::Result<PipeWriter> {
            let (reader, writer) = io::pipe()?;
            let (election, running) = (election.to_owned(), running.clone());
            thread::Builder::new().name(stream.into()).spawn(move || {
                for_each_line(reader, |line| {
                    let named = if json {
                        let message = String::from_utf8_lossy(line);
                        let event = json!({
                            "timestamp": Timestamp::now(), "event": "output", "election": election, "stream": stream,
                            "message": message,
                        });
                        format!("{event}\n").into_bytes()
                    } else {
                        [election.as_bytes(), b": ", line, b"\n"].concat()
                    };
                    turn.take(|| write(&named));
                });
                drop(running);
            })?;
            Ok(writer)
        };
        static TURNS: [Turn; 2] =
            [const { Turn { waiting: Semaphore::const_new(MAX_WAITING), writing: Mutex::new(()) } }; 2];
        let [out, err] = [fstat(io::stdout()), fstat(io::stderr())]
            .map(|stat| stat.map(|stat| (stat.st_dev, stat.st_ino)));
        command.stdout(start("stdout", &TURNS[0], |line| write_all(io::stdout().lock(), line))?);
        command.stderr(start("stderr", &TURNS[usize::from(out != err)], |line| {
            write_all(io::stderr().lock(), line)
        })?);
        Ok(Self { threads })
    }

    /// Waits briefly for the remaining output, after which the threads continue in the background. Call this
    /// when no process of COMMAND is left.
    pub(super) async fn finish(mut self) {
        let _ = timeout(LAST_LINES, self.threads.recv()).await;
    }
}

/// Serialises the writes to one file. Both streams may share a pipe, in which long lines would interleave.
struct Turn {
    waiting: Semaphore,
    writing: Mutex<()>,
}

impl Turn {
    fn take(&self, write: impl FnOnce() -> io::Result<()>) {
        if let Ok(_waiting) = self.waiting.try_acquire() {
            let _turn = self.writing.lock();
            // Ignore errors: a job must not fail because the log's reader has exited.
            let _ = write();
        } else if should_log("the output is not read") {
            tracing::warn!("dropping job output, because nothing is reading the output of elect");
        }
    }
}

fn for_each_line(source: impl Read, mut visit: impl FnMut(&[u8])) {
    let mut source = BufReader::new(source);
    let mut line = Vec::new();
    while source.by_ref().take(LONGEST_LINE).read_until(b'\n', &mut line).is_ok_and(|length| length > 0) {
        visit(line.strip_suffix(b"\n").unwrap_or(&line));
        line.clear();
    }
}
