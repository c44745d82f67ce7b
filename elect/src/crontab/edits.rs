//! [`Edits`]: when a job that is new or retired begins. Its line may be an edited one, whose earlier form is another job.
//!
//! It begins once those jobs are retired, with the tick after their last. The records tell that, so it holds through
//! reloads, restarts and lost sessions. A host that comes back with the old file finds its job retired, and waits in turn.
//! If neither form has begun, the one that stands ahead in the queue of the hosts does.
//!
//! A line whose name alone has changed takes over the latest record of its earlier forms.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use election::{
    Coordinator, ElectionName, Error, Kind, Operation,
    schedule::{Origin, Outcome, State, Tick, WallClock},
};
use futures::{StreamExt, TryStreamExt, stream};
use tokio::{
    sync::{Mutex, watch},
    time::{Instant, timeout},
};

use super::{
    file::{Line, checksum, program_in, program_of_fingerprint},
    hosts::{
        Hosts, MISSING_FOR, REMIND_EVERY, REQUESTS_AT_A_TIME, Version, jobs_except, persist, unless_retryable,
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

    fn of_record(line: &Line, name: &str, record: &State) -> Self {
        let by_name =
            Self::of(line, name, checksum(&record.schedule), record.fingerprint.map(program_of_fingerprint));
        Self { command: has_command(line, name, record), ..by_name }
    }

    /// Whether the other job may be an earlier form of the line.
    pub(super) fn is_any(self) -> bool {
        self != Self::default()
    }
}

/// Whether the job with that name and record has had the command of `line`.
fn has_command(line: &Line, name: &str, record: &State) -> bool {
    line.has_command_of(name) || record.fingerprint == line.job.fingerprint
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

    /// Waits until the job of `line` may begin.
    pub(super) async fn origin(
        &self,
        coordinator: &dyn Coordinator,
        line: &Line,
        default: Tick,
    ) -> election::Result<Origin> {
        let mut changes = self.hosts.subscribe();
        let record = persist(|| read(coordinator, line.election())).await?;
        let mut wait = Wait::new(line, record, default);
        loop {
            let (hosts, own) = (changes.borrow_and_update().clone(), self.own.borrow().clone());
            if let Some(records) = unless_retryable(self.records(coordinator).await)?
                && let Some(forms) = wait.look(&own, &hosts, &records)
            {
                return Ok(wait.begin(&own, &forms));
            }
            let pause = (wait.changed.elapsed() / 8).clamp(SHORTEST_PAUSE, LONGEST_PAUSE);
            if timeout(pause, changes.changed()).await.is_ok() {
                wait.changed = Instant::now();
            }
        }
    }

    /// Refuses a run of `line` by hand while its command has its schedule or its cursor under another name.
    pub(super) async fn permit_by_hand(
        &self,
        coordinator: &dyn Coordinator,
        line: &Line,
    ) -> election::Result<()> {
        let own = persist(|| read(coordinator, line.election())).await?;
        if own.as_ref().is_some_and(|own| !own.is_retired) {
            return Ok(());
        }
        let records = persist(|| self.records(coordinator)).await?;
        let is_in_the_way = |(name, record): &(&String, &State)| {
            let has_cursor =
                !record.cursor.is_empty() && record.was_scheduled() && supersedes(line, record, own.as_ref());
            has_command(line, name, record)
                && (is_in_use(record) || record.waiting_since.is_some() || has_cursor)
        };
        let Some((name, _)) = records.iter().find(is_in_the_way) else { return Ok(()) };
        Err(Error::new(Kind::Refused, Operation::Lead).with_message(format!(
            "its command has its record under the name {name}: give all hosts the same file as this run, and wait until \
             `elect status` shows the job's next tick"
        )))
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
            let record = read(coordinator, &format!("{}.{name}", self.election)).await?;
            Ok::<_, Error>(record.map(|record| (name, record)))
        };
        let names = jobs_except(coordinator, &self.election, |name| own.line(name).is_some()).await?;
        let records: Vec<_> =
            stream::iter(names).map(read).buffered(REQUESTS_AT_A_TIME).try_collect().await?;
        Ok(latest.insert((began, Arc::new(records.into_iter().flatten().collect()))).1.clone())
    }
}

