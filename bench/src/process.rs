//! [`Driver`]: a process of the program `driver`, or of another one with its protocol: the leader that is killed, the
//! follower that takes over, a member of a Raft group.

use std::{env, ops::Deref, path::Path, process::Command, time::Duration};

use anyhow::{Context, Result, bail};
use rustix::process::{Signal, set_parent_process_death_signal};
use serde_json::Value;
use testkit::process::LineProcess;

/// Longer than any failover or start; whoever waits longer has found a defect.
const PATIENCE: Duration = Duration::from_secs(60);

/// Told to a `driver` that must not outlive the process that started it: one that is paused does not see its input end.
const BOUND: &str = "DRIVER_BOUND";

/// For the program `driver`: asks the kernel for SIGKILL when its parent ends, if its parent wants that.
pub fn bind_to_parent() {
    if env::var_os(BOUND).is_some() {
        // Without it a paused driver would stay; that is all.
        let _ = set_parent_process_death_signal(Some(Signal::KILL));
    }
}

/// A running driver, killed when dropped.
#[derive(Debug)]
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

    /// Starts it by a command that becomes one, say on a host of its own.
    ///
    /// # Errors
    /// As [`start`](Self::start).
    pub fn run(mut command: Command) -> Result<Self> {
        command.env(BOUND, "1");
        LineProcess::start_directly(command).map(Self)
    }

    /// Gives it a command.
    ///
    /// # Errors
    /// When it has ended.
    pub fn send(&mut self, command: &str) -> Result<()> {
        self.0.write(command)
    }

    /// The next event of this kind; others are passed over.
    ///
    /// # Errors
    /// When it reports an error, ends, or says nothing of the kind for a minute.
    pub async fn event(&mut self, kind: &str) -> Result<Value> {
        let is_it = |line: &str| {
            let event: Value = serde_json::from_str(line).with_context(|| line.to_owned())?;
            match event["ev"].as_str() {
                Some(found) if found == kind => Ok(Some(event)),
                Some("error") => bail!("the driver reports {line}"),
                _ => Ok(None),
            }
        };
        self.0.find(PATIENCE, is_it).await.with_context(|| format!("{kind:?} was awaited"))
    }

    /// Whether it has said that it lost its leadership. What it has said so far is passed over.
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

    /// Lets it end on the command `quit`, and waits for that.
    ///
    /// # Errors
    /// When it fails.
    pub async fn quit(mut self) -> Result<()> {
        self.send("quit")?;
        self.0.ended(PATIENCE).await
    }

    /// Ends its input, and waits until it has ended.
    ///
    /// # Errors
    /// When it fails.
    pub async fn end(mut self) -> Result<()> {
        self.0.end_input();
        self.0.ended(PATIENCE).await
    }
}

impl Deref for Driver {
    type Target = LineProcess;

    fn deref(&self) -> &LineProcess {
        &self.0
    }
}
