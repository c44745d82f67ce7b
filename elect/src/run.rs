//! `elect run`: runs a command while this process leads. [`crate::supervise`] shows the processes involved.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use anyhow::{Result, bail};
use clap::Args;
use election::{Coordinator, Elector, Leadership, clock::Instant};
use election_core::{
    Backoff,
    backend::{ErrorExt, should_log},
};
use futures::{TryFutureExt, future::OptionFuture};
use tokio::{sync::OnceCell, time::sleep};

use crate::{
    exit,
    options::{Global, duration},
    supervise::{
        duty::Duty,
        grace::Grace,
        running::Limits,
        runtime_dir::RuntimeDir,
        session::Session,
        signals::Signals,
        supervisor::{Supervision, Supervisor},
        watchdog::until,
    },
};

/// Extra time that the campaign gets after `--wait` has elapsed, if no other candidate appears to lead.
const OVERTIME: Duration = Duration::from_secs(3);

/// Waits to be elected, runs COMMAND while this machine leads, and resigns when COMMAND exits
///
/// If the leadership cannot be renewed, COMMAND and all its descendants get SIGTERM, and then SIGKILL before
/// another machine can lead. Processes that are still running when COMMAND exits are stopped in the same way.
/// `elect run` forwards signals to COMMAND, and exits with COMMAND's exit code. If COMMAND may have been cut off, the
/// next leader starts only after --linger.
///
/// If `elect run` is asked to step down (by a transfer, preemption or a failed --health-cmd), it sends
/// SIGTERM to COMMAND, waits for COMMAND to exit, and campaigns again.
///
/// COMMAND gets the environment variables ELECT_ELECTION, ELECT_ID and ELECT_TOKEN (the fencing token). It
/// can call `elect check` to test whether it still leads, and `elect checkpoint` to save its progress. For a
/// scheduled job, use `elect cron`. For a program that campaigns through the Rust library, use
/// `elect revoke`.
#[derive(Debug, Args)]
pub(crate) struct Run {
    #[command(flatten)]
    supervision: Supervision,
    /// How long COMMAND may take to exit when elect steps down, as in a transfer, before --grace begins
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = duration)]
    stop_timeout: Duration,
    /// Gives up with exit code 76 if another candidate still leads after this long [default: never]
    ///
    /// Choose at least 1.5 times the TTL, so that a leader that has just crashed is replaced. On PostgreSQL,
    /// Kubernetes, Redis and S3, elect gives up only after it has seen the leader renew its session, which
    /// takes up to a third of the TTL. If the leader is dead, elect waits for the TTL and then runs COMMAND.
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    wait: Option<Duration>,
}

/// The outcome of waiting for the leadership.
enum Turn {
    Leading(Leadership, Grace),
    Exit(u8),
}

impl Run {
    pub(crate) async fn execute(self, global: &Global) -> Result<u8> {
        // Install the handlers first: PID 1 in a container ignores signals that it does not handle.
        let mut signals = Signals::catch()?;
        let dir = RuntimeDir::create()?;
        let session =
            Session::new(&self.supervision.session, global, &dir, self.wait.map(|_| "--wait"), false)?;
        let mut supervisor = Supervisor::new(&session, &self.supervision, dir)?;
        let code = self.take_turns(&session, &mut supervisor, &mut signals).await;
        supervisor.close().await;
        session.leave(&mut signals).await;
        // Remove the supervisor's temporary directory now, because `finish` may terminate the process.
        drop(supervisor);
        Ok(signals.finish(code?))
    }

    /// Runs COMMAND once elected, and campaigns again after each step-down. Returns the exit code, while the
    /// final resignation continues in the background.
    async fn take_turns(
        &self,
        session: &Session<'_>,
        supervisor: &mut Supervisor<'_>,
        signals: &mut Signals,
    ) -> Result<u8> {
        let limits = Limits { stop_timeout: self.stop_timeout, ..Limits::default() };
        let mut resignation = None;
        let elector = OnceCell::new();
        loop {
            let turn = async {
                if let Some(Err(error)) = OptionFuture::from(resignation.take()).await {
                    tracing::warn!(%error, "the coordination service did not confirm the resignation");
                }
                self.wait_for_turn(session, &elector).await
            };
            let turn = tokio::select! {
                biased;
                signal = supervisor.idle(signals) => Turn::Exit(signal?.exit_code()),
                turn = turn => turn?,
            };
            let (leadership, grace) = match turn {
                Turn::Leading(leadership, grace) => (leadership, grace),
                Turn::Exit(code) => return Ok(code),
            };
            let mut ended = supervisor.run(Duty::Leadership(&leadership), grace, limits, signals).await?;
            // Wait before resigning, so that the session is still renewed if `--linger` exceeds the TTL.
            let linger = session.linger(&ended, &leadership);
            if !linger.is_zero() {
                sleep(linger).await;
                // A pending stop signal would cancel the resignation.
                while let Some(signal) = signals.try_next() {
                    ended.late_signal = ended.late_signal.or(signal.asks_to_stop().then_some(signal));
                }
            }
            resignation = Some(leadership.resign());
            if ended.asked.is_none() || ended.signal.or(ended.late_signal).is_some() {
                return Ok(ended.code.unwrap_or(exit::TRY_AGAIN));
            }
        }
    }

