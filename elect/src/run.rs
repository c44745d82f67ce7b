//! `elect run`: runs a command while this process leads. [`crate::supervise`] shows the processes involved.

mod grace;

use std::{
    ffi::OsString,
    path::{self, PathBuf},
    sync::{Arc, OnceLock},
    time::Duration,
};

use anyhow::{Context, Result, bail};
use clap::Args;
use election::{Candidate, Coordinator, ElectionName, Leadership, clock::Instant};
use election_core::Backoff;
use election_core::backend::{log_due, url};
use futures::TryFutureExt;
use rustix::process::{Pid, Signal};
use tokio::time::{sleep, timeout};

use self::grace::Grace;
use crate::{
    exit,
    options::{Global, Identity, duration},
    stderr,
    supervise::{
        children::{Children, exit_code},
        folder::Folder,
        signals::Signals,
        watchdog::{Order, Orders, Watchdog, until},
    },
};

/// How often the deadline is read in a TTL, to pass it on.
const READS_PER_TTL: u32 = 100;

/// How long a campaign may still succeed after `--wait`, if no other candidate is seen to lead.
const OVERTIME: Duration = Duration::from_secs(3);

/// How long to wait for the service to confirm that this process has left. After that, the TTL decides.
const LEAVE_WITHIN: Duration = Duration::from_secs(5);

/// Waits for its turn, runs COMMAND while this machine leads, and resigns when COMMAND ends
///
/// If the leadership cannot be renewed, COMMAND and all that it started get SIGTERM, and SIGKILL before another machine
/// can lead. What COMMAND leaves behind when it ends is stopped in the same way. Signals are passed on to COMMAND, and
/// its exit code is that of `elect run`.
///
/// COMMAND finds ELECT_ELECTION, ELECT_ID and ELECT_TOKEN, the fencing token, in its environment. `elect check` tells
/// it whether it still leads.
#[derive(Debug, Args)]
pub(crate) struct Run {
    #[command(flatten)]
    identity: Identity,
    /// The time from SIGTERM to SIGKILL, after a failed renewal or the end of COMMAND [default: a tenth of the TTL]
    ///
    /// It ends before the leadership's deadline, and may be at most a fifth of the TTL. If the URL has no ttl, the TTL
    /// is raised to fit.
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    grace: Option<Duration>,
    /// For cron: leads for at least this long, even if COMMAND ends sooner, so that the other machines give up
    ///
    /// Choose at least three times the TTL, and more than twice the difference between the machines' start times.
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    hold: Option<Duration>,
    /// Gives up, with exit code 76, if another candidate leads after this long [default: half of --hold, or never]
    ///
    /// Choose at least 1.5 times the TTL, so that a leader that has just crashed is replaced. On PostgreSQL and
    /// Kubernetes, elect gives up only after it has seen the leader renew, which takes up to a third of the TTL. If the
    /// leader is dead, it waits for the TTL and runs COMMAND.
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    wait: Option<Duration>,
    /// Waits this long between the end of COMMAND and resigning, for requests that it had already sent
    ///
    /// It cannot delay a successor that takes over after the TTL: the URL's margin does that.
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    linger: Option<Duration>,
    /// The election: up to 128 of A-Z a-z 0-9 . _ -
    election: ElectionName,
    /// The program and its arguments
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

/// The processes and files of one run.
struct Supervisor<'a> {
    signals: &'a mut Signals,
    /// The main child is the watchdog.
    children: Children,
    orders: Orders,
    folder: Folder,
    /// Whether routine events are logged.
    is_verbose: bool,
}

/// How the wait for the leadership has ended.
enum Turn {
    Leading(Leadership, Grace),
    Exit(u8),
}

impl Run {
    pub(crate) async fn execute(self, global: &Global) -> Result<u8> {
        // First of all: process 1 of a container ignores signals that it does not catch.
        let mut signals = Signals::catch()?;
        let code = self.supervise(global, &mut signals).await?;
        Ok(signals.finish(code))
    }

