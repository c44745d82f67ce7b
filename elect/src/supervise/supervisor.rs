//! Starts, monitors and cleans up each run of COMMAND.

use std::{ffi::OsString, future::pending, pin::pin, time::Duration};

use anyhow::{Context, Result, bail};
use clap::Args;
use election::{ElectionName, clock::Instant};
use election_core::backend::should_log;
use rustix::process::Signal;

use super::{
    alias::Alias,
    checkpoint_socket::{self, CheckpointSocket},
    children::{Children, exit_code},
    drain::Drain,
    duty::Duty,
    ended::Ended,
    grace::Grace,
    input::Input,
    running::{Event, Limits, Running, reason_to_end},
    runtime_dir::RuntimeDir,
    session::{READS_PER_TTL, Session, SessionOptions},
    signals::{Received, Signals},
    watchdog::{Order, Orders, Watchdog},
};
use crate::stderr;

// The arguments that `run` and `cron` share. Not a doc comment, because clap would use it as their help.
#[derive(Debug, Args)]
pub(crate) struct Supervision {
    #[command(flatten)]
    pub(crate) session: SessionOptions,
    /// Name of the election: up to 128 characters from A-Z a-z 0-9 . _ -
    pub(crate) election: ElectionName,
    /// The program to run, and its arguments
    #[arg(last = true, required = true)]
    pub(crate) command: Vec<OsString>,
}

/// Owns the helper processes and files that COMMAND needs. Call [`close`](Self::close) before dropping it.
pub(crate) struct Supervisor<'a> {
    session: &'a Session<'a>,
    supervision: &'a Supervision,
    /// The main child is the watchdog's [guardian](super::guardian), which ends in the same way as the watchdog.
    children: Children,
    alias: Option<Alias>,
    dir: RuntimeDir,
    /// Set while a watchdog waits for the next run.
    next: Option<Channels>,
    pub(crate) input: Input,
}

/// The channels for one run. Each run gets new channels, so that nothing from an earlier run can affect it.
struct Channels {
    orders: Orders,
    checkpoint: Option<CheckpointSocket>,
}

impl<'a> Supervisor<'a> {
    pub(crate) fn new(
        session: &'a Session<'a>,
        supervision: &'a Supervision,
        dir: RuntimeDir,
    ) -> Result<Self> {
        Ok(Self {
            session,
            supervision,
            children: Children::adopt()?,
            alias: Alias::find(),
            dir,
            next: None,
            input: Input::Inherited,
        })
    }

    /// Waits for a stop signal while COMMAND is not running. Cancel safe.
    ///
    /// Starts the next run's watchdog in advance. A failover then need not wait for the watchdog to start,
    /// and the watchdog can end the session if this process is killed.
    pub(crate) async fn idle(&mut self, signals: &mut Signals) -> Result<Received> {
        let session = self.session;
        let watchdog = async {
            // As PID 1 of a container, connect first, so that the watchdog and COMMAND inherit the session's
            // lock file. When PID 1 dies, the kernel closes its files before killing the other processes. The
            // lock would otherwise be released while COMMAND still runs.
            if std::process::id() == 1 {
                session.connected.wait().await;
            }
            self.next = Some(self.channels()?);
            self.children.main_ended().await;
            bail!("cannot supervise COMMAND: the watchdog process has died")
        };
        tokio::select! {
            biased;
            signal = signals.stop_requested() => {
                session.announce(signal);
                Ok(signal)
            }
            failed = watchdog => failed,
        }
    }

    /// Takes the channels of the waiting watchdog, or starts one.
    fn channels(&mut self) -> Result<Channels> {
        if let Some(channels) = self.next.take() {
            return Ok(channels);
        }
        self.dir.reopen()?;
        let Supervision { election, command, .. } = self.supervision;
        let session = self.session;
        let orders = Orders::new()?;
        if self.alias.as_ref().is_some_and(Alias::is_gone) {
            self.alias = Alias::find();
        }
        let launch = self.alias.as_ref().map(Alias::launch).transpose()?;
        let mut watchdog = Watchdog::command(&orders, session, command, launch.as_ref());
        watchdog.env("ELECT_ELECTION", election.as_str()).env("ELECT_ID", session.candidate.id().as_str());
        // Only warn on failure: a COMMAND that uses no checkpoint must also run where sockets are forbidden.
        let checkpoint = CheckpointSocket::bind().inspect_err(|error| {
            if should_log("no checkpoint socket") {
                tracing::warn!(%error, "COMMAND cannot use `elect checkpoint`: allow Unix sockets (`AF_UNIX`) and /dev/urandom");
            }
        });
        match &checkpoint {
            Ok(socket) => watchdog.env(checkpoint_socket::VARIABLE, socket.address()),
            Err(_) => watchdog.env_remove(checkpoint_socket::VARIABLE),
        };
        self.input.connect(&mut watchdog).context("cannot open a pipe")?;
        self.children.start(&mut watchdog).context("cannot start the watchdog")?;
        self.children.keep_main_running();
        Ok(Channels { orders, checkpoint: checkpoint.ok() })
    }

