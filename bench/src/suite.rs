//! [`Suite`]: the benches of one target, run by criterion. What is compared with a figure is sampled by turns with it, because
//! the speed of a shared machine changes from one second to the next.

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
use testkit::Backend;
use tokio::{runtime::Runtime, sync::OnceCell};

use crate::{
    clock,
    environment::{Counters, Environment, Setting},
};
pub(crate) use record::output;
use record::{Context, Cost, Record};
pub use record::{Goal, Held};
use samples::{Sample, Samples};

/// One figure of a suite.
#[derive(Clone, Debug)]
pub struct Figure {
    /// Whose figure it is, e.g. `etcd-3`.
    pub subject: String,
    /// Under which circumstances, e.g. the number of candidates.
    pub case: String,
    /// What it should be.
    pub goal: Option<Goal>,
    /// How many elections, or candidates, one iteration serves.
    pub elements: u64,
    /// How many samples are taken, at least 10.
    pub samples: usize,
    /// About how long taking them may last.
    pub time: Duration,
}

impl Figure {
    /// A figure with criterion's least number of samples.
    #[must_use]
    pub fn new(subject: impl ToString, case: impl ToString, goal: impl Into<Option<Goal>>) -> Self {
        let (subject, case, goal) = (subject.to_string(), case.to_string(), goal.into());
        Self { subject, case, goal, elements: 1, samples: 10, time: Duration::from_secs(5) }
    }
}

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
    /// As criterion itself decides: only `cargo bench` says `--bench`.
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

/// The servers of some figures, started when the first of them that criterion selects needs them.
pub struct LazyEnvironment {
    setting: Setting,
    driver: PathBuf,
    is_patient: bool,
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
            Ok(if self.is_patient { environment.patient() } else { environment })
        };
        self.running.get_or_try_init(start).await
    }

    /// What they will be.
    #[must_use]
    pub fn setting(&self) -> Setting {
        self.setting
    }

    /// The `driver` program.
    #[must_use]
    pub fn driver(&self) -> &Path {
        &self.driver
    }

    /// What its servers have done so far; nothing if there are none. A server that does not tell is no reason to
    /// throw a measurement away.
    async fn counters(&self) -> Option<Counters> {
        self.running.get()?.counters().await.ok()
    }
}

/// Takes so many iterations, and says how long they took.
type TakeSample = dyn FnMut(&Runtime, u64) -> Result<Duration>;

/// What a figure is compared with: the raw limit, or another implementation.
struct Other {
    /// `None` of the raw limit.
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
    /// The one that was asked for last: the figures that follow are measured on it.
    environment: Weak<LazyEnvironment>,
    held: Rc<Cell<Option<Held>>>,
    /// What the next figure is compared with.
    others: Vec<Other>,
    /// What could not be measured.
    failed: Vec<String>,
}

/// Runs the benches of `body` as criterion's command line says. `driver` is the path of the binary `driver`, which only
/// cargo knows.
///
/// # Panics
/// In a smoke run: at the end, with the names of what could not be measured. Else they are only told: cargo would not go on
/// with the other benches, and one figure that fails does not cost the others.
pub fn run(name: &'static str, driver: &str, body: impl FnOnce(&mut Suite)) {
    let quick = env::var_os("BENCH_QUICK").is_some_and(|value| !value.is_empty() && value != "0");
    let (home, pace) = (home(), Pace::of(env::args(), quick));
    let criterion = Criterion::default().plotting_backend(PlottingBackend::Plotters).output_directory(&home);
    let mut suite = Suite::new(name, criterion.configure_from_args(), home, driver, pace);
    body(&mut suite);
    suite.criterion.final_summary();
    let failed = suite.failed.join(", ");
    drop(suite);
    if !failed.is_empty() {
        assert!(pace != Pace::Smoke, "not measured: {failed}");
        eprintln!("not measured, and to be tried again with `--bench {name}`: {failed}");
    }
}

