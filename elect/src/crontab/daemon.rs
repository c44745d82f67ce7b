//! The main loop of `elect crontab`. It starts and stops jobs as the file and the other hosts change, and
//! distributes signals to the jobs.

use std::{
    collections::{BTreeMap, BTreeSet},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use anyhow::{Result, ensure};
use election::{
    ElectionName,
    schedule::{Backoff, WallClock},
};
use futures::{
    FutureExt, StreamExt,
    future::{Fuse, LocalBoxFuture},
    stream::FuturesUnordered,
};
use rustix::process::Signal;
use tokio::{
    sync::{mpsc, watch},
    task::spawn_blocking,
    time::{Instant, sleep_until, timeout},
};
use tracing::Instrument;

use super::{
    file::{Line, Source},
    member::{Member, Version},
};
use crate::{
    crontab_hosts::{Hosts, Jobs, lists},
    cutovers,
    job::Attempt,
    limits,
    options::Global,
    supervise::{
        children::Children,
        input::Input,
        runtime_dir::RuntimeDir,
        session::{Session, SessionOptions},
        signals::{Received, Signals},
        supervisor::Supervisor,
        systemd,
    },
};

/// Bounds of the backoff before restarting a job whose scheduler or supervisor has failed.
const SHORTEST_PAUSE: Duration = Duration::from_secs(5);
const LONGEST_PAUSE: Duration = Duration::from_secs(60);

/// How often to repeat the warnings about hosts with a different file.
const REMIND_EVERY: Duration = Duration::from_secs(600);

/// Maximum number of characters of a job's command in each of the job's log lines.
const COMMAND_IN_LOG: usize = 120;

/// Number of file descriptors that this process holds for each running job.
const DESCRIPTORS_PER_RUN: usize = 10;

/// Runs the crontab until a signal or a fatal error, and returns the exit code.
pub(super) async fn run(source: &Source, options: &SessionOptions, global: &Global) -> Result<u8> {
    // Install the handlers first: PID 1 in a container ignores signals that it does not handle.
    let mut signals = Signals::catch_with_hangup()?;
    let lines = source.read()?;
    systemd::warn_of_kill_mode().await;
    let dir = RuntimeDir::create()?;
    let session = Session::new(options, global, &dir, None, true)?;
    ensure!(
        Children::are_listed(),
        "cannot tell which job a process belongs to, because the kernel lacks `CONFIG_PROC_CHILDREN`: use `elect cron` for each job"
    );
    let mut daemon = Daemon {
        source,
        session: &session,
        own: watch::Sender::default(),
        in_force: Jobs::new(),
        started: BTreeMap::new(),
        jobs: FuturesUnordered::new(),
        warnings: BTreeSet::new(),
    };
    daemon.load(lines)?;
    let code = daemon.serve(&mut signals).await;
    session.leave(&mut signals).await;
    // Remove the temporary directory now, because `finish` may terminate the process.
    drop(dir);
    Ok(signals.finish(code?))
}

struct Daemon<'a> {
    source: &'a Source,
    session: &'a Session<'a>,
    own: watch::Sender<Arc<Version>>,
    /// The jobs in the crontab of the last host that was seen leading. These jobs keep running during an
    /// outage or a change of leader.
    in_force: Jobs,
    /// The controls for each future in `jobs`, by election name.
    started: BTreeMap<String, Started>,
    /// One future per job, which returns the job's election name. These futures supervise commands, so they
    /// must be polled continuously and never dropped.
    jobs: FuturesUnordered<LocalBoxFuture<'a, String>>,
    /// Warnings that have been logged and still apply.
    warnings: BTreeSet<String>,
}

struct Started {
    line: Line,
    /// Once this is false, the job's future returns as soon as no run is in progress.
    is_wanted: watch::Sender<bool>,
    signals: mpsc::UnboundedSender<Received>,
}

