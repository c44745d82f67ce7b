//! [`Suite`]: runs the benches of one target with criterion. Samples of a figure alternate with those of its baseline
//! and competitor, because the speed of a shared machine changes from second to second.

mod idle;
mod record;
mod samples;

use std::{
    cell::Cell,
    env,
    panic::{AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
    rc::{Rc, Weak},
    time::Duration,
};

use anyhow::Result;
use criterion::{
    Bencher, BenchmarkId, Criterion, PlottingBackend, SamplingMode, Throughput, measurement::WallTime,
};
use regex::Regex;
use testkit::Tuning;
use tokio::{runtime::Runtime, sync::OnceCell};

use crate::{
    clock,
    environment::{Counters, Environment, Setting},
};
pub use idle::Idle;
use record::{Context, Cost, Record};
pub use record::{Figure, Goal, Held};
use samples::{Sample, Samples};

/// How much is measured: chosen by how cargo was called, and by `BENCH_QUICK`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pace {
    /// Each bench once, in its first case: a test (`cargo test`).
    Smoke,
    /// One server, fewer and shorter samples: minutes (`BENCH_QUICK=1 cargo bench`).
    Quick,
    /// Everything.
    Full,
}

impl Pace {
    /// Decides as criterion does: only `cargo bench` passes `--bench`.
    fn of(args: impl Iterator<Item = String>, quick: bool) -> Self {
        let args: Vec<String> = args.collect();
        let has = |flag: &str| args.iter().any(|arg| arg == flag);
        match (has("--bench") && !has("--test"), quick) {
            (false, _) => Self::Smoke,
            (true, true) => Self::Quick,
            (true, false) => Self::Full,
        }
    }
}

/// An [`Environment`] that starts only when a figure selected by criterion needs it.
pub struct LazyEnvironment {
    setting: Setting,
    driver: PathBuf,
    long_ttl: bool,
    pace: Pace,
    running: OnceCell<Environment>,
}

impl LazyEnvironment {
    /// The running servers.
    ///
    /// # Errors
    /// When they cannot be started.
    pub async fn get(&self) -> Result<&Environment> {
        let start = || async {
            let environment = Environment::start(self.setting, &self.driver).await?;
            if self.pace != Pace::Smoke {
                environment.warm_up().await?;
            }
            Ok(if self.long_ttl { environment.with_long_ttl() } else { environment })
        };
        self.running.get_or_try_init(start).await
    }

    /// The setting that the servers will run with.
    #[must_use]
    pub fn setting(&self) -> Setting {
        self.setting
    }

    /// The `driver` program.
    #[must_use]
    pub fn driver(&self) -> &Path {
        &self.driver
    }

    /// The servers' counters. `None` if they are not running or do not respond, which is no reason to discard a
    /// measurement.
    async fn counters(&self) -> Option<Counters> {
        self.running.get()?.counters().await.ok()
    }
}

/// Runs a number of iterations and returns their total time.
type TakeSample = dyn FnMut(&Runtime, u64) -> Result<Duration>;

/// What a figure is compared with: the baseline or a competitor.
struct Comparison {
    /// `None` for the baseline.
    name: Option<String>,
    sample: Box<TakeSample>,
}

/// The benches of one target.
pub struct Suite {
    name: &'static str,
    criterion: Criterion,
    /// Where criterion writes.
    home: PathBuf,
    runtime: Runtime,
    driver: PathBuf,
    pace: Pace,
    context: Context,
    begun: (u64, usize),
    /// The most recently created environment, on which the following figures are measured.
    environment: Weak<LazyEnvironment>,
    held: Rc<Cell<Option<Held>>>,
    /// What the next figure is compared with.
    others: Vec<Comparison>,
    /// The figures that failed.
    failed: Vec<String>,
    /// Whether a figure that has a result is skipped (`BENCH_RESUME=1`).
    resumes: bool,
}

