//! `cargo xtask bench`: runs all benchmarks whose results the docs publish, and writes the results into the
//! docs.

use std::{env, fs};

use anyhow::{Context, Result, ensure};
use clap::Args;

use crate::{
    machine::{self, needs},
    report::{self, ReportArguments},
    run::{self, Run},
    steps::Steps,
};

/// How to measure.
#[derive(Debug, Args)]
pub(crate) struct BenchArguments {
    /// Keep the results in target/criterion-matrix, and run only the measurements that are missing
    #[arg(long)]
    pub(crate) resume: bool,
    /// Do a trial run with a few samples of these backends, as in raft,etcd. Writes target/criterion-trial
    /// and target/report, but not the docs
    #[arg(long, value_name = "BACKENDS", value_delimiter = ',', value_parser = crate::report::backends())]
    pub(crate) trial: Vec<String>,
}

/// Returns criterion's filter for the published figures of a backend. A figure's name is `bench/subject/case`.
fn published(backend: &str) -> String {
    let failover = match backend {
        "raft" | "paxos" => "(-short|-fast)?-3/pause|-3/crash",
        "postgres" | "kubernetes" | "redis" => "(-fast)?-3/pause|-3/(crash|clean exit)",
        _ => "(-fast)?-3/pause|-3/crash",
    };
    let patterns = [
        ("checkpoint|idle|start|transfer", "-3"),
        ("cycle", "-3/(1|64)( in a client)?$"),
        ("failover", failover),
        ("handover", "-3/queued 30 ms ago"),
        ("shards", "-3/(join|move|crash),"),
    ];
    let filter = patterns.map(|(benches, cases)| format!("^({benches})/{backend}({cases})")).join("|");
    if report::has_one_server(backend) { filter.replace("-3", "-1") } else { filter }
}

pub(crate) fn all(steps: &mut Steps, arguments: &BenchArguments) -> Result<()> {
    ensure!(
        env::var_os("BENCH_SHARDS").is_none(),
        "BENCH_SHARDS would change the published figures: unset it"
    );
    let is_trial = !arguments.trial.is_empty();
    let backends: Vec<&str> = if is_trial {
        arguments.trial.iter().map(String::as_str).collect()
    } else {
        report::backends().to_vec()
    };
    let provided = machine::provide(&needs::everything())?;
    let command = "bench -p bench --profile release --all-features --bench matrix --bench scale";
    let cargo = || provided.to(Run::cargo().args(command.split(' ')));
    cargo().args(["--no-run"]).succeed()?;
    let results = run::target_dir().join(if is_trial { "criterion-trial" } else { "criterion-matrix" });
    if !arguments.resume && results.exists() {
        fs::remove_dir_all(&results).with_context(|| format!("cannot remove {}", results.display()))?;
    }
    let measure = |filter: &str| {
        let cargo = cargo()
            .args(["--quiet", "--no-fail-fast", "--", filter, "--noplot"])
            .args(is_trial.then_some("--quick"));
        cargo.env("CRITERION_HOME", &results).env("BENCH_SERVERS", "3").env("BENCH_RESUME", "1").succeed()
    };
    measure("^raw/")?;
    // Stop early if the report would be refused.
    if !is_trial {
        report::ensure_publishable(&results)?;
    }
    for (number, backend) in (1..).zip(&backends) {
        let (name, filter) =
            (format!("backend {number} of {}: {backend}", backends.len()), published(backend));
        // The second attempt measures only the figures that failed.
        steps.run(&name, || measure(&filter).or_else(|_| measure(&filter)));
    }
    steps.run("report", || {
        report::all(&ReportArguments {
            update_docs: !is_trial,
            criterion: Some(results.clone()),
            output: None,
        })?;
        let gaps = report::gaps()?;
        let is_partial = backends.len() < report::backends().len();
        ensure!(
            gaps.is_empty() || is_partial,
            "not measured; try cargo xtask bench --resume:\n  {}",
            gaps.join("\n  ")
        );
        Ok(())
    });
    Ok(())
}
