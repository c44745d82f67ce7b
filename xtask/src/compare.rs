//! `cargo xtask compare`: runs the criterion benchmarks `failover`, `handover` and `throughput`, and shows the
//! backends side by side.

mod table;

use std::{
    collections::BTreeSet,
    env, fs,
    io::{self, BufRead, BufReader},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};
use pulldown_cmark::{Options, Parser, html::push_html};

use crate::{
    machine::{self, needs},
    report::{self, STYLE},
    run::{self, Run},
};
use table::Table;

/// What to compare.
#[derive(Debug, Args)]
pub(crate) struct CompareArguments {
    /// The backends to compare, separated by commas
    #[arg(long, value_delimiter = ',', default_value = "etcd,zk,raft", value_parser = crate::report::backends())]
    pub(crate) backends: Vec<String>,
    /// Also measure default TTLs, a crash of the consensus leader, and a 10 ms round trip (about 30 minutes
    /// in total)
    #[arg(long)]
    pub(crate) full: bool,
    /// Measure your own cluster instead of local servers, as in etcd://h1:2379,h2:2379
    ///
    /// Uses only elections named `election-bench.*`, and kills only its own candidates. The peak load is 64 concurrent
    /// candidates for about 7 seconds. If the URL contains a password, prefer the environment variable.
    #[arg(long, env = "BENCH_URL", hide_env_values = true, conflicts_with_all = ["backends", "full"])]
    pub(crate) url: Option<String>,
    /// Write the table into README.md, and with --full also into bench/README.md
    #[arg(long, conflicts_with_all = ["backends", "url", "criterion"])]
    pub(crate) update_docs: bool,
    /// A filter and options for criterion, as in `-- handover --save-baseline before`
    #[arg(last = true)]
    pub(crate) criterion: Vec<String>,
}

pub(crate) fn run(arguments: &CompareArguments) -> Result<()> {
    let url = arguments.url.as_deref();
    let features = match url {
        Some(url) => features_of(url)?,
        None => arguments.backends.iter().map(String::as_str).collect(),
    };
    let servers = if url.is_some() { &[] } else { &features[..] };
    let provided = machine::provide(&needs::comparison(features.contains(&"etcd"), servers))?;
    if servers.contains(&"zk") && machine::provide(needs::ZOOKEEPER).is_err() {
        // The distribution's package has this file from version 3.5 on.
        ensure!(
            fs::exists("/usr/share/java/zookeeper-jute.jar")?,
            "this distribution's ZooKeeper is too old: use Debian 12, Ubuntu 24.04 or later, or pass `--backends etcd,raft`"
        );
        println!("Using the distribution's ZooKeeper, because Debian's latest release is not available.");
    }
    let home =
        env::var_os("CRITERION_HOME").map_or(Ok(run::target_dir().join("criterion")), std::path::absolute)?;
    let cargo = |options: &[&str]| {
        let cargo = Run::cargo().args(["bench", "-p", "bench", "--no-default-features"]);
        let cargo = cargo.args(["--features", &features.join(",")]);
        let cargo =
            cargo.env("CRITERION_HOME", &home).env("BENCH_FULL", if arguments.full { "1" } else { "0" });
        url.iter().fold(provided.to(cargo), |cargo, url| cargo.env("BENCH_URL", url)).args(options)
    };
    cargo(&["--no-run"]).succeed()?;
    // After a failure in the user's cluster, such as a wrong password, the other benchmarks would fail too.
    let keep_going = url.is_none().then_some("--no-fail-fast");
    let criterion = || cargo(keep_going.as_slice()).args(["--quiet", "--"]).args(&arguments.criterion);
    if arguments.criterion.iter().any(|option| ["--list", "--test", "--help", "-h"].contains(&&**option)) {
        return criterion().succeed();
    }
    let list = criterion().args(["--list"]).into_quiet_command().output()?;
    ensure!(list.status.success(), "{}", String::from_utf8_lossy(&list.stderr));
    let list = String::from_utf8(list.stdout)?;
    let ids: Vec<&str> = list.lines().filter_map(|line| line.strip_suffix(": benchmark")).collect();
    ensure!(
        !ids.is_empty(),
        "no benchmark matches the filter; `cargo xtask compare -- --list` shows their names"
    );

    // A benchmark that fails keeps the samples of an earlier run, which must not appear in the table.
    let samples = |id: &str| fs::read(home.join(id).join("new/sample.json")).ok();
    let earlier: Vec<_> = ids.iter().map(|id| samples(id)).collect();
    let mut notes = BTreeSet::new();
    let outcome = measure(criterion(), &ids, &mut notes);
    let mut table = Table::default();
    for (id, earlier) in ids.iter().zip(earlier) {
        if let Some(json) = samples(id).filter(|json| Some(json) != earlier.as_ref()) {
            table.add(id, &json).with_context(|| format!("cannot read criterion's samples of {id}"))?;
        }
    }
    if table.is_empty() {
        return outcome;
    }
    let footer = footer(&notes, url.is_some())?;
    let text = |is_full| format!("{}\n{footer}", table.markdown(is_full));
    let page = home.join("comparison.html");
    fs::write(&page, html(&format!("# Backend comparison\n\n{}\n{}", text(true), table.plots())))?;
    println!("\n{}\nPlots: {}", text(true), page.display());
    outcome?;
    if arguments.update_docs {
        report::update("README.md", &text(false))?;
        if arguments.full {
            report::update("bench/README.md", &text(true))?;
        }
    }
    Ok(())
}

