//! [`Suite`]: runs the large benchmark matrix with criterion.
//!
//! A *figure* is one measurement: one operation on one backend, with one set of parameters. Its samples
//! alternate with those of its baseline and competitors, because the speed of a shared machine changes from
//! second to second.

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

use anyhow::{Result, ensure};
use criterion::{Bencher, BenchmarkId, Criterion, SamplingMode, Throughput};
use futures::future::{LocalBoxFuture, try_join_all};
use regex::Regex;
use testkit::Tuning;
use tokio::{
    runtime::Runtime,
    sync::{Mutex, OnceCell},
};

use crate::{
    bounded,
    environment::{Counters, Environment, Setting},
};
pub use idle::Idle;
use record::{Context, Cost, Record};
pub use record::{Figure, Held};
use samples::{Sample, Samples};

/// An [`Environment`] that starts only when a figure selected by criterion needs it.
pub struct LazyEnvironment {
    setting: Setting,
    driver: PathBuf,
    running: OnceCell<Environment>,
}

impl LazyEnvironment {
    /// Returns the servers, and starts them on the first call.
    ///
    /// # Errors
    /// If the servers cannot be started.
    pub async fn get(&self) -> Result<&Environment> {
        self.running.get_or_try_init(|| Environment::start(self.setting, &self.driver)).await
    }

    /// Returns the setting that the servers run with, without starting them.
    pub fn setting(&self) -> Setting {
        self.setting
    }

    /// Returns the servers' counters, or `None` if the servers are not running or do not respond. Missing
    /// counters do not invalidate a measurement.
    async fn counters(&self) -> Option<Counters> {
        self.running.get()?.counters().await.ok()
    }
}

/// Runs a number of iterations and returns their total time.
type TakeSample = dyn Fn(u64) -> LocalBoxFuture<'static, Result<Duration>>;

/// A baseline or a competitor that a figure is compared with.
struct Comparison {
    /// The competitor's name, or `None` for the baseline.
    name: Option<String>,
    sample: Box<TakeSample>,
}

/// Runs the benchmarks of one cargo bench target, and stores their results.
pub struct Suite {
    name: &'static str,
    criterion: Criterion,
    /// Criterion's output directory.
    home: PathBuf,
    runtime: Runtime,
    driver: PathBuf,
    is_smoke: bool,
    context: Context,
    /// The most recently created environment, on which the following figures are measured.
    environment: Weak<LazyEnvironment>,
    held: Rc<Cell<Option<Held>>>,
    /// The baseline and the competitors that the next figure is compared with.
    others: Vec<Comparison>,
    /// The figures that failed.
    failed: Vec<String>,
    /// Whether figures that already have a result are skipped (`BENCH_RESUME=1`).
    resumes: bool,
}

impl Suite {
    /// Reads criterion's command line. `driver` is the path of the `driver` binary, which only cargo knows.
    ///
    /// Results go to `CRITERION_HOME`, or else to `target/criterion-matrix`.
    pub fn from_args(driver: &str) -> Self {
        let target = Path::new(driver).ancestors().nth(2).unwrap_or("target".as_ref());
        let home = env::var_os("CRITERION_HOME").map_or(target.join("criterion-matrix"), PathBuf::from);
        let criterion = Criterion::default().output_directory(&home).configure_from_args();
        let is_smoke = !crate::is_measuring();
        let resumes = !is_smoke && env::var("BENCH_RESUME").is_ok_and(|value| value == "1");
        Self { is_smoke, resumes, ..Self::new(criterion, home, driver) }
    }

    /// Runs the figures of `body` in the criterion group `name`.
    pub fn run(&mut self, name: &'static str, body: impl FnOnce(&mut Self)) {
        self.name = name;
        body(self);
    }

    /// Writes criterion's summary.
    ///
    /// # Errors
    /// If a figure failed.
    pub fn finish(self) -> Result<()> {
        self.criterion.final_summary();
        ensure!(self.failed.is_empty(), "these benchmarks failed: {}", self.failed.join(", "));
        Ok(())
    }

    fn new(criterion: Criterion, home: PathBuf, driver: &str) -> Self {
        Self {
            name: "",
            criterion,
            home,
            runtime: Runtime::new().expect("a tokio runtime"),
            driver: PathBuf::from(driver),
            is_smoke: false,
            context: Context::now(),
            environment: Weak::new(),
            held: Rc::default(),
            others: Vec::new(),
            failed: Vec::new(),
            resumes: false,
        }
    }