    /// Runs COMMAND. When this returns, even with an error, no process of COMMAND is left.
    pub(crate) async fn run(
        &mut self,
        duty: Duty<'_>,
        grace: Grace,
        limits: Limits,
        signals: &mut Signals,
    ) -> Result<Ended> {
        let Channels { orders, checkpoint } = self.channels()?;
        let Self { session, supervision, children, dir, input, next, .. } = self;
        let drain = Drain::new(limits.drain, session.global);
        let leadership = duty.leadership();
        let election = supervision.election.as_str();
        let ttl = leadership.timing().ttl;
        // If this thread hangs, for example on a dead disk, the library's watchdog timer fires and gives up
        // the leadership. By then, the separate watchdog process has already killed COMMAND.
        let show_progress = || leadership.restart_watchdog(ttl * 2);
        show_progress();
        if session.is_verbose {
            duty.log_start();
            // Flush, so that this log line precedes COMMAND's output.
            stderr::flush(ttl / READS_PER_TTL);
        }
        let claim = leadership.ignoring_stop();
        let mut running = Running::new(&claim, &orders, grace, drain);
        if let Err(error) = dir.begin(running.deadline) {
            *next = Some(Channels { orders, checkpoint });
            return Err(error);
        }
        children.note_bystanders();
        orders.send(&Order::Start {
            variables: duty.variables(),
            stop: grace.before(running.deadline),
            deadline_file: dir.deadline_file(),
            is_fed: matches!(input, Input::Stream(_)),
        });
        let supervise = async {
            let mut asked = pin!(reason_to_end(&claim, limits));
            loop {
                match running.next(signals, children, asked.as_mut()).await {
                    Event::WatchdogEnded(status) => break Some(status),
                    Event::OutOfTime => break None,
                    Event::Signal(signal) => {
                        session.announce(signal);
                        running.signal(signal);
                    }
                    Event::CommandEnded => running.command_ended().await,
                    Event::DrainOver => {
                        tracing::warn!(
                            event = "stopping",
                            election,
                            reason = "`--drain` has elapsed",
                            "asking the command to exit"
                        );
                        orders.send(&Order::PassOn(Received::TERM));
                    }
                    Event::Asked(reason) => {
                        tracing::warn!(event = "stopping", election, %reason, "asking the command to exit");
                        running.ask_to_end(reason, limits.stop_timeout);
                    }
                    Event::ServiceReplaced => running.begin_grace(),
                    Event::Renewed => {}
                }
                show_progress();
                if let Some(deadline) = running.move_deadline() {
                    dir.extend(deadline);
                }
            }
        };
        let saves = async {
            match &checkpoint {
                Some(socket) => socket.serve(duty, || dir.restore()).await,
                None => pending().await,
            }
        };
        // Keep `feed` alive until COMMAND is dead. Otherwise COMMAND would mistake the closed pipe for end of
        // input.
        let mut feed = std::pin::pin!(input.feed(&orders));
        let watchdog = tokio::select! {
            biased;
            watchdog = supervise => watchdog,
            never = saves => never,
            never = &mut feed => never,
        };
        let Running { mut ended, drain, deadline, last_deadline, .. } = running;
        // A watchdog that exits normally has no children left. If it was killed, its children are now ours.
        ended.code = watchdog.filter(|status| status.exited()).map(exit_code);
        ended.was_signalled = ended.signal.is_some();
        // Ignore SIGHUP, SIGQUIT or SIGALRM if COMMAND survived it: it was a request to reload or to dump
        // threads.
        ended.signal =
            ended.signal.filter(|signal| signal.is_final() || ended.code == Some(signal.exit_code()));
        ended.left_processes = orders.command_left_processes();
        ended.is_past_deadline = Instant::now() >= deadline;
        let was_late = Instant::now() >= grace.before(deadline).terminate_at();
        if ended.code.is_none() {
            let why =
                if was_late { "the grace time is over" } else { "stopping the command without a grace time" };
            let helpers = children.main_and_its_children();
            let mut pids = children.signal_all(Signal::KILL);
            // Log here, because we have just killed the watchdog too. Omit its pid and the guardian's.
            pids.retain(|pid| !helpers.contains(pid));
            if !pids.is_empty() {
                tracing::warn!(event = "killed", ?pids, "{why}: sent SIGKILL");
            }
        }
        // Make `elect check` fail before waiting for the processes to die. If we lack permission to kill a
        // process, a failed check is the only way for that process to learn that the leadership has ended.
        dir.end();
        leadership.restart_watchdog(Duration::MAX);
        if ended.code.is_none() {
            children.kill_all().await;
        }
        match ended.code {
            Some(code) if session.is_verbose => {
                tracing::info!(event = "ended", election, code, "the command has ended");
            }
            Some(_) => {}
            None => {
                let reason = match claim.check() {
                    Err(loss) => loss.to_string(),
                    Ok(_) if was_late && last_deadline == Some(deadline) => {
                        "the command did not exit within `--stop-timeout`".to_owned()
                    }
                    Ok(_) if was_late => "no session renewal was confirmed in time".to_owned(),
                    Ok(_) => "a session renewal came too late, or the watchdog process was killed".to_owned(),
                };
                tracing::warn!(event = "lost", election, reason, "the command was stopped");
            }
        }
        drain.correct(&mut ended).await;
        Ok(ended)
    }

    /// Kills a watchdog that is still waiting for its run. If the supervisor were only dropped, that watchdog
    /// would conclude that `elect` had died.
    pub(crate) async fn close(&mut self) {
        self.children.note_bystanders();
        self.children.kill_all().await;
    }
}
