//! `cargo xtask compare`: runs the criterion benchmarks of the `bench` package, and shows the backends side by
//! side.

mod catalogue;
mod charts;
mod markdown;
mod publish;
mod results;
mod run_metadata;

use std::{
    env, fs,
    io::{self, BufRead, BufReader},
    path::Path,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use clap::{Args, ValueEnum};
use indicatif::{ProgressBar, ProgressStyle};

use crate::{
    clock::{self, Stopwatch},
    machine::{self, Provided, needs},
    run::{self, Run},
};
pub(crate) use publish::check;
use results::Results;
use run_metadata::RunMetadata;

/// The backends, as the features of `bench` and the URL schemes name them. The first three are the default.
const BACKENDS: [&str; 8] = ["etcd", "zk", "raft", "paxos", "postgres", "kubernetes", "redis", "s3"];

/// The options with which criterion saves no new samples, so that there are no results to show.
const WITHOUT_SAMPLES: [&str; 7] =
    ["--list", "--test", "--help", "-h", "--discard-baseline", "--load-baseline", "--profile-time"];

/// What to compare.
#[derive(Debug, Args)]
pub(crate) struct CompareArguments {
    /// The backends to compare, separated by commas [default: etcd,zk,raft]
    #[arg(long, value_delimiter = ',', value_parser = BACKENDS)]
    backends: Vec<String>,
    /// Additional scenarios, separated by commas
    #[arg(long, value_delimiter = ',')]
    scenarios: Vec<Scenario>,
    /// Also measure other libraries on the same servers, such as Curator, client-go and hashicorp/raft
    #[arg(long)]
    libraries: bool,
    /// Measure all scenarios and libraries, on all backends unless --backends is set (about an hour)
    #[arg(long, conflicts_with_all = ["scenarios", "libraries"])]
    full: bool,
    /// Measure your own cluster instead of local servers, as in etcd://h1:2379,h2:2379
    ///
    /// Uses only elections named `election-bench.*`, and kills only its own candidates. The peak load is 64
    /// concurrent candidates for about 6 seconds. If the URL contains a password, prefer the environment
    /// variable.
    #[arg(long, env = "BENCH_URL", hide_env_values = true)]
    #[arg(conflicts_with_all = ["backends", "scenarios", "libraries", "full", "resume"])]
    url: Option<String>,
    /// Keep the results of the previous run, and measure only what is missing
    #[arg(long, conflicts_with = "criterion")]
    resume: bool,
    /// Write the results into README.md and docs/measurements.md. Commit your changes first
    #[arg(long, requires = "full", conflicts_with_all = ["backends", "criterion"])]
    update_docs: bool,
    /// A filter and options for criterion, as in `-- handover --save-baseline before`
    #[arg(last = true)]
    criterion: Vec<String>,
}

/// The optional variants of `bench::comparison::Scenario`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Scenario {
    /// Failover with each backend's default TTL, instead of 4 s
    DefaultTtl,
    /// Failover after the leader's machine dies, with each backend's default TTL
    DeadMachine,
    /// Failover with a TTL of 500 ms (etcd and zk) or 1 s (raft)
    Fastest,
    /// Failover when the servers' own leader crashes too (etcd, zk and raft)
    ServerCrash,
    /// Failover when the crashed process restarts on the same host
    Restart,
    /// Failover after a crash under `elect run` and `elect revoke`
    Elect,
    /// Failover, handover and throughput with a round trip of 10 ms (etcd, zk and raft)
    Latency,
    /// Shards, transfers, listings and observers at a large size (etcd, zk, raft and postgres)
    Scale,
}

impl CompareArguments {
    /// Returns the backends whose servers run on this machine.
    fn local_backends(&self) -> Vec<&str> {
        match self.backends[..] {
            _ if self.url.is_some() => Vec::new(),
            [] if self.full => BACKENDS.into(),
            [] => BACKENDS[..3].into(),
            _ => self.backends.iter().map(String::as_str).collect(),
        }
    }

    fn scenarios(&self) -> &[Scenario] {
        if self.full { Scenario::value_variants() } else { &self.scenarios }
    }

