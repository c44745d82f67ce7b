//! `cargo xtask mutants`: injects known bugs into a copy of the sources, and checks that a test catches each.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use anyhow::{Context, Result, ensure};
use clap::Args;

use crate::{
    binaries::{self, Binary, Target},
    machine::{self, Provided, needs},
    mutant_patches::{ACTIVE, Detector, Mutant, patches, select},
    run::{self, Run},
    steps::Steps,
    test::{self, SAFETY_BROKEN},
};

/// Which mutants to run.
#[derive(Debug, Args)]
pub(crate) struct MutantsArguments {
    /// Run only the mutants whose names begin with one of these prefixes [default: all]
    #[arg(value_name = "MUTANT")]
    pub(crate) names: Vec<String>,
    /// Also run the simulation on each mutant whose patch has a `Simulation:` line. This can take many
    /// minutes per mutant
    #[arg(long)]
    pub(crate) simulation: bool,
    /// List the mutants and exit
    #[arg(long)]
    pub(crate) list: bool,
}

/// In seconds, far above what any test takes. A test that hangs has caught nothing.
const TIMEOUT: &str = "600";

/// The simulation must find a mutant within this many seeds.
const SEEDS: usize = 600;
const SEEDS_PER_BATCH: usize = 6;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Passed,
    Failed,
    /// The test hung, did not exercise its fault, or is a hard case that broke no safety law.
    Inconclusive,
}

/// Runs the mutants that `arguments` names, or all of them.
pub(crate) fn all(steps: &mut Steps, arguments: &MutantsArguments) -> Result<()> {
    let mut mutants = select(&arguments.names)?;
    for mutant in &mut mutants {
        mutant.detectors.retain(|it| arguments.simulation || matches!(it, Detector::Test { .. }));
    }
    if arguments.list {
        mutants.iter().for_each(|mutant| println!("{:<36} {}", mutant.name, mutant.description));
        return Ok(());
    }
    let mut binaries = Vec::new();
    steps.run("build the tests with all mutants", || {
        binaries = build(&machine::provide(&[&needs::chaos(), needs::KUBERNETES].concat())?, &mutants)?;
        Ok(())
    });
    steps.then("activate one mutant at a time", || {
        let mut missed = BTreeSet::new();
        for mutant in &mutants {
            for detector in &mutant.detectors {
                let caught = detector.catches(&mutant.name, &binaries)?;
                println!("{:<36} {}  {detector}", mutant.name, if caught { "caught" } else { "MISSED" });
                missed.extend((!caught).then_some(mutant.name.as_str()));
            }
        }
        ensure!(missed.is_empty(), "not caught: {}", Vec::from_iter(missed).join(", "));
        println!("\nall {} mutants were caught", mutants.len());
        Ok(())
    });
    Ok(())
}

/// Checks that the patches apply, and that the result compiles.
pub(crate) fn check(provided: &Provided) -> Result<()> {
    // Include one test target, so that cargo resolves the same dependency features as for clippy and reuses that build.
    cargo_in_copy(provided)?
        .args(["check", "--workspace", "--all-features", "--lib", "--test", "axum"])
        .succeed()
}

/// The folder of the patched copy.
fn copy() -> PathBuf {
    run::target_dir().join("mutants")
}

/// Brings the patched copy up to date. Fails if a patch no longer applies.
pub(crate) fn update_copy() -> Result<()> {
    let mut files = run::source_files()?;
    files.retain(|file| Path::new(file).is_file());
    let patched = tempfile::tempdir()?;
    for file in &files {
        update(&patched.path().join(file), &fs::read(file)?)?;
    }
    for patch in patches()? {
        let apply = Run::new("git").args(["apply", "--quiet", "-C1"]).args([patch.canonicalize()?]);
        let apply =
            apply.env("GIT_CEILING_DIRECTORIES", patched.path().join("..")).current_dir(patched.path());
        apply.output().with_context(|| format!("{} no longer fits the code: update it", patch.display()))?;
        // A patch may add files.
        let text = fs::read_to_string(&patch)?;
        let added = text.split("--- /dev/null\n+++ b/").skip(1).filter_map(|rest| rest.lines().next());
        files.extend(added.map(str::to_owned));
    }
    // The copy of an earlier run may have files that no longer exist.
    let listing = copy().join("files.txt");
    let list = files.join("\n");
    if copy().exists() && fs::read_to_string(&listing).ok().as_ref() != Some(&list) {
        fs::remove_dir_all(copy())?;
    }
    update(&listing, list.as_bytes())?;
    for file in &files {
        update(&copy().join(file), &fs::read(patched.path().join(file))?)?;
    }
    // The testkit looks for ZooKeeper relative to its own sources.
    let link = copy().join(machine::ZOOKEEPER_FOLDER);
    if !link.is_symlink() {
        fs::create_dir_all(copy().join("target"))?;
        #[cfg(unix)]
        std::os::unix::fs::symlink(std::path::absolute(machine::ZOOKEEPER_FOLDER)?, link)?;
    }
    Ok(())
}

