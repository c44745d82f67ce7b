//! Checks that no dependency of the shipped crates needs a newer Rust than the workspace's `rust-version`.
//!
//! Clippy checks the same for our use of `std`. Only a build with that Rust version can find any other
//! incompatibility, so a GitHub workflow runs such a build.

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::{metadata, run::Run};

/// The feature whose documentation names a later Rust.
const EXEMPT: &str = "sqlx";

pub(super) fn check() -> Result<()> {
    let packages = metadata::packages()?;
    let facade = packages.iter().find(|package| package.name == "election").context("no facade")?;
    let features = facade.features.iter().filter(|feature| *feature != EXEMPT);
    let tree = Run::cargo()
        .args(["tree", "--package=election", "--package=elect", "--edges=normal,build", "--prefix=none"])
        .args(features.map(|feature| format!("--features=election/{feature}")))
        .output()?;
    let all = Run::cargo().args(["metadata", "--all-features", "--format-version=1"]).output()?;
    let too_new = too_new(&serde_json::from_str(&all)?, &tree, env!("CARGO_PKG_RUST_VERSION"));
    ensure!(too_new.is_empty(), "{}: take an earlier release, or raise rust-version", too_new.join("; "));
    Ok(())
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
