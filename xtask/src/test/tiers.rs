//! Which tests `cargo xtask test` runs, which only with `--all`, and which need the machine to themselves.

use anyhow::{Result, ensure};

use crate::{
    binaries::Binary,
    metadata::{self, Package},
};

/// The tests that run only with `--all`: package, and test program or [`EVERY`]. All others always run.
const ONLY_WITH_ALL: &[(&str, &str)] = &[
    ("testkit", "clusters"),
    ("testkit", "servers"),
    ("testkit", "interop"),
    ("examples", EVERY),
    ("elect", "elect"),
    ("models", EVERY),
    ("testkit", "chaos"),
    ("testkit", "hard_cases"),
    ("election-raft", "many_elections"),
    ("election-raft", "flood"),
    ("election-raft", "many_sessions"),
    ("election-zookeeper", "load"),
    ("election-postgres", "postgres"),
    ("election-kubernetes", "kubernetes"),
    ("bench", EVERY),
    ("sim", EVERY),
    ("xtask", EVERY),
];

const EVERY: &str = "*";

/// The test programs that keep all cores busy, and would make the tests of others miss their deadlines.
const ALONE: &[(&str, &str)] = &[
    ("testkit", "chaos"),
    ("testkit", "clusters"),
    ("testkit", "conformance"),
    ("election-raft", "failover"),
    ("election-raft", "many_elections"),
    ("election-raft", "flood"),
    ("election-raft", "many_sessions"),
    ("election-zookeeper", "load"),
    ("models", "lib"),
];

pub(super) fn runs_alone(program: &Binary) -> bool {
    ALONE.iter().any(|(package, target)| program.is(package, target))
}

/// What to test, as arguments for cargo.
#[derive(Debug, Default)]
pub(super) struct Selection {
    pub(super) packages: Vec<String>,
    /// Empty: all programs of these packages.
    pub(super) programs: Vec<String>,
}

/// `asked`: only these packages; none means every one.
pub(super) fn select(all: bool, asked: &[String]) -> Result<Selection> {
    let packages = metadata::packages()?;
    for name in asked {
        ensure!(packages.iter().any(|package| package.name == *name), "there is no package {name}");
    }
    let packages = packages.into_iter().filter(|package| asked.is_empty() || asked.contains(&package.name));
    if all {
        let packages = flags("--package", packages.map(|package| package.name));
        return Ok(Selection { packages, programs: Vec::new() });
    }
    let packages: Vec<Package> = packages.filter(|package| !is_listed(&package.name, EVERY)).collect();
    ensure!(!packages.is_empty(), "the tests of {} run only with --all", asked.join(", "));
    let always = packages.iter().flat_map(|package| {
        package.tests.iter().filter(move |test| !is_listed(&package.name, test)).cloned()
    });
    let programs = ["--lib".to_owned()].into_iter().chain(flags("--test", always)).collect();
    let packages = flags("--package", packages.iter().map(|package| package.name.clone()));
    Ok(Selection { packages, programs })
}

fn is_listed(package: &str, test: &str) -> bool {
    ONLY_WITH_ALL.contains(&(package, test))
}

fn flags(flag: &str, values: impl Iterator<Item = String>) -> Vec<String> {
    values.flat_map(|value| [flag.to_owned(), value]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_listed_program_exists() -> Result<()> {
        let packages = metadata::packages()?;
        for (package, test) in ONLY_WITH_ALL.iter().chain(ALONE) {
            let exists = |it: &Package| {
                it.name == *package && ([EVERY, "lib"].contains(test) || it.tests.iter().any(|it| it == test))
            };
            assert!(packages.iter().any(exists), "there is no test program {package} {test}");
        }
        Ok(())
    }

    #[test]
    fn long_tests_are_built_only_with_all() -> Result<()> {
        let always = select(false, &["election-zookeeper".to_owned()])?;
        assert_eq!(always.packages, ["--package", "election-zookeeper"]);
        assert_eq!(always.programs, ["--lib", "--test", "zk"]);
        assert_eq!(select(true, &["election-zookeeper".to_owned()])?.programs, [""; 0]);
        let error = |asked: &str| select(false, &[asked.to_owned()]).unwrap_err().to_string();
        assert_eq!(error("models"), "the tests of models run only with --all");
        assert_eq!(error("modles"), "there is no package modles");
        Ok(())
    }
}
