//! The checks that run the compiler: clippy and rustdoc.

use anyhow::{Context, Result};

use crate::{machine::Provided, metadata, mutants, run::Run, steps::Steps};

/// The package whose features users choose from.
const FACADE: &str = "election";

/// Lints the whole workspace with all features.
pub(super) fn clippy(provided: &Provided) -> Result<()> {
    let all = ["clippy", "--workspace", "--all-features", "--keep-going"];
    // `--all-targets` would lint every binary a second time, as a benchmark harness.
    let targets = ["--lib", "--bins", "--examples", "--tests", "--bench=*"];
    deny_warnings(provided, Run::cargo().args(all).args(targets))?;
    // `--tests` omits the extended test binaries, and overrides `--test` in the same command.
    deny_warnings(provided, Run::cargo().args(all).args(["--test=*"]))
}

/// Runs the checks that are too slow to run on every change: clippy for each feature, the mutant builds and rustdoc.
/// The `election` crate is linted as users build it, with each backend alone and with none. The testkit is linted in
/// the same way, because the backends' tests build it with only some features.
pub(super) fn long(steps: &mut Steps, provided: &Provided) {
    steps.run("clippy, every backend alone and none", || {
        each_feature_alone(provided, FACADE, &["default"])?;
        // No code of the testkit depends on `faketime`.
        each_feature_alone(provided, "testkit", &["default", "faketime"])
    });
    steps.run("the mutants compile", || mutants::check(provided));
    steps.run("docs", || {
        let doc = Run::cargo().args(["doc", "--workspace", "--all-features", "--no-deps"]);
        provided.to(doc).env("RUSTDOCFLAGS", "-D warnings").succeed()
    });
}

/// Lints a package without features, and with each one that is not skipped.
fn each_feature_alone(provided: &Provided, name: &str, skipped: &[&str]) -> Result<()> {
    let packages = metadata::packages()?;
    let package =
        packages.iter().find(|package| package.name == name).with_context(|| format!("no {name}"))?;
    // Lint only this package, because other packages and test targets would enable more features.
    let alone = || Run::cargo().args(["clippy", "--package", name, "--no-default-features"]);
    deny_warnings(provided, alone())?;
    let mut features = package.features.iter().filter(|feature| !skipped.contains(&feature.as_str()));
    features.try_for_each(|feature| deny_warnings(provided, alone().args(["--features", feature])))
}

/// Runs clippy with warnings as errors. `-D warnings` is passed as an argument: in RUSTFLAGS it would rebuild every
/// dependency.
fn deny_warnings(provided: &Provided, run: Run) -> Result<()> {
    provided.to(run).args(["--", "-D", "warnings"]).succeed()
}
