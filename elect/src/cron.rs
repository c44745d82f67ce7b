//! `elect cron`: runs a command once for each tick of a schedule.
//!
//! The library's scheduler decides what runs when. It drops its work when the leadership is lost, so that work only hands
//! each attempt to the [`Supervisor`], which runs beside it and always sees COMMAND to its end.

use std::{sync::Arc, time::Duration};

use anyhow::{Result, anyhow, bail};
use clap::{Args, value_parser};
use election::{
    Candidate, Coordinator, CoordinatorExt, Kind,
    schedule::{self, Backoff, Job, Once, Rerun, Schedule, Tick},
};
use tokio::sync::{mpsc, oneshot};

use crate::{
    exit,
    options::{Global, duration, positive},
    output,
    supervise::{
        duty::Duty,
        ended::{Ended, Reason},
        input::{Input, OtherInputs},
        running::Limits,
        signals::Signals,
        supervisor::{Supervision, Supervisor},
    },
};

/// Runs COMMAND once for each tick of SCHEDULE, on one of the machines
///
/// Start it on every machine. It stays running, and the leader supervises each run as `elect run` does. The election's
/// checkpoint records each tick, so one that has finished does not run again. One that was interrupted does, unless you
/// give --at-most-once.
///
/// Besides the variables of `elect run`, COMMAND finds ELECT_TICK, such as 2030-01-31T03:00:00Z, and ELECT_ATTEMPT. Use
/// the tick as the idempotency key of what COMMAND does. Every run gets the same standard input.
#[derive(Debug, Args)]
pub(crate) struct Cron {
    /// A cron expression, such as '0 3 * * *', with the seconds first if it has six fields; or @daily, '@every 90s'
    schedule: String,
    /// The time zone of the cron expression, such as Europe/Berlin [default: UTC, and never the machine's]
    #[arg(long, value_name = "ZONE")]
    time_zone: Option<String>,
    /// Runs the tick that is due, unless another machine has, and exits: for crontabs, systemd timers and CronJobs
    ///
    /// The exit code is 0 only if the tick has finished, here or elsewhere. Otherwise it is that of the last attempt that
    /// has failed here, 75 if it has given up waiting, or 1.
    #[arg(long)]
    once: bool,
    /// Makes one more attempt at a tick that has failed or was skipped, such as 2030-01-31T03:00:00Z, and exits
    ///
    /// Add it to the job's usual command line. COMMAND runs on this machine, with that ELECT_TICK. The job's other
    /// processes keep running, and make way between two ticks. `elect status` lists the ticks that have not finished.
    #[arg(long, value_name = "TICK")]
    rerun: Option<Tick>,
    /// With --rerun: runs the tick even if it has finished, or may have
    #[arg(long, requires = "rerun")]
    force: bool,
    /// Never starts a tick twice: an interrupted one is skipped, and a failed one is not tried again
    #[arg(long)]
    at_most_once: bool,
    /// How often a tick is started before it has failed. After a failure, a waiting machine takes over [default: 3]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..), conflicts_with = "at_most_once")]
    attempts: Option<u32>,
    /// The wait after a failed attempt, of up to a day [default: about 1s, doubling up to 1m]
    #[arg(long, value_name = "DURATION", value_parser = duration, conflicts_with = "at_most_once")]
    retry_delay: Option<Duration>,
    /// How long COMMAND is left alone to finish its tick, at SIGTERM or when this machine steps down
    ///
    /// Then it gets SIGTERM, and is interrupted whatever it exits with. Ctrl-C or a second signal ends the wait. Keep it
    /// below the time after which systemd, Docker or Kubernetes kills elect.
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = duration)]
    drain: Duration,
    /// After this long COMMAND gets SIGTERM, and the attempt has failed
    #[arg(long, value_name = "DURATION", value_parser = positive)]
    timeout: Option<Duration>,
    /// How many missed ticks are made up: the latest ones, oldest first [default: 1]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..))]
    catch_up: Option<u32>,
    /// Starts no attempt later than this after its tick, not even a repeat [default: no limit]
    #[arg(long, value_name = "DURATION", value_parser = positive)]
    max_lateness: Option<Duration>,
    /// How far the machines' clocks may differ [default: 10s]
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    tolerance: Option<Duration>,
    #[command(flatten)]
    supervision: Supervision,
}