/// Criterion itself looks at `CRITERION_HOME` and `CARGO_TARGET_DIR`; the target folder of this program, which it would ask
/// cargo for, is where this program lies.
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

    /// All of these cases, and the expensive ones if there is time.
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

    /// Servers for the figures that follow. With `is_patient` sessions last longer than a busy machine may stall: see
    /// [`Environment::patient`].
    #[must_use]
    pub fn environment(&mut self, setting: Setting, is_patient: bool) -> Rc<LazyEnvironment> {
        let (driver, pace, running) = (self.driver.clone(), self.pace, OnceCell::new());
        let environment = Rc::new(LazyEnvironment { setting, driver, is_patient, pace, running });
        self.environment = Rc::downgrade(&environment);
        environment
    }

    /// Where a bench puts what is held while it sets up: it belongs to the figure that is measured then.
    #[must_use]
    pub fn held(&self) -> Rc<Cell<Option<Held>>> {
        self.held.clone()
    }

    /// Compares the next figure with its raw limit: a deletion that somebody else is told of, after such a `rest`. In
    /// memory there is none, and so no goal.
    pub fn compare_with_raw_pushes(
        &mut self,
        figure: &mut Figure,
        environment: &Rc<LazyEnvironment>,
        rest: Duration,
    ) {
        if environment.setting().backend == Backend::Memory {
            figure.goal = None;
            return;
        }
        let environment = environment.clone();
        let raw = async move || environment.get().await?.raw().await;
        self.compare_with(None, raw, async move |raw, iters| raw.pushes(iters, rest).await);
    }

    /// Compares the next figure with another implementation, or without a name with the raw limit. `setup` and `routine`
    /// are as those of [`measure`](Self::measure).
    pub fn compare_with<S: 'static>(
        &mut self,
        name: Option<String>,
        setup: impl AsyncFn() -> Result<S> + 'static,
        mut routine: impl AsyncFnMut(&mut S, u64) -> Result<Duration> + 'static,
    ) {
        let mut state = None;
        let sample = move |runtime: &Runtime, iters| {
            runtime.block_on(async {
                let state = match &mut state {
                    Some(state) => state,
                    none => none.insert(set_up(&setup).await?),
                };
                routine(state, iters).await
            })
        };
        self.others.push(Other { name, sample: Box::new(sample) });
    }

    /// Measures one figure, if criterion's command line selects it.
    ///
    /// `setup` is not measured. `routine` does its work as often as it is told and returns how long that took,
    /// without what it had to prepare and to wait for in between.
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

    /// The same where one operation follows the other: `one` says how long each took, so that the slowest are known, too.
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

    /// Has criterion measure a figure, if it selects it, and takes as many samples of the others.
    fn sample<S>(
        &mut self,
        figure: &Figure,
        setup: impl AsyncFn() -> Result<S>,
        mut routine: impl AsyncFnMut(&mut S, u64, &mut Vec<Duration>) -> Result<Duration>,
    ) {
        let (runtime, name, environment) = (&self.runtime, self.name, self.environment.upgrade());
        let what = format!("{name}/{}/{}", figure.subject, figure.case);
        let counters = || async { environment.as_ref()?.counters().await };
        let (mut state, mut others) = (None, std::mem::take(&mut self.others));
        // What was counted around each sample, and for how many operations.
        let (mut samples, mut operations, mut spent) = (Samples::default(), 0, None);
        let mut group = self.criterion.benchmark_group(name);
        // Flat: every sample is as long as the others, so no sample measures the start of 64 tasks alone.
        group.sampling_mode(SamplingMode::Flat).warm_up_time(Duration::from_secs(1));
        let (count, time) = match self.pace {
            Pace::Quick => (10, figure.time / 3),
            Pace::Smoke | Pace::Full => (figure.samples, figure.time),
        };
        group.sample_size(count).measurement_time(time);
        group.throughput(Throughput::Elements(figure.elements));
        let mut bench = |bencher: &mut Bencher<'_, WallTime>| {
            // Outside of `iter_custom`: criterion plans its samples by how long that takes.
            if state.is_none() {
                let (started, figures) = &mut self.begun;
                *figures += 1;
                let seconds = clock::since(*started).as_secs();
                // On the standard error, as criterion's own remarks: its output stays what its tools expect.
                eprintln!("[{name} {}:{:02}, figure {figures}] {what}", seconds / 60, seconds % 60);
                state = Some(or_panic(&what, runtime.block_on(set_up(&setup))));
            }
            let Some(state) = &mut state else { return };
            if let Some(running) = environment.as_ref().and_then(|environment| environment.running.get()) {
                or_panic(&what, runtime.block_on(running.settle()));
            }
            let (before, mut each, mut taken) = (runtime.block_on(counters()), Vec::new(), None);
            bencher.iter_custom(|iters| {
                let time = or_panic(&what, runtime.block_on(routine(state, iters, &mut each)));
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
            let others = others.iter_mut().map(|other| or_panic(&what, (other.sample)(runtime, iters)));
            samples.0.push(Sample { iters, time, each, others: others.collect() });
        };
        let id = BenchmarkId::new(&figure.subject, &figure.case);
        // The panic's own message is on the terminal by now.
        let measure = AssertUnwindSafe(|| {
            group.bench_function(id, &mut bench);
        });
        let failed = catch_unwind(measure).is_err();
        group.finish();
        let (is_selected, held) = (state.is_some(), self.held.take());
        let names: Vec<Option<String>> = others.iter_mut().map(|other| other.name.take()).collect();
        {
            // Connections want to be closed within the runtime.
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
            // A figure of an earlier run must not stand for it.
            return or_panic(&what, record::remove(&self.home, name, figure));
        }
        samples.keep_last(count);
        let mut record = Record::new(name, figure, &samples, &names, &self.context);
        record.quick = self.pace == Pace::Quick;
        record.cost = spent.map(|spent| Cost { operations, spent, held });
        let running = environment.as_ref().and_then(|environment| environment.running.get());
        record.servers = running.and_then(|running| runtime.block_on(running.facts()).ok());
        println!("{what}: {record}");
        or_panic(&what, record.write(&self.home));
        for (i, name) in names.iter().enumerate() {
            if let Some(name) = name {
                or_panic(&what, record.of_competitor(name, &samples.of_other(i)).write(&self.home));
            }
        }
    }
}

