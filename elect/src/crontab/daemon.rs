//! The process that runs a crontab. It starts and ends jobs as the file and the other hosts change, and shares out signals.

use std::{
    collections::{BTreeMap, BTreeSet},
    pin::pin,
    time::Duration,
};

use anyhow::{Result, ensure};
use election::schedule::Job;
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
    hosts::{Hosts, Member, Version, final_record},
};
use crate::{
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

/// The wait before a job whose scheduler or supervisor has failed is started again.
const RETRY_AFTER: Duration = Duration::from_secs(60);

/// How often the warnings about other versions of the file are repeated.
const REMIND_EVERY: Duration = Duration::from_secs(600);

/// What this process holds open for a job that runs.
const DESCRIPTORS_PER_RUN: usize = 10;

/// Returns the exit code.
pub(super) async fn run(source: &Source, options: &SessionOptions, global: &Global) -> Result<u8> {
    // First of all: process 1 of a container ignores signals that it does not catch.
    let mut signals = Signals::catch_with_hangup()?;
    let lines = source.read()?;
    systemd::warn_of_kill_mode().await;
    let folder = Folder::create()?;
    let session = Session::new(options, global, &folder, None)?;
    ensure!(
        Children::are_listed(),
        "the kernel lacks CONFIG_PROC_CHILDREN, which tells the jobs' processes apart: use `elect cron` for each job"
    );
    let mut daemon = Daemon {
        source,
        session: &session,
        lines: Vec::new(),
        started: BTreeMap::new(),
        jobs: FuturesUnordered::new(),
        earlier_forms: BTreeMap::new(),
        warnings: BTreeSet::new(),
    };
    daemon.load(lines);
    let code = daemon.serve(&mut signals).await;
    session.leave(&mut signals).await;
    // It must go before a signal ends the process.
    drop(folder);
    Ok(signals.finish(code?))
}

struct Daemon<'a> {
    source: &'a Source,
    session: &'a Session<'a>,
    lines: Vec<Line>,
    /// By election, for each of `jobs`.
    started: BTreeMap<String, Started>,
    /// Each returns its election. None may be dropped, or wait for anything else: it supervises a command.
    jobs: FuturesUnordered<LocalBoxFuture<'a, String>>,
    /// For the name of a job that has not started yet, those of the jobs which it may replace.
    earlier_forms: BTreeMap<String, Vec<String>>,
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
        let (own, hosts) =
            (watch::Sender::new(Version::of(&self.lines)), watch::Sender::new(Hosts::default()));
        let mut changes = hosts.subscribe();
        let member = async {
            let coordinator = session.connect(&source.hosts).await?;
            // A priority would reorder the versions.
            let candidate = session.candidate.clone().with_priority(0);
            Member { coordinator, election: &source.hosts, candidate }.run(own.subscribe(), &hosts).await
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
                Ok(read) = &mut reading => match read {
                    Ok(lines) => {
                        self.load(lines);
                        let version = Version::of(&self.lines);
                        own.send_if_modified(|own| std::mem::replace(own, version) != *own);
                    }
                    Err(error) => tracing::error!(event = "refused", "the jobs stay as they were: {error:#}"),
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
            self.follow(&hosts.borrow());
        };
        // This host starts no more ticks, so no line may be left to it.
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
    fn load(&mut self, lines: Vec<Line>) {
        for old in self.lines.iter().filter(|old| lines.iter().all(|line| line.name() != old.name())) {
            tracing::info!(
                event = "removed",
                election = old.election(),
                "the job is no longer in the file. If its command was edited, that is a new job, with a new record"
            );
        }
        let (old, new) = (Version::of(&self.lines), Version::of(&lines));
        for line in lines.iter().filter(|line| !self.lines.iter().any(|old| old.is_like(line))) {
            let (election, schedule) = (line.election(), line.job.schedule.to_string());
            tracing::info!(event = "scheduled", election, line = line.number, schedule, "read a job");
            self.earlier_forms
                .extend(old.other_forms(line.name(), &new).map(|forms| (line.name().into(), forms)));
        }
        let (needed, limit) = (limits::DESCRIPTORS + lines.len() * DESCRIPTORS_PER_RUN, limits::open_files());
        if needed > limit {
            tracing::warn!(
                "to run all jobs at once takes {needed} open files, with a limit of {limit}: raise `ulimit -n` or systemd's \
                 LimitNOFILE="
            );
        }
        tracing::info!(event = "loaded", file = ?self.source.path, jobs = lines.len(), "read the crontab");
        self.lines = lines;
    }

    /// Ends and starts jobs. A job that has changed starts again when its run under way has ended.
    fn follow(&mut self, hosts: &Hosts) {
        let own = Version::of(&self.lines);
        let left = hosts.left_to_others(&own);
        let is_own = |line: &&Line| left.as_ref().is_none_or(|left| !left.contains_key(line.name()));
        let wanted: Vec<_> = self.lines.iter().filter(is_own).collect();
        for job in self.started.values().filter(|job| !wanted.iter().any(|line| line.is_like(&job.line))) {
            job.is_wanted.send_replace(false);
        }
        let Some(left) = left else { return };
        self.earlier_forms.extend(left.into_iter().map(|(name, (_, forms))| (name.into(), forms)));
        let warnings = hosts.warnings(&own);
        for warning in warnings.difference(&self.warnings) {
            tracing::warn!(event = "versions", "{warning}");
        }
        self.warnings = warnings;
        for line in wanted {
            self.started.entry(line.election().to_owned()).or_insert_with(|| {
                let ((is_wanted, wanted), (signals, received)) =
                    (watch::channel(true), mpsc::unbounded_channel());
                let earlier = self.earlier_forms.remove(line.name()).unwrap_or_default();
                let earlier = earlier.iter().filter(|other| *other != line.name());
                let earlier = earlier.map(|other| format!("{}.{other}", self.source.hosts)).collect();
                self.jobs.push(run_job(line.clone(), earlier, self.session, wanted, received).boxed_local());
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

/// Runs the ticks of a line, while it is wanted or until something goes wrong. Returns its election.
/// It goes on where the jobs of the elections `earlier` stop.
async fn run_job(
    line: Line,
    earlier: Vec<String>,
    session: &Session<'_>,
    mut is_wanted: watch::Receiver<bool>,
    mut signals: mpsc::UnboundedReceiver<Received>,
) -> String {
    let (supervisor, attempts) = mpsc::unbounded_channel();
    let span = tracing::warn_span!("job", name = %line.name());
    let schedule = async {
        let supervisor = supervisor;
        let coordinator = session.connect(&line.job.program.election).await?;
        let mut records = Vec::new();
        for earlier in &earlier {
            tokio::select! {
                () = supervisor.closed() => return Ok(()),
                record = final_record(coordinator, earlier).instrument(span.clone()) => records.extend(record?),
            }
        }
        // It may replace any of them, and must not repeat a tick.
        let furthest = records.iter().max_by_key(|record| record.last.map(|last| last.tick));
        let job = furthest
            .into_iter()
            .fold(line.job.scheduler(coordinator)?, Job::replacing)
            .leaving_between_ticks();
        job.lead_until(supervisor.closed(), session.candidate.clone(), |run| {
            Attempt::hand_over(run, &supervisor)
        })
        .await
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
            let attempted = Box::pin(attempt.run(&line.job, &mut supervisor, grace, &mut signals)).await;
            supervisor.close().await;
            if attempted?.signal.is_some() {
                break;
            }
        }
        anyhow::Ok(())
    };
    let (supervised, scheduled) = tokio::join!(supervise.instrument(span.clone()), schedule);
    if let Err(error) = supervised.and_then(|()| Ok(scheduled?)) {
        tracing::error!(
            election = line.election(),
            "this host leaves the job to the others for {RETRY_AFTER:?}: {error:#}"
        );
        let _ = timeout(RETRY_AFTER, is_wanted.wait_for(|is_wanted| !is_wanted)).await;
    }
    line.election().to_owned()
}
