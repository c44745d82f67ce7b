//! Runs the compiler, clippy and rustdoc on the workspace with all features. Also lints the facade as users build it:
//! with each backend alone, and with none.

use anyhow::{Context, Result};

use crate::{machine::Provided, metadata, mutants, run::Run, steps::Steps};

/// The package whose features users choose from.
const FACADE: &str = "election";

pub(super) fn all(steps: &mut Steps, provided: &Provided) {
    let all = ["clippy", "--workspace", "--all-targets", "--all-features", "--keep-going"];
    steps.run("clippy, all features", || deny_warnings(provided, Run::cargo().args(all)));
    // The remaining steps would only repeat these errors.
    if steps.any_failed() {
        return;
    }
    steps.run("clippy, every backend alone and none", || {
        let packages = metadata::packages()?;
        let facade = packages.iter().find(|package| package.name == FACADE).context("no facade")?;
        // As a user builds it: other packages and tests would turn more features on.
        let alone = || Run::cargo().args(["clippy", "--package", FACADE, "--no-default-features"]);
        deny_warnings(provided, alone())?;
        // `kubernetes-any-version` builds only in an application that selects a version, as `kubernetes` does.
        let skipped = ["default", "kubernetes-any-version"];
        let mut backends = facade.features.iter().filter(|feature| !skipped.contains(&feature.as_str()));
        backends.try_for_each(|backend| deny_warnings(provided, alone().args(["--features", backend])))
    });
    steps.run("the mutants apply and compile", || mutants::check(provided));
    steps.run("docs", || {
        let doc = Run::cargo().args(["doc", "--workspace", "--all-features", "--no-deps"]);
        provided.to(doc).env("RUSTDOCFLAGS", "-D warnings").succeed()
    });
}

/// Runs clippy with warnings as errors. `-D warnings` is passed as an argument: in RUSTFLAGS it would rebuild every
/// dependency.
fn deny_warnings(provided: &Provided, run: Run) -> Result<()> {
    provided.to(run).args(["--", "-D", "warnings"]).succeed()
}
