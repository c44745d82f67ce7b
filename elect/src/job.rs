//! [`Job`]: a command with a schedule, as `elect cron` has one and `elect crontab` many.
//!
//! The library's scheduler decides what runs when. It drops its work when the leadership is lost, so that work only hands
//! each [`Attempt`] to a [`Supervisor`], which runs beside it and always sees COMMAND to its end.

use std::{env, time::Duration};

use anyhow::{Result, anyhow, bail};
use clap::{Args, value_parser};
use election::{
    Coordinator, ErrorKind,
    schedule::{self, Backoff, Manual, Once, Remedy, Schedule, Tick},
};
use election_core::backend::ErrorExt;
use serde::Serialize;
use tokio::sync::{mpsc, oneshot};
use tracing::Instrument;

use crate::{
    exit,
    options::{Global, duration, positive},
    output,
    supervise::{
        duty::Duty,
        ended::{Ended, Reason},
        folder::Folder,
        grace::Grace,
        input::{Input, OtherInputs},
        running::Limits,
        session::{Session, SessionOptions},
        signals::{Received, Signals, Source},
        supervisor::{Program, Supervisor},
        systemd,
    },
};

// A doc comment would replace the help of the commands.
#[derive(Debug, Clone, Copy, Default, PartialEq, Args, Serialize)]
pub(crate) struct JobOptions {
    /// Never starts a tick twice: an interrupted one is skipped, and a failed one is not tried again
    #[arg(long)]
    pub(crate) at_most_once: bool,
    /// How often a tick is started before it has failed. After a failure, a waiting machine takes over [default: 3]
    ///
    /// Unless this or --retry-delay is given, `elect crontab` repeats only a run that was interrupted.
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..), conflicts_with = "at_most_once")]
    attempts: Option<u32>,
    /// The wait after a failed attempt, of up to a day [default: about 1s, doubling up to 1m]
    #[arg(long, value_name = "DURATION", value_parser = duration, conflicts_with = "at_most_once")]
    retry_delay: Option<Duration>,
    /// How long COMMAND is left alone to finish its tick, at SIGTERM or when this machine steps down [default: 10s]
    ///
    /// Then it gets SIGTERM, and is interrupted whatever it exits with. Ctrl-C or a second signal ends the wait. Keep it
    /// below the time after which systemd, Docker or Kubernetes kills elect.
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    drain: Option<Duration>,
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
    /// How long COMMAND may take to end after --timeout or in a transfer. Then the grace time begins [default: 30s]
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    stop_timeout: Option<Duration>,
}

impl JobOptions {
    pub(crate) fn asks_for_retries(&self) -> bool {
        self.attempts.is_some() || self.retry_delay.is_some()
    }

    /// Takes from `defaults` what is not given.
    pub(crate) fn or(self, defaults: Self) -> Self {
        Self {
            at_most_once: self.at_most_once || (defaults.at_most_once && !self.asks_for_retries()),
            attempts: self.attempts.or(defaults.attempts),
            retry_delay: self.retry_delay.or(defaults.retry_delay),
            drain: self.drain.or(defaults.drain),
            timeout: self.timeout.or(defaults.timeout),
            catch_up: self.catch_up.or(defaults.catch_up),
            max_lateness: self.max_lateness.or(defaults.max_lateness),
            tolerance: self.tolerance.or(defaults.tolerance),
            stop_timeout: self.stop_timeout.or(defaults.stop_timeout),
        }
    }

    fn limits(&self) -> Limits {
        Limits {
            timeout: self.timeout,
            drain: Some(self.drain.unwrap_or(Duration::from_secs(10))),
            stop_timeout: self.stop_timeout.unwrap_or(Duration::from_secs(30)),
        }
    }
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Job {
    pub(crate) program: Program,
    pub(crate) schedule: Schedule,
    pub(crate) options: JobOptions,
    /// Whether a run that fails by itself is tried again, as one that was interrupted is.
    pub(crate) retries: bool,
}

/// The ticks for which the process was started.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Goal {
    Every,
    Due,
    Again {
        tick: Tick,
        force: bool,
    },
    /// None: one run beside the schedule.
    Now,
}

/// What the scheduler hands to the supervisor.
pub(crate) struct Attempt {
    run: schedule::Run,
    /// Dropped if the attempt is interrupted because this process stops or steps down.
    outcome: oneshot::Sender<Result<()>>,
}

/// What an attempt means for its process.
pub(crate) struct Attempted {
    /// The exit code, if it has failed.
    failure: Option<u8>,
    /// The signal that has asked the process to stop.
    pub(crate) signal: Option<Received>,
}