/// Runs the benches of `body` according to criterion's command line. `driver` is the path of the `driver` binary, which
/// only cargo knows.
///
/// # Panics
/// At the end of a smoke run, if a figure failed. Other runs only print the failures, because a panic would stop cargo
/// from running the remaining benches.
pub fn run(name: &'static str, driver: &str, body: impl FnOnce(&mut Suite)) {
    let is_set = |name| env::var_os(name).is_some_and(|value| !value.is_empty() && value != "0");
    let (home, pace) = (home(), Pace::of(env::args(), is_set("BENCH_QUICK")));
    let criterion = Criterion::default().plotting_backend(PlottingBackend::Plotters).output_directory(&home);
    let mut suite = Suite::new(name, criterion.configure_from_args(), home, driver, pace);
    suite.resumes = pace != Pace::Smoke && is_set("BENCH_RESUME");
    body(&mut suite);
    suite.criterion.final_summary();
    let failed = suite.failed.join(", ");
    drop(suite);
    if !failed.is_empty() {
        assert!(pace != Pace::Smoke, "not measured: {failed}");
        eprintln!("not measured; retry with `--bench {name}`: {failed}");
    }
}

/// Criterion's output directory. Honours `CRITERION_HOME` and `CARGO_TARGET_DIR` as criterion does, but otherwise
/// derives the target directory from this program's path instead of asking cargo.
fn home() -> PathBuf {
    if let Some(home) = env::var_os("CRITERION_HOME") {
        return home.into();
    }
    let target = env::var_os("CARGO_TARGET_DIR").map(PathBuf::from).or_else(|| {
        // target/release/deps/cycle-0123
        Some(env::current_exe().ok()?.ancestors().nth(3)?.to_owned())
    });
    target.unwrap_or_else(|| "target".into()).join("criterion")
}

impl Suite {
    fn new(name: &'static str, criterion: Criterion, home: PathBuf, driver: &str, pace: Pace) -> Self {
        Self {
            name,
            criterion,
            home,
            runtime: Runtime::new().expect("a tokio runtime"),
            driver: PathBuf::from(driver),
            pace,
            context: Context::now(),
            begun: (clock::now_ns(), 0),
            environment: Weak::new(),
            held: Rc::default(),
            others: Vec::new(),
            failed: Vec::new(),
            resumes: false,
        }
    }

    /// The numbers of servers to measure on: `BENCH_SERVERS`, else 1 and 3; in a smoke run and a quick one 1.
    ///
    /// # Panics
    /// When `BENCH_SERVERS` holds no numbers.
    #[must_use]
    pub fn servers(&self) -> Vec<usize> {
        let wanted = env::var("BENCH_SERVERS").ok();
        match (self.pace, wanted) {
            (Pace::Smoke, _) | (Pace::Quick, None) => vec![1],
            (Pace::Full, None) => vec![1, 3],
            (_, Some(wanted)) => {
                let counts = wanted.split(',').map(|count| count.trim().parse().ok().filter(|n| *n > 0));
                let counts: Option<Vec<usize>> = counts.collect();
                counts.unwrap_or_else(|| panic!("BENCH_SERVERS is {wanted:?}: give numbers, as in 1,3"))
            }
        }
    }

