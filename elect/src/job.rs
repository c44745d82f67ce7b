//! [`Job`]: the command and the schedule of `elect cron`.
//!
//! The library's scheduler decides what runs when. The scheduler drops its work future when the leadership is
//! lost, so that future cannot own COMMAND. It only hands each [`Attempt`] to a [`Supervisor`], which runs
//! concurrently and always waits until COMMAND has exited.

use std::{env, time::Duration};

use anyhow::{Result, anyhow, bail};
use clap::{Args, value_parser};
use election::{
    Coordinator, ErrorKind,
    schedule::{self, Backoff, Manual, Once, Remedy, Schedule, Tick},
};
use election_core::{backend::ErrorExt, recipe::LeadershipExt};
use tokio::sync::{mpsc, oneshot};
use tracing::Instrument;

use crate::{
    exit,
    options::{Global, duration, positive},
    output,
    supervise::{
        duty::Duty,
        ended::{Ended, Reason},
        grace::Grace,
        input::{Input, OtherInputs},
        running::Limits,
        runtime_dir::RuntimeDir,
        session::Session,
        signals::{Received, Signals},
        supervisor::{Supervision, Supervisor},
        systemd,
    },
};

// Not a doc comment, because clap would use it as the help of `elect cron`.
#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct JobOptions {
    /// Never starts a tick twice: an interrupted tick is not repeated, and a failed tick is not retried
    #[arg(long)]
    at_most_once: bool,
    /// Lets each tick load the value that earlier ticks saved with `elect checkpoint --save`
    ///
    /// Without this option, only another attempt at the same tick loads that value.
    #[arg(long)]
    keep_checkpoint: bool,
    /// Maximum number of attempts per tick. After a failed attempt, a waiting machine takes over [default: 3]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..), conflicts_with = "at_most_once")]
    attempts: Option<u32>,
    /// Delay after a failed attempt, at most one day [default: about 1s, doubling up to 1m]
    #[arg(long, value_name = "DURATION", value_parser = duration, conflicts_with = "at_most_once")]
    retry_delay: Option<Duration>,
    /// How long a running COMMAND may continue after elect gets SIGTERM or is asked to step down
    /// [default: 10s]
    ///
    /// After that, COMMAND gets SIGTERM and its tick counts as interrupted, whatever its exit code. Ctrl-C or
    /// a second signal ends the wait early. Keep this below the stop timeout of systemd, Docker or
    /// Kubernetes.
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    drain: Option<Duration>,
    /// Time limit for an attempt. After it, COMMAND gets SIGTERM and the attempt counts as failed
    #[arg(long, value_name = "DURATION", value_parser = positive)]
    timeout: Option<Duration>,
    /// How many of the most recent missed ticks to run, oldest first [default: 1]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..))]
    catch_up: Option<u32>,
    /// How long after its tick an attempt may start. This also applies to retries [default: no limit]
    #[arg(long, value_name = "DURATION", value_parser = positive)]
    max_lateness: Option<Duration>,
    /// Maximum clock skew between the machines [default: 10s]
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    tolerance: Option<Duration>,
    /// How long COMMAND may take to exit after --timeout or a step-down, before --grace begins [default: 30s]
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    stop_timeout: Option<Duration>,
}

impl JobOptions {
    fn limits(&self) -> Limits {
        Limits {
            timeout: self.timeout,
            drain: Some(self.drain.unwrap_or(Duration::from_secs(10))),
            stop_timeout: self.stop_timeout.unwrap_or(Duration::from_secs(30)),
        }
    }
}

pub(crate) struct Job {
    pub(crate) supervision: Supervision,
    pub(crate) schedule: Schedule,
    pub(crate) options: JobOptions,
}

/// Which ticks the process was started to run.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Goal {
    Every,
    Due,
    Again {
        tick: Tick,
        force: bool,
    },
    /// One manual run outside the schedule (`--now`).
    Now,
}

