//! The connection and session under which `elect run` and `elect cron` run COMMAND.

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
    ended::Ended,
    grace::{self, Grace},
    runtime_dir::RuntimeDir,
    signals::{Received, Signals},
};
use crate::{
    candidacy::Candidacy,
    options::{Global, duration, parameter, with_parameter},
};

/// How many times per TTL the deadline is polled, while it is too close to start COMMAND.
pub(super) const READS_PER_TTL: u32 = 100;

/// How long to wait for the service to confirm that the session is closed. After that, the session is left to
/// expire.
const LEAVE_WITHIN: Duration = Duration::from_secs(5);

// Not a doc comment, because clap would use it as the help of the subcommands that flatten this struct.
#[derive(Debug, Args)]
pub(crate) struct SessionOptions {
    #[command(flatten)]
    candidacy: Candidacy,
    /// Time between SIGTERM and SIGKILL, when renewals fail or processes outlive COMMAND
    /// [default: a tenth of the TTL]
    ///
    /// The grace time ends before the leadership's deadline, and may be at most a fifth of the TTL. If the
    /// URL has no `ttl`, the TTL is raised to fit. For example, Raft and Paxos default to a TTL of 2s and a
    /// grace time of 200ms, and --grace 1s raises their TTL to 5s. On Redis, more than 3s requires a higher
    /// `max_ttl`. With `replicas=yes`, the TTL is never raised, so more than 2s requires `ttl` as well.
    ///
    /// For processes that outlive COMMAND, the default is at least 500ms. For a transfer, see --stop-timeout.
    /// `elect cron` defaults to a TTL of 60s, or to the backend's limit if that is lower.
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    grace: Option<Duration>,
    /// How long the next leader waits after COMMAND has ended, so that its in-flight requests can complete
    /// [default: the URL's `lock_linger` of 1s, at most one TTL]
    ///
    /// By default, there is no wait if COMMAND exits with 0 without being asked to, and leaves no process behind. If
    /// you pass this option, the wait applies after every run. It does not delay a successor that takes over because
    /// the session has expired. For that case, raise `margin` in the URL.
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    linger: Option<Duration>,
}

impl SessionOptions {
    /// Adds the linger. Also adds a TTL that fits the grace time, and a session file for the watchdog, unless the URL
    /// has them.
    /// Returns the URL and the path of the session file.
    fn complete_url(&self, given: &str, own_file: PathBuf, runs_jobs: bool) -> Result<(String, PathBuf)> {
        let ttl = grace::ttl_parameter(self.grace, given, parameter(given, "ttl").as_deref())?;
        let mut added = Vec::from_iter(ttl);
        if runs_jobs && parameter(given, "ttl").is_none() {
            // This may add a second `ttl` parameter to the URL, but only if it is longer than the first. The
            // second value applies, because the last occurrence of a parameter wins.
            added.extend(grace::job_parameters(self.grace, given)?);
        }
        // The library, the watchdog and a restarted container all take their linger from this parameter.
        added.extend(self.linger.map(|linger| format!("lock_linger={}ms", linger.as_millis())));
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

/// The connection to the coordination service, and everything that a watchdog needs to end the session.
pub(crate) struct Session<'a> {
    pub(crate) global: &'a Global,
    pub(crate) candidate: Candidate,
    /// Whether routine events are logged.
    pub(crate) is_verbose: bool,
    /// Absolute paths of the session file and the temporary directory.
    pub(super) file: PathBuf,
    pub(super) dir: PathBuf,
    linger: Option<Duration>,
    url: String,
    /// Whether the one-time log line about tolerated outages (`Grace::log_survivable_outage`) is still to be
    /// written.
    should_log_timing: Cell<bool>,
    grace: Option<Duration>,
    pub(super) connected: SetOnce<(Coordinator, ShutdownNotice)>,
}

impl<'a> Session<'a> {
    /// Creates the session's state without connecting. Keep `dir` until the session has been left. `one_shot`
    /// names the option, such as `--once`, that makes this process short-lived.
    pub(crate) fn new(
        options: &SessionOptions,
        global: &'a Global,
        dir: &RuntimeDir,
        one_shot: Option<&str>,
        runs_jobs: bool,
    ) -> Result<Self> {
        let (url, file) = options.complete_url(global.url()?, dir.path().join("session"), runs_jobs)?;
        if let Some(option) = one_shot.filter(|_| parameter(&url, "node").is_some()) {
            tracing::warn!(
                "with `{option}`, this Raft or Paxos member exits soon, which may break the quorum and stop the leader's COMMAND: \
                 run the members as services, and remove `node`, `data` and `listen` from this URL"
            );
        }
        Ok(Self {
            global,
            candidate: options.candidacy.candidate(global)?,
            // Keep one-shot runs quiet, because cron mails all output.
            is_verbose: global.json || one_shot.is_none(),
            file,
            dir: dir.path().to_owned(),
            linger: options.linger,
            url,
            should_log_timing: Cell::new(runs_jobs && one_shot.is_none()),
            grace: options.grace,
            connected: SetOnce::new(),
        })
    }

