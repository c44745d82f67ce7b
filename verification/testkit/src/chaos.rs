//! `cargo xtask chaos`: injects a seeded sequence of faults into a [`Cluster`], and checks the recorded histories.

mod args;
mod plan;

use std::{
    collections::BTreeMap,
    fmt, fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use futures::future::{join_all, try_join_all};
use history::{
    Effect, Event, Fault, History, Identity, LeaderTracker, Op, Phase, Recorder, Stamp,
    checker::{Bounds, LeftoverRecord, Report, RunMetadata, check, render},
};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use rand::{SeedableRng, rngs::StdRng};
use tokio::time::{Instant, sleep};

use crate::{
    cluster::{Cluster, Settings, Worker},
    faults::{Exercise, Injected, Kind},
    until,
    worker::Sink,
};

pub use args::Args;
use plan::{Injection, Plan, Round};

/// The timeout for a leader to appear. Far above every bound, because the checker decides what is too late.
const LEADER_WITHIN: Duration = Duration::from_secs(60);

/// The interval for polling the histories.
const POLL_EVERY: Duration = Duration::from_millis(15);

/// The number of successive leaders to wait for in the fault-free period at the end.
const QUIET_LEADERS: usize = 4;

/// Leaders resign every few seconds, so a fault can miss its target. It is then retried after a delay, so that the
/// attempts hit different phases of a handover.
const ATTEMPTS: u64 = 5;
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// A leader saves every 100 ms and abandons every fourth save, so it normally gets an answer within about 200 ms.
const OUTAGE_AFTER: Duration = Duration::from_millis(300);

/// How many violations are drawn.
const DRAWN: usize = 5;

/// How long a run goes on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Length {
    /// At least that long, and until every fault was exercised once, or was missed twice.
    For(Duration),
    /// Until every fault was exercised this many times, or was missed more than this many times.
    Times(usize),
}

/// Runs a cluster under these faults, `at_once` at a time. By default a quarter of the rounds have two faults.
///
/// # Errors
/// When something does not start or end, or a fault cannot be undone. (A broken law is no error: see [`Outcome`].)
pub async fn run(
    settings: Settings,
    kinds: &[&'static Kind],
    length: Length,
    at_once: Option<usize>,
    progress: &Progress,
) -> Result<Outcome> {
    kinds.iter().try_for_each(|kind| kind.require_tools())?;
    let histories = settings.histories();
    fs::create_dir_all(&histories).with_context(|| format!("cannot create {}", histories.display()))?;
    progress.now("starting the servers and the workers");
    let cluster = Cluster::start(settings).await?;
    let identity =
        Identity { id: "harness".into(), incarnation: 1, election: cluster.election().to_string() };
    let recorder = Recorder::open(&histories.join("harness.jsonl"), identity)?;
    let bounds = bounds(cluster.settings());
    let tries = kinds.iter().map(|kind| (kind.name, (0, 0))).collect();
    let times = if let Length::Times(times) = length { times } else { 1 };
    let mut run = Run {
        cluster,
        recorder,
        tracker: LeaderTracker::new(histories),
        bounds,
        faults: 0,
        times,
        tries,
        progress,
    };
    ensure!(run.leads_since(0).await?, "TIMING: no leader within {LEADER_WITHIN:?}, without any fault");
    run.inject_all(kinds, length, at_once).await?;
    run.finish(kinds).await
}

/// The contract's bounds, with slack for debug builds on two shared cores.
fn bounds(settings: &Settings) -> Bounds {
    let (usual, busy) = (Bounds::for_ttl(settings.ttl), Duration::from_secs(2));
    Bounds {
        takeover: usual.takeover + settings.backend.failover(settings.tuning) + busy,
        handover: usual.handover + busy,
        depose: usual.depose + busy,
        observe: usual.observe + busy,
        ..usual
    }
}

struct Run<'a> {
    cluster: Cluster,
    recorder: Recorder,
    tracker: LeaderTracker,
    bounds: Bounds,
    faults: u64,
    /// How often each fault has to be exercised.
    times: usize,
    /// How often each fault was exercised, and how often it was missed.
    tries: BTreeMap<&'static str, (usize, usize)>,
    progress: &'a Progress,
}

