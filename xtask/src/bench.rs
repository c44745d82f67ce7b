//! `cargo xtask bench`: measures the figures that the docs publish, in one run, and writes them into the docs.

use std::{env, fs};

use anyhow::{Context, Result, ensure};

use crate::{
    cli::{BenchArguments, ReportArguments},
    machine::{self, Provided, needs},
    metadata, report,
    run::{self, Run},
    steps::Steps,
};

/// The figures of a bench that are published; `None` if none is. A figure's name is `bench/subject/case`, and this is a
/// pattern for what follows the backend in it.
fn published(bench: &str, backend: &str) -> Option<String> {
    let pattern = match (bench, backend) {
        ("checkpoint" | "idle" | "start" | "transfer", _) => "-3",
        ("cycle", _) => "-3/(1|64)( in a client)?$",
        ("failover", "raft" | "paxos") => "(-short|-fast)?-3/pause|-3/crash",
        ("failover", "postgres" | "kubernetes" | "redis") => "(-fast)?-3/pause|-3/(crash|clean exit)",
        ("failover", _) => "(-fast)?-3/pause|-3/crash",
        ("handover", _) => "-3/queued 30 ms ago",
        ("shards", _) => "-3/(join|move|crash),",
        _ => return None,
    };
    Some(if report::has_one_server(backend) { pattern.replace("-3", "-1") } else { pattern.to_owned() })
}

/// The filter for the published figures of these backends.
fn filter(bench: &str, backends: &[&str]) -> Option<String> {
    if bench == "raw" {
        return Some("^raw/".to_owned());
    }
    let patterns = backends.iter().map(|backend| Some(format!("/{backend}({})", published(bench, backend)?)));
    Some(patterns.collect::<Option<Vec<_>>>()?.join("|"))
}

pub(crate) fn all(steps: &mut Steps, arguments: &BenchArguments) -> Result<()> {
    for variable in ["BENCH_QUICK", "BENCH_SHARDS", "BENCH_OTHER_ELECT"] {
        ensure!(env::var_os(variable).is_none(), "{variable} would change the published figures: unset it");
    }
    let is_trial = !arguments.trial.is_empty();
    let backends: Vec<&str> = if is_trial {
        arguments.trial.iter().map(String::as_str).collect()
    } else {
        report::backends().to_vec()
    };
    let provided = machine::provide(&needs::everything())?;
    let package = metadata::packages()?.into_iter().find(|package| package.name == "bench");
    let benches = package.context("the workspace has no package bench")?.benches;
    let benches: Vec<_> = benches.iter().filter_map(|name| Some((name, filter(name, &backends)?))).collect();

    let targets = benches.iter().flat_map(|(name, _)| ["--bench", name.as_str()]);
    cargo_bench(&provided).args(["--no-run"]).args(targets).succeed()?;
    let results = run::target_dir().join(if is_trial { "criterion-trial" } else { "criterion" });
    if !arguments.resume && results.exists() {
        fs::remove_dir_all(&results).with_context(|| format!("cannot remove {}", results.display()))?;
    }
    let measure = |name: &str, filter: &str| {
        let cargo = cargo_bench(&provided).args(["--quiet", "--bench", name, "--", filter, "--noplot"]);
        let cargo = cargo.env("BENCH_QUICK", if is_trial { "1" } else { "0" });
        cargo.env("CRITERION_HOME", &results).env("BENCH_SERVERS", "3").env("BENCH_RESUME", "1").succeed()
    };
    for (number, (name, filter)) in (1..).zip(&benches) {
        steps.run(&format!("bench {number} of {}: {name}", benches.len()), || measure(name, filter));
        // Stops a run early if its report would be refused.
        if !is_trial {
            report::ensure_publishable(&results)?;
        }
    }
    for (name, filter) in &benches {
        steps.run(&format!("what is still missing of {name}"), || measure(name, filter));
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

fn cargo_bench(provided: &Provided) -> Run {
    provided.to(Run::cargo().args(["bench", "--package", "bench", "--all-features"]))
}