fn html(markdown: &str) -> String {
    let mut page =
        format!("<!DOCTYPE html><meta charset=utf-8><title>Backends</title><style>{STYLE}</style><main>");
    push_html(&mut page, Parser::new_ext(markdown, Options::ENABLE_TABLES));
    page
}

/// Returns the features of `bench` that a URL needs. Errors do not quote the URL, which may contain a password.
fn features_of(url: &str) -> Result<Vec<&'static str>> {
    let scheme = url.split_once("://").unwrap_or_default().0;
    let backend = report::backends().into_iter().find(|backend| scheme.starts_with(backend));
    let backend = backend.with_context(|| {
        format!("the URL must begin with one of {}://, or a TLS variant", report::backends().join("://, "))
    })?;
    Ok([backend].into_iter().chain((scheme == "zks").then_some("election/zk-tls-aws-lc-rs")).collect())
}

/// Runs the benchmarks, and replaces criterion's status lines with a progress bar. Collects the lines that
/// belong below the table in `notes`.
fn measure(criterion: Run, ids: &[&str], notes: &mut BTreeSet<String>) -> Result<()> {
    let (output, writer) = io::pipe()?;
    let mut child = criterion.into_command().stdout(writer.try_clone()?).stderr(writer).spawn()?;
    let style = ProgressStyle::with_template("{spinner} {elapsed_precise} {bar:16} {wide_msg}")?;
    let bar = ProgressBar::new(ids.len() as u64).with_style(style);
    bar.enable_steady_tick(Duration::from_millis(200));
    for line in BufReader::new(output).lines() {
        let line = line?;
        if let Some(status) = line.strip_prefix("Benchmarking ") {
            if let Some(done) = ids.iter().position(|id| *id == status) {
                bar.set_position(done as u64);
                bar.suspend(|| println!("\n[{}/{}] {status}", done + 1, ids.len()));
            }
            let estimate = status.find("Collecting").or(status.find("Analyzing"));
            bar.set_message(estimate.map_or("Starting and warming up", |at| &status[at..]).to_owned());
        } else if line.starts_with("Servers: ") || line.starts_with("Remains ") {
            if notes.insert(line.clone()) {
                bar.suspend(|| println!("{line}"));
            }
        } else if !line.is_empty()
            && !["Warning: Unable to complete", "Gnuplot not found"].iter().any(|it| line.starts_with(it))
        {
            bar.suspend(|| println!("{line}"));
        }
    }
    bar.finish_and_clear();
    ensure!(child.wait()?.success(), "a benchmark failed; the cause is above");
    Ok(())
}

/// Describes the conditions of the run.
fn footer(notes: &BTreeSet<String>, is_external: bool) -> Result<String> {
    let servers = Vec::from_iter(notes.iter().filter_map(|note| note.strip_prefix("Servers: "))).join(", ");
    if is_external {
        let remains = notes.iter().find(|note| note.starts_with("Remains ")).map_or("", String::as_str);
        return Ok(format!("Medians, measured on {servers}.\n{remains}.\n"));
    }
    let cores = std::thread::available_parallelism()?;
    Ok(format!(
        "Medians, measured on {servers}, with a TTL of 4 s.\nAll servers and candidates shared one machine with {cores} cores.\n"
    ))
}
