//! [`Supervisor`]: what `elect run` and `elect cron` do around each run of COMMAND.

use std::{
    ffi::OsString,
    future::pending,
    path::{self, PathBuf},
    pin::pin,
    sync::{Arc, OnceLock},
    time::Duration,
};

use anyhow::{Context, Result, bail};
use clap::Args;
use election::{Candidate, Coordinator, ElectionName, LeadershipHandle, clock::Instant};
use election_core::backend::{ShutdownNotice, log_due, url};
use rustix::process::{Pid, Signal};
use tokio::time::sleep;

use super::{
    checkpoint_socket::{self, CheckpointSocket},
    children::{Children, exit_code},
    drain::Drain,
    duty::Duty,
    ended::Ended,
    folder::Folder,
    grace::{self, Grace},
    input::Input,
    running::{Event, Limits, Running, reason_to_end},
    signals::{Received, Signals},
    watchdog::{Order, Orders, Watchdog},
};
use crate::{
    candidacy::Candidacy,
    options::{Global, duration},
    stderr,
};

/// How often the deadline is read in a TTL, while too little of it is left to start COMMAND.
const READS_PER_TTL: u32 = 100;

/// How long to wait for the service to confirm that this process has left. After that, the TTL decides.
const LEAVE_WITHIN: Duration = Duration::from_secs(5);

// The arguments that `run` and `cron` share. A doc comment would replace their help.
#[derive(Debug, Args)]
pub(crate) struct Supervision {
    #[command(flatten)]
    pub(crate) candidacy: Candidacy,
    /// The time from SIGTERM to SIGKILL, after a failed renewal or the end of COMMAND [default: a tenth of the TTL]
    ///
    /// It ends before the leadership's deadline, and may be at most a fifth of the TTL. If the URL has no ttl, the TTL
    /// is raised to fit. With the 2s TTL of Raft and Paxos the default is 200ms, and --grace 1s makes the TTL 5s. After
    /// the end of COMMAND the default is at least 500ms. On Redis, more than 3s needs a higher max_ttl. For a transfer,
    /// see --stop-timeout.
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    grace: Option<Duration>,
    /// How long COMMAND may take to end when elect asks it to, as for a transfer. Then the grace time begins
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = duration)]
    stop_timeout: Duration,
    /// The election: up to 128 of A-Z a-z 0-9 . _ -
    pub(crate) election: ElectionName,
    /// The program and its arguments
    #[arg(last = true, required = true)]
    pub(crate) command: Vec<OsString>,
    // Set once connected.
    #[arg(skip)]
    notice: OnceLock<ShutdownNotice>,
}

impl Supervision {
    pub(crate) async fn connect(&self, url: &str) -> election::Result<Arc<dyn Coordinator>> {
        let coordinator = election::connect(url).await?;
        let elector = coordinator.elector(self.election.as_str())?;
        self.notice.get_or_init(|| elector.status().shutdown_notice());
        Ok(coordinator)
    }

    /// Tells the backend if `signal` begins the shutdown.
    fn announce(&self, signal: Received) {
        if let Some(notice) = self.notice.get().filter(|_| signal.is_final()) {
            notice.give();
        }
    }

    /// Waits until enough of the leadership is left to start COMMAND. `None` if it ends or begins to stop first.
    pub(crate) async fn room_to_start(&self, leadership: &LeadershipHandle) -> Option<Grace> {
        let grace = Grace::new(self.grace, leadership.timing());
        while Instant::now() >= grace.before(leadership.valid_until().ok()?).terminate_at() {
            sleep(leadership.timing().ttl / READS_PER_TTL).await;
        }
        Some(grace)
    }

    /// Adds what the URL lacks: a TTL for the grace time, and a session file for the watchdog. Returns that file too.
    fn complete_url(&self, given: &str, own_file: PathBuf) -> Result<(String, PathBuf)> {
        let ttl = grace::ttl_parameter(self.grace, given, parameter(given, "ttl").as_deref())?;
        let mut added = Vec::from_iter(ttl);
        let file = match parameter(given, "session_file").filter(|file| !file.is_empty()) {
            Some(file) => path::absolute(file)?,
            None => {
                added.push(format!("session_file={}", url::encode(&own_file.to_string_lossy())));
                own_file
            }
        };
        let separator = if given.contains('?') { '&' } else { '?' };
        Ok((format!("{given}{separator}{}", added.join("&")), file))
    }
}

