//! `elect _watchdog`: the parent of COMMAND, which stops it in time even if `elect run` is killed or paused.
//!
//! It exits with COMMAND's code, and only when it has no child left. If it has stopped COMMAND itself, it ends by
//! SIGKILL, which no exit code can be mistaken for. While COMMAND runs it logs nothing: standard error may block.

use std::{
    ffi::OsString,
    fs,
    os::{
        fd::{AsRawFd, OwnedFd},
        unix::process::parent_id,
    },
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use clap::Args;
use election::clock::Instant;
use election_core::session_file::ProcessId;
use rustix::{
    pipe::{PipeFlags, pipe_with},
    process::{Signal, getpid, kill_process, setsid},
};
use serde::{Deserialize, Serialize};
use tokio::{
    io::{AsyncBufReadExt, BufReader, Lines},
    net::unix::pipe,
    time::sleep,
};

use super::{
    children::{Children, exit_code},
    dead_session::{self, Proof},
    deadline_file,
    exec::{Exec, own_program},
    signals::{Received, Signals},
};
use crate::{exit, options::Global};

/// The longest sleep before the clock is read again: timers stand still while the machine is suspended.
const LONGEST_SLEEP: Duration = Duration::from_millis(100);

/// When COMMAND is stopped unless a renewal comes first, in nanoseconds of `CLOCK_BOOTTIME`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Stop {
    terminate_at: u64,
    kill_at: u64,
}

impl Stop {
    pub(crate) fn new(kill_at: Instant, grace: Duration) -> Self {
        Self { terminate_at: (kill_at - grace).as_nanos(), kill_at: kill_at.as_nanos() }
    }

    pub(crate) fn terminate_at(self) -> Instant {
        Instant::from_nanos(self.terminate_at)
    }

    pub(crate) fn kill_at(self) -> Instant {
        Instant::from_nanos(self.kill_at)
    }

    /// The same grace time, beginning now at the latest.
    fn begun_now(self) -> Self {
        let early = self.terminate_at.saturating_sub(Instant::now().as_nanos());
        Self { terminate_at: self.terminate_at - early, kill_at: self.kill_at - early }
    }
}

/// What `elect run` sends, as one line of JSON.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Order {
    Start { token: u64, stop: Stop },
    Extend(Stop),
    PassOn(Received),
}

/// The end of the pipe in `elect run`. The watchdog takes its closing for the death of `elect run`.
pub(crate) struct Orders {
    writer: OwnedFd,
    /// The watchdog opens it through `/proc`, so COMMAND inherits no descriptor.
    reader: OwnedFd,
}

impl Orders {
    pub(crate) fn new() -> Result<Self> {
        let (reader, writer) = pipe_with(PipeFlags::CLOEXEC | PipeFlags::NONBLOCK)?;
        Ok(Self { writer, reader })
    }

    /// Never blocks. If the pipe is full the order is dropped whole, and the earlier deadline stands.
    pub(crate) fn send(&self, order: &Order) {
        if let Ok(line) = serde_json::to_string(order) {
            let _ = rustix::io::write(&self.writer, (line + "\n").as_bytes());
        }
    }
}

#[derive(Debug, Args)]
pub(crate) struct Watchdog {
    parent: u32,
    /// The descriptor of the pipe in the parent.
    pipe: i32,
    /// The parent's temporary folder, to remove if it dies.
    folder: PathBuf,
    session_file: PathBuf,
    #[arg(value_parser = humantime::parse_duration)]
    linger: Duration,
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

/// Why the watchdog's work is over.
enum End {
    /// COMMAND has ended by itself, with this code.
    Exited(u8),
    Deadline,
    ParentDied,
}

impl Watchdog {
    /// Returns what starts a watchdog. Both paths are absolute.
    pub(crate) fn command(
        orders: &Orders,
        folder: &Path,
        session_file: &Path,
        linger: Duration,
        command: &[OsString],
        global: &Global,
    ) -> Command {
        let mut watchdog = own_program("_watchdog", global);
        watchdog.arg(orders.reader.as_raw_fd().to_string()).args([folder, session_file]);
        watchdog.arg(humantime::format_duration(linger).to_string()).arg("--").args(command);
        watchdog
    }

    pub(crate) async fn execute(self, global: &Global) -> Result<u8> {
        // Caught and dropped: `elect run` passes on those that are meant for COMMAND.
        let _signals = Signals::catch()?;
        let mut children = Children::adopt()?;
        let pipe = pipe::OpenOptions::new().open_receiver(format!("/proc/{}/fd/{}", self.parent, self.pipe));
        let parent = ProcessId::with_parent(self.parent);
        ensure!(parent_id() == self.parent, "`elect run` has died");
        let (parent, _) = parent?;
        let mut orders = BufReader::new(pipe.context("cannot open the pipe from `elect run`")?).lines();

        let end = match next(&mut orders).await {
            Some(Order::Start { token, stop }) if Instant::now() < stop.terminate_at() => {
                children.start(Exec::command(&self.command, global).env("ELECT_TOKEN", token.to_string()))?;
                // COMMAND stays in the process group of `elect run`, with its terminal. We leave it, so that Ctrl-Z
                // or a signal to the group cannot stop us too.
                let _ = setsid();
                watch(&mut children, &mut orders, stop).await
            }
            Some(_) => End::Deadline,
            None => End::ParentDied,
        };
        children.kill_all().await;

        if matches!(end, End::ParentDied) || parent_id() != self.parent {
            deadline_file::remove(&self.folder);
            dead_session::end_and_log(&self.session_file, Proof::WatchdogOf(parent), self.linger).await;
            let _ = fs::remove_dir_all(&self.folder);
        } else if let End::Exited(code) = end {
            return Ok(code);
        }
        let _ = kill_process(getpid(), Signal::KILL);
        Ok(exit::TRY_AGAIN)
    }
}

/// Waits until COMMAND ends, or it has had its grace time. The caller kills what is left.
async fn watch(
    children: &mut Children,
    orders: &mut Lines<BufReader<pipe::Receiver>>,
    mut stop: Stop,
) -> End {
    let end = loop {
        tokio::select! {
            biased;
            status = children.main_ended() => return End::Exited(exit_code(status)),
            order = next(orders) => match order {
                Some(Order::Extend(later)) => stop = later,
                Some(Order::PassOn(signal)) => signal.pass_on(children.main()),
                Some(Order::Start { .. }) => {}
                None => break End::ParentDied,
            },
            () = until(stop.terminate_at()) => break End::Deadline,
        }
    };
    let kill_at = stop.begun_now().kill_at();
    if Instant::now() < kill_at {
        // To all of them: a shell does not pass it on.
        children.signal_all(Signal::TERM);
        tokio::select! {
            () = children.all_ended() => {}
            () = until(kill_at) => {}
        }
    }
    end
}

/// `None` when the pipe is closed. Cancel safe.
async fn next(orders: &mut Lines<BufReader<pipe::Receiver>>) -> Option<Order> {
    serde_json::from_str(&orders.next_line().await.ok()??).ok()
}

/// Sleeps until an instant of `CLOCK_BOOTTIME`.
pub(crate) async fn until(instant: Instant) {
    while Instant::now() < instant {
        sleep(instant.saturating_duration_since(Instant::now()).min(LONGEST_SLEEP)).await;
    }
}