impl Run<'_> {
    /// Runs rounds until every fault is settled and the time is up, or no leader is elected any more.
    async fn inject_all(
        &mut self,
        kinds: &[&'static Kind],
        length: Length,
        at_once: Option<usize>,
    ) -> Result<()> {
        let settings = self.cluster.settings();
        let plan = Plan::new(settings.seed, kinds, self.cluster.ttl(), settings.members, at_once);
        let (begun, length) =
            (Instant::now(), if let Length::For(length) = length { length } else { Duration::ZERO });
        for round in plan {
            // Once the time is up, inject only the faults that are still missing.
            let late = begun.elapsed() >= length;
            if late && kinds.iter().all(|kind| self.is_settled(kind)) {
                break;
            }
            if late && round.injections.iter().all(|injection| self.is_settled(injection.kind)) {
                continue;
            }
            if !self.round(&round).await? {
                // The checker will report which law this breaks.
                self.progress.say(format!("no leader within {LEADER_WITHIN:?}: the run ends here"));
                break;
            }
        }
        Ok(())
    }

    /// Whether this kind of fault needs no more attempts: it was exercised `times` times, or missed more often than
    /// that.
    fn is_settled(&self, kind: &Kind) -> bool {
        self.tries.get(kind.name).is_none_or(|(done, missed)| *done >= self.times || *missed > self.times)
    }

    /// Runs one round. Returns whether there was a leader afterwards.
    async fn round(&mut self, round: &Round) -> Result<bool> {
        let names: Vec<&str> = round.injections.iter().map(|injection| injection.kind.name).collect();
        self.progress.now(names.join(" and "));
        // Reserve a distinct range of numbers for each fault's attempts.
        let numbers = (self.faults..).step_by(usize::try_from(ATTEMPTS)?);
        let all = round.injections.iter().zip(numbers);
        let results = join_all(all.map(|(injection, first)| self.exercise(injection.clone(), first))).await;
        self.faults += ATTEMPTS * round.injections.len() as u64;
        let over = Stamp::now();
        for (injection, exercised) in round.injections.iter().zip(results) {
            let (done, missed) = self.tries.entry(injection.kind.name).or_default();
            if exercised? { *done += 1 } else { *missed += 1 }
        }
        self.progress.now("quiet");
        let leads = self.leads_since(over.mono_ns).await?;
        sleep(round.quiet).await;
        self.record_tokens().await?;
        self.cluster.workers().try_for_each(|worker| worker.with_node(|node| node.expect_running()))?;
        Ok(leads)
    }

    /// Injects a fault until it takes effect or the attempts run out. Returns whether it did.
    async fn exercise(&self, mut injection: Injection, first: u64) -> Result<bool> {
        for number in first..first + ATTEMPTS {
            if self.inject(&injection, number).await? == Exercise::Done {
                return Ok(true);
            }
            // The plan may have drawn a duration that is too short to count; make the retry long enough.
            injection.lasts = injection.lasts.max(injection.kind.counts_from(self.cluster.ttl()));
            injection.seed = injection.seed.wrapping_add(1);
            sleep(RETRY_DELAY).await;
        }
        Ok(false)
    }

    async fn inject(&self, injection: &Injection, number: u64) -> Result<Exercise> {
        let (Injection { kind, seed, lasts }, cluster) = (injection, &self.cluster);
        let mut fault = kind.make(StdRng::seed_from_u64(*seed));
        let aim = match fault.aim(cluster).await {
            Ok(aim) => aim,
            Err(error) => {
                let missed = Exercise::Missed(format!("no target: {error:#}"));
                self.progress.fault(kind.name, "", Duration::ZERO, &missed);
                return Ok(missed);
            }
        };
        let begun = Instant::now();
        let before = Stamp::now();
        let mut record = self.recorder.inject(Fault {
            number,
            kind: kind.name.into(),
            target: aim.target.clone(),
            pid: aim.pid,
            effect: aim.effect,
            token: aim.token,
            ..Fault::default()
        })?;
        let mut injected = fault.inject(cluster).await;
        let after = Stamp::now();
        let counts_from = kind.counts_from(cluster.ttl());
        let mut effect = Exercise::Missed(format!("it counts from {:.1} s on", counts_from.as_secs_f64()));
        if injected.is_ok() {
            record.is_active()?;
            injected = fault.hold(cluster, *lasts).await;
            if injected.is_ok() && *lasts >= counts_from {
                effect = fault.effect(cluster).await;
            }
            record.is_active()?;
        }
        let healed = fault.heal(cluster, Injected { before, after }).await;
        let exercise = match (injected, healed) {
            (_, Err(error)) => return Err(error.context(format!("{} cannot be undone", kind.name))),
            (Err(error), Ok(_)) => Exercise::Missed(format!("{error:#}")),
            (Ok(()), Ok(Exercise::Done)) => effect,
            (Ok(()), Ok(missed)) => missed,
        };
        record.fault().exercised = Some(exercise == Exercise::Done);
        if matches!(exercise, Exercise::Harmless(_)) {
            // An administrator's deletion that removed nothing must not excuse a violation, so record it as an ordinary
            // disturbance.
            record.fault().effect = Effect::Disturbs;
        }
        record.is_over()?;
        self.progress.fault(kind.name, &aim.target, begun.elapsed(), &exercise);
        Ok(exercise)
    }

    /// Runs a fault-free period, to give the liveness laws something to judge. They ignore the recovery time after a
    /// fault, and that is nearly all the time between two faults.
    async fn quiet(&mut self) -> Result<()> {
        sleep(self.bounds.takeover).await;
        self.record_tokens().await?;
        let end = Instant::now() + LEADER_WITHIN;
        let (mut seen, mut leaders) = (None, 0);
        while leaders < QUIET_LEADERS && Instant::now() < end {
            let token = self.tracker.leader()?.and_then(|event| event.token);
            if token > seen {
                (seen, leaders) = (token, leaders + 1);
            }
            sleep(POLL_EVERY).await;
        }
        sleep(self.bounds.observe).await;
        self.record_tokens().await
    }

    /// Ends the workers, gathers the metadata and runs the checker.
    async fn finish(mut self, kinds: &[&Kind]) -> Result<Outcome> {
        let now = Stamp::now().mono_ns;
        if self.leads_since(now).await? && !self.cluster.settings().steadfast {
            self.progress.now("fault-free period, for the liveness laws");
            self.quiet().await?;
        }
        self.progress.now("ending the workers");
        let cluster = &self.cluster;
        try_join_all(cluster.candidates().iter().map(Worker::retire)).await?;
        // The checker judges the final state only after these bounds have passed.
        sleep(self.bounds.takeover + self.bounds.observe * 2).await;
        let records =
            until("the records at the end", LEADER_WITHIN, || async { Ok(cluster.records().await.ok()) });
        let left = |record: &crate::Record| {
            let value = String::from_utf8_lossy(&record.value).into_owned();
            Ok(LeftoverRecord { token: u64::try_from(record.order)?, value })
        };
        let records = records.await?.iter().map(left).collect::<Result<_>>()?;
        try_join_all(cluster.candidates().iter().filter(|one| one.is_client()).map(Worker::end)).await?;
        // Give the observers time to see the vacancy.
        sleep(self.bounds.observe + POLL_EVERY * 20).await;
        try_join_all(cluster.observers().iter().map(Worker::end)).await?;
        self.recorder.record(Event::new(Op::Run, Phase::Ok))?;
        self.progress.now("checking");
        let (election, settings) = (cluster.election().to_string(), cluster.settings());
        let metadata = RunMetadata {
            records: Some(records),
            sink: Some(Sink::open(&settings.sink())?.rows()?),
            required: kinds.iter().map(|kind| kind.requirement(self.times)).collect(),
            shards: settings.shards.unwrap_or(0),
            outage_after: (!settings.quiet).then_some(OUTAGE_AFTER),
            has_lock_files: true,
            ..RunMetadata::new(&election, self.bounds)
        };
        metadata.save(&settings.histories())?;
        let history = History::read_dir(&settings.histories())?;
        Ok(Outcome { report: check(&history, &metadata), history, metadata, tries: self.tries })
    }

    /// Waits for a successful check after `moment`. Returns false on timeout.
    async fn leads_since(&mut self, moment: u64) -> Result<bool> {
        let deadline = Instant::now() + LEADER_WITHIN;
        while self.tracker.leader()?.is_none_or(|event| event.began_ns <= Some(moment)) {
            if Instant::now() >= deadline {
                return Ok(false);
            }
            sleep(POLL_EVERY).await;
        }
        Ok(true)
    }

    /// Records a snapshot of the service's records.
    async fn record_tokens(&self) -> Result<()> {
        let began = Stamp::now();
        // A server may still be recovering; the next round takes another snapshot.
        let Ok(records) = self.cluster.records().await else { return Ok(()) };
        // In a Raft group only the leader has a token.
        let tokens = records.iter().filter_map(|record| u64::try_from(record.order).ok());
        self.recorder.record(Event::records(tokens.filter(|token| *token > 0).collect(), began))
    }
}

