//! [`Driver`]: a child process that speaks the `driver` line protocol, such as a candidate, a Raft member or
//! another library's program.

use std::{env, path::Path, process::Command, time::Duration};

use anyhow::{Context, Result, bail};
use rustix::process::{Signal, set_parent_process_death_signal};
use serde_json::Value;
use testkit::process::LineProcess;

/// The timeout for an event or an exit. No failover or start takes this long, so a timeout indicates a bug.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The environment variable that tells a `driver` to die with its parent. Closing the driver's input is not
/// enough, because a paused driver does not notice that.
const BOUND: &str = "DRIVER_BOUND";

/// Asks the kernel to kill this process when its parent exits, if the parent set `DRIVER_BOUND`.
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
    /// If the program cannot be started.
    pub fn start(program: &Path, args: &[String]) -> Result<Self> {
        let mut command = Command::new(program);
        command.args(args);
        Self::run(command)
    }

    /// Starts a command that executes the `driver` binary.
    ///
    /// # Errors
    /// The same as for [`start`](Self::start).
    pub fn run(mut command: Command) -> Result<Self> {
        command.env(BOUND, "1");
        LineProcess::start_directly(command).map(Self)
    }

    /// Starts another program that speaks the protocol. It is also killed if this process exits.
    pub(crate) fn run_other(command: &Command) -> Result<Self> {
        LineProcess::start(command).map(Self)
    }

    /// Sends one command line to the driver.
    ///
    /// # Errors
    /// If the driver has exited.
    pub fn send(&mut self, command: &str) -> Result<()> {
        self.0.write(command)
    }

    /// Returns the next event of the given kind, and skips all other events.
    ///
    /// # Errors
    /// If the driver reports an error, exits, or emits no such event within a minute.
    pub async fn event(&mut self, kind: &str) -> Result<Value> {
        let matching = |line: &str| {
            let event: Value = serde_json::from_str(line).with_context(|| line.to_owned())?;
            match event["ev"].as_str() {
                Some(found) if found == kind => Ok(Some(event)),
                Some("error") => bail!("the driver reported an error: {line}"),
                _ => Ok(None),
            }
        };
        self.0.find(TIMEOUT, matching).await.with_context(|| format!("while waiting for a `{kind}` event"))
    }

    /// Consumes the driver's pending output, and returns whether it contained a `lost` event.
    pub(crate) fn has_lost(&mut self) -> Result<bool> {
        let mut lost = false;
        while let Some(line) = self.0.try_read()? {
            lost |= serde_json::from_str::<Value>(&line)?["ev"] == "lost";
        }
        Ok(lost)
    }

    /// Waits until the driver's candidate is elected, and returns the time of its win on [`crate::clock`].
    ///
    /// # Errors
    /// The same as for [`event`](Self::event).
    pub async fn leads(&mut self) -> Result<u64> {
        self.event("leader").await?["t"].as_u64().context("the `leader` event has no timestamp `t`")
    }

    /// Sends `quit` and waits for the driver to exit.
    ///
    /// # Errors
    /// If the driver fails, or does not exit within a minute.
    pub async fn quit(mut self) -> Result<()> {
        self.send("quit")?;
        self.0.ended(TIMEOUT).await
    }

    /// Closes the driver's standard input and waits for the driver to exit.
    ///
    /// # Errors
    /// If the driver fails, or does not exit within a minute.
    pub async fn end(mut self) -> Result<()> {
        self.0.end_input();
        self.0.ended(TIMEOUT).await
    }
}