    /// Connects and campaigns, until this process is elected or gives up because of `--wait`.
    ///
    /// `elector` outlives the turn, so that the coordinator remembers that this election has worked, and makes
    /// later refusals retryable.
    async fn wait_for_turn(
        &self,
        session: &Session<'_>,
        elector: &OnceCell<Arc<dyn Elector>>,
    ) -> Result<Turn> {
        let give_up_at = self.wait.map(|wait| Instant::now() + wait);
        let coordinator = session.connect().await?;
        let election = self.supervision.election.as_str();
        let elector = &**elector.get_or_try_init(async || coordinator.elector(election)).await?;
        let id = session.candidate.id().as_str();
        if session.is_verbose {
            tracing::info!(event = "waiting", election, id, "waiting for the leadership");
        }
        let Some(give_up_at) = give_up_at else { return Self::campaign(elector, session).await };
        let began = Instant::now();
        // The candidate that was first in the queue when `--wait` elapsed.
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
            // Give up only after the leader has been seen alive. Some backends remove a dead leader only
            // while a candidate waits behind it, so giving up sooner would let a dead leader block every
            // future run.
            let confirm = coordinator.live_candidates(election).or_else(async |_| {
                until(give_up_at).await;
                coordinator.live_candidates(election).await
            });
            tokio::try_join!(look, confirm)?;
            self.other_leader(coordinator, id).await
        };
        let leader = tokio::select! {
            biased;
            turn = Self::campaign(elector, session) => match (turn?, ahead.get()) {
                // Another candidate led when `--wait` elapsed, and we won within half a TTL of starting to
                // wait. That is too soon for it to have missed a renewal, so it has finished its run and
                // resigned. Do not repeat that run.
                (Turn::Leading(won, _), Some(leader)) if Instant::now() < began + won.timing().ttl / 2 => {
                    drop(won.resign());
                    leader.clone()
                }
                (turn, _) => return Ok(turn),
            },
            leader = given_up => leader?,
        };
        if session.is_verbose {
            tracing::info!(
                event = "skipped",
                election,
                leader,
                "not running the command: another candidate leads"
            );
        }
        Ok(Turn::Exit(exit::ANOTHER_LEADS))
    }

    /// Campaigns until this process leads with enough time left to start COMMAND.
    async fn campaign(elector: &dyn Elector, session: &Session<'_>) -> Result<Turn> {
        let mut backoff = Backoff::default();
        loop {
            match elector.campaign(session.candidate.clone()).await {
                Ok(leadership) => {
                    if let Some(grace) = session.room_to_start(&leadership).await {
                        return Ok(Turn::Leading(leadership, grace));
                    }
                }
                Err(error) if error.is_retryable() => {
                    if should_log(&error.reason()) {
                        tracing::warn!(%error, "the campaign failed, retrying");
                    }
                    sleep(backoff.next_delay()).await;
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Returns the id of the candidate that prevents this process from leading. Runs concurrently with the
    /// campaign.
    async fn other_leader(&self, coordinator: &Coordinator, own: &str) -> Result<String> {
        let leader = async || {
            let mut backoff = Backoff::default();
            loop {
                match coordinator.candidates(self.supervision.election.as_str()).await?.as_slice() {
                    // The first candidate does not lead yet. It is either about to lead, or dead, in which
                    // case our campaign removes it. Wait to find out.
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
        // No other candidate is first, so our campaign is about to succeed, unless another process has our
        // id.
        sleep(OVERTIME).await;
        match leader().await? {
            Some(other) => Ok(other),
            None => bail!(
                election::Error::new(election::ErrorKind::Timeout, election::error::Operation::Campaign)
                    .with_message(
                        "the election has no leader, and the campaign did not succeed within `--wait`"
                    )
            ),
        }
    }
}