/// The processes and files around COMMAND.
pub(crate) struct Supervisor<'a> {
    options: &'a Supervision,
    global: &'a Global,
    signals: &'a mut Signals,
    pub(crate) candidate: Candidate,
    /// The URL to connect with.
    pub(crate) url: String,
    session_file: PathBuf,
    /// The wait after each run.
    linger: Duration,
    /// The main child is the watchdog.
    children: Children,
    folder: Folder,
    /// Set while a watchdog waits for the next run.
    next: Option<Channels>,
    pub(crate) input: Input,
    /// Whether routine events are logged.
    pub(crate) is_verbose: bool,
}

/// Each run has its own, so that nothing of an earlier run can act in a later one.
struct Channels {
    orders: Orders,
    checkpoint: Option<CheckpointSocket>,
}

impl<'a> Supervisor<'a> {
    /// `one_shot` is the option, if any, that makes this a short run, as cron starts them.
    pub(crate) fn new(
        options: &'a Supervision,
        global: &'a Global,
        signals: &'a mut Signals,
        one_shot: Option<&str>,
        linger: Duration,
    ) -> Result<Self> {
        let children = Children::adopt()?;
        let folder = Folder::create()?;
        let (url, session_file) = options.complete_url(global.url()?, folder.path().join("session"))?;
        if let Some(option) = one_shot.filter(|_| parameter(&url, "node").is_some()) {
            tracing::warn!(
                "with {option} a member leaves its group, and without a majority the leader's COMMAND is stopped: keep \
                 the members running as a service, and remove node=, and any data= and listen=, from this URL"
            );
        }
        Ok(Self {
            options,
            global,
            signals,
            candidate: options.candidacy.candidate(global)?,
            url,
            session_file,
            linger,
            children,
            folder,
            next: None,
            input: Input::Inherited,
            // cron mails all output.
            is_verbose: global.json || one_shot.is_none(),
        })
    }

    /// Waits, while COMMAND does not run, for a signal that asks to stop. Cancel safe.
    ///
    /// It starts the next run's watchdog ahead: a takeover does not wait for that, and it ends the session if this
    /// process is killed.
    pub(crate) async fn idle(&mut self) -> Result<Received> {
        self.next = Some(self.channels()?);
        tokio::select! {
            biased;
            signal = self.signals.stop_requested() => {
                self.options.announce(signal);
                Ok(signal)
            }
            _ = self.children.main_ended() => bail!("the watchdog has died"),
        }
    }

