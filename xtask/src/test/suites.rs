//! Defines the test suites: `gate`, which every change must pass, and the extended suites.
//!
//! The `gate` suite runs the tests of `cargo test --workspace --all-features --exclude bench`, so a new test runs by
//! default. To exclude a test from it, state the reason next to the test: `#[ignore = "extended: REASON"]` for one
//! test, or `test = false` in the manifest for a whole test binary. The extended suites include those tests.

use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::{
    binaries::Target,
    machine::needs::*,
    metadata::{self, all_targets, default_targets},
};

/// A named selection of tests.
#[derive(Debug)]
pub(super) struct Suite {
    pub(super) name: &'static str,
    about: &'static str,
    /// Each row has a pattern for a test binary (`PACKAGE TARGET`), and patterns for its tests. A binary uses the
    /// first row that matches, and binaries start in the order of their rows. `*` matches any text.
    programs: &'static [(&'static str, &'static [&'static str])],
    /// The prerequisites in addition to [`SERVERS`].
    needs: &'static [&'static [Need]],
    /// Environment variables for the test binaries. Variables that the user has set take precedence.
    pub(super) environment: &'static [(&'static str, &'static str)],
    /// The suite runs an ignored test if the reason in its `#[ignore]` attribute starts with one of these.
    ignore_reasons: &'static [&'static str],
    pub(super) options: &'static [&'static str],
    /// The number of test binaries that run concurrently.
    pub(super) at_a_time: usize,
    /// Patterns for the test binaries that run by themselves, before the others.
    alone: &'static [&'static str],
    /// Whether the servers keep their data in memory.
    pub(super) in_memory: bool,
    /// A test binary is killed if none of its tests finishes for this long.
    pub(super) patience: Duration,
}

const ALL: &[&str] = &["*"];

/// The `#[ignore]` reason of a function that is not a test, but that a test runs as a child process.
const CHILD_PROCESS: &str = "the entry point of a child process";

/// Makes the property tests try the same few cases in each run.
pub(crate) const FIXED_SEEDS: &[(&str, &str)] = &[("PROPTEST_RNG_SEED", "1"), ("PROPTEST_CASES", "64")];

const MANY_SEEDS: &[(&str, &str)] = &[
    ("JOB_SEEDS", "72"),
    ("SHARD_SEEDS", "many"),
    ("YIELDING_SEEDS", "2000"),
    ("SIM_SEEDS", "20"),
    ("STORE_SEEDS", "40"),
];

const GATE: Suite = Suite {
    name: "gate",
    about: "the tests that every change must pass (default)",
    programs: &[
        // The slowest binaries start first, so that one core is not idle at the end of the run.
        ("testkit conformance", ALL),
        ("election-zk *", ALL),
        ("election-etcd etcd", ALL),
        ("election-raft raft", ALL),
        ("examples billing", ALL),
        ("elect elect", ALL),
        // The few unit tests of the benchmarks are not worth the minute that the package takes to build.
        ("bench *", &[]),
        ("*", ALL),
    ],
    environment: FIXED_SEEDS,
    // These tests are ignored only so that a plain `cargo test` passes for other users.
    ignore_reasons: &["needs root"],
    // Most tests are idle while a session expires, so two binaries fit on two cores. With three, tests miss deadlines.
    at_a_time: 2,
    alone: &[
        // The clients of all laws share the library's one thread. Beside a busy binary, their sessions would expire.
        "testkit conformance",
        // These tests start one JVM after another, which keeps both cores busy.
        "election-zk *",
        // The demo has a TTL of 100 ms, which its renewals miss beside a busy binary.
        "examples billing",
    ],
    patience: Duration::from_mins(5),
    ..LONG
};

const LONG: Suite = Suite {
    name: "",
    about: "",
    programs: &[],
    needs: &[],
    environment: &[],
    ignore_reasons: &["needs root", "extended: "],
    options: &[],
    at_a_time: 1,
    alone: &[],
    in_memory: true,
    patience: Duration::from_mins(15),
};

