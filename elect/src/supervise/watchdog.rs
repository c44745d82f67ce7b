//! `elect _watchdog`: the parent of COMMAND, which stops it in time even if `elect run` is killed or paused.
//!
//! The watchdog exits with COMMAND's code, and only when it has no children left. If it had to stop COMMAND,
//! it kills itself with SIGKILL instead, which cannot be mistaken for an exit code.

use std::{
    cell::Cell,
    ffi::OsString,
    fs,
    future::pending,
    os::{
        fd::{AsRawFd, OwnedFd},
        unix::process::parent_id,
    },
    path::PathBuf,
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use clap::Args;
use election::clock::Instant;
use election_core::session_file::ProcessId;
use rustix::{
    fs::{Mode, OFlags, open},
    pipe::{PipeFlags, pipe_with},
    process::{Signal, setsid},
    time::{
        Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
        timerfd_settime,
    },
};
use serde::{Deserialize, Serialize};
use tokio::{
    io::{AsyncBufReadExt, BufReader, Lines},
    net::unix::pipe,
    time::sleep,
};

use super::{
    alias::Launch,
    children::{Children, exit_code},
    dead_session::{Proof, SessionFiles},
    deadline_file,
    exec::{Exec, own_program},
    grace::Stop,
    guardian::{Guardian, die},
    procfs::descriptor_path,
    session::Session,
    signals::{Received, Signals},
};
use crate::options::Global;

/// Maximum duration of one tokio sleep. Tokio's timers do not advance while the machine is suspended.
const LONGEST_SLEEP: Duration = Duration::from_millis(100);

/// How long processes that outlive COMMAND get to exit on their own, unless the grace time is shorter. An
/// immediate SIGTERM would make a `tee` or `gzip` lose the end of COMMAND's output.
const LONGEST_DRAIN: Duration = Duration::from_secs(1);

/// A message from `elect run` to the watchdog, sent as one line of JSON.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Order {
    Start {
        variables: Vec<(String, String)>,
        stop: Stop,
        deadline_file: PathBuf,
        /// Whether the standard input is a pipe from the parent, which ends with `EndOfInput`.
        is_fed: bool,
    },
    EndOfInput,
    /// Moves the stop times: later after a renewal, or earlier when COMMAND has been asked to exit.
    Move(Stop),
    PassOn(Received),
}

/// The `elect run` side of the pipes to the watchdog. The watchdog opens them through `/proc`, so that
/// COMMAND inherits no descriptors.
pub(crate) struct Orders {
    /// When this pipe closes, the watchdog concludes that `elect run` has died.
    writer: OwnedFd,
    /// Receives a byte when COMMAND has exited on its own: 1 if it has left processes behind, otherwise 0.
    report: pipe::Receiver,
    reported: Cell<u8>,
}

impl Orders {
    pub(crate) fn new() -> Result<Self> {
        Ok(Self {
            writer: both_ends()?,
            report: pipe::Receiver::from_owned_fd(both_ends()?)?,
            reported: Cell::new(0),
        })
    }

    /// Waits until COMMAND has exited on its own. Its descendants may still be running. Cancel safe.
    pub(crate) async fn command_ended(&self) {
        while self.report.readable().await.is_ok() {
            let mut byte = [0];
            if self.report.try_read(&mut byte).is_ok() {
                return self.reported.set(byte[0]);
            }
        }
        pending().await
    }

    /// Returns whether COMMAND's descendants were still running when it exited. Call this after the watchdog has ended.
    pub(crate) fn command_left_processes(&self) -> bool {
        // The watchdog's end may have been noticed before its report.
        let mut byte = [self.reported.get()];
        let _ = rustix::io::read(&self.report, &mut byte);
        byte == [1]
    }

    /// Sends an order without blocking. If the pipe is full, the order is lost, and the watchdog keeps its
    /// previous deadline. If `Start` is lost, the watchdog does not start COMMAND.
    pub(crate) fn send(&self, order: &Order) {
        if let Ok(line) = serde_json::to_string(order) {
            let _ = rustix::io::write(&self.writer, (line + "\n").as_bytes());
        }
    }
}

/// Creates a pipe, and returns a single descriptor that can both read and write it.
fn both_ends() -> Result<OwnedFd> {
    let (reader, _writer) = pipe_with(PipeFlags::CLOEXEC)?;
    let path = descriptor_path(reader.as_raw_fd());
    Ok(open(path, OFlags::RDWR | OFlags::CLOEXEC | OFlags::NONBLOCK, Mode::empty())?)
}