    async fn supervise(&self, global: &Global, signals: &mut Signals) -> Result<u8> {
        let candidate = self.identity.candidate()?;
        let folder = Folder::create()?;
        let (url, session_file) = self.complete_url(global.url()?, folder.path().join("session"))?;
        let children = Children::adopt()?;
        let orders = Orders::new()?;
        // cron mails all output.
        let is_verbose = global.json || self.wait().is_none();
        let mut supervisor = Supervisor { signals, children, orders, folder, is_verbose };

        // Started ahead, so that a takeover does not wait for it.
        let linger = self.linger.unwrap_or_default();
        let mut watchdog = Watchdog::command(
            &supervisor.orders,
            supervisor.folder.path(),
            &session_file,
            linger,
            &self.command,
            global,
        );
        watchdog.env("ELECT_ELECTION", self.election.as_str()).env("ELECT_ID", candidate.id().as_str());
        supervisor.children.start(&mut watchdog).context("cannot start the watchdog")?;
        supervisor.children.keep_main_running();

        let mut coordinator = None;
        let turn = tokio::select! {
            biased;
            signal = supervisor.signals.stop_requested() => Ok(Turn::Exit(signal.exit_code())),
            _ = supervisor.children.main_ended() => Err(anyhow::anyhow!("the watchdog has died")),
            turn = self.wait_for_turn(&url, &candidate, &mut coordinator, is_verbose) => turn,
        };
        let (code, leadership) = match turn {
            Ok(Turn::Leading(leadership, grace)) => {
                (self.lead(&mut supervisor, &leadership, grace).await, Some(leadership))
            }
            Ok(Turn::Exit(code)) => (Ok(code), None),
            Err(error) => (Err(error), None),
        };
        // A watchdog that is still there has started nothing.
        supervisor.children.kill_main().await;
        tokio::select! {
            biased;
            () = leave(leadership, coordinator) => {}
            _ = supervisor.signals.stop_requested() => {}
        }
        code
    }

