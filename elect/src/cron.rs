//! `elect cron`: runs a command once for each tick of a schedule.
//!
//! The library's scheduler decides what runs when. It drops its work when the leadership is lost, so that work only hands
//! each attempt to the [`Supervisor`], which runs beside it and always sees COMMAND to its end.

use std::{sync::Arc, time::Duration};

use anyhow::{Result, anyhow, bail};
use clap::{Args, value_parser};
use election::{
    Candidate, Coordinator,
    schedule::{self, Job, Once, Outcome, Schedule},
};
use tokio::sync::{mpsc, oneshot};

use crate::{
    exit,
    options::{Global, duration, positive},
    supervise::{
        duty::Duty,
        signals::Signals,
        supervisor::{Ended, Reason, Supervision, Supervisor},
    },
};

/// Runs COMMAND once for each tick of SCHEDULE, on one of the machines
///
/// Start it on every machine. It stays running, and the leader supervises each run as `elect run` does. The election's
/// checkpoint records each tick, so one that has finished does not run again. One that was interrupted does, unless you
/// give --at-most-once.
///
/// Besides the variables of `elect run`, COMMAND finds ELECT_TICK, such as 2030-01-31T03:00:00Z, and ELECT_ATTEMPT. Use
/// the tick as the idempotency key of what COMMAND does.
#[derive(Debug, Args)]
pub(crate) struct Cron {
    /// A cron expression, such as '0 3 * * *', with the seconds first if it has six fields; or @daily, '@every 90s'
    schedule: String,
    /// The time zone of the cron expression, such as Europe/Berlin [default: UTC, and never the machine's]
    #[arg(long, value_name = "ZONE")]
    time_zone: Option<String>,
    /// Runs the tick that is due, unless another machine has, and exits: for crontabs, systemd timers and CronJobs
    ///
    /// The exit code is 0 if nothing was left to do here, and otherwise that of the last attempt.
    #[arg(long)]
    once: bool,
    /// Never starts a tick twice: an interrupted one is skipped, and a failed one is not tried again
    #[arg(long)]
    at_most_once: bool,
    /// How often a tick is started before it has failed. After a failure, a waiting machine takes over [default: 3]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..), conflicts_with = "at_most_once")]
    attempts: Option<u32>,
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
    /// The scheduler has returned. This is the exit code of the last attempt that has failed.
    Done(u8),
}

impl Cron {
    pub(crate) async fn execute(self, global: &Global) -> Result<u8> {
        // First of all: process 1 of a container ignores signals that it does not catch.
        let mut signals = Signals::catch()?;
        let job = self.job()?;
        let one_shot = self.once.then_some("--once");
        // It does not linger: a crash meanwhile would repeat a tick that has finished.
        let mut supervisor =
            Supervisor::new(&self.supervision, global, &mut signals, one_shot, Duration::ZERO)?;
        let url = supervisor.url.clone();
        let candidate = supervisor.candidate.clone();
        let is_verbose = supervisor.is_verbose;
        let mut coordinator = None;
        let (to_supervisor, attempts) = mpsc::unbounded_channel();
        let (finish, once) = tokio::join!(
            self.supervise(&mut supervisor, attempts),
            self.schedule(&job, &url, candidate, &mut coordinator, to_supervisor),
        );
        supervisor.leave(coordinator).await;
        let code = match (finish?, once?) {
            (Finish::Stopped(code), _) => code,
            (_, Once::Ran(_, Outcome::Finished)) => exit::SUCCESS,
            (_, Once::AlreadyDone(tick) | Once::Skipped(tick)) => {
                if is_verbose {
                    let election = self.supervision.election.as_str();
                    tracing::info!(event = "skipped", election, %tick, "nothing is left to run");
                }
                exit::SUCCESS
            }
            (Finish::Done(code), _) => code,
        };
        Ok(signals.finish(code))
    }

    fn job(&self) -> Result<Job> {
        let mut job = Job::new(match &self.time_zone {
            Some(zone) => Schedule::cron(&self.schedule, zone)?,
            None => self.schedule.parse()?,
        });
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
        job: &Job,
        url: &str,
        candidate: Candidate,
        coordinator: &mut Option<Arc<dyn Coordinator>>,
        supervisor: mpsc::UnboundedSender<Attempt>,
    ) -> Result<Once> {
        let coordinator = tokio::select! {
            biased;
            () = supervisor.closed() => return Ok(Once::Stopped),
            connected = election::connect(url) => &**coordinator.insert(connected?),
        };
        let work = |run: schedule::Run| {
            // A supervisor that still waits for the death of an earlier COMMAND must not hold the election.
            run.leadership().restart_watchdog(run.leadership().timing().ttl * 2);
            let (outcome, ended) = oneshot::channel();
            let _ = supervisor.send(Attempt { run: run.clone(), outcome });
            async move {
                if let Ok(outcome) = ended.await {
                    return outcome;
                }
                // Returning only after the stop makes it count as interrupted, and not as failed.
                bail!(run.stopped().await)
            }
        };
        let election = self.supervision.election.as_str();
        if self.once {
            return Ok(job.run_once(coordinator, election, supervisor.closed(), candidate, work).await?);
        }
        let id = candidate.id().as_str();
        tracing::info!(event = "waiting", election, id, schedule = self.schedule, "waiting for a tick");
        job.run_until(&*coordinator.elector(election)?, supervisor.closed(), candidate, work).await?;
        Ok(Once::Stopped)
    }

    /// Runs COMMAND for each attempt.
    async fn supervise(
        &self,
        supervisor: &mut Supervisor<'_>,
        mut attempts: mpsc::UnboundedReceiver<Attempt>,
    ) -> Result<Finish> {
        let mut failure = exit::TRY_AGAIN;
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
            let ended = supervisor.run(Duty::Tick(&run), grace, self.timeout).await?;
            let mut fail = |code, error| {
                failure = code;
                Some(Err(error))
            };
            let result = match ended {
                // Even with exit code 0: a program that obeys SIGTERM ends half done.
                Ended { signal: Some(_), .. } | Ended { asked: Some(Reason::StepDown(_)), .. } => None,
                Ended { asked: Some(Reason::Timeout), .. } => {
                    fail(exit::TIMED_OUT, anyhow!("the command has exceeded --timeout"))
                }
                Ended { code: Some(exit::SUCCESS), .. } => {
                    run.complete();
                    Some(Ok(()))
                }
                Ended { code: Some(code), .. } => fail(code, anyhow!("the command has exited with {code}")),
                Ended { code: None, .. } => fail(exit::TRY_AGAIN, anyhow!("the command was stopped")),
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
