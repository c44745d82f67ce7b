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

/// Criterion's filter for the figures of a bench that are published; `None` if none is. A figure's name is
/// `bench/subject/case`. The subject `memory` is left out, because no chart has it.
fn published(bench: &str) -> Option<&'static str> {
    Some(match bench {
        "burst" | "herd" => return None,
        "check" => r"-1/",
        "cycle" => r"-3/(1|64)( in a client)?$",
        "failover" => r"-3/crash|^failover/[a-z]+-3/clean exit",
        "handover" => r"-3/queued 30 ms ago",
        "idle" => "idle/",
        "many" => r"(etcd|zk|raft|paxos)-3/10000$|postgres-3/1000$|kubernetes-3/100$",
        "observe" => r"-3/100$",
        "raw" => r"^raw/",
        _ => r"-\d/",
    })
}

pub(crate) fn all(steps: &mut Steps, arguments: &BenchArguments) -> Result<()> {
    for variable in ["BENCH_QUICK", "BENCH_SHARDS"] {
        ensure!(env::var_os(variable).is_none(), "{variable} would change the published figures: unset it");
    }
    let provided = machine::provide(&needs::everything())?;
    let package = metadata::packages()?.into_iter().find(|package| package.name == "bench");
    let benches = package.context("the workspace has no package bench")?.benches;
    let benches: Vec<_> = benches.iter().filter_map(|name| Some((name, published(name)?))).collect();

    let targets = benches.iter().flat_map(|(name, _)| ["--bench", name.as_str()]);
    cargo_bench(&provided).args(["--no-run"]).args(targets).succeed()?;
    let results = run::target_dir().join("criterion");
    if !arguments.resume && results.exists() {
        fs::remove_dir_all(&results).with_context(|| format!("cannot remove {}", results.display()))?;
    }
    let measure = |name: &str, filter: &str| {
        let cargo = cargo_bench(&provided).args(["--quiet", "--bench", name, "--", "--noplot", filter]);
        cargo.env("CRITERION_HOME", &results).env("BENCH_SERVERS", "3").env("BENCH_RESUME", "1").succeed()
    };
    for (number, (name, filter)) in (1..).zip(&benches) {
        steps.run(&format!("bench {number} of {}: {name}", benches.len()), || measure(name, filter));
    }
    for (name, filter) in &benches {
        steps.run(&format!("what is still missing of {name}"), || measure(name, filter));
    }
    steps.run("report", || {
        report::all(&ReportArguments { update_docs: true, ..ReportArguments::default() })?;
        let gaps = report::gaps()?;
        ensure!(gaps.is_empty(), "not measured; try cargo xtask bench --resume:\n  {}", gaps.join("\n  "));
        Ok(())
    });
    Ok(())
}

fn cargo_bench(provided: &Provided) -> Run {
    provided.to(Run::cargo().args(["bench", "--package", "bench", "--all-features"]))
}