const SUITES: &[Suite] = &[
    GATE,
    Suite {
        name: "seeds",
        about: "all unit tests, with many more seeds and new random cases for the property tests",
        programs: &[
            ("bench lib", &[]),
            ("* lib", ALL),
            ("election *", ALL),
            ("election-core *", ALL),
            ("election-conformance *", ALL),
            ("sim *", ALL),
            ("xtask *", ALL),
        ],
        environment: MANY_SEEDS,
        ..LONG
    },
    Suite {
        name: "models",
        about: "exhaustive model checking of the election algorithms",
        programs: &[("models *", ALL)],
        ..LONG
    },
    Suite { name: "etcd", about: "all etcd backend tests", programs: &[("election-etcd *", ALL)], ..LONG },
    Suite { name: "zk", about: "all ZooKeeper backend tests", programs: &[("election-zk *", ALL)], ..LONG },
    Suite {
        name: "postgres",
        about: "all PostgreSQL backend tests",
        programs: &[("election-postgres *", ALL)],
        needs: &[PGBOUNCER, FAKETIME],
        ..LONG
    },
    Suite {
        name: "kubernetes",
        about: "all Kubernetes backend tests",
        programs: &[("election-kubernetes *", ALL)],
        needs: &[PREVIOUS_KUBERNETES, NAMESPACES],
        ..LONG
    },
    Suite {
        name: "raft",
        about: "all Raft backend tests, with the data on a real disk",
        programs: &[("election-raft *", ALL)],
        in_memory: false,
        ..LONG
    },
    Suite {
        name: "raft-idle",
        about: "an idle Raft group on a machine with busy CPUs, for ten minutes",
        programs: &[("election-raft failover", &["idle_on_busy_cores"])],
        environment: &[("IDLE_SECONDS", "600")],
        ignore_reasons: &["takes an hour"],
        in_memory: false,
        ..LONG
    },
    Suite { name: "paxos", about: "all Paxos backend tests", programs: &[("election-paxos *", ALL)], ..LONG },
    Suite {
        name: "store",
        about: "all Redis, Valkey and object store tests, including their conformance tests",
        programs: &[
            ("election-store *", ALL),
            ("testkit conformance", &["redis::*", "valkey::*", "minio::*"]),
        ],
        needs: &[REDIS, VALKEY, MINIO],
        environment: &[("FAILOVER_TRIALS", "20")],
        ..LONG
    },
    Suite {
        name: "elect",
        about: "`elect` on every backend, and with systemd, cron and psql",
        programs: &[("elect *", ALL)],
        needs: &[ZOOKEEPER, REDIS, MINIO, FAKETIME, OPENSSL, SYSTEMD, AROUND_ELECT],
        // One test sets file capabilities on a binary, and they have no effect in /dev/shm.
        in_memory: false,
        ..LONG
    },
    Suite {
        name: "page",
        about: "the web page of `elect serve`, in Chromium",
        programs: &[("elect elect", &["page::*"])],
        needs: &[CHROMIUM],
        ignore_reasons: &["needs chromium"],
        ..LONG
    },
    Suite {
        name: "examples",
        about: "the demo on every backend, the other examples and the guide",
        programs: &[("examples *", ALL)],
        needs: &[ZOOKEEPER, POSTGRES, KUBERNETES, REDIS, NAMESPACES],
        ..LONG
    },
    Suite {
        name: "applications",
        about: "builds and runs sample projects on other sqlx, kube and rustls versions, and checks what the library adds",
        programs: &[("examples programs", &["applications::*"])],
        needs: &[POSTGRES, KUBERNETES, MARIADB],
        ignore_reasons: &["needs the registry"],
        // Each test compiles a project, which uses all cores.
        options: &["--test-threads=1"],
        ..LONG
    },
    Suite {
        name: "coming-from",
        about: "the guide's migrations from other Rust libraries, each alongside the application's old release",
        programs: &[("examples programs", &["coming_from::*"])],
        needs: &[POSTGRES, KUBERNETES, REDIS],
        ignore_reasons: &["needs the registry"],
        // The tests first compile those libraries.
        patience: Duration::from_mins(30),
        ..LONG
    },
    Suite {
        name: "laws",
        about: "all conformance tests, on single servers and on clusters",
        programs: &[("testkit conformance", ALL), ("testkit clusters", ALL)],
        needs: &[OLDEST_ETCD, VALKEY, MINIO, NAMESPACES, CURATOR],
        ..LONG
    },
    Suite {
        name: "chaos",
        about: "every kind of fault on real clusters, and tests of the fault injection tools",
        programs: &[("testkit chaos", ALL), ("testkit servers", ALL)],
        needs: &[NAMESPACES, FAKETIME],
        ..LONG
    },
    Suite {
        name: "hard-cases",
        about: "the faults that other libraries most often get wrong, on every service",
        programs: &[("testkit hard_cases", ALL)],
        needs: &[NAMESPACES, FAKETIME],
        ..LONG
    },
    Suite {
        name: "maintenance",
        about: "restarts, outages, rotations, moves, backups and resets of every service, with default settings",
        programs: &[("testkit maintenance", ALL)],
        needs: &[MINIO, ETCDCTL],
        ..LONG
    },
    Suite {
        name: "interop",
        about: "elections shared with etcdctl, Curator and client-go",
        programs: &[("testkit interop", ALL)],
        needs: &[ETCDCTL, CURATOR, CLIENT_GO],
        ..LONG
    },
    Suite {
        name: "benches",
        about: "each benchmark once as a smoke test, and the limits on memory and threads",
        programs: &[("bench upgrades", &[]), ("bench*", ALL)],
        needs: &[MINIO, CLIENT_GO, CURATOR, PEERS],
        environment: &[("BENCH_SCENARIOS", "all"), ("BENCH_LIBRARIES", "1")],
        // All failover benchmarks count as one test, which also compiles the other libraries.
        patience: Duration::from_mins(30),
        ..LONG
    },
    Suite {
        name: "upgrades",
        about: "stored data, and an election shared with an earlier build, which `--from REVISION` selects",
        programs: &[("testkit stored_formats", ALL), ("bench upgrades", ALL)],
        ..LONG
    },
];