/// One attempt at a tick, sent from the scheduler to the supervisor.
struct Attempt {
    run: schedule::Run,
    /// Dropped if the attempt is interrupted because this process stops or steps down.
    outcome: oneshot::Sender<Result<()>>,
}

/// The effect of a completed attempt on this process.
struct Attempted {
    /// The exit code, if the attempt failed.
    failure: Option<u8>,
    /// The signal that asked this process to stop during the attempt, if any.
    signal: Option<Received>,
}

/// Why the supervisor stopped accepting attempts.
enum Finish {
    /// A signal asked the process to stop. Holds the exit code for that signal.
    Stopped(u8),
    /// The scheduler returned. Holds the exit code of the last failed attempt, if any.
    Done(Option<u8>),
}

impl Job {
    /// Runs the job, and returns the exit code.
    pub(crate) async fn run(&self, goal: Goal, global: &Global, mut signals: Signals) -> Result<u8> {
        let (one_shot, is_by_hand) = match goal {
            Goal::Every => (None, false),
            Goal::Due => (Some("--once"), false),
            Goal::Again { .. } => (Some("--rerun"), true),
            Goal::Now => (Some("--now"), true),
        };
        if !is_by_hand {
            systemd::warn_of_kill_mode().await;
        }
        let dir = RuntimeDir::create()?;
        let mut session = Session::new(&self.supervision.session, global, &dir, one_shot, true)?;
        session.is_verbose |= is_by_hand;
        let mut supervisor = Supervisor::new(&session, &self.supervision, dir)?;
        supervisor.input = Input::repeatable();
        let (to_supervisor, attempts) = mpsc::unbounded_channel();
        let (finish, done) = tokio::join!(
            self.supervise(&session, &mut supervisor, &mut signals, attempts),
            self.schedule(goal, &session, to_supervisor),
        );
        supervisor.close().await;
        session.leave(&mut signals).await;
        // Remove the supervisor's temporary directory now, because `finish` may terminate the process.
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
                let election = &self.supervision.election;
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

    fn scheduler(&self, coordinator: &Coordinator) -> election::Result<schedule::Job> {
        use schedule::Job;
        let options = self.options;
        let mut job = Job::new(coordinator, self.supervision.election.as_str(), self.schedule.clone())?;
        // Disable the scheduler's drain and grace periods, because the supervisor drains and stops COMMAND.
        job = job.drain(Duration::ZERO).grace(Duration::MAX);
        job = options.timeout.into_iter().fold(job, Job::timeout);
        job = options.retry_delay.map(Backoff::constant).into_iter().fold(job, Job::backoff);
        if options.at_most_once {
            job = job.at_most_once();
        }
        if options.keep_checkpoint {
            job = job.keep_cursor();
        }
        job = options.attempts.into_iter().fold(job, Job::attempts);
        job = options.catch_up.into_iter().fold(job, Job::catch_up);
        job = options.max_lateness.into_iter().fold(job, Job::max_lateness);
        Ok(options.tolerance.into_iter().fold(job, Job::tolerance))
    }

    /// Connects and runs the scheduler, which shuts down when the supervisor stops accepting attempts.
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
        let (election, work) =
            (self.supervision.election.as_str(), |run| Attempt::hand_over(run, &supervisor));
        match goal {
            Goal::Every => {
                let (id, schedule) = (session.candidate.id().as_str(), self.schedule.to_string());
                tracing::info!(
                    event = "waiting",
                    election,
                    id,
                    schedule,
                    "waiting for the next tick of the schedule"
                );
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
                        "nothing to run: another process has finished the latest tick; to run the job anyway, add `--now`"
                    );
                }
                Ok(())
            }
            Goal::Again { tick, force } => {
                tracing::info!(event = "waiting", election, %tick, "waiting to be elected, to rerun the tick");
                let rerun = if force { Manual::ForcedRerun(tick) } else { Manual::Rerun(tick) };
                job.run_manually(rerun, work).await
            }
            Goal::Now => {
                tracing::info!(event = "waiting", election, "waiting to be elected, to run the job");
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
                supervisor.input.rewind().and_then(|()| other_inputs.check(&self.supervision.command))
            {
                let _ = attempt.outcome.send(Err(error));
                continue;
            }
            let attempted = attempt.run(self, session, supervisor, grace, signals).await?;
            failure = attempted.failure.or(failure);
            if let Some(signal) = attempted.signal {
                return Ok(Finish::Stopped(signal.exit_code()));
            }
        }
    }
}

