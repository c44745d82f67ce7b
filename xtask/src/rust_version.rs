//! Checks the minimum Rust versions that docs/operations.md documents.

use std::fs;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::{
    machine::{self, needs},
    metadata,
    run::{Run, target_dir},
    steps::Steps,
};

/// The minimum version of the workspace, and so of every feature that is not in `LATER`.
const MINIMUM: &str = env!("CARGO_PKG_RUST_VERSION");

/// The features whose dependencies need a later version.
const LATER: [(&str, &str); 2] = [("kubernetes", KUBE), ("sqlx", "1.94")];

/// The minimum version of kube, and so of `elect` with its default features.
const KUBE: &str = "1.89";

/// Returns each minimum version, with the facade's features that need it.
fn features_by_version() -> Result<Vec<(&'static str, Vec<String>)>> {
    let facade = metadata::packages()?.into_iter().find(|package| package.name == "election");
    let mut others = Vec::from_iter(facade.context("no facade")?.features);
    others.retain(|feature| LATER.iter().all(|(later, _)| feature != later));
    let later = LATER.map(|(feature, version)| (version, vec![feature.to_owned()]));
    Ok([(MINIMUM, others)].into_iter().chain(later).collect())
}

/// Checks that no locked dependency of a feature declares a later version than that feature's minimum. This
/// compiles nothing. Clippy checks our use of `std`, and only [`build`] finds other incompatibilities.
pub(crate) fn check_lock_file() -> Result<()> {
    let all = Run::cargo().args(["metadata", "--all-features", "--format-version=1"]).output()?;
    let all = serde_json::from_str(&all)?;
    for (version, features) in features_by_version()? {
        let tree = Run::cargo()
            .args(["tree", "--package=election", "--edges=normal,build", "--prefix=none"])
            .args(["--features", &features.join(",")])
            .output()?;
        let too_new = too_new(&all, &tree, version).join("; ");
        ensure!(too_new.is_empty(), "{too_new}: take a release for Rust {version}, or raise the minimum");
    }
    Ok(())
}

/// `cargo xtask rust-version`: compiles with each minimum version.
pub(crate) fn build(steps: &mut Steps) -> Result<()> {
    let provided = machine::provide(needs::BUILD)?;
    let check = |version: &str| -> Result<Run> {
        let programs = machine::conda::rust(version)?.join("bin");
        let cargo = provided.to(Run::new(programs.join("cargo"))).env("RUSTC", programs.join("rustc"));
        Ok(cargo.env("CARGO_TARGET_DIR", target_dir().join("rust-version").join(version)).args(["check"]))
    };
    for (version, features) in features_by_version()? {
        steps.run(&format!("an application on Rust {version}"), || {
            check(version)?.args(["--manifest-path", &application(version, &features)?]).succeed()
        });
    }
    steps.run(&format!("the demo and raft-node on Rust {MINIMUM}"), || {
        check(MINIMUM)?.args(["--locked", "--package=examples", "--bin=billing"]).succeed()?;
        check(MINIMUM)?.args(["--locked", "--package=election-raft", "--features=cli"]).succeed()
    });
    steps.run(&format!("elect on Rust {KUBE}"), || {
        check(KUBE)?.args(["--locked", "--package=elect"]).succeed()
    });
    Ok(())
}

/// Creates an edition-2021 application with the documented settings, and returns the path of its manifest. It has
/// no lock file, so cargo chooses among the current releases, as it does for a user.
fn application(version: &str, features: &[String]) -> Result<String> {
    let folder = target_dir().join("rust-version/application");
    let _ = fs::remove_dir_all(&folder);
    fs::create_dir_all(folder.join("src"))?;
    fs::write(folder.join("src/lib.rs"), "")?;
    let root = std::env::current_dir()?;
    let manifest = format!(
        "[workspace]\n\
         [package]\nname = \"application\"\nedition = \"2021\"\nrust-version = \"{version}\"\nresolver = \"3\"\n\
         [dependencies]\nelection = {{ path = {root:?}, features = {features:?} }}\n"
    );
    let path = folder.join("Cargo.toml");
    fs::write(&path, manifest)?;
    Ok(path.display().to_string())
}

fn too_new(metadata: &Value, tree: &str, ours: &str) -> Vec<String> {
    let minor = |version: &str| version.split('.').nth(1)?.parse::<u32>().ok();
    let packages = metadata["packages"].as_array().into_iter().flatten();
    let problem = |package: &Value| {
        let name = format!("{} v{}", package["name"].as_str()?, package["version"].as_str()?);
        let needs = package["rust_version"].as_str().filter(|needs| minor(needs) > minor(ours))?;
        tree.lines().any(|line| line.starts_with(&name)).then(|| format!("{name} needs Rust {needs}"))
    };
    packages.filter_map(problem).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_later_rust_of_a_shipped_dependency_counts() {
        let package = |name, needs| json!({ "name": name, "version": "1.0.0", "rust_version": needs });
        let packages = [package("new", "1.100"), package("same", "1.90.0"), package("unused", "1.95")];
        let found = too_new(&json!({ "packages": packages }), "new v1.0.0\nsame v1.0.0", "1.90");
        assert_eq!(found, ["new v1.0.0 needs Rust 1.100"]);
    }
}