async fn read(coordinator: &dyn Coordinator, election: &str) -> election::Result<Option<State>> {
    match coordinator.checkpoint(election).await.and_then(|checkpoint| State::read(&checkpoint)) {
        Err(error) if error.is_retryable() => Err(error),
        // No job runs on a damaged record.
        record => Ok(record.unwrap_or_default()),
    }
}

/// How far a record has come.
fn progress(record: &State) -> (Tick, Option<Tick>) {
    (record.handled, record.last_run.as_ref().map(|run| run.started))
}

/// Whether `other` is a record of `line` under another name, and to be preferred to its `own`.
fn supersedes(line: &Line, other: &State, own: Option<&State>) -> bool {
    // With the same command, a record that is no copy of its own is that of another line.
    let is_of_twin = own.is_some_and(|own| {
        own.was_scheduled() && own.fingerprint == other.fingerprint && own.lineage != other.lineage
    });
    other.fingerprint == line.job.fingerprint
        && (other.was_scheduled() || other.last_run.is_some())
        && Some(progress(other)) > own.map(progress)
        && !is_of_twin
}

/// A job that may be an earlier form of a line.
struct Form<'a> {
    name: &'a str,
    record: &'a State,
    likeness: Likeness,
}

impl Form<'_> {
    /// A wrong clock must not stop the new job too.
    fn is_credible(&self) -> bool {
        self.record.tick_in_future(WallClock::system().now()).is_none()
    }
}

/// Whether the job is scheduled, or at its last run.
fn is_in_use(record: &State) -> bool {
    !record.is_retired || runs_on(record).is_some()
}

/// The id of the host that has started a tick which has no outcome yet. A job that waits to begin runs nowhere.
fn runs_on(record: &State) -> Option<&str> {
    record.unfinished().filter(|_| record.waiting_since.is_none())?;
    Some(&record.last_run.as_ref()?.host)
}

/// The job of a line, until it begins.
struct Wait<'a> {
    line: &'a Line,
    /// Its own.
    record: Option<State>,
    default: Tick,
    /// When the hosts last changed.
    changed: Instant,
    /// The jobs that have been in use while it waited.
    replaced: BTreeSet<String>,
    /// Whether it has waited for a host that ran it under a name which is now another line's.
    has_moved: bool,
    logged: Option<(String, Instant)>,
}

impl<'a> Wait<'a> {
    fn new(line: &'a Line, record: Option<State>, default: Tick) -> Self {
        Self {
            line,
            record,
            default,
            changed: Instant::now(),
            replaced: BTreeSet::new(),
            has_moved: false,
            logged: None,
        }
    }