/// Returns whether the log goes to a terminal, an SSH session, the journal or a pod's log. Otherwise the
/// process may be running under cron, which would mail any output.
fn is_read_by_a_person() -> bool {
    let signs = ["SSH_CONNECTION", "JOURNAL_STREAM", "KUBERNETES_SERVICE_HOST"];
    output::has_terminal() || signs.iter().any(|name| env::var_os(name).is_some())
}

impl Attempt {
    /// Sends the attempt to the supervisor and waits for its outcome. This is the scheduler's work function.
    async fn hand_over(run: schedule::Run, supervisor: &mpsc::UnboundedSender<Self>) -> Result<()> {
        // The supervisor may be stuck waiting for an earlier COMMAND to die. Give up the leadership in that
        // case.
        run.restart_watchdog(run.leadership().timing().ttl * 2);
        let (outcome, ended) = oneshot::channel();
        let _ = supervisor.send(Self { run: run.clone(), outcome });
        if let Ok(outcome) = ended.await {
            return outcome;
        }
        // The supervisor dropped the attempt. Return only after the cancellation, so that the scheduler
        // records the attempt as interrupted rather than failed.
        bail!(run.leadership().cancelled().await)
    }

    /// Completes when the supervisor stops accepting attempts.
    fn refused(supervisor: &mpsc::UnboundedSender<Self>) -> impl Future<Output = ()> + use<> {
        let supervisor = supervisor.clone();
        async move { supervisor.closed().await }
    }

    /// Waits for an attempt whose leadership deadline is far enough away to start COMMAND. Returns `None`
    /// once the scheduler has returned.
    async fn next(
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

    /// Runs COMMAND, and reports the outcome to the scheduler.
    async fn run(
        self,
        job: &Job,
        session: &Session<'_>,
        supervisor: &mut Supervisor<'_>,
        grace: Grace,
        signals: &mut Signals,
    ) -> Result<Attempted> {
        let run = &self.run;
        let span = tracing::warn_span!("run", due = %job.schedule.in_zone(run.tick()));
        let ended =
            supervisor.run(Duty::Tick(run), grace, job.options.limits(), signals).instrument(span).await?;
        // Report the outcome at once, and delay only the handover. A crash before the outcome is saved repeats the tick.
        run.leadership().delay_handover(session.linger(&ended, run.leadership()));
        let mut failure = None;
        let mut fail = |code, error| {
            failure = Some(code);
            Some(Err(error))
        };
        let result = match ended {
            // Interrupted, even with exit code 0: a program that obeys SIGTERM may leave work undone.
            Ended { signal: Some(_), .. } | Ended { asked: Some(Reason::StepDown(_)), .. } => None,
            Ended { asked: Some(Reason::Timeout), .. } => {
                fail(exit::TIMED_OUT, anyhow!("the command exceeded `--timeout`"))
            }
            Ended { code: None, .. } | Ended { is_past_deadline: true, .. } => {
                run.abandon();
                fail(exit::TRY_AGAIN, anyhow!("the command was stopped"))
            }
            Ended { code: Some(exit::SUCCESS), .. } => {
                Some(supervisor.input.check().map(|()| run.complete()))
            }
            Ended { code: Some(code), .. } => fail(code, anyhow!("the command exited with code {code}")),
        };
        if let Some(code) = failure.or(ended.code) {
            run.set_exit_code(code);
        }
        if let Some(result) = result {
            let _ = self.outcome.send(result);
        }
        Ok(Attempted { failure, signal: ended.signal.or(ended.late_signal) })
    }
}