/// Servers that have just started may drop who comes first: then once more.
async fn set_up<S>(setup: &impl AsyncFn() -> Result<S>) -> Result<S> {
    match setup().await {
        Ok(state) => Ok(state),
        Err(error) => {
            eprintln!("once more, after: {error:#}");
            setup().await
        }
    }
}

/// Criterion's closures return no errors.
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
    fn a_figure_that_fails_is_named_and_forgotten_and_the_others_are_measured() {
        let folder = testkit::WorkDir::new("suite-").unwrap();
        let home = folder.path().to_owned();
        let criterion = Criterion::default().without_plots().output_directory(&home);
        let mut suite = Suite::new("test", criterion, home.clone(), "", Pace::Quick);
        let mut measure = |case: &str, fails: bool| {
            let mut figure = Figure::new("memory", case, None);
            figure.time = Duration::from_millis(30);
            let twice = async |(): &mut (), iters| Ok(Duration::from_micros(2 * iters));
            suite.compare_with(Some("other".to_owned()), async || Ok(()), twice);
            suite.measure(
                &figure,
                async || Ok(()),
                async |(), iters| {
                    anyhow::ensure!(!fails, "the session was lost");
                    Ok(Duration::from_micros(iters))
                },
            );
            suite.failed.clone()
        };
        let file = |case: &str| home.join("test/memory").join(case).join("figure.json");
        assert!(measure("first", false).is_empty() && file("first").is_file());
        let figure = std::fs::read_to_string(file("first")).unwrap();
        assert!(figure.contains(r#""times_competitor": 0.5"#), "{figure}");
        assert!(home.join("test/other/first/figure.json").is_file());
        assert_eq!(measure("first", true), ["test/memory/first"]);
        assert!(!file("first").exists(), "an earlier figure stands for one that failed");
        assert_eq!(measure("second", false).len(), 1);
        assert!(file("second").is_file());
    }
}