    /// Returns how long the next leader must wait after a run of COMMAND.
    pub(crate) fn linger(&self, ended: &Ended, leadership: &LeadershipHandle) -> Duration {
        self.linger.unwrap_or(if ended.may_be_cut_off() {
            leadership.timing().linger
        } else {
            Duration::ZERO
        })
    }

    /// Returns the coordinator, and connects on the first call.
    pub(crate) async fn connect(&self) -> election::Result<&Coordinator> {
        if let Some((coordinator, _)) = self.connected.get() {
            return Ok(coordinator);
        }
        let coordinator = election::connect(&self.url).await?;
        if let Some(timing) = coordinator.timing()
            && self.should_log_timing.take()
        {
            Grace::new(self.grace, &timing, &self.url).log_survivable_outage(&timing, &self.url);
        }
        let notice = profile(&coordinator)?.shutdown_notice();
        let _ = self.connected.set((coordinator, notice));
        Ok(&self.connected.wait().await.0)
    }

    /// Notifies the backend that the process is shutting down, if `signal` is SIGINT or SIGTERM.
    pub(crate) fn announce(&self, signal: Received) {
        if let Some((_, notice)) = self.connected.get().filter(|_| signal.is_final()) {
            notice.notify();
        }
    }

    /// Waits until the deadline is far enough away to start COMMAND. Returns `None` if the leadership ends or
    /// begins to stop first.
    pub(crate) async fn room_to_start(&self, leadership: &LeadershipHandle) -> Option<Grace> {
        let grace = Grace::new(self.grace, leadership.timing(), &self.url);
        // `connect` could not log the timing if the service was unreachable at startup.
        if self.should_log_timing.take() {
            grace.log_survivable_outage(leadership.timing(), &self.url);
        }
        while Instant::now() >= grace.before(leadership.valid_until().ok()?).terminate_at() {
            sleep(leadership.timing().ttl / READS_PER_TTL).await;
        }
        Some(grace)
    }

    /// Closes the session. A stop signal cancels the wait.
    pub(crate) async fn leave(&self, signals: &mut Signals) {
        let Some((coordinator, _)) = self.connected.get() else { return };
        let linger = coordinator.timing().map_or(Duration::ZERO, |timing| timing.linger);
        let unanswered = async {
            sleep(LEAVE_WITHIN + self.linger.unwrap_or_default().max(linger)).await;
            // A missing session file means that the session has been closed. An embedded Raft or Paxos member
            // then stays up for a limited time to preserve the others' quorum, so do not time out.
            if parameter(&self.url, "node").is_some() && !self.file.exists() {
                pending::<()>().await;
            }
        };
        tokio::select! {
            biased;
            closed = coordinator.close() => {
                if let Err(error) = closed {
                    tracing::warn!(%error, "cannot close the session, so it will expire after its TTL");
                }
            }
            () = unanswered => tracing::warn!("the coordination service did not answer: the session is left to expire"),
            _ = signals.stop_requested() => {}
        }
    }
}
