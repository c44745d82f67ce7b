//! `cargo xtask zoo`: plants known defects, one at a time, and checks that a test catches each.

mod defects;

use std::{
    env,
    process::{Command, ExitCode, Stdio},
};

use anyhow::{Context, Result, bail, ensure};

use crate::{
    binaries::{self, Binary},
    cli::ZooArguments,
    machine::{self, Provided},
    run::Run,
    steps::{Steps, bold},
    test::SAFETY_BROKEN,
};
use defects::{Defect, Planted, ZOO};

/// Far above what any of the tests takes: one that hangs has not caught anything. (The simulation looks for some defects in
/// hundreds of seeds.)
const PATIENCE: &str = "1800";

/// What a test prints that has not done what it is about: it says nothing about a defect.
const NOT_EXERCISED: &str = "NOT EXERCISED";

/// The tests under faults, which may fail because somebody was late: a defect in them is caught if they say this.
const UNDER_FAULTS: (&str, &str) = ("hard_cases", SAFETY_BROKEN);

/// Plants what `arguments` names, or everything.
pub(crate) fn all(steps: &mut Steps, arguments: &ZooArguments) {
    if arguments.list {
        ZOO.iter().for_each(|defect| println!("{:<36} {}", defect.name, defect.what));
        return;
    }
    let mut chosen = Vec::new();
    let mut binaries = Vec::new();
    let mut provided = Provided::default();
    steps.run("what the tests need", || {
        chosen = choose(&arguments.names)?;
        provided = machine::provide(machine::EVERYTHING)?;
        Ok(())
    });
    if steps.any_failed() {
        return;
    }
    steps.run("build the tests with their defects", || {
        binaries = build(&provided, &chosen)?;
        Ok(())
    });
    if steps.any_failed() {
        return;
    }
    steps.run("plant them, one at a time", || {
        let mut escaped = Vec::new();
        let mut lines = Vec::new();
        for defect in chosen {
            let verdict = verdict(&binaries, defect)?;
            let line = format!("{:<36} {:<13} {}::{}", defect.name, verdict, defect.package, defect.test);
            println!("{line}");
            if verdict != Verdict::Caught {
                escaped.push(defect.name);
            }
            lines.push(line);
        }
        println!("\n{}", bold(&format!("{:<36} {:<13} by the test", "defect", "verdict")));
        lines.iter().for_each(|line| println!("{line}"));
        ensure!(escaped.is_empty(), "not caught: {}", escaped.join(", "));
        println!("{} times a defect was planted, and each time it was caught", lines.len());
        Ok(())
    });
}

/// What became of a defect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Caught,
    Escaped,
    /// The test fails without any defect: it says nothing.
    TestIsBroken,
}

impl std::fmt::Display for Verdict {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(match self {
            Self::Caught => "caught",
            Self::Escaped => "ESCAPED",
            Self::TestIsBroken => "BROKEN TEST",
        })
    }
}

fn choose(names: &[String]) -> Result<Vec<&'static Defect>> {
    if names.is_empty() {
        return Ok(ZOO.iter().collect());
    }
    let unknown = names.iter().find(|name| ZOO.iter().all(|defect| defect.name != **name));
    if let Some(name) = unknown {
        bail!("no defect is called {name:?}: see `cargo xtask zoo --list`");
    }
    Ok(ZOO.iter().filter(|defect| names.iter().any(|name| name == defect.name)).collect())
}

/// Set for the compilers that cargo starts through us: see [`compile`].
const AS_COMPILER: &str = "XTASK_ZOO_COMPILER";

/// Stands in for rustc, if cargo has started us to compile a crate of this workspace: the same command line and
/// `--cfg zoo`. As cargo's `RUSTC_WORKSPACE_WRAPPER` it leaves the dependencies as they are, so that they are not built
/// anew. (A shell script would lose the variables with a dash in their names.)
pub(crate) fn compile() -> Option<Result<ExitCode>> {
    env::var_os(AS_COMPILER)?;
    let mut arguments = env::args_os().skip(1);
    let compile = || {
        let compiler = arguments.next().context("cargo names the compiler")?;
        let status = Command::new(compiler).args(arguments).args(["--cfg", "zoo"]).status()?;
        Ok(status.code().and_then(|code| u8::try_from(code).ok()).map_or(ExitCode::FAILURE, ExitCode::from))
    };
    Some(compile())
}

/// Cargo, with the defects in what it compiles.
fn planting(provided: &Provided) -> Result<Run> {
    let run = provided.to(Run::cargo()).env(AS_COMPILER, "yes");
    Ok(run.env("RUSTC_WORKSPACE_WRAPPER", env::current_exe()?))
}