/// The extended tests that are separate commands instead of suites.
const COMMANDS: &[(&str, &str)] = &[
    ("xtask mutants", "checks that a test catches each injected bug; `mutants raft-` runs a subset"),
    ("xtask sim", "simulates a Raft group with many seeds, or a Paxos group with `--backend paxos`"),
    ("xtask fuzz", "fuzzes the embedded protocol, the URL parsers and job state, for five minutes each"),
    ("xtask check --all", "lints each feature alone, runs rustdoc, and compiles mutants"),
    ("xtask platforms", "type-checks for macOS and Windows; `--wine` runs the Windows tests"),
    ("xtask crates", "checks that each published crate builds from its package (`cargo publish --dry-run`)"),
    ("test", "tests the default features, and the errors for a backend that is not compiled in"),
];

/// The prerequisites of test binaries in every suite. A binary uses the first row that matches.
const SERVERS: &[(&str, &[&[Need]])] = &[
    ("election-zk *", &[ZOOKEEPER]),
    ("* lib", &[]),
    ("election-etcd etcd", &[OLDEST_ETCD, ETCDCTL, STRACE]),
    ("election-raft raft", &[NAMESPACES, OPENSSL, SYSTEMD]),
    ("election-store store", &[REDIS]),
    ("election-postgres *", &[POSTGRES]),
    ("election-kubernetes *", &[KUBERNETES]),
    ("examples billing", &[POSTGRES]),
    ("elect *", &[POSTGRES, KUBERNETES, NAMESPACES]),
    ("testkit stored_formats", &[ZOOKEEPER, POSTGRES, KUBERNETES, REDIS, MINIO]),
    ("testkit *", &[ZOOKEEPER, POSTGRES, KUBERNETES, REDIS]),
    ("bench *", &[ZOOKEEPER, POSTGRES, KUBERNETES, REDIS, MINIO]),
];