#[derive(Debug, Args)]
pub(crate) struct Watchdog {
    /// The pid of `elect run`, which this module calls the parent, although the guardian stands between them.
    parent: u32,
    /// The parent's descriptor for the pipe that carries orders.
    pipe: i32,
    /// The parent's descriptor for the pipe that reports COMMAND's exit.
    report: i32,
    /// The parent's temporary directory, which the watchdog removes if the parent dies.
    dir: PathBuf,
    session_file: PathBuf,
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

/// Why the watchdog's work is over.
enum End {
    /// COMMAND exited on its own, with this code.
    Exited(u8),
    Deadline,
    ParentDied,
}

impl Watchdog {
    /// Returns a `Command` that starts a watchdog under its guardian.
    pub(super) fn command(
        orders: &Orders,
        session: &Session,
        command: &[OsString],
        launch: Option<&Launch>,
    ) -> Command {
        let mut watchdog = own_program("_watchdog", session.global);
        let pipes = [orders.writer.as_raw_fd(), orders.report.as_raw_fd()];
        watchdog.args(pipes.map(|pipe| pipe.to_string())).args([&session.dir, &session.file]);
        Guardian::command(watchdog.arg("--").args(command), launch, session.global)
    }

    pub(crate) async fn execute(self, global: &Global) -> Result<u8> {
        // Catch signals so that they do not kill the watchdog. `elect run` forwards those meant for COMMAND
        // as orders.
        let mut signals = Signals::catch()?;
        let mut children = Children::adopt()?;
        let of_parent = |pipe| format!("/proc/{}/fd/{pipe}", self.parent);
        let pipe = pipe::OpenOptions::new().open_receiver(of_parent(self.pipe));
        let report = pipe::OpenOptions::new().open_sender(of_parent(self.report));
        let parent = ProcessId::with_parent(self.parent);
        let guardian = parent_id();
        let grandparent = || ProcessId::with_parent(guardian).ok().map(|(_, grandparent)| grandparent);
        ensure!(grandparent() == Some(self.parent), "`elect run` has died");
        let (parent, _) = parent?;
        let mut orders = BufReader::new(pipe.context("cannot open the pipe from `elect run`")?).lines();
        let report = report.context("cannot open the pipe to `elect run`")?;

        let mut file = None;
        let mut input;
        let end = match next(&mut orders).await {
            // Without the guardian, `elect run` would not recognise this process and COMMAND as its own.
            Some(Order::Start { variables, stop, deadline_file, is_fed })
                if Instant::now() < stop.terminate_at() && parent_id() == guardian =>
            {
                input =
                    is_fed.then(|| fs::File::options().write(true).open("/proc/self/fd/0")).transpose()?;
                let mut command = Exec::command(&self.command, global);
                children.start(command.envs(variables).env(deadline_file::VARIABLE, &deadline_file))?;
                file = Some(deadline_file);
                // COMMAND stays in the process group and terminal of `elect run`. The watchdog leaves that
                // group, so that Ctrl-Z or a signal to the group cannot stop the watchdog too.
                let _ = setsid();
                while let Some(signal) = signals.try_next() {
                    signal.catch_up(children.main());
                }
                Watch { children: &mut children, orders: Some(orders), report, stop, input: &mut input }
                    .run()
                    .await
            }
            Some(_) => End::Deadline,
            None => End::ParentDied,
        };
        if children.any_left() {
            let pids = children.signal_all(Signal::KILL);
            tracing::warn!(event = "killed", ?pids, "the grace time (`--grace`) is over: sent SIGKILL");
        }
        children.kill_all().await;

        if matches!(end, End::ParentDied)
            || grandparent().is_some_and(|pid| pid != self.parent && parent_id() == guardian)
        {
            if let Some(file) = &file {
                deadline_file::remove(file);
            }
            let files = SessionFiles::new(self.session_file, None)?;
            files.end_and_log(Proof::WatchdogOf(parent), None).await;
            let _ = fs::remove_dir_all(&self.dir);
            if let Some(file) = &file {
                let _ = fs::remove_dir_all(deadline_file::temporary_dir(file));
            }
        } else if let End::Exited(code) = end {
            return Ok(code);
        }
        Ok(die())
    }
}

/// The watchdog's state while any of COMMAND's processes are running.
struct Watch<'a> {
    children: &'a mut Children,
    /// `None` once `elect run` has died.
    orders: Option<Lines<BufReader<pipe::Receiver>>>,
    report: pipe::Sender,
    /// Holds COMMAND's input pipe open, so that COMMAND does not mistake the parent's death for end of input.
    input: &'a mut Option<fs::File>,
    stop: Stop,
}