    fn has_libraries(&self) -> bool {
        self.full || self.libraries
    }

    /// Returns the features of `bench` to build. Errors do not quote the URL, which may contain a password.
    fn features(&self) -> Result<Vec<&str>> {
        let mut features = self.local_backends();
        features.extend(self.scenarios().contains(&Scenario::Elect).then_some("elect"));
        if let Some(url) = &self.url {
            let scheme = url.split_once("://").unwrap_or_default().0;
            let backend = BACKENDS.into_iter().find(|backend| scheme.starts_with(backend));
            features.push(backend.with_context(|| {
                format!("the URL must begin with one of {}://, or a TLS variant", BACKENDS.join("://, "))
            })?);
            features.extend((scheme == "zks").then_some("election/zk-tls-aws-lc-rs"));
        }
        Ok(features)
    }

    fn install(&self, features: &[&str]) -> Result<Provided> {
        let backends = self.local_backends();
        let provided = machine::provide(&needs::comparison(features.contains(&"etcd"), &backends))?;
        if backends.contains(&"zk") && machine::provide(needs::ZOOKEEPER).is_err() {
            // The distribution's package has this file from version 3.5 on.
            ensure!(
                fs::exists("/usr/share/java/zookeeper-jute.jar")?,
                "this distribution's ZooKeeper is too old: use Debian 12, Ubuntu 24.04 or later, or pass `--backends etcd,raft`"
            );
            println!("Using the distribution's ZooKeeper, because Debian's latest release is not available.");
        }
        if self.has_libraries() {
            machine::provide(&needs::libraries(&backends)).context(
                "cannot install the other libraries; to continue without them, pass `--scenarios` instead of `--full` or `--libraries`",
            )?;
        }
        Ok(provided)
    }
}

pub(crate) fn run(arguments: &CompareArguments) -> Result<()> {
    let features = arguments.features()?;
    // Criterion compares each result with the previous one of the same name, so keep the user's cluster apart.
    let directory = if arguments.url.is_some() { "criterion-cluster" } else { "criterion" };
    let home =
        env::var_os("CRITERION_HOME").map_or(Ok(run::target_dir().join(directory)), std::path::absolute)?;
    let mut metadata =
        if arguments.resume { RunMetadata::load(&home)? } else { RunMetadata::now(arguments.url.is_some()) };
    if arguments.update_docs {
        metadata.ensure_publishable()?;
    }

    let provided = arguments.install(&features)?;
    let scenarios = arguments.scenarios().iter().filter_map(Scenario::to_possible_value);
    let scenarios = Vec::from_iter(scenarios.map(|scenario| scenario.get_name().to_owned())).join(",");
    let cargo = || {
        let cargo = provided.to(Run::cargo()).args(["bench", "-p", "bench", "--no-default-features"]);
        let cargo = cargo.args(["--features", &features.join(",")]).env("CRITERION_HOME", &home);
        let cargo = cargo.env("BENCH_SCENARIOS", &scenarios);
        let cargo = cargo.env("BENCH_LIBRARIES", if arguments.has_libraries() { "1" } else { "0" });
        arguments.url.iter().fold(cargo, |cargo, url| cargo.env("BENCH_URL", url))
    };
    cargo().args(["--no-run"]).succeed()?;
    // After a failure in the user's cluster, such as a wrong password, the other benchmarks would fail too.
    let keep_going = arguments.url.is_none().then_some("--no-fail-fast");
    let criterion = || cargo().args(keep_going).args(["--quiet", "--"]).args(&arguments.criterion);
    if arguments.criterion.iter().any(|option| WITHOUT_SAMPLES.iter().any(|it| option.starts_with(it))) {
        return criterion().succeed();
    }

    let ids = list(criterion())?;
    let missing = Vec::from_iter(ids.iter().filter(|id| metadata.samples(&home, id).is_none()).cloned());
    let mut outcome = Ok(());
    if !missing.is_empty() {
        let mut criterion = criterion();
        if arguments.resume {
            metadata.ensure_unchanged()?;
            criterion = criterion.args([format!("^({})$", missing.join("|"))]);
        }
        outcome = measure(criterion, &missing, &mut metadata, &home);
    }

    let mut results = Results::default();
    for id in &ids {
        if let Some(json) = metadata.samples(&home, id) {
            results.add(id, &json).with_context(|| format!("cannot read criterion's samples of {id}"))?;
        }
    }
    if !results.is_empty() {
        let mut description = metadata.describe();
        if results.len() < ids.len() {
            let missing = ids.len() - results.len();
            description =
                format!("INCOMPLETE: {missing} of {} benchmarks have no result.\n{description}", ids.len());
        }
        let page = home.join("comparison.html");
        fs::write(&page, charts::page(&results, &description)?)?;
        println!("\n{}\n{description}\n\nCharts: {}", markdown::all(&results), page.display());
    }
    if outcome.is_err() && arguments.url.is_none() && arguments.criterion.is_empty() {
        println!("\nTo measure only what is missing, repeat the command with `--resume`.");
    }
    outcome?;
    ensure!(results.len() == ids.len(), "only {} of {} benchmarks have a result", results.len(), ids.len());
    if arguments.update_docs {
        publish::update(&results, &metadata.describe())?;
    }
    Ok(())
}