    /// All of these cases; in a smoke run the first.
    #[must_use]
    pub fn cases<'a, T>(&self, cases: &'a [T]) -> &'a [T] {
        if self.pace == Pace::Smoke { &cases[..1] } else { cases }
    }

    /// [`cases`](Self::cases), plus the expensive ones in a full run.
    #[must_use]
    pub fn cases_or_expensive<T: Copy>(&self, cases: &[T], expensive: &[T]) -> Vec<T> {
        let more = if self.pace == Pace::Full { expensive } else { &[] };
        self.cases(cases).iter().chain(more).copied().collect()
    }

    /// How much is measured.
    #[must_use]
    pub fn pace(&self) -> Pace {
        self.pace
    }

    /// Whether the command line selects a slow figure.
    pub(crate) fn selects(&self, figure: &Figure) -> bool {
        filter_selects(&format!("{}/{}/{}", self.name, figure.subject, figure.case))
    }

    /// Sets the servers for the following figures. With `long_ttl`, the sessions of a smoke run outlast the stalls of a busy
    /// machine: see [`Environment::with_long_ttl`]. A run that measures always has the setting's TTL.
    #[must_use]
    pub fn environment(&mut self, setting: Setting, long_ttl: bool) -> Rc<LazyEnvironment> {
        let (driver, pace, running) = (self.driver.clone(), self.pace, OnceCell::new());
        let long_ttl = long_ttl && pace == Pace::Smoke;
        let setting = if long_ttl { setting.tuned(Tuning::Usual) } else { setting };
        let environment = Rc::new(LazyEnvironment { setting, driver, long_ttl, pace, running });
        self.environment = Rc::downgrade(&environment);
        environment
    }

    /// A slot for a bench's setup to store the idle cost of held elections, which is attached to the current figure.
    #[must_use]
    pub fn held(&self) -> Rc<Cell<Option<Held>>> {
        self.held.clone()
    }

    /// Compares the next figure with the baseline's time from a delete to its notification, with a pause of `rest`
    /// before each delete. Where there is no baseline, the figure's goal is removed.
    pub fn compare_with_raw_pushes(
        &mut self,
        figure: &mut Figure,
        environment: &Rc<LazyEnvironment>,
        rest: Duration,
    ) {
        if !environment.setting().has_baseline() {
            figure.goal = None;
            return;
        }
        let environment = environment.clone();
        let raw = async move || environment.get().await?.raw().await;
        self.compare_with(None, raw, async move |raw, iters| raw.pushes(iters, rest).await);
    }

    /// Compares the next figure with a competitor, or with the baseline if `name` is `None`. `setup` and `routine` are
    /// as in [`measure`](Self::measure).
    pub fn compare_with<S: 'static>(
        &mut self,
        name: Option<String>,
        setup: impl AsyncFn() -> Result<S> + 'static,
        mut routine: impl AsyncFnMut(&mut S, u64) -> Result<Duration> + 'static,
    ) {
        let mut state = None;
        let sample = move |runtime: &Runtime, iters| {
            run_step(runtime, async {
                let state = match &mut state {
                    Some(state) => state,
                    none => none.insert(set_up(&setup).await?),
                };
                routine(state, iters).await
            })
        };
        self.others.push(Comparison { name, sample: Box::new(sample) });
    }

    /// Measures one figure, if criterion's command line selects it.
    ///
    /// `setup` is not measured. `routine` runs the given number of iterations and returns their time, excluding any
    /// preparation and waiting in between.
    ///
    /// # Panics
    /// When the result cannot be written.
    pub fn measure<S>(
        &mut self,
        figure: &Figure,
        setup: impl AsyncFn() -> Result<S>,
        mut routine: impl AsyncFnMut(&mut S, u64) -> Result<Duration>,
    ) {
        self.sample(figure, setup, async |state, iters, _| routine(state, iters).await);
    }

    /// Like [`measure`](Self::measure) for sequential operations: `one` times each, which also gives percentiles.
    ///
    /// # Panics
    /// As [`measure`](Self::measure).
    pub fn measure_each<S>(
        &mut self,
        figure: &Figure,
        setup: impl AsyncFn() -> Result<S>,
        mut one: impl AsyncFnMut(&mut S) -> Result<Duration>,
    ) {
        self.sample(figure, setup, async |state, iters, each| {
            for _ in 0..iters {
                each.push(one(state).await?);
            }
            Ok(each.iter().sum())
        });
    }

    /// Runs `measure`, if the filter selects `setting`, and stores its figures. Each has the measurement of our build, and
    /// then that of another, if any. Criterion is not involved: it would take the figures one after another.
    ///
    /// # Panics
    /// When a result cannot be written.
    pub fn measure_idle(
        &mut self,
        setting: Setting,
        measure: impl Future<Output = Result<Vec<(Figure, Vec<Idle>)>>>,
    ) {
        let what = format!("{}/{setting}", self.name);
        if !filter_selects(&what) {
            return;
        }
        let in_every_setting = Figure::new(setting, "leads under elect run", None);
        if self.resumes && record::exists(&self.home, self.name, &in_every_setting) {
            return;
        }
        eprintln!("[{}] {what}", self.name);
        let figures = self.runtime.block_on(measure).unwrap_or_else(|error| {
            eprintln!("{what}: {error:#}");
            self.failed.push(what.clone());
            Vec::new()
        });
        for (figure, builds) in figures.iter().filter(|_| self.pace != Pace::Smoke) {
            let (ours, other, name) = (&builds[0], builds.get(1), format!("other-{setting}"));
            let (samples, names) = (ours.samples(other), Vec::from_iter(other.map(|_| Some(name.clone()))));
            let mut record = Record::new(self.name, figure, &samples, &names, &self.context);
            record.quick = self.pace == Pace::Quick;
            let other =
                other.map(|other| record.of_competitor(&name, &samples.of_other(0)).idle(other, None));
            for record in [record.idle(ours, figure.goal)].into_iter().chain(other) {
                println!("{}: {record}", record.name());
                or_panic(&what, record.write(&self.home));
            }
        }
    }

    /// Samples a figure, if selected, and takes a matching sample of each comparison after every sample.
    fn sample<S>(
        &mut self,
        figure: &Figure,
        setup: impl AsyncFn() -> Result<S>,
        mut routine: impl AsyncFnMut(&mut S, u64, &mut Vec<Duration>) -> Result<Duration>,
    ) {
        if self.resumes && record::exists(&self.home, self.name, figure) {
            return self.others.clear();
        }
        let (runtime, name, environment) = (&self.runtime, self.name, self.environment.upgrade());
        let what = format!("{name}/{}/{}", figure.subject, figure.case);
        let counters = || async { environment.as_ref().filter(|_| figure.has_cost)?.counters().await };
        let (mut state, mut others) = (None, std::mem::take(&mut self.others));
        // The counters are read around each sample and summed, along with the number of operations.
        let (mut samples, mut operations, mut spent) = (Samples::default(), 0, None);
        let mut group = self.criterion.benchmark_group(name);
        // Flat sampling makes all samples equally long, so none is dominated by spawning its tasks.
        group.sampling_mode(SamplingMode::Flat).warm_up_time(Duration::from_secs(1));
        let (count, time) = match self.pace {
            Pace::Quick if figure.is_slow => (2, figure.time),
            Pace::Quick => (10, figure.time / 3),
            Pace::Smoke | Pace::Full => (figure.samples, figure.time),
        };
        group.sample_size(count.max(10)).measurement_time(time);
        group.throughput(Throughput::Elements(figure.elements));
        let uses_criterion = !figure.is_slow || self.pace == Pace::Smoke;
        let mut bench = |bencher: Option<&mut Bencher<'_, WallTime>>| {
            // Set up outside `iter_custom`, whose duration criterion uses to plan the samples.
            if state.is_none() {
                let (started, figures) = &mut self.begun;
                *figures += 1;
                let seconds = clock::since(*started).as_secs();
                // Use standard error, so that standard output stays what criterion's tools expect.
                eprintln!("[{name} {}:{:02}, figure {figures}] {what}", seconds / 60, seconds % 60);
                state = Some(or_panic(&what, run_step(runtime, set_up(&setup))));
            }
            let Some(state) = &mut state else { return };
            if let Some(running) = environment.as_ref().and_then(|environment| environment.running.get()) {
                or_panic(&what, run_step(runtime, running.reclaim_raft_leadership()));
            }
            let (before, mut each, mut taken) = (runtime.block_on(counters()), Vec::new(), None);
            let mut take = |iters: u64| {
                let time = or_panic(&what, run_step(runtime, routine(state, iters, &mut each)));
                taken = Some((iters, time));
                time
            };
            if let Some(bencher) = bencher {
                bencher.iter_custom(take);
            } else {
                take(1);
            }
            let after = runtime.block_on(counters());
            let Some((iters, time)) = taken else { return };
            if let Some((before, after)) = before.zip(after) {
                operations += iters * figure.elements;
                let sum = spent.map_or(after - before, |spent: Counters| spent + (after - before));
                spent = Some(sum);
            }
            let others = others.iter_mut().map(|other| or_panic(&what, (other.sample)(runtime, iters)));
            samples.0.push(Sample { iters, time, each, others: others.collect() });
        };
        let id = BenchmarkId::new(&figure.subject, &figure.case);
        // The panic hook has already printed the message.
        let measure = AssertUnwindSafe(|| {
            if uses_criterion {
                group.bench_function(id, |bencher| bench(Some(bencher)));
            } else if filter_selects(&what) {
                (0..count).for_each(|_| bench(None));
            }
        });
        let failed = catch_unwind(measure).is_err();
        group.finish();
        let (is_selected, held) = (state.is_some(), self.held.take());
        let names: Vec<Option<String>> = others.iter_mut().map(|other| other.name.take()).collect();
        {
            // Connections must be dropped inside the runtime.
            let _context = runtime.enter();
            drop((state, others));
        }
        if failed {
            self.failed.push(what.clone());
        }
        let profiled = env::args().any(|argument| argument.starts_with("--profile-time"));
        if !is_selected || self.pace == Pace::Smoke || profiled {
            return;
        }
        if failed {
            // Remove the result of an earlier run, which could be mistaken for this one.
            return or_panic(&what, record::remove(&self.home, name, figure));
        }
        samples.keep_last(count);
        let mut record = Record::new(name, figure, &samples, &names, &self.context);
        record.quick = self.pace == Pace::Quick;
        record.cost = spent.map(|spent| Cost { operations, spent, held });
        let running = environment.as_ref().and_then(|environment| environment.running.get());
        record.servers = running.and_then(|running| runtime.block_on(running.describe()).ok());
        println!("{what}: {record}");
        or_panic(&what, record.write(&self.home));
        for (i, name) in names.iter().enumerate() {
            if let Some(name) = name {
                let theirs = record.of_competitor(name, &samples.of_other(i));
                println!("{}: {theirs}", theirs.name());
                or_panic(&what, theirs.write(&self.home));
            }
        }
    }
}

