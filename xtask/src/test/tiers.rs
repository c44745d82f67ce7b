//! Which tests `cargo xtask test` runs, which only with `--all`, and which need the machine to themselves.

use anyhow::{Result, ensure};

use crate::{
    binaries::Binary,
    cli::TestArguments,
    metadata::{self, Package},
};

/// The tests that run only with `--all`: package, and test program or [`EVERY`]. All others always run.
const ONLY_WITH_ALL: &[(&str, &str)] = &[
    ("testkit", "clusters"),
    ("testkit", "servers"),
    ("testkit", "interop"),
    ("examples", EVERY),
    ("elect", EVERY),
    ("models", EVERY),
    ("testkit", "chaos"),
    ("testkit", "hard_cases"),
    ("election-raft", "failover"),
    ("election-raft", "many_elections"),
    ("election-raft", "flood"),
    ("election-raft", "many_sessions"),
    ("election-zk", "load"),
    ("election-postgres", "postgres"),
    ("election-kubernetes", EVERY),
    ("bench", EVERY),
    ("sim", EVERY),
    ("xtask", EVERY),
];

const EVERY: &str = "*";

/// Modules of the other test programs that run only with `--all`, or by name: faults and changes of whole clusters, and
/// load.
const SLOW_MODULES: &[&str] = &[
    "certificate_rotation",
    "cluster_identity",
    "ensemble_identity",
    "membership",
    "recovery",
    "scale",
    "server_faults",
];

/// The conformance laws: package and test program. They mostly wait, so the other programs are built meanwhile.
pub(super) const LAWS: (&str, &str) = ("testkit", "conformance");

/// The test programs that keep all cores busy, and would make the tests of others miss their deadlines.
const ALONE: &[(&str, &str)] = &[
    ("testkit", "chaos"),
    ("testkit", "clusters"),
    ("election-raft", "failover"),
    ("election-raft", "many_elections"),
    ("election-raft", "flood"),
    ("election-raft", "many_sessions"),
    ("election-zk", "load"),
    ("models", "lib"),
];

pub(super) fn runs_alone(program: &Binary) -> bool {
    ALONE.iter().any(|(package, target)| program.is(package, target))
}

/// What to test.
#[derive(Debug, Default)]
pub(super) struct Selection {
    pub(super) packages: Vec<String>,
    /// Arguments for cargo.
    pub(super) features: Vec<String>,
    /// Arguments for cargo. Empty: all programs of these packages.
    pub(super) programs: Vec<String>,
    /// The user's arguments for the test programs.
    filter: Vec<String>,
    skipped_modules: &'static [&'static str],
}

impl Selection {
    /// The arguments for a test program. Unit tests are never skipped, whatever their module is called.
    pub(super) fn arguments(&self, program: &Binary) -> Vec<String> {
        let skipped = self.skipped_modules.iter().filter(|_| !program.is_library());
        self.filter.iter().cloned().chain(skipped.map(|module| format!("--skip={module}::"))).collect()
    }
}

pub(super) fn select(arguments: &TestArguments) -> Result<Selection> {
    let mut packages = metadata::packages()?;
    let asked = &arguments.packages;
    let filter = arguments.filter.clone();
    for name in asked {
        ensure!(packages.iter().any(|package| package.name == *name), "there is no package {name}");
    }
    packages.retain(|package| asked.is_empty() || asked.contains(&package.name));
    if arguments.all {
        let packages = packages.into_iter().map(|package| package.name).collect();
        return Ok(Selection {
            packages,
            features: vec!["--all-features".to_owned()],
            programs: Vec::new(),
            filter,
            skipped_modules: &[],
        });
    }
    packages.retain(|package| !is_listed(&package.name, EVERY));
    ensure!(!packages.is_empty(), "the tests of {} run only with --all", asked.join(", "));
    let features = packages.iter().flat_map(without_kubernetes).collect::<Vec<_>>().join(",");
    let programs = packages.iter().flat_map(|package| {
        package
            .tests
            .iter()
            .filter(move |test| !is_listed(&package.name, test))
            .map(|test| format!("--test={test}"))
    });
    let names_tests = filter.first().is_some_and(|first| !first.starts_with('-'));
    Ok(Selection {
        packages: packages.iter().map(|package| package.name.clone()).collect(),
        features: vec!["--no-default-features".to_owned(), format!("--features={features}")],
        programs: ["--lib".to_owned()].into_iter().chain(programs).collect(),
        filter,
        skipped_modules: if names_tests { &[] } else { SLOW_MODULES },
    })
}

/// All features but those for Kubernetes, whose client takes long to compile. `default` may include them. Without them
/// testkit has no fault injection either, which only the tests of `--all` use.
fn without_kubernetes(package: &Package) -> impl Iterator<Item = String> {
    let features =
        package.features.iter().filter(|name| *name != "default" && !name.starts_with("kubernetes"));
    features.map(|feature| format!("{}/{feature}", package.name))
}

fn is_listed(package: &str, test: &str) -> bool {
    ONLY_WITH_ALL.contains(&(package, test))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run::Run;

    #[test]
    fn every_listed_program_exists() -> Result<()> {
        let packages = metadata::packages()?;
        for (package, test) in ONLY_WITH_ALL.iter().chain(ALONE).chain([&LAWS]) {
            let exists = |it: &Package| {
                it.name == *package && ([EVERY, "lib"].contains(test) || it.tests.iter().any(|it| it == test))
            };
            assert!(packages.iter().any(exists), "there is no test program {package} {test}");
        }
        Ok(())
    }

    #[test]
    fn every_listed_module_exists() -> Result<()> {
        let files = Run::new("git").args(["ls-files", ":/*/tests/*"]).output()?;
        for module in SLOW_MODULES {
            assert!(files.contains(&format!("/{module}.rs")), "there is no test module {module}");
        }
        Ok(())
    }

    fn selection(all: bool, package: &str, filter: &[&str]) -> Result<Selection> {
        let filter = filter.iter().map(ToString::to_string).collect();
        select(&TestArguments { all, packages: vec![package.to_owned()], filter })
    }

    #[test]
    fn long_tests_are_built_only_with_all() -> Result<()> {
        assert_eq!(selection(false, "election-zk", &[])?.programs, ["--lib", "--test=zk"]);
        assert_eq!(selection(true, "election-zk", &[])?.programs, [""; 0]);
        let features = selection(false, "election", &[])?.features.concat();
        assert!(features.contains("election/etcd") && !features.contains("kubernetes"), "{features}");
        let error = |package| selection(false, package, &[]).unwrap_err().to_string();
        assert_eq!(error("models"), "the tests of models run only with --all");
        assert_eq!(error("modles"), "there is no package modles");
        Ok(())
    }

    #[test]
    fn slow_modules_run_with_all_or_by_name() -> Result<()> {
        let skips = |all, filter, target| -> Result<bool> {
            let arguments =
                selection(all, "election-etcd", filter)?.arguments(&Binary::named("election-etcd", target));
            Ok(arguments.contains(&"--skip=scale::".to_owned()))
        };
        assert!(skips(false, &[], "etcd")? && skips(false, &["--nocapture"], "etcd")?);
        assert!(
            !skips(true, &[], "etcd")? && !skips(false, &["scale"], "etcd")? && !skips(false, &[], "lib")?
        );
        Ok(())
    }
}
