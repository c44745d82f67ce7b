//! [`Edits`]: when a job that is new or retired begins. Its line may be an edited one, whose earlier form is another job.
//!
//! It begins once those jobs are retired, with the tick after their last. The records tell that, so it holds through
//! reloads, restarts and lost sessions. A host that comes back with the old file finds its job retired, and waits in turn.
//! If neither form has begun, the one that stands ahead in the queue of the hosts does.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use election::{
    Coordinator, ElectionName,
    schedule::{Outcome, State, Tick, WallClock},
};
use futures::{StreamExt, TryStreamExt, stream};
use tokio::{
    sync::{Mutex, watch},
    time::{Instant, timeout},
};

use super::{
    file::{Line, program_in},
    hosts::{
        Hosts, MISSING_FOR, REMIND_EVERY, REQUESTS_AT_A_TIME, Version, checksum, jobs_except,
        unless_retryable,
    },
};

/// The bounds of the wait between two reads of the records. It grows while the hosts stay the same.
const SHORTEST_PAUSE: Duration = Duration::from_millis(100);
const LONGEST_PAUSE: Duration = Duration::from_secs(10);

/// A wait that needs no operator is logged from this length on.
const PATIENCE: Duration = Duration::from_secs(30);

/// The jobs of the crontab that this host's file lacks, by name.
type Records = BTreeMap<String, State>;

/// What a line has in common with another job. The fields are in the order of their weight.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Likeness {
    command: bool,
    program: bool,
    schedule: bool,
}

impl Likeness {
    /// The other job's schedule and program are checksums. If no host has told its program, its name may.
    pub(super) fn of(line: &Line, name: &str, schedule: u32, program: Option<u16>) -> Self {
        Self {
            command: line.has_command_of(name),
            program: program == Some(checksum(line.program()) as u16)
                || [line.program(), program_in(line.name())].contains(&program_in(name)),
            schedule: checksum(&line.job.schedule.to_string()) == schedule,
        }
    }

    /// Whether the other job may be an earlier form of the line.
    pub(super) fn is_any(self) -> bool {
        self != Self::default()
    }
}

pub(super) struct Edits {
    /// That of the hosts.
    election: ElectionName,
    pub(super) own: watch::Sender<Arc<Version>>,
    pub(super) hosts: watch::Sender<Hosts>,
    /// The latest read, and when it began.
    records: Mutex<Option<(Instant, Arc<Records>)>>,
}

impl Edits {
    pub(super) fn new(election: ElectionName) -> Self {
        Self {
            election,
            own: watch::Sender::default(),
            hosts: watch::Sender::default(),
            records: Mutex::default(),
        }
    }

    /// Waits until the job of `line` may begin, and returns the instant after which it has its first tick.
    pub(super) async fn origin(
        &self,
        coordinator: &dyn Coordinator,
        line: &Line,
        default: Tick,
    ) -> election::Result<Tick> {
        let mut changes = self.hosts.subscribe();
        let mut wait = Wait::new(line, default);
        loop {
            let (hosts, own) = (changes.borrow_and_update().clone(), self.own.borrow().clone());
            if let Some(records) = unless_retryable(self.records(coordinator).await)?
                && let Some(origin) = wait.look(&own, &hosts, &records)
            {
                return Ok(origin);
            }
            let pause = (wait.changed.elapsed() / 8).clamp(SHORTEST_PAUSE, LONGEST_PAUSE);
            if timeout(pause, changes.changed()).await.is_ok() {
                wait.changed = Instant::now();
            }
        }
    }

    /// Returns what was read after this call began. The jobs that call at the same time share one read.
    async fn records(&self, coordinator: &dyn Coordinator) -> election::Result<Arc<Records>> {
        let called = Instant::now();
        let mut latest = self.records.lock().await;
        if let Some((_, records)) = latest.as_ref().filter(|(began, _)| *began >= called) {
            return Ok(records.clone());
        }
        let (began, own) = (Instant::now(), self.own.borrow().clone());
        let read = async |name: String| {
            let checkpoint = coordinator.checkpoint(&format!("{}.{name}", self.election)).await;
            match checkpoint.and_then(|checkpoint| State::read(&checkpoint)) {
                Err(error) if error.is_retryable() => Err(error),
                // No job runs on a damaged record.
                record => Ok(record.unwrap_or_default().map(|record| (name, record))),
            }
        };
        let names = jobs_except(coordinator, &self.election, |name| own.line(name).is_some()).await?;
        let records: Vec<_> =
            stream::iter(names).map(read).buffered(REQUESTS_AT_A_TIME).try_collect().await?;
        Ok(latest.insert((began, Arc::new(records.into_iter().flatten().collect()))).1.clone())
    }
}

/// A job that may be an earlier form of a line.
struct Form<'a> {
    name: &'a str,
    record: &'a State,
    likeness: Likeness,
}

impl Form<'_> {
    /// The id of the host that has started a tick which has no outcome yet.
    fn runs_on(&self) -> Option<&str> {
        self.record.last.filter(|last| last.outcome == Outcome::Started)?;
        Some(&self.record.last_run.as_ref()?.host)
    }
}