    /// Takes the channels of the waiting watchdog, or starts one.
    fn channels(&mut self) -> Result<Channels> {
        if let Some(channels) = self.next.take() {
            return Ok(channels);
        }
        self.folder.reopen()?;
        let Supervision { election, command, .. } = self.options;
        let orders = Orders::new()?;
        let mut watchdog = Watchdog::command(
            &orders,
            self.folder.path(),
            &self.session_file,
            self.linger,
            command,
            self.global,
        );
        watchdog.env("ELECT_ELECTION", election.as_str()).env("ELECT_ID", self.candidate.id().as_str());
        // A COMMAND that saves nothing must also run where sockets are forbidden.
        let checkpoint = CheckpointSocket::bind().inspect_err(|error| {
            if log_due("no checkpoint socket") {
                tracing::warn!(%error, "COMMAND cannot use `elect checkpoint`: allow AF_UNIX and /dev/urandom");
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

    /// Runs COMMAND. Whatever it returns, no process of COMMAND is left.
    pub(crate) async fn run(&mut self, duty: Duty<'_>, grace: Grace, limits: Limits) -> Result<Ended> {
        let Channels { orders, checkpoint } = self.channels()?;
        let drain = Drain::new(limits.drain, self.global);
        let Self { options, signals, linger, children, folder, input, is_verbose, .. } = self;
        let leadership = duty.leadership();
        let election = options.election.as_str();
        let ttl = leadership.timing().ttl;
        // If this thread hangs, as on a dead disk, the session must not be renewed for ever. COMMAND is dead by then.
        let show_progress = || leadership.restart_watchdog(ttl * 2);
        show_progress();
        if *is_verbose {
            duty.log_start();
            // So that the line comes before COMMAND's.
            stderr::flush(ttl / READS_PER_TTL);
        }
        let claim = leadership.claim();
        let mut running = Running::new(&claim, &orders, grace, drain);
        folder.begin(running.deadline)?;
        children.note_bystanders();
        orders.send(&Order::Start {
            variables: duty.variables(),
            stop: grace.before(running.deadline),
            deadline_file: folder.deadline_file(),
            is_fed: matches!(input, Input::Stream(_)),
        });
        let supervise = async {
            let mut asked = pin!(reason_to_end(&claim, limits));
            loop {
                match running.next(signals, children, asked.as_mut()).await {
                    Event::WatchdogEnded(status) => break Some(status),
                    Event::OutOfTime => break None,
                    Event::Signal(signal) => {
                        options.announce(signal);
                        running.signal(signal);
                    }
                    Event::CommandEnded => running.command_ended().await,
                    Event::DrainOver => {
                        tracing::warn!(
                            event = "stopping",
                            election,
                            reason = "--drain is over",
                            "asking the command to end"
                        );
                        orders.send(&Order::PassOn(Received::TERM));
                    }
                    Event::Asked(reason) => {
                        tracing::warn!(event = "stopping", election, %reason, "asking the command to end");
                        running.ask_to_end(reason, options.stop_timeout);
                    }
                    Event::Renewed => {}
                }
                show_progress();
                if let Some(deadline) = running.move_deadline() {
                    folder.extend(deadline);
                }
            }
        };
        let saves = async {
            match &checkpoint {
                Some(socket) => socket.serve(duty, || folder.restore()).await,
                None => pending().await,
            }
        };
        // Not dropped until COMMAND is dead: it would take the closed pipe for the end of its input.
        let mut feed = std::pin::pin!(input.feed(&orders));
        let watchdog = tokio::select! {
            biased;
            watchdog = supervise => watchdog,
            never = saves => match never {},
            never = &mut feed => match never {},
        };
        let Running { mut ended, drain, deadline, last_deadline, .. } = running;
        // A watchdog that exits has no child left. One that was killed leaves its children to us.
        ended.code = watchdog.filter(|status| status.exited()).map(exit_code);
        // A signal that COMMAND has survived was a reload, or a request for a thread dump.
        ended.signal =
            ended.signal.filter(|signal| signal.is_final() || ended.code == Some(signal.exit_code()));
        ended.is_past_deadline = Instant::now() >= deadline;
        let was_late = Instant::now() >= grace.before(deadline).terminate_at();
        if ended.code.is_none() {
            let why = if was_late { "the grace time is over" } else { "there is no grace time" };
            let mut pids = children.signal_all(Signal::KILL);
            // The watchdog is among them, and so may not get to log this.
            pids.retain(|pid| Pid::from_raw(pid.cast_signed()) != children.main());
            if !pids.is_empty() {
                tracing::warn!(event = "killed", ?pids, "{why}: sent SIGKILL");
            }
        }
        // Make `elect check` fail first: a process that we may not kill has no other way to learn of the loss.
        folder.end();
        leadership.restart_watchdog(Duration::MAX);
        match ended.code {
            Some(code) if *is_verbose => {
                tracing::info!(event = "ended", election, code, "the command has ended");
            }
            Some(_) => {}
            None => {
                children.kill_all().await;
                let reason = match claim.check() {
                    Err(loss) => loss.to_string(),
                    Ok(_) if was_late && last_deadline == Some(deadline) => {
                        "it did not end within --stop-timeout".to_owned()
                    }
                    Ok(_) if was_late => "no renewal was confirmed in time".to_owned(),
                    Ok(_) => "a renewal came too late, or the watchdog was killed".to_owned(),
                };
                tracing::warn!(event = "lost", election, reason, "the command was stopped");
            }
        }
        drain.correct(&mut ended).await;
        if !linger.is_zero() {
            sleep(*linger).await;
        }
        Ok(ended)
    }

    /// Closes the session, unless a signal asks not to wait for that.
    pub(crate) async fn leave(mut self, coordinator: Option<Arc<dyn Coordinator>>) {
        // A watchdog that is still there has started nothing.
        self.children.kill_main().await;
        let Some(coordinator) = coordinator else { return };
        let unanswered = async {
            sleep(LEAVE_WITHIN).await;
            // The file goes with the session. After that a member only stays, for a bounded time, for others' quorum.
            if parameter(&self.url, "node").is_some() && !self.session_file.exists() {
                pending::<()>().await;
            }
        };
        tokio::select! {
            biased;
            closed = coordinator.close() => {
                if let Err(error) = closed {
                    tracing::warn!(%error, "the session is left to expire");
                }
            }
            () = unanswered => tracing::warn!("the service does not answer: the session is left to expire"),
            _ = self.signals.stop_requested() => {}
        }
    }
}

/// The value of a parameter of the URL. As in the backends, the last one counts.
fn parameter(url: &str, name: &str) -> Option<String> {
    let named = url::parameters(url.split_once('?')?.1).flatten().filter(|(found, _)| *found == name);
    named.last().map(|(_, value)| value)
}