impl Daemon<'_> {
    /// Runs the main loop. Returns after a signal or a fatal error, once all jobs have ended.
    async fn serve(&mut self, signals: &mut Signals) -> Result<u8> {
        let Self { source, session, .. } = *self;
        let (own, (hosts, mut changes)) = (self.own.subscribe(), watch::channel(Hosts::default()));
        let member = async {
            let coordinator = session.connect().await?;
            Member { coordinator, election: &source.hosts, candidate: &session.candidate }
                .run(own, &hosts)
                .await
        };
        let mut member = Box::pin(member);
        let mut reading = pin!(Fuse::terminated());
        let mut reaper = session.children.sibling()?;
        let mut remind_at = Instant::now();
        let stop = loop {
            tokio::select! {
                biased;
                signal = signals.next() => match signal.signal() {
                    Some(Signal::HUP) => {
                        // Read on another thread, so that a slow disk cannot block the supervisors.
                        let source = source.clone();
                        reading.set(spawn_blocking(move || source.read()).fuse());
                    }
                    _ if signal.asks_to_stop() => break Ok(signal),
                    _ => {}
                },
                Ok(read) = &mut reading => if let Err(error) = read.and_then(|lines| self.load(lines)) {
                    tracing::error!(event = "refused", "cannot reload the crontab, so the jobs are unchanged: {error:#}");
                },
                Err(error) = &mut member => break Err(error),
                Ok(()) = changes.changed() => {}
                () = sleep_until(remind_at) => {
                    self.warnings.clear();
                    remind_at = Instant::now() + REMIND_EVERY;
                }
                // `reaper` has no main child, so this never completes. It only reaps orphans.
                _ = reaper.main_ended() => {}
                Some(election) = self.jobs.next() => drop(self.started.remove(&election)),
            }
            self.follow(&changes.borrow().clone());
        };
        // Leave the election among the crontab's hosts. The leader's file decides which jobs run, so a host
        // that is shutting down must not stay the leader.
        drop(member);
        self.stop(stop.as_ref().ok().copied().filter(|signal| signal.is_final()).unwrap_or(Received::TERM));
        while !self.jobs.is_empty() {
            tokio::select! {
                biased;
                signal = signals.next() => if signal.is_final() { self.stop(signal) },
                _ = self.jobs.next() => {}
            }
        }
        stop.map(Received::exit_code)
    }

    /// Adopts a new version of the file.
    fn load(&self, lines: Vec<Line>) -> Result<()> {
        let (old, jobs) = (self.own.borrow().clone(), lines.len());
        let new = old.replaced_by(lines);
        new.publish(&self.session.candidate)?;
        for line in new.lines.values().filter(|line| !old.has(line)) {
            let schedule = &line.job.schedule;
            let next = schedule.next_after(WallClock::system().now()).map(|tick| schedule.in_zone(tick));
            tracing::info!(
                event = "scheduled",
                election = line.election(),
                line = line.number,
                schedule = schedule.to_string(),
                next,
                command = line.command(),
                "loaded a job from the crontab"
            );
        }
        for old in old.lines.values().filter(|old| !new.lines.contains_key(old.name())) {
            tracing::info!(
                event = "removed",
                election = old.election(),
                command = old.command(),
                "the job is no longer in the crontab; if its command was edited, it now counts as a new job with no run history"
            );
        }
        let (needed, limit) = (limits::DESCRIPTORS + jobs * DESCRIPTORS_PER_RUN, limits::open_files());
        if needed > limit {
            tracing::warn!(
                "running all jobs at once needs {needed} file descriptors, but the limit is {limit}: raise `ulimit -n` or \
                 systemd's `LimitNOFILE=`"
            );
        }
        tracing::info!(event = "loaded", file = ?self.source.path, jobs, "loaded the crontab");
        self.own.send_replace(Arc::new(new));
        Ok(())
    }

    /// Stops and starts jobs to match the leading host's file. A changed job restarts after its current run
    /// has ended.
    fn follow(&mut self, hosts: &Hosts) {
        if let Some(jobs) = hosts.in_force() {
            self.in_force.clone_from(jobs);
        }
        let own = self.own.borrow().clone();
        let is_in_force = |line: &Line| lists(&self.in_force, line.name(), &line.job.schedule.to_string());
        for job in self.started.values().filter(|job| !(own.has(&job.line) && is_in_force(&job.line))) {
            job.is_wanted.send_replace(false);
        }
        // Compare this host's file only with those of the other hosts. Just after a reload, this host's own
        // entry in the queue still shows the previous file, which would cause a false warning.
        let others = hosts.0.iter().filter(|host| host.id != self.session.candidate.id().as_str());
        let warnings: BTreeSet<_> = others.filter_map(|host| own.warning(host)).collect();
        for warning in warnings.difference(&self.warnings) {
            tracing::warn!(event = "versions", "{warning}");
        }
        self.warnings = warnings;
        for line in own.lines.values().filter(|line| is_in_force(line)) {
            self.started.entry(line.election().to_owned()).or_insert_with(|| {
                let ((is_wanted, wanted), (signals, received)) =
                    (watch::channel(true), mpsc::unbounded_channel());
                let job = run_job(line.clone(), &self.source.hosts, self.session, wanted, received);
                let command: String = line.command().chars().take(COMMAND_IN_LOG).collect();
                self.jobs.push(
                    job.instrument(tracing::warn_span!("job", name = %line.name(), command)).boxed_local(),
                );
                Started { line: line.clone(), is_wanted, signals }
            });
        }
    }

    fn stop(&self, signal: Received) {
        self.session.announce(signal);
        for job in self.started.values() {
            job.is_wanted.send_replace(false);
            let _ = job.signals.send(signal);
        }
    }
}

