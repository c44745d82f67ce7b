//! Reads the workspace's packages and test targets from `cargo metadata`.

use anyhow::{Context, Result};
use serde_json::Value;

use crate::{binaries::Target, run::Run};

/// A package of the workspace.
#[derive(Debug)]
pub(crate) struct Package {
    pub(crate) name: String,
    /// The names of the package's normal and build dependencies, including optional dependencies.
    pub(crate) dependencies: Vec<String>,
    pub(crate) features: Vec<String>,
    /// The targets that `cargo test` runs, excluding doc tests.
    pub(crate) tests: Vec<Target>,
    /// The benchmarks, and the test binaries whose manifest entry has `test = false`.
    pub(crate) extended_tests: Vec<Target>,
}

/// Returns all packages of the workspace.
pub(crate) fn packages() -> Result<Vec<Package>> {
    let metadata = Run::cargo().args(["metadata", "--no-deps", "--format-version", "1"]).output()?;
    parse(&metadata).context("cargo metadata is not as expected")
}

/// Returns the targets that `cargo test --workspace` runs.
pub(crate) fn default_targets(packages: &[Package]) -> Vec<Target> {
    packages.iter().flat_map(|package| &package.tests).cloned().collect()
}

/// Returns all targets that have tests, including the extended tests.
pub(crate) fn all_targets(packages: &[Package]) -> Vec<Target> {
    packages.iter().flat_map(|package| package.tests.iter().chain(&package.extended_tests)).cloned().collect()
}

fn parse(metadata: &str) -> Option<Vec<Package>> {
    let metadata: Value = serde_json::from_str(metadata).ok()?;
    metadata["packages"].as_array()?.iter().map(package).collect()
}

fn package(package: &Value) -> Option<Package> {
    let names = |of: &Value, chosen: fn(&Value) -> bool| -> Option<Vec<String>> {
        let chosen = of.as_array()?.iter().filter(|value| chosen(value));
        chosen.map(|value| value["name"].as_str().map(str::to_owned)).collect()
    };
    let name = package["name"].as_str()?;
    let targets = |chosen: fn(&Value) -> bool| -> Option<Vec<Target>> {
        let chosen = package["targets"].as_array()?.iter().filter(|target| chosen(target));
        chosen.map(|target| Target::parse(name, target)).collect()
    };
    Some(Package {
        name: name.to_owned(),
        dependencies: names(&package["dependencies"], |dependency| dependency["kind"] != "dev")?,
        features: package["features"].as_object()?.keys().cloned().collect(),
        tests: targets(|target| target["test"] == true)?,
        extended_tests: targets(|target| {
            target["test"] == false && matches!(target["kind"][0].as_str(), Some("test" | "bench"))
        })?,
    })
}
