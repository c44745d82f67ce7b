//! [`Driver`]: a child process that speaks the `driver` line protocol, such as a candidate, a Raft member or a
//! competitor.

use std::{env, path::Path, process::Command, time::Duration};

use anyhow::{Context, Result, bail};
use rustix::process::{Signal, set_parent_process_death_signal};
use serde_json::Value;
use testkit::process::LineProcess;

/// Longer than any failover or start, so a timeout indicates a defect.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Tells a `driver` to die with its parent. The end of its input is not enough: a paused driver does not see it.
const BOUND: &str = "DRIVER_BOUND";

/// Called by `driver`: if the parent set `DRIVER_BOUND`, asks the kernel for SIGKILL when the parent exits.
pub fn bind_to_parent() {
    if env::var_os(BOUND).is_some() {
        // On failure the only harm is that a paused driver could be left behind.
        let _ = set_parent_process_death_signal(Some(Signal::KILL));
    }
}

/// A running driver, killed when dropped.
#[derive(Debug, derive_more::Deref)]
pub struct Driver(LineProcess);

impl Driver {
    /// Starts the program with these arguments.
    ///
    /// # Errors
    /// When it cannot be started.
    pub fn start(program: &Path, args: &[String]) -> Result<Self> {
        let mut command = Command::new(program);
        command.args(args);
        Self::run(command)
    }

    /// Starts a command that executes a driver, e.g. in a network namespace.
    ///
    /// # Errors
    /// As [`start`](Self::start).
    pub fn run(mut command: Command) -> Result<Self> {
        command.env(BOUND, "1");
        LineProcess::start_directly(command).map(Self)
    }

    /// Sends it a command.
    ///
    /// # Errors
    /// When it has ended.
    pub fn send(&mut self, command: &str) -> Result<()> {
        self.0.write(command)
    }

    /// The next event of this kind, skipping others.
    ///
    /// # Errors
    /// If it reports an error, exits, or emits no such event within a minute.
    pub async fn event(&mut self, kind: &str) -> Result<Value> {
        let matching = |line: &str| {
            let event: Value = serde_json::from_str(line).with_context(|| line.to_owned())?;
            match event["ev"].as_str() {
                Some(found) if found == kind => Ok(Some(event)),
                Some("error") => bail!("the driver reports {line}"),
                _ => Ok(None),
            }
        };
        self.0.find(TIMEOUT, matching).await.with_context(|| format!("while waiting for {kind:?}"))
    }

    /// Consumes its output so far, and returns whether that had a `lost` event.
    pub(crate) fn has_lost(&mut self) -> Result<bool> {
        let mut lost = false;
        while let Some(line) = self.0.try_read()? {
            lost |= serde_json::from_str::<Value>(&line)?["ev"] == "lost";
        }
        Ok(lost)
    }

    /// Waits until it is elected, and returns when that was, on the clock of [`crate::clock`].
    ///
    /// # Errors
    /// As [`event`](Self::event).
    pub async fn leads(&mut self) -> Result<u64> {
        self.event("leader").await?["t"].as_u64().context("a leader event without its time")
    }

    /// Sends `quit` and waits for it to exit.
    ///
    /// # Errors
    /// When it fails.
    pub async fn quit(mut self) -> Result<()> {
        self.send("quit")?;
        self.0.ended(TIMEOUT).await
    }

    /// Closes its input and waits for it to exit.
    ///
    /// # Errors
    /// When it fails.
    pub async fn end(mut self) -> Result<()> {
        self.0.end_input();
        self.0.ended(TIMEOUT).await
    }
}
