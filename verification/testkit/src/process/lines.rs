//! [`LineProcess`]: a child process with a line protocol on its standard input and output.

use std::{
    collections::VecDeque,
    fs::{self, File},
    io::{BufRead, BufReader, Write},
    process::{ChildStdin, Command, Stdio},
    thread,
    time::Duration,
};

use anyhow::{Context, Result, bail};
use tokio::{
    sync::mpsc::{self, error::TryRecvError},
    time::timeout,
};

use super::Process;
use crate::{WorkDir, until};

/// The number of recent lines included in error messages.
const SHOWN: usize = 20;

/// A child process with line-based input and output, killed when dropped.
#[derive(Debug, derive_more::Deref)]
pub struct LineProcess {
    #[deref]
    process: Process,
    input: Option<ChildStdin>,
    lines: mpsc::UnboundedReceiver<String>,
    last: VecDeque<String>,
    folder: WorkDir,
}

impl LineProcess {
    /// Starts it.
    ///
    /// # Errors
    /// When it cannot be started.
    pub fn start(command: &Command) -> Result<Self> {
        Self::new(|errors| Process::start(command, |command| pipe(command, errors)))
    }

    /// As [`Process::start_directly`].
    ///
    /// # Errors
    /// When it cannot be started.
    pub fn start_directly(command: Command) -> Result<Self> {
        Self::new(|errors| Process::start_directly(command, |command| pipe(command, errors)))
    }

    fn new(start: impl FnOnce(File) -> Result<Process>) -> Result<Self> {
        let folder = WorkDir::new("lines-")?;
        let process = start(File::create(folder.path().join("stderr"))?)?;
        let input = process.take(|child| child.stdin.take());
        let output = process.take(|child| child.stdout.take()).context("no standard output")?;
        let (sender, lines) = mpsc::unbounded_channel();
        // Reading blocks, so it gets a thread, which ends with the program.
        thread::spawn(move || {
            BufReader::new(output).lines().map_while(Result::ok).try_for_each(|line| sender.send(line))
        });
        Ok(Self { process, input, lines, last: VecDeque::new(), folder })
    }

    /// Writes a line to it.
    ///
    /// # Errors
    /// If its input is closed.
    pub fn write(&mut self, line: &str) -> Result<()> {
        let input = self.input.as_mut().context("its input has been ended")?;
        // A single write, so that the line arrives whole.
        input.write_all(format!("{line}\n").as_bytes()).context("the program has stopped listening")
    }

    /// Waits for its next line.
    ///
    /// # Errors
    /// If none arrives within `bound`, or it has exited. The message includes its recent output.
    pub async fn read(&mut self, bound: Duration) -> Result<String> {
        match timeout(bound, self.lines.recv()).await {
            Ok(Some(line)) => Ok(self.keep(line)),
            Ok(None) => bail!("the program has ended; {}", self.recent_output()),
            Err(_) => bail!("timed out after {bound:?} waiting for output; {}", self.recent_output()),
        }
    }

    /// Skips lines until `matching` returns a value, and returns that.
    ///
    /// # Errors
    /// As [`read`](Self::read), or if `matching` fails.
    pub async fn find<T>(
        &mut self,
        bound: Duration,
        matching: impl Fn(&str) -> Result<Option<T>>,
    ) -> Result<T> {
        let search = async {
            loop {
                if let Some(found) = matching(&self.read(bound).await?)? {
                    return anyhow::Ok(found);
                }
            }
        };
        let found = timeout(bound, search).await;
        found.unwrap_or_else(|_| {
            bail!("timed out after {bound:?} waiting for a line; {}", self.recent_output())
        })
    }

    /// A line that has arrived already; `None` if there is none.
    ///
    /// # Errors
    /// When it has ended.
    pub fn try_read(&mut self) -> Result<Option<String>> {
        match self.lines.try_recv() {
            Ok(line) => Ok(Some(self.keep(line))),
            Err(TryRecvError::Empty) => Ok(None),
            Err(TryRecvError::Disconnected) => bail!("the program has ended; {}", self.recent_output()),
        }
    }

    /// Ends its input.
    pub fn end_input(&mut self) {
        self.input = None;
    }

    /// Waits until it has ended.
    ///
    /// # Errors
    /// When it does not within `bound`, or fails.
    pub async fn ended(&mut self, bound: Duration) -> Result<()> {
        let status = until("a program to end", bound, || async { self.process.exit_status() }).await;
        match status {
            Ok(status) if status.success() => Ok(()),
            Ok(status) => bail!("the program ended with {status}; {}", self.recent_output()),
            Err(error) => Err(error.context(self.recent_output())),
        }
    }

    fn keep(&mut self, line: String) -> String {
        self.last.truncate(SHOWN - 1);
        self.last.push_front(line.clone());
        line
    }

    /// Its recent standard output and standard error, for an error message.
    fn recent_output(&self) -> String {
        let errors = fs::read(self.folder.path().join("stderr")).unwrap_or_default();
        let errors = String::from_utf8_lossy(&errors);
        let lines: Vec<&str> = errors.lines().collect();
        let said: Vec<&String> = self.last.iter().rev().collect();
        format!("stdout: {said:?}, stderr:\n{}", lines[lines.len().saturating_sub(SHOWN)..].join("\n"))
    }
}

fn pipe(command: &mut Command, errors: File) {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(errors);
}