impl Watch<'_> {
    /// Returns when all processes have exited or their grace time is over. The caller kills any that remain.
    async fn run(mut self) -> End {
        let code = self.wait(Children::main_ended, Stop::terminate_at).await.map(exit_code);
        if code.is_some() {
            let _ = rustix::io::write(&self.report, &[self.children.any_left().into()]);
            let drained = Instant::now() + self.stop.grace_after_end.min(LONGEST_DRAIN);
            self.wait(Children::all_ended, |stop| stop.terminate_at().min(drained)).await;
        }
        if self.children.any_left() && Instant::now() < self.stop.kill_at() {
            let grace = if code.is_some() { self.stop.grace_after_end } else { self.stop.grace() };
            let graced = Instant::now() + grace;
            // Signal every process, because a shell does not forward SIGTERM to its children.
            let pids = self.children.signal_all(Signal::TERM);
            let why =
                if code.is_some() { "the command has left processes behind" } else { "stopping the command" };
            tracing::warn!(event = "terminated", ?pids, ?grace, "{why}: sent SIGTERM");
            let limit = |stop: Stop| stop.kill_at().min(graced);
            while Instant::now() < limit(self.stop) && self.wait(Children::all_ended, limit).await.is_none() {
            }
        }
        match (code, self.orders) {
            (_, None) => End::ParentDied,
            (Some(code), _) => End::Exited(code),
            (None, _) => End::Deadline,
        }
    }

    /// Handles orders until `event` completes. Returns `None` if `limit` is reached first, or when
    /// `elect run` dies.
    async fn wait<T>(
        &mut self,
        event: impl AsyncFn(&mut Children) -> T,
        limit: impl Fn(Stop) -> Instant,
    ) -> Option<T> {
        loop {
            let order = async {
                match &mut self.orders {
                    Some(orders) => next(orders).await,
                    None => pending().await,
                }
            };
            tokio::select! {
                biased;
                happened = event(self.children) => return Some(happened),
                order = order => match order {
                    Some(Order::Move(stop)) => self.stop = stop,
                    Some(Order::PassOn(signal)) => signal.pass_on(self.children.main()),
                    Some(Order::EndOfInput) => *self.input = None,
                    Some(Order::Start { .. }) => {}
                    None => {
                        self.orders = None;
                        return None;
                    }
                },
                () = until(limit(self.stop)) => return None,
            }
        }
    }
}

/// Reads the next order. Returns `None` when the pipe is closed. Cancel safe.
async fn next(orders: &mut Lines<BufReader<pipe::Receiver>>) -> Option<Order> {
    loop {
        // Skip malformed lines: a small pipe may truncate a long order, and that must not look like the
        // parent's death.
        if let Ok(Ok(order)) = orders.next_line().await.transpose()?.map(|line| serde_json::from_str(&line)) {
            return Some(order);
        }
    }
}

/// Sleeps until an instant of `CLOCK_BOOTTIME`. If the instant passes during a suspend, returns on resume.
pub(crate) async fn until(instant: Instant) {
    if Instant::now() < instant {
        // If the timer cannot be created, for lack of descriptors, the loop below waits instead.
        let _ = kernel_timer(instant).await;
    }
    while Instant::now() < instant {
        sleep(instant.saturating_duration_since(Instant::now()).min(LONGEST_SLEEP)).await;
    }
}

/// Waits for a timerfd on `CLOCK_BOOTTIME`. `instant` must not be zero, which would disarm the timer.
async fn kernel_timer(instant: Instant) -> Result<()> {
    let timer = timerfd_create(TimerfdClockId::Boottime, TimerfdFlags::CLOEXEC | TimerfdFlags::NONBLOCK)?;
    let it_value = Duration::from_nanos(instant.as_nanos()).try_into()?;
    let once = Itimerspec { it_value, it_interval: Timespec::default() };
    timerfd_settime(&timer, TimerfdTimerFlags::ABSTIME, &once)?;
    // A timerfd becomes readable like a pipe, so wrap it as a pipe. Tokio's `AsyncFd` would need `unsafe`.
    Ok(pipe::Receiver::from_owned_fd_unchecked(timer)?.readable().await?)
}