    fn wait(&self) -> Option<Duration> {
        self.wait.or(self.hold.map(|hold| hold / 2))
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

    /// Connects and campaigns. The coordinator is stored at once, so that it is closed even if this is cancelled.
    async fn wait_for_turn(
        &self,
        url: &str,
        candidate: &Candidate,
        coordinator: &mut Option<Arc<dyn Coordinator>>,
        is_verbose: bool,
    ) -> Result<Turn> {
        let give_up_at = self.wait().map(|wait| Instant::now() + wait);
        if give_up_at.is_some() && parameter(url, "node").is_some() {
            tracing::warn!(
                "with --hold or --wait this member leaves its group, and without a majority the leader's COMMAND is \
                 stopped: keep the members running as a service, and remove node= from this URL"
            );
        }
        let coordinator = &**coordinator.insert(election::connect(url).await?);
        let election = self.election.as_str();
        let id = candidate.id().as_str();
        if is_verbose {
            tracing::info!(event = "waiting", election, id, "waiting for the leadership");
        }
        let Some(give_up_at) = give_up_at else { return self.campaign(coordinator, candidate).await };
        let began = Instant::now();
        // The candidate that was ahead when --wait ended.
        let ahead = OnceLock::new();
        let given_up = async {
            let look = async {
                until(give_up_at).await;
                let first = coordinator.candidates(election).await?.into_iter().next();
                if let Some(first) = first.filter(|first| first.id != id) {
                    ahead.get_or_init(|| first.id);
                }
                Ok(())
            };
            // If every run gave up on a leader that it has not seen alive, a dead one would block them for ever.
            let confirm = coordinator.live_candidates(election).or_else(async |_| {
                until(give_up_at).await;
                coordinator.live_candidates(election).await
            });
            tokio::try_join!(look, confirm)?;
            self.other_leader(coordinator, id).await
        };
        let leader = tokio::select! {
            biased;
            turn = self.campaign(coordinator, candidate) => match (turn?, ahead.get()) {
                // It has not missed a renewal, so it has resigned: its run is done, and must not be repeated.
                (Turn::Leading(won, _), Some(leader)) if Instant::now() < began + won.timing().ttl / 2 => leader.clone(),
                (turn, _) => return Ok(turn),
            },
            leader = given_up => leader?,
        };
        if is_verbose {
            tracing::info!(event = "skipped", election, leader, "another candidate leads");
        }
        Ok(Turn::Exit(exit::ANOTHER_LEADS))
    }

    /// Campaigns until this process leads with enough time left to start COMMAND.
    async fn campaign(&self, coordinator: &dyn Coordinator, candidate: &Candidate) -> Result<Turn> {
        let elector = coordinator.elector(self.election.as_str())?;
        let mut backoff = Backoff::default();
        loop {
            match elector.campaign(candidate.clone()).await {
                Ok(leadership) => {
                    let grace = Grace::new(self.grace, leadership.timing());
                    while let Ok(deadline) = leadership.valid_until() {
                        if Instant::now() < grace.before(deadline).terminate_at() {
                            return Ok(Turn::Leading(leadership, grace));
                        }
                        sleep(leadership.timing().ttl / READS_PER_TTL).await;
                    }
                }
                Err(error) if error.is_retryable() => {
                    if log_due(&error.reason()) {
                        tracing::warn!(%error, "the campaign failed, retrying");
                    }
                    sleep(backoff.next_delay()).await;
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Returns the id of the candidate that keeps this one from leading. Runs beside the campaign.
    async fn other_leader(&self, coordinator: &dyn Coordinator, own: &str) -> Result<String> {
        let leader = async || {
            let mut backoff = Backoff::default();
            loop {
                match coordinator.candidates(self.election.as_str()).await?.as_slice() {
                    // The first is about to lead, or is dead. Then the campaign removes it.
                    [first, behind @ ..]
                        if first.token.is_none() && behind.iter().any(|one| one.id == own) => {}
                    queue => return anyhow::Ok(queue.first().map(|first| first.id.clone())),
                }
                sleep(backoff.next_delay()).await;
            }
        };
        if let Some(other) = leader().await?.filter(|id| id != own) {
            return Ok(other);
        }
        // The campaign is about to succeed, unless another process has the same id.
        sleep(OVERTIME).await;
        match leader().await? {
            Some(other) => Ok(other),
            None => bail!(
                election::Error::new(election::Kind::Timeout, election::Operation::Campaign).with_message(
                    "the election has no leader, and the campaign did not succeed within --wait"
                )
            ),
        }
    }

    /// Runs COMMAND, and returns the exit code. Whatever it returns, no process of COMMAND is left.
    async fn lead(
        &self,
        supervisor: &mut Supervisor<'_>,
        leadership: &Leadership,
        grace: Grace,
    ) -> Result<u8> {
        let Supervisor { signals, children, orders, folder, is_verbose } = supervisor;
        let election = self.election.as_str();
        let token = leadership.token();
        let started = Instant::now();
        let ttl = leadership.timing().ttl;
        // If this thread hangs, as on a dead disk, the session must not be renewed for ever. COMMAND is dead by then.
        let show_progress = || leadership.restart_watchdog(ttl * 2);
        show_progress();
        if *is_verbose {
            tracing::info!(event = "elected", election, token = %token, "leading: starting the command");
            // So that the line comes before COMMAND's.
            stderr::flush(ttl / READS_PER_TTL);
        }
        // If the leadership has just ended, the watchdog finds its deadline passed, and starts nothing.
        let mut deadline = leadership.valid_until().unwrap_or(started);
        folder.begin(deadline)?;
        children.note_bystanders();
        let stop = grace.before(deadline);
        orders.send(&Order::Start { token: token.get(), stop, folder: folder.path().to_owned() });
        let mut hold = self.hold;
        let watchdog = loop {
            tokio::select! {
                biased;
                // First, or one that COMMAND has handled could seem to have come after its end.
                signal = signals.next() => {
                    hold = hold.filter(|_| !signal.asks_to_stop());
                    orders.send(&Order::PassOn(signal));
                }
                status = children.main_ended() => break Some(status),
                // No grace time: the record was deleted, so the successor may already lead.
                _ = leadership.lost() => break None,
                // In case the watchdog hangs.
                () = until(grace.before(deadline).kill_at()) => break None,
                () = sleep(ttl / READS_PER_TTL) => {}
            }
            show_progress();
            if let Some(later) = leadership.valid_until().ok().filter(|later| *later > deadline) {
                deadline = later;
                orders.send(&Order::Extend(grace.before(deadline)));
                folder.extend(deadline);
            }
        };
        // A watchdog that exits has no child left. One that was killed leaves its children to us.
        let code = watchdog.filter(|status| status.exited()).map(exit_code);
        let was_late = Instant::now() >= grace.before(deadline).terminate_at();
        if code.is_none() {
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
        match code {
            Some(code) if *is_verbose => {
                tracing::info!(event = "ended", election, code, "the command has ended");
            }
            Some(_) => {}
            None => {
                children.kill_all().await;
                let reason = match leadership.check() {
                    Err(loss) => loss.to_string(),
                    Ok(_) if was_late => "no renewal was confirmed in time".to_owned(),
                    Ok(_) => "a renewal came too late, or the watchdog was killed".to_owned(),
                };
                tracing::warn!(event = "lost", election, reason, "the command was stopped");
            }
        }
        if let Some(linger) = self.linger {
            sleep(linger).await;
        }
        if let Some(hold) = hold {
            tokio::select! {
                () = until(started + hold) => {}
                _ = leadership.lost() => {}
                _ = signals.stop_requested() => {}
            }
        }
        Ok(code.unwrap_or(exit::TRY_AGAIN))
    }
}

/// The value of a parameter of the URL. As in the backends, the last one counts.
fn parameter(url: &str, name: &str) -> Option<String> {
    let named = url::parameters(url.split_once('?')?.1).flatten().filter(|(found, _)| *found == name);
    named.last().map(|(_, value)| value)
}

/// Resigns and closes the session.
async fn leave(leadership: Option<Leadership>, coordinator: Option<Arc<dyn Coordinator>>) {
    let Some(coordinator) = coordinator else { return };
    // The resignation goes on in the background, and `close` waits for it.
    drop(leadership);
    match timeout(LEAVE_WITHIN, coordinator.close()).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::warn!(%error, "the session is left to expire"),
        Err(_) => tracing::warn!("the service does not answer: the session is left to expire"),
    }
}