/// Why the supervisor takes no more attempts.
enum Finish {
    /// A signal has asked to stop. This is its exit code.
    Stopped(u8),
    /// The scheduler has returned. This is the exit code of the last attempt that has failed, if any.
    Done(Option<u8>),
}

impl Job {
    /// Runs it as the only job of this process. Returns the exit code.
    pub(crate) async fn run_alone(
        &self,
        goal: Goal,
        input: Input,
        options: &SessionOptions,
        global: &Global,
        mut signals: Signals,
    ) -> Result<u8> {
        let (one_shot, is_by_hand) = match goal {
            Goal::Every => (None, false),
            Goal::Due => (Some("--once"), false),
            Goal::Again { .. } => (Some("--rerun"), true),
            Goal::Now => (Some("--now"), true),
        };
        if !is_by_hand {
            systemd::warn_of_kill_mode().await;
        }
        let folder = Folder::create()?;
        let mut session = Session::new(options, global, &folder, one_shot, true)?;
        session.is_verbose |= is_by_hand;
        // It does not linger: a crash meanwhile would repeat a tick that has finished.
        let mut supervisor = Supervisor::new(&session, &self.program, folder)?;
        supervisor.input = input;
        let (to_supervisor, attempts) = mpsc::unbounded_channel();
        let (finish, done) = tokio::join!(
            self.supervise(&session, &mut supervisor, &mut signals, attempts),
            self.schedule(goal, &session, to_supervisor),
        );
        supervisor.close().await;
        session.leave(&mut signals).await;
        // Its folder must go before a signal ends the process.
        drop(supervisor);
        let code = match (finish?, done) {
            (Finish::Stopped(code), Ok(())) if one_shot.is_none() => code,
            (_, Ok(())) => exit::SUCCESS,
            (Finish::Stopped(code), Err(error))
                if matches!(error.kind(), ErrorKind::Closed | ErrorKind::SessionLost) =>
            {
                code
            }
            (finish, Err(error)) if error.kind() == ErrorKind::Refused => {
                let election = &self.program.election;
                let how = match error.downcast_ref() {
                    Some(Remedy::Rerun(tick)) => format!(" (--rerun {tick})"),
                    Some(Remedy::ForcedRerun(tick)) => format!(" (--rerun {tick} --force)"),
                    Some(Remedy::Rewind) => format!(" (`elect checkpoint --rewind {election}`)"),
                    _ => String::new(),
                };
                output::error(&anyhow!("{election}: {}{how}", error.reason()), global.json);
                match finish {
                    Finish::Stopped(code) | Finish::Done(Some(code)) => code,
                    Finish::Done(None) => exit::NO,
                }
            }
            (_, Err(error)) => return Err(error.into()),
        };
        Ok(signals.finish(code))
    }

    pub(crate) fn scheduler(&self, coordinator: &Coordinator) -> election::Result<schedule::Job> {
        use schedule::Job;
        let options = self.options;
        let mut job = Job::new(coordinator, self.program.election.as_str(), self.schedule.clone())?;
        // Only the supervisor stops COMMAND, and it drains it too.
        job = job.with_drain(Duration::ZERO).with_grace(Duration::MAX);
        job = options.timeout.into_iter().fold(job, Job::with_timeout);
        job = options.retry_delay.map(Backoff::constant).into_iter().fold(job, Job::with_backoff);
        if options.at_most_once {
            job = job.at_most_once();
        }
        job = options.attempts.into_iter().fold(job, Job::with_attempts);
        job = options.catch_up.into_iter().fold(job, Job::with_catch_up);
        job = options.max_lateness.into_iter().fold(job, Job::with_max_lateness);
        Ok(options.tolerance.into_iter().fold(job, Job::with_tolerance))
    }

    /// Connects and runs the scheduler. It shuts down when the supervisor takes no more attempts.
    async fn schedule(
        &self,
        goal: Goal,
        session: &Session<'_>,
        supervisor: mpsc::UnboundedSender<Attempt>,
    ) -> election::Result<()> {
        let job = tokio::select! {
            biased;
            () = supervisor.closed() => return Err(election::Loss::Closed.into()),
            coordinator = session.connect() => self.scheduler(coordinator?)?,
        };
        let job = job.candidate(session.candidate.clone()).stop_on(Attempt::refused(&supervisor));
        let (election, work) = (self.program.election.as_str(), |run| Attempt::hand_over(run, &supervisor));
        match goal {
            Goal::Every => {
                let (id, schedule) = (session.candidate.id().as_str(), self.schedule.to_string());
                tracing::info!(event = "waiting", election, id, schedule, "waiting for a tick");
                job.run(work).await
            }
            Goal::Due => {
                if let Once::AlreadyDone(tick) = job.run_once(work).await?
                    && (session.is_verbose || is_read_by_a_person())
                {
                    let next = self.schedule.next_after(tick.time()).map(|next| self.schedule.in_zone(next));
                    tracing::info!(
                        event = "done",
                        election,
                        tick = self.schedule.in_zone(tick),
                        next,
                        "nothing to run: another process has finished the latest tick. To run the job all the same, add --now"
                    );
                }
                Ok(())
            }
            Goal::Again { tick, force } => {
                tracing::info!(event = "waiting", election, %tick, "waiting for a turn to run the tick again");
                let rerun = if force { Manual::ForcedRerun(tick) } else { Manual::Rerun(tick) };
                job.run_manually(rerun, work).await
            }
            Goal::Now => {
                tracing::info!(event = "waiting", election, "waiting for a turn to run the job");
                job.run_manually(Manual::Now, work).await
            }
        }
    }