/// Type-checks the planted defects, which are compiled by nothing else.
pub(crate) fn check(provided: &Provided) -> Result<()> {
    // Every library that has some, and the simulation's tests of them. Of the whole workspace, so that the dependencies
    // are those that clippy has just gone through.
    let what = ["check", "--workspace", "--all-features", "--lib", "--test", "mutants"];
    planting(provided)?.args(what).succeed()
}

/// Builds the tests of the packages concerned.
fn build(provided: &Provided, chosen: &[&Defect]) -> Result<Vec<Binary>> {
    let mut packages: Vec<&str> = chosen.iter().map(|defect| defect.package).collect();
    packages.sort_unstable();
    packages.dedup();
    let run = planting(provided)?.args(["test", "--all-features"]);
    binaries::build(run.args(packages.iter().flat_map(|package| ["--package", package])))
}

fn verdict(binaries: &[Binary], defect: &Defect) -> Result<Verdict> {
    let passes = run(binaries, defect, false)? == Outcome::Passes;
    Ok(match defect.planted {
        Planted::ByTest if passes => Verdict::Caught,
        Planted::ByTest => Verdict::Escaped,
        Planted::ByName if !passes => Verdict::TestIsBroken,
        // Twice, as a test may fail for another reason.
        Planted::ByName => match (run(binaries, defect, true)?, run(binaries, defect, true)?) {
            (Outcome::Fails, Outcome::Fails) => Verdict::Caught,
            _ => Verdict::Escaped,
        },
    })
}

/// How a test ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Passes,
    Fails,
    /// It hung, or did not exercise what it is about.
    SaysNothing,
}

/// Runs the test, with or without the defect.
fn run(binaries: &[Binary], defect: &Defect, planted: bool) -> Result<Outcome> {
    let binary = binaries
        .iter()
        .find(|binary| binary.is(defect.package, defect.target))
        .with_context(|| format!("{} has no test target {}", defect.package, defect.target))?;
    let mut command = Command::new("timeout");
    command.args(["--kill-after=5", PATIENCE]).arg(&binary.program).args([
        "--exact",
        "--include-ignored",
        defect.test,
    ]);
    command.current_dir(&binary.folder).stdin(Stdio::null()).env("CI", "true").env_remove("ELECTION_ZOO");
    // Not every trial of a fault shows its defect.
    command.env("HARD_TRIALS", "3");
    if planted {
        command.env("ELECTION_ZOO", defect.name);
        // What fails with a defect is nothing to remember.
        command.env("PROPTEST_DISABLE_FAILURE_PERSISTENCE", "yes");
    }
    let output = command.output().context("cannot start `timeout` of the coreutils")?;
    let text = String::from_utf8_lossy(&output.stdout);
    if text.contains("running 0 tests") {
        bail!("{} has no test {}", defect.package, defect.test);
    }
    let outcome = match output.status.code() {
        Some(0) => Outcome::Passes,
        // Of `timeout`, which has ended it.
        Some(124 | 137) => Outcome::SaysNothing,
        _ if text.contains(NOT_EXERCISED) => Outcome::SaysNothing,
        _ if defect.target == UNDER_FAULTS.0 && !text.contains(UNDER_FAULTS.1) => Outcome::SaysNothing,
        _ => Outcome::Fails,
    };
    let why = text.lines().find(|line| line.contains("panicked at")).unwrap_or_default();
    match (planted, outcome) {
        (_, Outcome::Passes) => {}
        (false, _) => println!("{}: the test fails without the defect\n{text}", defect.name),
        (true, Outcome::Fails) => println!("  {} {why}", defect.name),
        (true, Outcome::SaysNothing) => {
            println!("  {} hung, did not exercise its fault, or broke no law of safety", defect.name)
        }
    }
    Ok(outcome)
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;

    /// The folders of the packages with defects in their libraries.
    const PLANTED: [&str; 4] = ["election-core", "backend-etcd", "backend-zk", "backend-raft"];

    /// A defect that is listed and not in the code would be called caught by a test that is merely flaky.
    #[test]
    fn every_defect_that_is_planted_by_name_is_in_the_code() {
        let root = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("..");
        let grep = |name: &str| {
            let pattern = format!("zoo::planted(\"{name}\")");
            let mut command = Command::new("grep");
            command.args(["-rqF", &pattern]).args(PLANTED.map(|folder| root.join(folder).join("src")));
            command.status().is_ok_and(|status| status.success())
        };
        for defect in ZOO.iter().filter(|defect| defect.planted == Planted::ByName) {
            assert!(grep(defect.name), "{} is planted nowhere", defect.name);
        }
    }
}