/// Brings the patched copy up to date, and returns a cargo that builds it with the workspace's compiled dependencies.
fn cargo_in_copy(provided: &Provided) -> Result<Run> {
    update_copy()?;
    let cargo = provided.to(Run::cargo()).current_dir(&copy());
    let cargo =
        cargo.env("CARGO_TARGET_DIR", copy().join("target")).env("CARGO_BUILD_BUILD_DIR", run::target_dir());
    // Cargo hashes the wrapper into the names of the workspace's artifacts. So a harmless wrapper (`nice`) keeps the
    // mutated crates from overwriting the real ones in the shared build directory.
    Ok(cargo.env("RUSTC_WORKSPACE_WRAPPER", "nice"))
}

/// Writes the file only if it differs, so that cargo rebuilds only what has changed.
fn update(file: &Path, contents: &[u8]) -> Result<()> {
    if fs::read(file).ok().as_deref() != Some(contents) {
        fs::create_dir_all(file.parent().context("a file has a folder")?)?;
        fs::write(file, contents)?;
    }
    Ok(())
}

fn build(provided: &Provided, mutants: &[Mutant]) -> Result<Vec<Binary>> {
    let targets = mutants.iter().flat_map(|mutant| &mutant.detectors).map(|detector| match detector {
        Detector::Test { target, .. } => target.clone(),
        // Building this integration test of `sim` makes cargo build the simulator's binary too.
        Detector::Simulation(_) => Target::new("sim", "runner"),
    });
    let targets = Vec::from_iter(targets);
    let cargo = binaries::only_build(test::cargo_test(cargo_in_copy(provided)?, &targets), &targets);
    binaries::announced(cargo.output()?.lines())
}

impl Detector {
    fn catches(&self, mutant: &str, binaries: &[Binary]) -> Result<bool> {
        match self {
            Self::Simulation(violation) => simulation_finds(mutant, violation),
            Self::Test { target, test } => {
                let binary = binaries::find(binaries, target)?;
                // The test must pass without the mutant, and fail twice with it: a single failure could have another
                // cause. The second time is with the timeouts with which the gate would repeat it.
                Ok(run_test(binary, test, None, "1")? == Outcome::Passed
                    && run_test(binary, test, Some(mutant), "1")? == Outcome::Failed
                    && run_test(binary, test, Some(mutant), test::SLOW)? == Outcome::Failed)
            }
        }
    }
}

fn run_test(binary: &Binary, test: &str, mutant: Option<&str>, slow: &str) -> Result<Outcome> {
    let mut command = Command::new("timeout");
    command.args(["--kill-after=5", TIMEOUT]).arg(&binary.program).args(test::BY_NAME).arg(test);
    command.current_dir(&binary.folder).stdin(Stdio::null()).env(ACTIVE, mutant.unwrap_or_default());
    // What the gate runs must catch the mutant with the gate's seeds.
    command.envs(test::FIXED_SEEDS.iter().copied()).env("TESTKIT_SLOW", slow);
    command.envs([test::NO_LOCK_FILES]).env("PROPTEST_DISABLE_FAILURE_PERSISTENCE", "yes");
    if mutant.is_some() {
        // Not every trial of a fault shows the defect.
        command.env("HARD_TRIALS", "3");
    }
    let output = command.output().context("cannot start `timeout` of coreutils")?;
    let text = String::from_utf8_lossy(&output.stdout);
    ensure!(!text.contains("running 0 tests"), "{} has no test {test}", binary.target);
    let outcome = match output.status.code() {
        Some(0) => Outcome::Passed,
        // The exit codes of `timeout`.
        Some(124 | 137) => Outcome::Inconclusive,
        _ if text.contains("NOT EXERCISED") => Outcome::Inconclusive,
        _ if binary.target.name == "hard_cases" && !text.contains(SAFETY_BROKEN) => Outcome::Inconclusive,
        _ => Outcome::Failed,
    };
    match (mutant, outcome) {
        (None, Outcome::Failed | Outcome::Inconclusive) => println!("{test} fails without a mutant:\n{text}"),
        (Some(_), Outcome::Inconclusive) => println!("{test} hung, missed its fault, or broke no safety law"),
        _ => {}
    }
    Ok(outcome)
}

fn simulation_finds(mutant: &str, violation: &str) -> Result<bool> {
    let backend = if mutant.starts_with("paxos-") { "paxos" } else { "raft" };
    for first in (1..SEEDS).step_by(SEEDS_PER_BATCH) {
        let mut simulator = Command::new(copy().join("target/debug/election-sim"));
        simulator.args(["--backend", backend, "--keep-going"]);
        simulator.args([format!("--first={first}"), format!("--seeds={SEEDS_PER_BATCH}")]);
        let output = simulator.env(ACTIVE, mutant).output().context("cannot start the simulator")?;
        let text = String::from_utf8_lossy(&output.stdout);
        if text.lines().any(|line| line.starts_with("seed ") && line.contains(violation)) {
            return Ok(true);
        }
    }
    Ok(false)
}
