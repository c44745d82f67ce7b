//! `cargo xtask mutants`: injects known bugs into a copy of the sources, and checks that a test catches each.
//!
//! `verification/mutants/README.md` describes the patches.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use anyhow::{Context, Result, bail, ensure};

use crate::{
    binaries::{self, Binary, Target},
    cli::MutantsArguments,
    machine::{self, Provided, needs},
    run::{self, Run},
    steps::Steps,
    test::{self, SAFETY_BROKEN},
};

const PATCHES: &str = "verification/mutants";

/// The environment variable that names the active mutant.
const ACTIVE: &str = "MUTANT";

/// In seconds, far above what any test takes. A test that hangs has caught nothing.
const TIMEOUT: &str = "600";

/// The simulation must find a mutant within this many seeds.
const SEEDS: usize = 600;
const SEEDS_PER_BATCH: usize = 6;

/// One patch.
#[derive(Debug)]
struct Mutant {
    name: String,
    description: String,
    detectors: Vec<Detector>,
}

/// What must catch a mutant.
#[derive(Debug, PartialEq, Eq)]
enum Detector {
    Test {
        target: Target,
        test: String,
    },
    /// The simulation reports a violation that contains this text.
    Simulation(String),
}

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

/// For each mutant, the tests that catch it.
pub(crate) fn tests() -> Result<BTreeMap<String, Vec<(Target, String)>>> {
    let test = |detector| match detector {
        Detector::Test { target, test } => Some((target, test)),
        Detector::Simulation(_) => None,
    };
    Ok(select(&[])?
        .into_iter()
        .map(|it| (it.name, it.detectors.into_iter().filter_map(test).collect()))
        .collect())
}

/// Checks that the patches apply, and that the result compiles.
pub(crate) fn check(provided: &Provided) -> Result<()> {
    // Include one test target, so that cargo resolves the same dependency features as for clippy and reuses that build.
    cargo_in_copy(provided)?
        .args(["check", "--workspace", "--all-features", "--lib", "--test", "axum"])
        .succeed()
}

/// All patches, in the order in which they are applied.
fn patches() -> Result<Vec<PathBuf>> {
    let mut files = fs::read_dir(PATCHES)?.map(|file| Ok(file?.path())).collect::<Result<Vec<_>>>()?;
    files.retain(|file| file.extension().is_some_and(|extension| extension == "patch"));
    files.sort();
    Ok(files)
}

fn select(names: &[String]) -> Result<Vec<Mutant>> {
    let read = |file: &PathBuf| {
        let name = file.file_stem().unwrap_or_default().to_string_lossy();
        parse(&name, &fs::read_to_string(file)?).with_context(|| file.display().to_string())
    };
    let mut mutants = patches()?.iter().map(read).collect::<Result<Vec<_>>>()?;
    if let Some(name) = names.iter().find(|name| mutants.iter().all(|mutant| !mutant.name.starts_with(*name)))
    {
        bail!("there is no mutant {name:?}: see `cargo xtask mutants --list`");
    }
    mutants.retain(|mutant| names.is_empty() || names.iter().any(|name| mutant.name.starts_with(name)));
    Ok(mutants)
}

fn parse(name: &str, patch: &str) -> Result<Mutant> {
    let (header, diff) = patch.split_once("\n--- ").context("it has no diff")?;
    // Otherwise a flaky test could appear to catch a mutant that is never active.
    ensure!(diff.contains(&format!("\"{name}\"")), "its code does not compare {ACTIVE} with {name:?}");
    let mut detectors = Vec::new();
    for line in header.lines() {
        if let Some(test) = line.strip_prefix("Test: ") {
            let words: Vec<String> = test.split_whitespace().map(str::to_owned).collect();
            let Ok([package, target, test]) = <[String; 3]>::try_from(words) else {
                bail!("{line:?} is not `Test: PACKAGE TARGET TEST`");
            };
            detectors.push(Detector::Test { target: Target { package, name: target }, test });
        } else if let Some(violation) = line.strip_prefix("Simulation: ") {
            detectors.push(Detector::Simulation(violation.to_owned()));
        }
    }
    ensure!(detectors.iter().any(|it| matches!(it, Detector::Test { .. })), "it has no line `Test: …`");
    let description = header.lines().next().unwrap_or_default().to_owned();
    Ok(Mutant { name: name.to_owned(), description, detectors })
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

impl fmt::Display for Detector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Test { target, test } => write!(f, "{} {test}", target.package),
            Self::Simulation(violation) => write!(f, "simulation: {violation}"),
        }
    }
}

fn run_test(binary: &Binary, test: &str, mutant: Option<&str>, slow: &str) -> Result<Outcome> {
    let mut command = Command::new("timeout");
    command.args(["--kill-after=5", TIMEOUT]).arg(&binary.program).args(["--exact", test]);
    command.current_dir(&binary.folder).stdin(Stdio::null()).env(ACTIVE, mutant.unwrap_or_default());
    // What the gate runs must catch the mutant with the gate's seeds.
    command.envs(test::FIXED_SEEDS.iter().copied()).env("TESTKIT_SLOW", slow);
    command.envs([("CI", "true"), test::NO_LOCK_FILES]).env("PROPTEST_DISABLE_FAILURE_PERSISTENCE", "yes");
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

#[cfg(test)]
mod tests {
    use super::*;

    const DIFF: &str = "\n--- a/x.rs\n+++ b/x.rs\n+if mutant == Ok(\"late\") {}\n";

    #[test]
    fn the_header_names_what_catches_the_mutant() -> Result<()> {
        let mutant =
            parse("late", &format!("Too late.\n\nTest: core lib a::b\nSimulation: still led\n{DIFF}"))?;
        assert_eq!(mutant.description, "Too late.");
        let detectors: Vec<String> = mutant.detectors.iter().map(Detector::to_string).collect();
        assert_eq!(detectors, ["core a::b", "simulation: still led"]);
        Ok(())
    }

    #[test]
    fn a_patch_that_could_prove_nothing_is_refused() {
        let error = |name, header| parse(name, &format!("{header}{DIFF}")).unwrap_err().to_string();
        assert!(error("late", "Too late.").contains("no line `Test"));
        assert!(error("late", "Test: a::b").contains("PACKAGE TARGET TEST"));
        assert!(error("early", "Test: core lib a::b").contains("does not compare"));
    }
}