    /// Returns the cluster sizes to measure: `BENCH_SERVERS`, which defaults to `1,3`. A smoke run uses only
    /// 1.
    ///
    /// # Panics
    /// If `BENCH_SERVERS` is not a comma-separated list of positive numbers.
    pub fn servers(&self) -> Vec<usize> {
        match env::var("BENCH_SERVERS") {
            _ if self.is_smoke => vec![1],
            Err(_) => vec![1, 3],
            Ok(wanted) => {
                let counts = wanted.split(',').map(|count| count.trim().parse().ok().filter(|n| *n > 0));
                let counts: Option<Vec<usize>> = counts.collect();
                counts.unwrap_or_else(|| panic!("invalid `BENCH_SERVERS` {wanted:?}: use a list like `1,3`"))
            }
        }
    }

    /// Returns all of `cases`, or only the first case in a smoke run.
    pub fn cases<'a, T>(&self, cases: &'a [T]) -> &'a [T] {
        if self.is_smoke { &cases[..1] } else { cases }
    }

    /// Returns whether this is a smoke run (`cargo test`), in which each benchmark runs its first case once.
    pub fn is_smoke(&self) -> bool {
        self.is_smoke
    }

    /// Sets the servers for the following figures.
    ///
    /// If `long_ttl` is set, a smoke run uses [`Setting::with_long_ttl`], so that its sessions survive the
    /// stalls of a busy machine. A real measurement always uses the TTL of `setting`.
    pub fn environment(&mut self, setting: Setting, long_ttl: bool) -> Rc<LazyEnvironment> {
        let (driver, running) = (self.driver.clone(), OnceCell::new());
        let setting =
            if long_ttl && self.is_smoke { setting.tuned(Tuning::Usual).with_long_ttl() } else { setting };
        let environment = Rc::new(LazyEnvironment { setting, driver, running });
        self.environment = Rc::downgrade(&environment);
        environment
    }

    /// Returns a cell in which a benchmark's setup can store what it costs to keep leading elections while
    /// idle. That cost is saved with the current measurement.
    pub fn held(&self) -> Rc<Cell<Option<Held>>> {
        self.held.clone()
    }

    /// Compares the next figure with the baseline's time from a delete to its notification, with a pause of `rest`
    /// before each delete. Does nothing if the backend has no baseline.
    pub fn compare_with_raw_pushes(&mut self, environment: &Rc<LazyEnvironment>, rest: Duration) {
        if !environment.setting().has_baseline() {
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
        routine: impl AsyncFn(&mut S, u64) -> Result<Duration> + 'static,
    ) {
        let shared = Rc::new((Mutex::new(None), setup, routine));
        let sample = move |iters| -> LocalBoxFuture<'static, _> {
            let shared = shared.clone();
            Box::pin(async move {
                let (state, setup, routine) = &*shared;
                match &mut *state.lock().await {
                    Some(state) => bounded(routine(state, iters)).await,
                    none => bounded(routine(none.insert(bounded(set_up(setup)).await?), iters)).await,
                }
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

    /// Like [`measure`](Self::measure), but `one` runs and times a single operation, so that the result also
    /// has a 99th percentile.
    ///
    /// # Panics
    /// If the result cannot be written.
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

    /// Runs `measure` and stores its figures, if the command line's filter selects `setting`. This bypasses
    /// criterion, which would measure the figures one after another instead of concurrently.
    ///
    /// # Panics
    /// When a result cannot be written.
    pub fn measure_idle(
        &mut self,
        setting: Setting,
        measure: impl Future<Output = Result<Vec<(Figure, Idle)>>>,
    ) {
        let what = format!("{}/{setting}", self.name);
        if !filter_selects(&what) {
            return;
        }
        let in_every_setting = Figure::new(setting, "leads under elect run");
        if self.resumes && record::exists(&self.home, self.name, &in_every_setting) {
            return;
        }
        eprintln!("[{}] {what}", self.name);
        let figures = self.runtime.block_on(measure).unwrap_or_else(|error| {
            eprintln!("{what}: {error:#}");
            self.failed.push(what.clone());
            Vec::new()
        });
        for (figure, idle) in figures.iter().filter(|_| !self.is_smoke) {
            let mut record = Record::new(self.name, figure, &idle.samples, &[], &self.context);
            record.idle = Some(idle.cost());
            or_panic(&what, record.write(&self.home));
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
        group.sampling_mode(SamplingMode::Flat).sample_size(figure.samples);
        let time = if figure.is_slow { Duration::from_millis(1) } else { figure.time };
        group.warm_up_time(time.min(Duration::from_secs(1))).measurement_time(time);
        group.throughput(Throughput::Elements(figure.elements));
        let bench = |bencher: &mut Bencher<'_>| {
            // Set up outside `iter_custom`, whose duration criterion uses to plan the samples.
            let state =
                state.get_or_insert_with(|| or_panic(&what, runtime.block_on(bounded(set_up(&setup)))));
            if let Some(running) = environment.as_ref().and_then(|environment| environment.running.get()) {
                or_panic(&what, runtime.block_on(bounded(running.prepare_sample())));
            }
            let (before, mut each, mut taken) = (runtime.block_on(counters()), Vec::new(), None);
            bencher.iter_custom(|iters| {
                let time = or_panic(&what, runtime.block_on(bounded(routine(state, iters, &mut each))));
                taken = Some((iters, time));
                time
            });
            let after = runtime.block_on(counters());
            let Some((iters, time)) = taken else { return };
            if let Some((before, after)) = before.zip(after) {
                operations += iters * figure.elements;
                let sum = spent.map_or(after - before, |spent: Counters| spent + (after - before));
                spent = Some(sum);
            }
            // Slow comparisons mostly wait for timers, so they can run at the same time.
            let others = others.iter().map(|other| (other.sample)(iters));
            let others = if figure.is_slow {
                runtime.block_on(try_join_all(others))
            } else {
                others.map(|other| runtime.block_on(other)).collect()
            };
            samples.0.push(Sample { iters, time, each, others: or_panic(&what, others) });
        };
        let id = BenchmarkId::new(&figure.subject, &figure.case);
        // The panic hook has already printed the message.
        let failed = catch_unwind(AssertUnwindSafe(|| _ = group.bench_function(id, bench))).is_err();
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
        if !is_selected || self.is_smoke || profiled {
            return;
        }
        if failed {
            // Remove the result of an earlier run, which could be mistaken for a result of this run.
            return or_panic(&what, record::remove(&self.home, name, figure));
        }
        samples.keep_last(figure.samples);
        let mut record = Record::new(name, figure, &samples, &names, &self.context);
        record.cost = spent.map(|spent| Cost { operations, spent, held });
        let running = environment.as_ref().and_then(|environment| environment.running.get());
        record.servers = running.and_then(|running| runtime.block_on(running.describe()).ok());
        or_panic(&what, record.write(&self.home));
        for (i, name) in names.iter().enumerate() {
            if let Some(name) = name {
                let theirs = Figure { subject: name.clone(), ..figure.clone() };
                let record = Record::new(self.name, &theirs, &samples.of_other(i), &[], &self.context);
                or_panic(&what, record.write(&self.home));
            }
        }
    }
}

/// Applies criterion's filter to a figure that bypasses criterion. The filter must be the first argument.
fn filter_selects(name: &str) -> bool {
    let filter = env::args().nth(1).filter(|first| !first.starts_with('-')).unwrap_or_default();
    !env::args().any(|flag| flag == "--list") && Regex::new(&filter).is_ok_and(|filter| filter.is_match(name))
}

/// Runs `setup`, retrying once: servers that have just started may drop their first client.
async fn set_up<S>(setup: &impl AsyncFn() -> Result<S>) -> Result<S> {
    match setup().await {
        Ok(state) => Ok(state),
        Err(error) => {
            eprintln!("benchmark setup failed, retrying once: {error:#}");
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
    fn a_failed_figure_is_reported_and_removed_and_the_others_still_run() {
        let dir = testkit::WorkDir::new("suite-").unwrap();
        let home = dir.path().to_owned();
        let criterion = Criterion::default().without_plots().output_directory(&home);
        let mut suite = Suite { name: "test", ..Suite::new(criterion, home.clone(), "") };
        let measure = |suite: &mut Suite, case: &str, fails: bool| {
            let mut figure = Figure::new("memory", case);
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
