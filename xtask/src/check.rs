//! `cargo xtask check` and `cargo xtask deny`: the static checks.

mod dependencies;
mod guide;
mod links;
mod lints;
mod sources;

use anyhow::Result;

use crate::{
    machine::{self, Provided},
    mutants,
    run::{Run, on_path},
    steps::Steps,
};

/// Runs the checks that compile nothing, then clippy, and with `long` the other lints. Each of these three stages runs only
/// if the one before has passed.
pub(crate) fn all(steps: &mut Steps, long: bool) {
    steps.run("format", || Run::cargo().args(["fmt", "--all", "--check"]).succeed());
    steps.run("lock file", lock_file);
    steps.run("sources", sources::check);
    steps.run("links", links::check);
    steps.run("the guide's code matches the examples", guide::check);
    steps.run("markers of the generated comparison", crate::compare::check);
    steps.run("dependencies", dependencies::check);
    steps.run("the mutants apply", mutants::update_copy);
    steps.run("every test binary has a suite", crate::test::check);
    let mut provided = Provided::default();
    steps.then("clippy, all features", || {
        provided = machine::provide(machine::needs::BUILD)?;
        lints::clippy(&provided)
    });
    if long && !steps.any_failed() {
        lints::long(steps, &provided);
    }
}

/// Fails if `Cargo.lock` is out of date.
fn lock_file() -> Result<()> {
    Run::cargo().args(["metadata", "--locked", "--format-version", "1"]).output().map(drop)
}

/// Licences, bans and sources of all dependencies. Advisories would have to be fetched; CI may be offline.
pub(crate) fn deny() -> Result<()> {
    if on_path("cargo-deny").is_none() && !Run::cargo().args(["deny", "--version"]).try_quietly() {
        // Not optimised: it is built once for one run of a second.
        Run::cargo().args(["install", "--debug", "--locked", "cargo-deny"]).succeed()?;
    }
    Run::cargo()
        .args(["deny", "--all-features", "check", "--hide-inclusion-graph", "licenses", "bans", "sources"])
        .succeed()
}