/// Whether the command line selects a figure that criterion does not run. The filter must be the first argument.
fn filter_selects(name: &str) -> bool {
    let filter = env::args().nth(1).filter(|first| !first.starts_with('-')).unwrap_or_default();
    !env::args().any(|flag| flag == "--list") && Regex::new(&filter).is_ok_and(|filter| filter.is_match(name))
}

/// Runs a setup or a sample, with a timeout: a figure that hangs must not keep the others from being measured.
fn run_step<T>(runtime: &Runtime, step: impl Future<Output = Result<T>>) -> Result<T> {
    runtime.block_on(testkit::within("a setup or a sample", Duration::from_secs(300), step))?
}

/// Runs `setup`, retrying once: servers that have just started may drop their first client.
async fn set_up<S>(setup: &impl AsyncFn() -> Result<S>) -> Result<S> {
    match setup().await {
        Ok(state) => Ok(state),
        Err(error) => {
            eprintln!("retrying after: {error:#}");
            setup().await
        }
    }
}

/// Panics on error, because criterion's closures cannot return one.
fn or_panic<T>(what: &str, result: Result<T>) -> T {
    result.unwrap_or_else(|error| panic!("{what}: {error:#}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_cargo_bench_measures() {
        let pace = |line: &str, quick| Pace::of(line.split(' ').map(str::to_owned), quick);
        assert_eq!(pace("cycle", true), Pace::Smoke);
        assert_eq!(pace("cycle --test", false), Pace::Smoke);
        assert_eq!(pace("cycle --bench --test", false), Pace::Smoke);
        assert_eq!(pace("cycle --bench etcd", false), Pace::Full);
        assert_eq!(pace("cycle --bench etcd", true), Pace::Quick);
    }

    #[test]
    fn a_failed_figure_is_reported_and_removed_and_the_others_still_run() {
        let folder = testkit::WorkDir::new("suite-").unwrap();
        let home = folder.path().to_owned();
        let criterion = Criterion::default().without_plots().output_directory(&home);
        let mut suite = Suite::new("test", criterion, home.clone(), "", Pace::Quick);
        let measure = |suite: &mut Suite, case: &str, fails: bool| {
            let mut figure = Figure::new("memory", case, None);
            figure.time = Duration::from_millis(30);
            let twice = async |(): &mut (), iters| Ok(Duration::from_micros(2 * iters));
            suite.compare_with(Some("other".to_owned()), async || Ok(()), twice);
            suite.measure(
                &figure,
                async || Ok(()),
                async |(), iters| {
                    anyhow::ensure!(!fails, "the session was lost");
                    // Criterion doubles the iterations until its warm-up has taken real time.
                    tokio::time::sleep(Duration::from_micros(iters)).await;
                    Ok(Duration::from_micros(iters))
                },
            );
            suite.failed.clone()
        };
        let file = |case: &str| home.join("test/memory").join(case).join("figure.json");
        assert!(measure(&mut suite, "first", false).is_empty() && file("first").is_file());
        let figure = std::fs::read_to_string(file("first")).unwrap();
        assert!(figure.contains(r#""times_competitor": 0.5"#), "{figure}");
        assert!(home.join("test/other/first/figure.json").is_file());
        assert_eq!(measure(&mut suite, "first", true), ["test/memory/first"]);
        assert!(!file("first").exists(), "a stale result was kept for a failed figure");
        assert_eq!(measure(&mut suite, "second", false).len(), 1);
        assert!(file("second").is_file());
        // A resumed run measures only what is missing.
        suite.resumes = true;
        assert_eq!(measure(&mut suite, "second", true).len(), 1);
        assert_eq!(measure(&mut suite, "first", false).len(), 1);
        assert!(file("first").is_file() && file("second").is_file());
    }
}
