//! `elect run`: runs a command while this process leads. [`crate::supervise`] shows the processes involved.

use std::{sync::OnceLock, time::Duration};

use anyhow::{Result, bail};
use clap::Args;
use election::{Coordinator, Leadership, clock::Instant};
use election_core::{
    Backoff,
    backend::{ErrorExt, log_due},
};
use futures::{TryFutureExt, future::OptionFuture};
use tokio::time::sleep;

use crate::{
    exit,
    options::{Global, duration},
    supervise::{
        duty::Duty,
        folder::Folder,
        grace::Grace,
        running::Limits,
        session::Session,
        signals::Signals,
        supervisor::{Supervision, Supervisor},
        watchdog::until,
    },
};

/// How long a campaign may still succeed after `--wait`, if no other candidate is seen to lead.
const OVERTIME: Duration = Duration::from_secs(3);

/// Waits for its turn, runs COMMAND while this machine leads, and resigns when COMMAND ends
///
/// If the leadership cannot be renewed, COMMAND and all that it started get SIGTERM, and SIGKILL before another machine
/// can lead. What COMMAND leaves behind when it ends is stopped in the same way. Signals are passed on to COMMAND, and
/// its exit code is that of `elect run`.
///
/// If it is asked to step down (a transfer, preemption, a failed --health-cmd), COMMAND gets SIGTERM. When that has ended,
/// `elect run` waits for its turn again.
///
/// COMMAND finds ELECT_ELECTION, ELECT_ID and ELECT_TOKEN, the fencing token, in its environment. `elect check` tells
/// it whether it still leads, and `elect checkpoint` keeps its progress. For a scheduled job, use `elect cron`.
/// For a program that campaigns by itself, with the library, use `elect revoke`.
#[derive(Debug, Args)]
pub(crate) struct Run {
    #[command(flatten)]
    supervision: Supervision,
    /// How long COMMAND may take to end when elect asks it to, as for a transfer. Then the grace time begins
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = duration)]
    stop_timeout: Duration,
    /// Waits this long between the end of COMMAND and resigning, for requests that it had already sent
    ///
    /// It cannot delay a successor that takes over after the TTL: the URL's margin does that.
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    linger: Option<Duration>,
    /// Gives up, with exit code 76, if another candidate leads after this long [default: never]
    ///
    /// Choose at least 1.5 times the TTL, so that a leader that has just crashed is replaced. On PostgreSQL, Kubernetes,
    /// Redis and S3, elect gives up only after it has seen the leader renew, which takes up to a third of the TTL. If the
    /// leader is dead, it waits for the TTL and runs COMMAND.
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    wait: Option<Duration>,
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
        let (folder, program) = (Folder::create()?, self.supervision.program());
        let mut session =
            Session::new(&self.supervision.session, global, &folder, self.wait.map(|_| "--wait"), false)?;
        session.set_linger(self.linger.unwrap_or_default());
        let mut supervisor = Supervisor::new(&session, &program, folder)?;
        let code = self.take_turns(&session, &mut supervisor, &mut signals).await;
        supervisor.close().await;
        session.leave(&mut signals).await;
        // Its folder must go before a signal ends the process.
        drop(supervisor);
        Ok(signals.finish(code?))
    }

    /// Runs COMMAND, and again after each stepping down. The last resignation goes on in the background.
    async fn take_turns(
        &self,
        session: &Session<'_>,
        supervisor: &mut Supervisor<'_>,
        signals: &mut Signals,
    ) -> Result<u8> {
        let limits = Limits { stop_timeout: self.stop_timeout, ..Limits::default() };
        let mut resignation = None;
        loop {
            let turn = async {
                if let Some(Err(error)) = OptionFuture::from(resignation.take()).await {
                    tracing::warn!(%error, "the resignation was not confirmed");
                }
                self.wait_for_turn(session).await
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
            let ended = supervisor.run(Duty::Leadership(&leadership), grace, limits, signals).await?;
            if ended.asked.is_none() || ended.signal.or(ended.late_signal).is_some() {
                return Ok(ended.code.unwrap_or(exit::TRY_AGAIN));
            }
            resignation = Some(leadership.resign());
        }
    }

    /// Connects and campaigns.
    async fn wait_for_turn(&self, session: &Session<'_>) -> Result<Turn> {
        let give_up_at = self.wait.map(|wait| Instant::now() + wait);
        let coordinator = session.connect().await?;
        let election = self.supervision.election.as_str();
        let id = session.candidate.id().as_str();
        if session.is_verbose {
            tracing::info!(event = "waiting", election, id, "waiting for the leadership");
        }
        let Some(give_up_at) = give_up_at else { return self.campaign(coordinator, session).await };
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
            turn = self.campaign(coordinator, session) => match (turn?, ahead.get()) {
                // It has not missed a renewal, so it has resigned: its run is done, and must not be repeated.
                (Turn::Leading(won, _), Some(leader)) if Instant::now() < began + won.timing().ttl / 2 => leader.clone(),
                (turn, _) => return Ok(turn),
            },
            leader = given_up => leader?,
        };
        if session.is_verbose {
            tracing::info!(event = "skipped", election, leader, "another candidate leads");
        }
        Ok(Turn::Exit(exit::ANOTHER_LEADS))
    }

    /// Campaigns until this process leads with enough time left to start COMMAND.
    async fn campaign(&self, coordinator: &Coordinator, session: &Session<'_>) -> Result<Turn> {
        let elector = coordinator.elector(self.supervision.election.as_str())?;
        let mut backoff = Backoff::default();
        loop {
            match elector.campaign(session.candidate.clone()).await {
                Ok(leadership) => {
                    if let Some(grace) = session.room_to_start(&leadership).await {
                        return Ok(Turn::Leading(leadership, grace));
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
    async fn other_leader(&self, coordinator: &Coordinator, own: &str) -> Result<String> {
        let leader = async || {
            let mut backoff = Backoff::default();
            loop {
                match coordinator.candidates(self.supervision.election.as_str()).await?.as_slice() {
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
                election::Error::new(election::ErrorKind::Timeout, election::error::Operation::Campaign)
                    .with_message(
                        "the election has no leader, and the campaign did not succeed within --wait"
                    )
            ),
        }
    }
}