    /// Runs COMMAND for each attempt.
    async fn supervise(
        &self,
        session: &Session<'_>,
        supervisor: &mut Supervisor<'_>,
        signals: &mut Signals,
        mut attempts: mpsc::UnboundedReceiver<Attempt>,
    ) -> Result<Finish> {
        let mut failure = None;
        let mut other_inputs = OtherInputs::find();
        loop {
            let next = tokio::select! {
                biased;
                signal = supervisor.idle(signals) => return Ok(Finish::Stopped(signal?.exit_code())),
                next = Attempt::next(&mut attempts, session) => next,
            };
            let Some((attempt, grace)) = next else { return Ok(Finish::Done(failure)) };
            if let Err(error) =
                supervisor.input.rewind().and_then(|()| other_inputs.check(&self.program.command))
            {
                let _ = attempt.outcome.send(Err(error));
                continue;
            }
            let attempted = attempt.run(self, supervisor, grace, signals).await?;
            failure = attempted.failure.or(failure);
            if let Some(signal) = attempted.signal {
                return Ok(Finish::Stopped(signal.exit_code()));
            }
        }
    }
}

/// Whether the log goes to a terminal, through ssh, or to the journal or a pod's log. Under cron it would be mailed.
fn is_read_by_a_person() -> bool {
    let signs = ["SSH_CONNECTION", "JOURNAL_STREAM", "KUBERNETES_SERVICE_HOST"];
    output::has_terminal() || signs.iter().any(|name| env::var_os(name).is_some())
}

impl Attempt {
    /// The scheduler's work.
    pub(crate) async fn hand_over(
        run: schedule::Run,
        supervisor: &mpsc::UnboundedSender<Self>,
    ) -> Result<()> {
        // A supervisor that still waits for the death of an earlier COMMAND must not hold the election.
        run.restart_watchdog(run.leadership().timing().ttl * 2);
        let (outcome, ended) = oneshot::channel();
        let _ = supervisor.send(Self { run: run.clone(), outcome });
        if let Ok(outcome) = ended.await {
            return outcome;
        }
        // Returning only after the stop makes it count as interrupted, and not as failed.
        bail!(run.leadership().cancelled().await)
    }

    /// Completes when the supervisor takes no more attempts.
    pub(crate) fn refused(supervisor: &mpsc::UnboundedSender<Self>) -> impl Future<Output = ()> + use<> {
        let supervisor = supervisor.clone();
        async move { supervisor.closed().await }
    }

    /// Waits for one that can start. `None` when the scheduler has returned.
    pub(crate) async fn next(
        attempts: &mut mpsc::UnboundedReceiver<Self>,
        session: &Session<'_>,
    ) -> Option<(Self, Grace)> {
        loop {
            let attempt = attempts.recv().await?;
            if let Some(grace) = session.room_to_start(attempt.run.leadership()).await {
                return Some((attempt, grace));
            }
        }
    }

    /// Runs COMMAND, and tells the scheduler how that has ended.
    pub(crate) async fn run(
        self,
        job: &Job,
        supervisor: &mut Supervisor<'_>,
        grace: Grace,
        signals: &mut impl Source,
    ) -> Result<Attempted> {
        let run = &self.run;
        let span = tracing::warn_span!("run", due = %job.schedule.in_zone(run.tick()));
        let ended =
            supervisor.run(Duty::Tick(run), grace, job.options.limits(), signals).instrument(span).await?;
        let mut failure = None;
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
        if let Some(code) = failure.or(ended.code) {
            run.set_exit_code(code);
        }
        // What this machine could not start, another may.
        if !job.retries && !ended.could_not_start {
            run.give_up();
        }
        if let Some(result) = result {
            let _ = self.outcome.send(result);
        }
        Ok(Attempted { failure, signal: ended.signal.or(ended.late_signal) })
    }
}
