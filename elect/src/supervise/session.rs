//! [`Session`]: what all commands of one `elect` process share.

use std::{
    cell::Cell,
    future::pending,
    path::{self, PathBuf},
    time::Duration,
};

use anyhow::Result;
use clap::Args;
use election::{Candidate, Coordinator, LeadershipHandle, clock::Instant};
use election_core::{
    backend::{ShutdownNotice, url},
    recipe::profile,
};
use tokio::{sync::SetOnce, time::sleep};

use super::{
    children::Children,
    folder::Folder,
    grace::{self, Grace},
    live_commands::LiveCommands,
    signals::{Received, Signals},
};
use crate::{
    candidacy::Candidacy,
    options::{Global, duration, parameter, with_linger, with_parameter},
};

/// How often the deadline is read in a TTL, while too little of it is left to start COMMAND.
pub(super) const READS_PER_TTL: u32 = 100;

/// How long to wait for the service to confirm that this process has left. After that, the TTL decides.
const LEAVE_WITHIN: Duration = Duration::from_secs(5);

// A doc comment would replace the help of the commands.
#[derive(Debug, Args)]
pub(crate) struct SessionOptions {
    #[command(flatten)]
    candidacy: Candidacy,
    /// The time from SIGTERM to SIGKILL, after a failed renewal or the end of COMMAND [default: a tenth of the TTL]
    ///
    /// It ends before the leadership's deadline, and may be at most a fifth of the TTL. If the URL has no ttl, the TTL
    /// is raised to fit. With the 2s TTL of Raft and Paxos the default is 200ms, and --grace 1s makes the TTL 5s. After
    /// the end of COMMAND the default is at least 500ms. On Redis, more than 3s needs a higher max_ttl. For a transfer,
    /// see --stop-timeout. `elect cron` and `elect crontab` default to a TTL of 60s, or to the limit of the backend.
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    grace: Option<Duration>,
}

impl SessionOptions {
    /// Adds what the URL lacks: a TTL for the grace time, and a session file for the watchdog. Returns that file too.
    fn complete_url(&self, given: &str, own_file: PathBuf, runs_jobs: bool) -> Result<(String, PathBuf)> {
        let ttl = grace::ttl_parameter(self.grace, given, parameter(given, "ttl").as_deref())?;
        let mut added = Vec::from_iter(ttl);
        if runs_jobs && parameter(given, "ttl").is_none() {
            // If this adds a second `ttl`, it is the longer one, and the last value counts.
            added.extend(grace::job_parameters(self.grace, given)?);
        }
        let file = match parameter(given, "session_file").filter(|file| !file.is_empty()) {
            Some(file) => path::absolute(file)?,
            None => {
                added.push(format!("session_file={}", url::encode(&own_file.to_string_lossy())));
                own_file
            }
        };
        Ok((with_parameter(given, &added.join("&")), file))
    }
}

/// The connection to the service, and what a watchdog needs to end its session.
pub(crate) struct Session<'a> {
    pub(crate) global: &'a Global,
    pub(crate) candidate: Candidate,
    /// Whether routine events are logged.
    pub(crate) is_verbose: bool,
    /// It has no main child: each command has a sibling of it.
    pub(crate) children: Children,
    pub(super) live_commands: LiveCommands,
    /// The session file and the temporary folder, both absolute.
    pub(super) file: PathBuf,
    pub(super) folder: PathBuf,
    pub(super) linger: Duration,
    url: String,
    /// Whether the log has yet to say how long an outage a run survives.
    should_log_timing: Cell<bool>,
    grace: Option<Duration>,
    pub(super) connected: SetOnce<(Coordinator, ShutdownNotice)>,
}

impl<'a> Session<'a> {
    /// Keep `folder` until the session is left. `one_shot` is the option, if any, that makes this a short run.
    pub(crate) fn new(
        options: &SessionOptions,
        global: &'a Global,
        folder: &Folder,
        one_shot: Option<&str>,
        runs_jobs: bool,
    ) -> Result<Self> {
        let children = Children::adopt()?;
        let (url, file) = options.complete_url(global.url()?, folder.path().join("session"), runs_jobs)?;
        if let Some(option) = one_shot.filter(|_| parameter(&url, "node").is_some()) {
            tracing::warn!(
                "with {option} a member leaves its group, and without a majority the leader's COMMAND is stopped: keep \
                 the members running as a service, and remove node=, and any data= and listen=, from this URL"
            );
        }
        Ok(Self {
            global,
            candidate: options.candidacy.candidate(global)?,
            // cron mails all output.
            is_verbose: global.json || one_shot.is_none(),
            children,
            live_commands: LiveCommands::new()?,
            file,
            folder: folder.path().to_owned(),
            linger: Duration::ZERO,
            url,
            should_log_timing: Cell::new(runs_jobs && one_shot.is_none()),
            grace: options.grace,
            connected: SetOnce::new(),
        })
    }

    /// Sets how long COMMAND's requests may take effect after it has ended. Call this before [`connect`](Self::connect).
    pub(crate) fn set_linger(&mut self, linger: Duration) {
        (self.linger, self.url) = (linger, with_linger(&self.url, linger));
    }

    /// Connects at the first call.
    pub(crate) async fn connect(&self) -> election::Result<&Coordinator> {
        if let Some((coordinator, _)) = self.connected.get() {
            return Ok(coordinator);
        }
        let coordinator = election::connect(&self.url).await?;
        if let Some(timing) = coordinator.timing()
            && self.should_log_timing.take()
        {
            Grace::new(self.grace, &timing).log_survivable_outage(&timing, &self.url);
        }
        let notice = profile(&coordinator)?.shutdown_notice();
        let _ = self.connected.set((coordinator, notice));
        Ok(&self.connected.wait().await.0)
    }

    /// Tells the backend if `signal` begins the shutdown.
    pub(crate) fn announce(&self, signal: Received) {
        if let Some((_, notice)) = self.connected.get().filter(|_| signal.is_final()) {
            notice.give();
        }
    }

    /// Waits until enough of the leadership is left to start COMMAND. `None` if it ends or begins to stop first.
    pub(crate) async fn room_to_start(&self, leadership: &LeadershipHandle) -> Option<Grace> {
        let grace = Grace::new(self.grace, leadership.timing());
        // The service was unreachable at startup.
        if self.should_log_timing.take() {
            grace.log_survivable_outage(leadership.timing(), &self.url);
        }
        while Instant::now() >= grace.before(leadership.valid_until().ok()?).terminate_at() {
            sleep(leadership.timing().ttl / READS_PER_TTL).await;
        }
        Some(grace)
    }

    /// Closes the session, unless a signal asks not to wait for that.
    pub(crate) async fn leave(&self, signals: &mut Signals) {
        let Some((coordinator, _)) = self.connected.get() else { return };
        let unanswered = async {
            sleep(LEAVE_WITHIN).await;
            // The file goes with the session. After that a member only stays, for a bounded time, for others' quorum.
            if parameter(&self.url, "node").is_some() && !self.file.exists() {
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
            _ = signals.stop_requested() => {}
        }
    }
}