    /// Returns the job's closest forms if it may begin, and logs a lasting reason if not.
    fn look<'r>(&mut self, own: &Version, hosts: &Hosts, records: &'r Records) -> Option<Vec<Form<'r>>> {
        let is_active = |name: &str| records.get(name).is_some_and(|record| !record.is_retired);
        // The wait may have begun under an earlier leader.
        let since = self.record.as_ref().and_then(|own| own.waiting_since).unwrap_or(self.default);
        let in_use =
            records.iter().filter(|(_, record)| is_in_use(record) || record.retired_at > Some(since));
        self.replaced.extend(in_use.map(|(name, _)| name.clone()));
        // A job whose line is gone must stay retired.
        own.line(self.line.name())?;
        let own_place = hosts.place_of(own)?;
        for (id, place, name, job) in hosts.all_jobs() {
            let has_moved = own.has_moved(job, name, self.line.name());
            self.has_moved |= has_moved;
            if has_moved
                || (own.line(name).is_none()
                    && (is_active(name) || place < own_place)
                    && Likeness::of(self.line, name, job.schedule, Some(job.program)).is_any())
            {
                self.warn(format!(
                    "the job does not run here while {id:?} has what may be another form of it, {name}: give all hosts \
                     the same file"
                ));
                return None;
            }
        }
        let forms = self.closest_forms(own, records);
        for Form { name, likeness, record } in &forms {
            // A run may hang, and a schedule is too little to wait for that.
            match runs_on(record).filter(|_| likeness.command || likeness.program) {
                None if record.is_retired => continue,
                Some(id) if self.changed.elapsed() > MISSING_FOR => self.warn(format!(
                    "the job waits until {id:?} has ended what may be its earlier form, {name}"
                )),
                None if self.changed.elapsed() > PATIENCE => {
                    self.warn(format!(
                        "the job waits for the retirement of what may be its earlier form, {name}"
                    ));
                }
                _ => {}
            }
            return None;
        }
        Some(forms)
    }

    /// Returns where the job begins, and logs what it has of its forms.
    fn begin(&self, own: &Version, forms: &[Form]) -> Origin {
        let (election, after) = (self.line.election(), self.after(forms));
        let renamed = self.renamed(own, forms);
        let cursor = renamed.map(|form| form.record).or(self.record.as_ref()).map(|record| &record.cursor);
        for form @ Form { name, record, .. } in forms {
            if runs_on(record).is_some() {
                tracing::warn!(
                    event = "versions",
                    election,
                    "the job starts beside the last run of {name}, which may be its earlier form"
                );
            }
            if let Some(tick) = self.to_repeat(form).filter(|tick| *tick > after) {
                tracing::warn!(election, %tick, "the job takes over the interrupted tick of {name}");
            }
            if self.replaced.contains(*name)
                && !record.cursor.is_empty()
                && cursor != Some(&record.cursor)
                && renamed.is_none_or(|taken| taken.record.lineage != record.lineage)
            {
                tracing::warn!(
                    election,
                    "the job does not get the cursor of {name}, which may be its earlier form: to keep a cursor, name the \
                     job first, and edit its command or its variables after a reload"
                );
            }
        }
        if let Some(Form { name, .. }) = renamed {
            tracing::info!(
                event = "renamed",
                election,
                "the job goes on with the record of {name}, which had its command"
            );
        }
        Origin { after, record: renamed.map(|form| form.record.clone()) }
    }

    /// The form whose record the job takes over.
    fn renamed<'f>(&self, own: &Version, forms: &'f [Form<'f>]) -> Option<&'f Form<'f>> {
        let line = self.line;
        let twins = || {
            own.lines()
                .filter(|other| other.name() != line.name() && other.job.fingerprint == line.job.fingerprint)
        };
        let is_own = |form: &&Form| {
            supersedes(line, form.record, self.record.as_ref())
                && form.is_credible()
                // Of lines that do the same, only the schedule tells whose record it is.
                && twins().all(|twin| form.likeness.schedule && twin.job.schedule != line.job.schedule)
        };
        forms.iter().filter(is_own).max_by_key(|form| progress(form.record))
    }

    /// The jobs that are as like the line as any that it may replace. One whose command another line has is that line's,
    /// unless only this one has its schedule.
    fn closest_forms<'r>(&self, own: &Version, records: &'r Records) -> Vec<Form<'r>> {
        let is_of_a_line = |form: &Form| {
            own.lines().any(|line| {
                has_command(line, form.name, form.record)
                    && (!form.likeness.schedule || line.job.schedule == self.line.job.schedule)
            })
        };
        let forms = records.iter().map(|(name, record)| Form {
            name,
            record,
            likeness: Likeness::of_record(self.line, name, record),
        });
        let is_free = |form: &Form| form.likeness.command || !is_of_a_line(form);
        let mut forms: Vec<_> = forms.filter(|form| form.likeness.is_any() && is_free(form)).collect();
        let best =
            forms.iter().filter(|form| self.replaced.contains(form.name)).map(|form| form.likeness).max();
        forms.retain(|form| Some(form.likeness) >= best);
        forms
    }

    /// No tick of a form runs again. Those that a replaced job has left are made up, unless its schedule was another.
    fn after(&self, forms: &[Form]) -> Tick {
        let now = WallClock::system().now();
        let forms = || forms.iter().filter(|form| form.is_credible());
        let replaced = forms().filter(|form| self.replaced.contains(form.name));
        let earliest = match replaced.map(|form| form.likeness.schedule).max() {
            // That job is never retired, so no record tells how far it has come with this command.
            _ if self.has_moved => Some(Tick::floor(now)),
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