/// What the scheduler hands to the supervisor.
struct Attempt {
    run: schedule::Run,
    /// Dropped if the attempt is interrupted because this process stops or steps down.
    outcome: oneshot::Sender<Result<()>>,
}

/// Why the supervisor takes no more attempts.
enum Finish {
    /// A signal has asked to stop. This is its exit code.
    Stopped(u8),
    /// The scheduler has returned. This is the exit code of the last attempt that has failed, if any.
    Done(Option<u8>),
}

impl Cron {
    pub(crate) async fn execute(self, global: &Global) -> Result<u8> {
        // First of all: process 1 of a container ignores signals that it does not catch.
        let mut signals = Signals::catch()?;
        let schedule = match &self.time_zone {
            Some(zone) => Schedule::cron(&self.schedule, zone)?,
            None => self.schedule.parse()?,
        };
        let one_shot = self.rerun.map(|_| "--rerun").or(self.once.then_some("--once"));
        // It does not linger: a crash meanwhile would repeat a tick that has finished.
        let mut supervisor =
            Supervisor::new(&self.supervision, global, &mut signals, one_shot, Duration::ZERO)?;
        supervisor.input = Input::repeatable();
        // A person waits for a rerun.
        supervisor.is_verbose |= self.rerun.is_some();
        let url = supervisor.url.clone();
        let candidate = supervisor.candidate.clone();
        let mut coordinator = None;
        let (to_supervisor, attempts) = mpsc::unbounded_channel();
        let (finish, done) = tokio::join!(
            self.supervise(&mut supervisor, attempts),
            self.schedule(schedule, &url, candidate, &mut coordinator, to_supervisor, global),
        );
        supervisor.leave(coordinator).await;
        let code = match (finish?, done) {
            (Finish::Stopped(code), Ok(())) if one_shot.is_none() => code,
            (_, Ok(())) => exit::SUCCESS,
            (Finish::Stopped(code), Err(error))
                if matches!(error.kind(), Kind::Closed | Kind::SessionLost) =>
            {
                code
            }
            (finish, Err(error)) if error.kind() == Kind::Refused => {
                output::error(&anyhow!("{}: {}", self.supervision.election, error.reason()), global.json);
                match finish {
                    Finish::Stopped(code) | Finish::Done(Some(code)) => code,
                    Finish::Done(None) => exit::NO,
                }
            }
            (_, Err(error)) => return Err(error.into()),
        };
        Ok(signals.finish(code))
    }

    fn job(&self, coordinator: &dyn Coordinator, schedule: Schedule) -> election::Result<Job> {
        let mut job = coordinator.job(self.supervision.election.as_str(), schedule)?;
        // Only the supervisor stops COMMAND, and it drains it too.
        job = job.with_drain(Duration::ZERO).with_grace(Duration::MAX);
        job = self.timeout.into_iter().fold(job, Job::with_timeout);
        job = self.retry_delay.map(Backoff::constant).into_iter().fold(job, Job::with_backoff);
        if self.at_most_once {
            job = job.at_most_once();
        }
        job = self.attempts.into_iter().fold(job, Job::with_attempts);
        job = self.catch_up.into_iter().fold(job, Job::with_catch_up);
        job = self.max_lateness.into_iter().fold(job, Job::with_max_lateness);
        Ok(self.tolerance.into_iter().fold(job, Job::with_tolerance))
    }