pub(crate) fn names() -> Vec<&'static str> {
    SUITES.iter().map(|suite| suite.name).collect()
}

pub(super) fn named(name: &str) -> Result<&'static Suite> {
    SUITES.iter().find(|suite| suite.name == name).with_context(|| format!("there is no suite {name}"))
}

/// Lists the suites and the other extended tests, one per line.
pub(super) fn list() -> String {
    // The nightly workflow splits each line at the two spaces, and runs the first part.
    let line = |command: &str, about: &str| format!("cargo {command:<21}  {about}\n");
    let suites = SUITES.iter().map(|suite| line(&format!("xtask test {}", suite.name), suite.about));
    suites.chain(COMMANDS.iter().map(|(command, about)| line(command, about))).collect()
}

/// Checks that each row of a suite matches a test binary, and that some extended suite runs each binary in full.
/// Otherwise that binary's extended tests would never run.
pub(crate) fn check() -> Result<()> {
    let problems = problems(&all_targets(&metadata::packages()?));
    ensure!(problems.is_empty(), "{}\nsee {}", problems.join("\n"), file!());
    Ok(())
}

/// Fails if no suite runs a test that is ignored for `reason`, because that test would never run.
pub(super) fn check_ignore_reason(reason: &str) -> Result<()> {
    ensure!(
        reason == CHILD_PROCESS || SUITES.iter().any(|suite| suite.runs_ignored(reason)),
        "no suite runs a test with `#[ignore = {reason:?}]`: begin the reason with \"extended: \""
    );
    Ok(())
}

fn problems(targets: &[Target]) -> Vec<String> {
    let mut problems = Vec::new();
    for row in SUITES.iter().flat_map(|suite| suite.programs.iter().map(|(row, _)| row).chain(suite.alone)) {
        if !targets.iter().any(|target| matches(row, &target.to_string())) {
            problems.push(format!("there is no test program {row}"));
        }
    }
    for target in targets {
        if !SUITES.iter().any(|suite| !suite.is_gate() && suite.patterns(target) == ALL) {
            problems.push(format!("no extended suite runs all of {target}"));
        }
    }
    problems
}

impl Suite {
    pub(super) fn is_gate(&self) -> bool {
        self.name == GATE.name
    }

    /// Returns the suite's test binaries in the order in which they start. An empty `packages` selects all packages.
    pub(super) fn select(&self, packages: &[String]) -> Result<Vec<Target>> {
        let workspace = metadata::packages()?;
        let targets = |suite: &Self| {
            let mut targets =
                if suite.is_gate() { default_targets(&workspace) } else { all_targets(&workspace) };
            targets.retain(|target| !suite.patterns(target).is_empty());
            targets
        };
        for package in packages {
            let has = |suite: &&Suite| targets(suite).iter().any(|target| target.package == *package);
            let suites: Vec<&str> = SUITES.iter().filter(has).map(|suite| suite.name).collect();
            ensure!(!suites.is_empty(), "there is no package {package}");
            ensure!(has(&self), "the tests of {package} are in: cargo xtask test {}", suites.join(", or "));
        }
        let mut selected = targets(self);
        selected.retain(|target| packages.is_empty() || packages.contains(&target.package));
        selected.sort_by_key(|target| self.row(target));
        Ok(selected)
    }

    /// Returns whether the suite runs a test that is ignored for `reason`.
    pub(super) fn runs_ignored(&self, reason: &str) -> bool {
        self.ignore_reasons.iter().any(|prefix| reason.starts_with(prefix))
    }

    pub(super) fn runs_alone(&self, target: &Target) -> bool {
        self.alone.iter().any(|pattern| matches(pattern, &target.to_string()))
    }

    pub(super) fn has(&self, target: &Target, test: &str) -> bool {
        self.patterns(target).iter().any(|pattern| matches(pattern, test))
    }