/// The job of a line, until it begins.
struct Wait<'a> {
    line: &'a Line,
    default: Tick,
    /// When the hosts last changed.
    changed: Instant,
    /// The jobs that it has seen before their retirement.
    replaced: BTreeSet<String>,
    /// The checksums of the programs that hosts have told, by job.
    programs: BTreeMap<String, u16>,
    logged: Option<(String, Instant)>,
}

impl<'a> Wait<'a> {
    fn new(line: &'a Line, default: Tick) -> Self {
        let (replaced, programs, logged) = Default::default();
        Self { line, default, changed: Instant::now(), replaced, programs, logged }
    }

    /// Returns the job's origin if it may begin, and logs a lasting reason if not.
    fn look(&mut self, own: &Version, hosts: &Hosts, records: &Records) -> Option<Tick> {
        let is_active = |name: &str| records.get(name).is_some_and(|record| !record.is_retired);
        self.replaced.extend(records.keys().filter(|name| is_active(name)).cloned());
        let own_place = hosts.place_of(own)?;
        for (id, place, name, job) in hosts.all_jobs().filter(|(_, _, name, _)| own.line(name).is_none()) {
            self.programs.insert(name.to_owned(), job.program);
            if (is_active(name) || place < own_place)
                && Likeness::of(self.line, name, job.schedule, Some(job.program)).is_any()
            {
                self.warn(format!(
                    "the job does not run here while {id:?} has what may be another form of it, {name}: give all hosts \
                     the same file"
                ));
                return None;
            }
        }
        let forms = self.closest_forms(own, records);
        let active = || forms.iter().filter(|form| !form.record.is_retired);
        for form @ Form { name, likeness, .. } in active() {
            match form.runs_on().filter(|_| self.changed.elapsed() > MISSING_FOR) {
                // That host starts no more ticks of it. The run may hang, and a schedule is little to go by.
                Some(id) if hosts.contains(id) && !likeness.command && !likeness.program => continue,
                Some(id) => self.warn(format!(
                    "the job waits until {id:?} has ended what may be its earlier form, {name}"
                )),
                None if self.changed.elapsed() > PATIENCE => {
                    self.warn(format!(
                        "the job waits for the retirement of what may be its earlier form, {name}"
                    ));
                }
                None => {}
            }
            return None;
        }
        for Form { name, .. } in active() {
            self.warn(format!("the job starts beside the last run of {name}, which may be its earlier form"));
        }
        let origin = self.origin(&forms);
        for (name, tick) in forms.iter().filter_map(|form| Some((form.name, self.to_repeat(form)?))) {
            if tick > origin {
                tracing::warn!(election = self.line.election(), %tick, "the job takes over the interrupted tick of {name}");
            }
        }
        Some(origin)
    }

    /// The jobs that are as like the line as any that it may replace. One whose command another line has is that line's.
    fn closest_forms<'r>(&self, own: &Version, records: &'r Records) -> Vec<Form<'r>> {
        let forms = records.iter().map(|(name, record)| {
            let program = self.programs.get(name).copied();
            Form {
                name,
                record,
                likeness: Likeness::of(self.line, name, checksum(&record.schedule), program),
            }
        });
        let is_free =
            |form: &Form| form.likeness.command || !own.lines().any(|line| line.has_command_of(form.name));
        let mut forms: Vec<_> = forms.filter(|form| form.likeness.is_any() && is_free(form)).collect();
        let best =
            forms.iter().filter(|form| self.replaced.contains(form.name)).map(|form| form.likeness).max();
        forms.retain(|form| Some(form.likeness) >= best);
        forms
    }

    /// No tick of a form runs again. Those that a replaced job has left are made up, unless its schedule was another.
    fn origin(&self, forms: &[Form]) -> Tick {
        let now = WallClock::system().now();
        // A wrong clock must not stop the new job too.
        let forms = || forms.iter().filter(|form| form.record.tick_in_future(now).is_none());
        let replaced = forms().filter(|form| self.replaced.contains(form.name));
        let earliest = match replaced.map(|form| form.likeness.schedule).max() {
            Some(true) => None,
            // The old schedule has counted until its last host dropped it.
            Some(false) => Some(Tick::floor(now - self.changed.elapsed())),
            None => Some(self.default),
        };
        let before = |tick: Tick| Tick::floor(tick.time() - Duration::from_secs(1));
        let done = forms().map(|form| self.to_repeat(form).map_or(form.record.handled, before));
        done.chain(earliest).max().unwrap_or(self.default)
    }

    /// The last tick of a replaced job, if that was interrupted and the line would repeat its own.
    fn to_repeat(&self, form: &Form) -> Option<Tick> {
        let repeats = form.likeness.schedule
            && self.replaced.contains(form.name)
            && !self.line.job.options.at_most_once;
        let last = form.record.last.filter(|last| repeats && last.outcome == Outcome::Interrupted)?;
        (last.tick == form.record.handled).then_some(last.tick)
    }

    fn warn(&mut self, warning: String) {
        if self.logged.as_ref().is_none_or(|(last, at)| *last != warning || at.elapsed() > REMIND_EVERY) {
            tracing::warn!(event = "versions", election = self.line.election(), "{warning}");
            self.logged = Some((warning, Instant::now()));
        }
    }
}