    /// Connects and runs the scheduler. It shuts down when the supervisor takes no more attempts.
    async fn schedule(
        &self,
        schedule: Schedule,
        url: &str,
        candidate: Candidate,
        coordinator: &mut Option<Arc<dyn Coordinator>>,
        supervisor: mpsc::UnboundedSender<Attempt>,
        global: &Global,
    ) -> election::Result<()> {
        let coordinator = tokio::select! {
            biased;
            () = supervisor.closed() => return Err(election::Loss::Closed.into()),
            connected = self.supervision.connect(url) => &**coordinator.insert(connected?),
        };
        let job = self.job(coordinator, schedule)?;
        let work = |run: schedule::Run| {
            // A supervisor that still waits for the death of an earlier COMMAND must not hold the election.
            run.restart_watchdog(run.leadership().timing().ttl * 2);
            let (outcome, ended) = oneshot::channel();
            let _ = supervisor.send(Attempt { run: run.clone(), outcome });
            async move {
                if let Ok(outcome) = ended.await {
                    return outcome;
                }
                // Returning only after the stop makes it count as interrupted, and not as failed.
                bail!(run.leadership().lost().await)
            }
        };
        let election = self.supervision.election.as_str();
        let shutdown = supervisor.closed();
        if let Some(tick) = self.rerun {
            tracing::info!(event = "waiting", election, %tick, "waiting for a turn to run the tick again");
            let rerun = if self.force { Rerun::of(tick).force() } else { Rerun::of(tick) };
            return job.rerun(rerun, shutdown, candidate, work).await;
        }
        if self.once {
            let once = job.run_once(shutdown, candidate, work).await?;
            if let (Once::AlreadyDone(tick), true) = (once, global.json) {
                tracing::info!(event = "done", election, %tick, "another process has finished the tick");
            }
            return Ok(());
        }
        let id = candidate.id().as_str();
        tracing::info!(event = "waiting", election, id, schedule = self.schedule, "waiting for a tick");
        job.lead_until(shutdown, candidate, work).await
    }

    /// Runs COMMAND for each attempt.
    async fn supervise(
        &self,
        supervisor: &mut Supervisor<'_>,
        mut attempts: mpsc::UnboundedReceiver<Attempt>,
    ) -> Result<Finish> {
        let mut failure = None;
        let mut other_inputs = OtherInputs::find();
        loop {
            let next = async {
                loop {
                    let attempt = attempts.recv().await?;
                    if let Some(grace) = self.supervision.room_to_start(attempt.run.leadership()).await {
                        return Some((attempt, grace));
                    }
                }
            };
            let next = tokio::select! {
                biased;
                signal = supervisor.idle() => return Ok(Finish::Stopped(signal?.exit_code())),
                next = next => next,
            };
            let Some((Attempt { run, outcome }, grace)) = next else { return Ok(Finish::Done(failure)) };
            if let Err(error) =
                supervisor.input.rewind().and_then(|()| other_inputs.check(&self.supervision.command))
            {
                let _ = outcome.send(Err(error));
                continue;
            }
            let limits = Limits { timeout: self.timeout, drain: Some(self.drain) };
            let ended = supervisor.run(Duty::Tick(&run), grace, limits).await?;
            let mut fail = |code, error| {
                failure = Some(code);
                Some(Err(error))
            };
            let result = match ended {
                // Even with exit code 0: a program that obeys SIGTERM ends half done.
                Ended { signal: Some(_), .. } | Ended { asked: Some(Reason::StepDown(_)), .. } => None,
                Ended { asked: Some(Reason::Timeout), .. } => {
                    fail(exit::TIMED_OUT, anyhow!("the command has exceeded --timeout"))
                }
                Ended { code: None, .. } | Ended { is_past_deadline: true, .. } => {
                    run.abandon();
                    fail(exit::TRY_AGAIN, anyhow!("the command was stopped"))
                }
                Ended { code: Some(exit::SUCCESS), .. } => {
                    Some(supervisor.input.check().map(|()| run.complete()))
                }
                Ended { code: Some(code), .. } => fail(code, anyhow!("the command has exited with {code}")),
            };
            if let Some(result) = result {
                let _ = outcome.send(result);
            }
            if let Some(signal) = ended.signal.or(ended.late_signal) {
                return Ok(Finish::Stopped(signal.exit_code()));
            }
        }
    }
}