    /// Fails if a pattern matches none of the binary's tests, so that renaming a test cannot remove it from a suite.
    pub(super) fn check_patterns(&self, target: &Target, tests: &[String]) -> Result<()> {
        for pattern in self.patterns(target).iter().filter(|pattern| **pattern != "*") {
            let is_used = tests.iter().any(|test| matches(pattern, test));
            ensure!(is_used, "{target} has no test {pattern}: update {}", file!());
        }
        Ok(())
    }

    /// Returns the prerequisites for building and running `targets` in this suite.
    pub(super) fn needs(&self, targets: &[Target]) -> Vec<Need> {
        let rows =
            targets.iter().filter_map(|it| SERVERS.iter().find(|(row, _)| matches(row, &it.to_string())));
        let groups = rows.flat_map(|(_, groups)| *groups).chain(self.needs);
        BUILD.iter().chain(groups.copied().flatten()).copied().collect()
    }

    fn row(&self, target: &Target) -> Option<usize> {
        self.programs.iter().position(|(row, _)| matches(row, &target.to_string()))
    }

    fn patterns(&self, target: &Target) -> &'static [&'static str] {
        self.row(target).map_or(&[], |row| self.programs[row].1)
    }
}

fn matches(pattern: &str, name: &str) -> bool {
    wildmatch::WildMatch::new(pattern).matches(name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run::Run;

    #[test]
    fn a_binary_without_a_suite_and_a_suite_without_a_binary_are_found() -> Result<()> {
        let mut targets = all_targets(&metadata::packages()?);
        targets.retain(|target| target.name != "interop");
        targets.push(Target::new("testkit", "new"));
        let expected =
            ["there is no test program testkit interop", "no extended suite runs all of testkit new"];
        assert_eq!(problems(&targets), expected);
        Ok(())
    }

    #[test]
    fn the_gate_runs_a_new_test_unless_it_is_marked_as_extended() -> Result<()> {
        assert!(GATE.has(&Target::new("new-package", "new_binary"), "new_module::new_test"));
        assert!(!GATE.select(&[])?.contains(&Target::new("testkit", "chaos")));
        assert!(GATE.runs_ignored("needs root"));
        assert!(!GATE.runs_ignored("extended: measures speed"));
        assert!(named("raft")?.runs_ignored("extended: measures speed"));
        assert!(!SUITES.iter().any(|suite| suite.runs_ignored(CHILD_PROCESS)));
        assert!(check_ignore_reason("slow").is_err());
        Ok(())
    }

    #[test]
    fn a_renamed_module_is_noticed() -> Result<()> {
        let suite = named("page")?;
        let check = |test: &str| suite.check_patterns(&Target::new("elect", "elect"), &[test.to_owned()]);
        assert!(check("page::a").is_ok() && check("pages::a").is_err());
        Ok(())
    }

    #[test]
    fn every_listed_variable_exists() {
        for (name, _) in MANY_SEEDS {
            let grep = [
                "-rqF",
                &format!("(\"{name}\""),
                "../election-core/src",
                "../election-recipes/src",
                "../backend-store/src",
                "../verification/sim",
            ];
            assert!(Run::new("grep").args(grep).try_quietly(), "no test reads {name}");
        }
    }

    #[test]
    fn the_gate_installs_only_what_it_runs() -> Result<()> {
        let needs = |packages: &[String]| -> Result<Vec<&str>> {
            Ok(GATE.needs(&GATE.select(packages)?).iter().map(Need::name).collect())
        };
        assert_eq!(needs(&["election-postgres".into()])?, ["cc", "protoc", "postgres"]);
        assert!(
            !needs(&[])?.iter().any(|need| { ["go", "client-go", "javac", "valkey-server"].contains(need) })
        );
        Ok(())
    }

    #[test]
    fn a_package_of_another_suite_is_pointed_to() -> Result<()> {
        let error = |package: &str| GATE.select(&[package.to_owned()]).unwrap_err().to_string();
        assert_eq!(error("models"), "the tests of models are in: cargo xtask test models");
        assert_eq!(error("modles"), "there is no package modles");
        Ok(())
    }
}