/// The result of a run.
#[derive(Debug)]
pub struct Outcome {
    /// The checker's report.
    pub report: Report,
    /// The history that was checked.
    pub history: History,
    /// The metadata that it was checked with.
    pub metadata: RunMetadata,
    /// How often each fault was exercised, and how often it was missed.
    tries: BTreeMap<&'static str, (usize, usize)>,
}

impl Outcome {
    /// Draws the first violations into that folder.
    ///
    /// # Errors
    /// When it cannot be written to.
    pub fn draw(&self, folder: &Path) -> Result<Vec<PathBuf>> {
        let draw = |(i, violation)| {
            let file = folder.join(format!("violation-{}.svg", i + 1));
            fs::write(&file, render(&self.history, &self.metadata.election, violation))?;
            Ok(file)
        };
        self.report.violations.iter().take(DRAWN).enumerate().map(draw).collect()
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "faults                exercised   missed")?;
        for (name, (done, missed)) in &self.tries {
            writeln!(f, "  {name:<18} {done:>10} {missed:>8}")?;
        }
        write!(f, "{}", self.report)
    }
}

/// The output of a run: one line per fault, and on a terminal a status line.
#[derive(Debug)]
pub struct Progress {
    bar: ProgressBar,
    begun: Instant,
}

impl Default for Progress {
    fn default() -> Self {
        let bar = ProgressBar::with_draw_target(None, ProgressDrawTarget::stdout());
        bar.set_style(
            ProgressStyle::with_template("{spinner} {elapsed_precise} {msg}").expect("a valid template"),
        );
        bar.enable_steady_tick(Duration::from_millis(200));
        Self { bar, begun: Instant::now() }
    }
}

impl Progress {
    /// Sets the status line.
    pub(crate) fn now(&self, what: impl Into<String>) {
        self.bar.set_message(what.into());
    }

    /// Prints a permanent line.
    pub fn say(&self, line: impl AsRef<str>) {
        let seconds = self.begun.elapsed().as_secs();
        let line = format!("[{:02}:{:02}] {}", seconds / 60, seconds % 60, line.as_ref());
        if self.bar.is_hidden() { println!("{line}") } else { self.bar.println(line) }
    }

    fn fault(&self, name: &str, target: &str, lasted: Duration, exercise: &Exercise) {
        let how = match exercise {
            Exercise::Done => String::new(),
            Exercise::Missed(why) | Exercise::Harmless(why) => format!(" — missed: {why}"),
        };
        self.say(format!("{name:<18} {:>5.1} s  {target}{how}", lasted.as_secs_f64()));
    }

    /// Clears the status line.
    pub fn finish(&self) {
        self.bar.finish_and_clear();
    }
}