/// Returns the ids of the benchmarks that `criterion` would run.
fn list(criterion: Run) -> Result<Vec<String>> {
    let list = criterion.args(["--list"]).into_quiet_command().output()?;
    ensure!(list.status.success(), "{}", String::from_utf8_lossy(&list.stderr));
    let list = String::from_utf8(list.stdout)?;
    let ids =
        Vec::from_iter(list.lines().filter_map(|line| line.strip_suffix(": benchmark")).map(str::to_owned));
    ensure!(
        !ids.is_empty(),
        "no benchmark matches the filter; `cargo xtask compare -- --list` shows their names"
    );
    // Fail now, not after the measurement, if the results would have no place for a benchmark.
    ids.iter().try_for_each(|id| catalogue::parse(id).map(drop))?;
    Ok(ids)
}

/// Runs the benchmarks, and replaces criterion's status lines with a progress bar.
fn measure(criterion: Run, ids: &[String], metadata: &mut RunMetadata, home: &Path) -> Result<()> {
    metadata.save(home)?;
    let since = clock::wall_time();
    let stopwatch = Stopwatch::start();
    let (output, writer) = io::pipe()?;
    let mut child = criterion.into_command().stdout(writer.try_clone()?).stderr(writer).spawn()?;
    let style = ProgressStyle::with_template("{spinner} {elapsed_precise} {bar:16} {wide_msg}")?;
    let bar = ProgressBar::new(ids.len() as u64).with_style(style);
    bar.enable_steady_tick(Duration::from_millis(200));
    for line in BufReader::new(output).lines() {
        let line = line?;
        if let Some(status) = line.strip_prefix("Benchmarking ") {
            if let Some(done) = ids.iter().position(|id| id == status) {
                metadata.add_measured(home, ids, since);
                metadata.save(home)?;
                bar.set_position(done as u64);
                bar.suspend(|| println!("\n[{}/{}] {status}", done + 1, ids.len()));
            }
            let estimate = status.find("Collecting").or(status.find("Analyzing"));
            bar.set_message(estimate.map_or("Starting and warming up", |at| &status[at..]).to_owned());
        } else if RunMetadata::is_note(&line) {
            if metadata.add_note(&line) {
                metadata.save(home)?;
                bar.suspend(|| println!("{line}"));
            }
        } else if !line.is_empty()
            && !["Warning: Unable to complete", "Gnuplot not found"].iter().any(|it| line.starts_with(it))
        {
            bar.suspend(|| println!("{line}"));
        }
    }
    bar.finish_and_clear();
    let status = child.wait()?;
    metadata.add_measured(home, ids, since);
    metadata.save(home)?;
    ensure!(status.success(), "a benchmark failed; the cause is above");
    let took = Duration::from_secs(stopwatch.elapsed().as_secs());
    println!("\nThe benchmarks took {}.", humantime::format_duration(took));
    Ok(())
}