/// Runs a line's ticks while `is_wanted` is true, and restarts after errors. Returns the line's election
/// name.
async fn run_job(
    line: Line,
    hosts: &ElectionName,
    session: &Session<'_>,
    mut is_wanted: watch::Receiver<bool>,
    mut signals: mpsc::UnboundedReceiver<Received>,
) -> String {
    let mut backoff = Backoff::new(SHORTEST_PAUSE, LONGEST_PAUSE);
    loop {
        let began = Instant::now();
        let Err(error) = run_ticks(&line, hosts, session, &mut is_wanted, &mut signals).await else { break };
        if began.elapsed() > LONGEST_PAUSE {
            backoff.reset();
        }
        let pause = backoff.next_delay();
        tracing::error!(
            election = line.election(),
            "this host cannot run the job, and leaves it to other hosts for {pause:.0?}: {error:#}"
        );
        if timeout(pause, is_wanted.wait_for(|is_wanted| !is_wanted)).await.is_ok() {
            break;
        }
    }
    line.election().to_owned()
}

/// Runs a line's scheduler and supervisor, until the job is no longer wanted or an error occurs.
async fn run_ticks(
    line: &Line,
    hosts: &ElectionName,
    session: &Session<'_>,
    is_wanted: &mut watch::Receiver<bool>,
    signals: &mut mpsc::UnboundedReceiver<Received>,
) -> Result<()> {
    let (supervisor, attempts) = mpsc::unbounded_channel();
    let schedule = async {
        let supervisor = supervisor;
        let coordinator = session.connect().await?;
        let shared =
            (coordinator.clone(), hosts.clone(), line.name().to_owned(), line.job.schedule.to_string());
        let cutover = move || {
            let (coordinator, hosts, name, schedule) = shared.clone();
            async move { cutovers::wait_for(&coordinator, &hosts, &name, &schedule).await }
        };
        let job = line.job.scheduler(coordinator)?.with_cutover(cutover).leave_between_ticks();
        let work = |run| Attempt::hand_over(run, &supervisor);
        job.candidate(session.candidate.clone()).stop_on(Attempt::refused(&supervisor)).run(work).await
    };
    let supervise = async {
        let mut attempts = attempts;
        while *is_wanted.borrow() {
            let next = tokio::select! {
                // Prefer a pending attempt. Its tick is already saved as started, and an at-most-once job
                // would never repeat it.
                biased;
                next = Attempt::next(&mut attempts, session) => next,
                _ = is_wanted.changed() => None,
            };
            let Some((attempt, grace)) = next else { break };
            // Create a supervisor per run, so that an idle job holds no processes, threads or files.
            let mut supervisor = Supervisor::new(session, &line.job.program, RuntimeDir::create()?)?;
            (supervisor.input, supervisor.names_output) = (Input::Text(line.input.clone()), true);
            let attempted = Box::pin(attempt.run(&line.job, &mut supervisor, grace, &mut *signals)).await;
            supervisor.close().await;
            if attempted?.signal.is_some() {
                break;
            }
        }
        anyhow::Ok(())
    };
    let (supervised, scheduled) = tokio::join!(supervise, schedule);
    supervised.and_then(|()| Ok(scheduled?))
}
