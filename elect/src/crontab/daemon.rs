//! The process that runs a crontab. It starts and ends jobs as the file and the other hosts change, and shares out signals.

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
        folder::Folder,
        input::Input,
        session::{Session, SessionOptions},
        signals::{Received, Signals},
        supervisor::Supervisor,
        systemd,
    },
};

/// The bounds of the wait before a job whose scheduler or supervisor has failed is started again.
const SHORTEST_PAUSE: Duration = Duration::from_secs(5);
const LONGEST_PAUSE: Duration = Duration::from_secs(60);

/// How often the warnings about other versions of the file are repeated.
const REMIND_EVERY: Duration = Duration::from_secs(600);

/// How many characters of a command each log line of its job repeats.
const COMMAND_IN_LOG: usize = 120;

/// What this process holds open for a job that runs.
const DESCRIPTORS_PER_RUN: usize = 10;

/// Returns the exit code.
pub(super) async fn run(source: &Source, options: &SessionOptions, global: &Global) -> Result<u8> {
    // First of all: process 1 of a container ignores signals that it does not catch.
    let mut signals = Signals::catch_with_hangup()?;
    let lines = source.read()?;
    systemd::warn_of_kill_mode().await;
    let folder = Folder::create()?;
    let session = Session::new(options, global, &folder, None, true)?;
    ensure!(
        Children::are_listed(),
        "the kernel lacks CONFIG_PROC_CHILDREN, which tells the jobs' processes apart: use `elect cron` for each job"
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
    // It must go before a signal ends the process.
    drop(folder);
    Ok(signals.finish(code?))
}

struct Daemon<'a> {
    source: &'a Source,
    session: &'a Session<'a>,
    own: watch::Sender<Arc<Version>>,
    /// The jobs of the last host that was seen leading. They continue through an outage and a change of leader.
    in_force: Jobs,
    /// By election, for each of `jobs`.
    started: BTreeMap<String, Started>,
    /// Each returns its election. None may be dropped, or wait for anything else: it supervises a command.
    jobs: FuturesUnordered<LocalBoxFuture<'a, String>>,
    /// Those that were logged, and still hold.
    warnings: BTreeSet<String>,
}

struct Started {
    line: Line,
    /// Once this is false, the job returns when no run is under way.
    is_wanted: watch::Sender<bool>,
    signals: mpsc::UnboundedSender<Received>,
}

impl Daemon<'_> {
    /// Returns after a signal or a fatal error, when all jobs have ended.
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
                        // A slow disk must not hold up the supervisors.
                        let source = source.clone();
                        reading.set(spawn_blocking(move || source.read()).fuse());
                    }
                    _ if signal.asks_to_stop() => break Ok(signal),
                    _ => {}
                },
                Ok(read) = &mut reading => if let Err(error) = read.and_then(|lines| self.load(lines)) {
                    tracing::error!(event = "refused", "the jobs stay as they were: {error:#}");
                },
                Err(error) = &mut member => break Err(error),
                Ok(()) = changes.changed() => {}
                () = sleep_until(remind_at) => {
                    self.warnings.clear();
                    remind_at = Instant::now() + REMIND_EVERY;
                }
                // It has no main child, so it only reaps.
                _ = reaper.main_ended() => {}
                Some(election) = self.jobs.next() => drop(self.started.remove(&election)),
            }
            self.follow(&changes.borrow().clone());
        };
        // This host starts no more ticks, so its file must not stay in force.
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

    /// Takes a new version of the file.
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
                "read a job"
            );
        }
        for old in old.lines.values().filter(|old| !new.lines.contains_key(old.name())) {
            tracing::info!(
                event = "removed",
                election = old.election(),
                command = old.command(),
                "the job is no longer in the file. If its command was edited, that is a new job, with a new record"
            );
        }
        let (needed, limit) = (limits::DESCRIPTORS + jobs * DESCRIPTORS_PER_RUN, limits::open_files());
        if needed > limit {
            tracing::warn!(
                "to run all jobs at once takes {needed} open files, with a limit of {limit}: raise `ulimit -n` or systemd's \
                 LimitNOFILE="
            );
        }
        tracing::info!(event = "loaded", file = ?self.source.path, jobs, "read the crontab");
        self.own.send_replace(Arc::new(new));
        Ok(())
    }

    /// Ends and starts jobs. A job that has changed starts again when its run under way has ended.
    fn follow(&mut self, hosts: &Hosts) {
        if let Some(jobs) = hosts.in_force() {
            self.in_force.clone_from(jobs);
        }
        let own = self.own.borrow().clone();
        let is_in_force = |line: &Line| lists(&self.in_force, line.name(), &line.job.schedule.to_string());
        for job in self.started.values().filter(|job| !(own.has(&job.line) && is_in_force(&job.line))) {
            job.is_wanted.send_replace(false);
        }
        // After a reload, the queue briefly shows this host with its previous file.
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

/// Runs the ticks of a line while it is wanted. Returns its election.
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
            "this host leaves the job to the others for {pause:.0?}: {error:#}"
        );
        if timeout(pause, is_wanted.wait_for(|is_wanted| !is_wanted)).await.is_ok() {
            break;
        }
    }
    line.election().to_owned()
}

/// Returns when the job is not wanted any more, or something has gone wrong.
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
                // A tick that is saved as started still runs: it may run at most once.
                biased;
                next = Attempt::next(&mut attempts, session) => next,
                _ = is_wanted.changed() => None,
            };
            let Some((attempt, grace)) = next else { break };
            // A job has processes, threads and files only while it runs.
            let mut supervisor = Supervisor::new(session, &line.job.program, Folder::create()?)?;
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
