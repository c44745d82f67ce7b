//! Defines the test suites: `gate`, which every change must pass, and the extended suites.
//!
//! The `gate` suite checks correctness and has a time budget, so if you add tests to it, move others out. The
//! extended suites run whole test binaries, so they pick up a new test without a change to this file.

use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::{binaries::Target, machine::needs::*, metadata, mutant_patches};

/// Tests that are run by one name.
#[derive(Debug)]
pub(super) struct Suite {
    pub(super) name: &'static str,
    about: &'static str,
    /// Patterns for `PACKAGE TARGET`, and for its tests. Programs start in this order, and the first row that matches
    /// counts. `*` stands for any text, and a pattern that begins with `!` leaves tests out.
    programs: &'static [(&'static str, &'static [&'static str])],
    /// Besides [`SERVERS`].
    needs: &'static [&'static [Need]],
    /// Variables for the test programs, unless the user has set them.
    pub(super) environment: &'static [(&'static str, &'static str)],
    pub(super) options: &'static [&'static str],
    /// How many programs run at the same time.
    pub(super) at_a_time: usize,
    /// Whether the servers keep their data in memory.
    pub(super) in_memory: bool,
    /// A program in which no test ends for this long hangs.
    pub(super) patience: Duration,
}

const ALL: &[&str] = &["*"];

/// The same few cases in each run.
pub(crate) const FIXED_SEEDS: &[(&str, &str)] = &[
    ("PROPTEST_RNG_SEED", "1"),
    ("PROPTEST_CASES", "64"),
    ("JOB_SEEDS", "8"),
    ("SHARD_SEEDS", "26"),
    ("YIELDING_SEEDS", "100"),
    ("SIM_SEEDS", "2"),
    ("STORE_SEEDS", "3"),
];

/// The longest programs are first. What `!` leaves out bounds speed or cost, or needs another tool.
const GATE: Suite = Suite {
    name: "gate",
    about: "the tests that every change must pass (default)",
    programs: &[
        (
            "testkit conformance",
            &[
                "*",
                "!oldest_etcd::*",
                "!valkey::*",
                "!minio::*",
                "!*::a_handover_is_far_faster_*",
                "!*::load::a_thousand_*",
                // They take both cores from the program that runs beside this one.
                "!kubernetes::load::*",
            ],
        ),
        (
            "election-postgres postgres",
            &[
                "adapters::a_client_that_prepares_*",
                "adapters::a_connection_that_is_in_a_transaction_*",
                "adapters::the_large_futures_*",
                "adapters::a_handover_needs_no_poll_*",
                "adapters::leaders_follow_a_moved_address_*",
                "adapters::the_response_to_another_statement_*",
                "checkpoints::*",
                "failover::*",
                "fence::*",
                "queues::*",
                "races::*",
                "schema::*",
                "server_faults::leader_and_queue_survive_a_crash_*",
                "setup::a_url_with_unrelated_servers_is_refused",
                "!failover::with_a_synchronous_standby_*",
                "!races::twenty_dead_*",
                "!queues::behind_a_pooler_*",
                "!queues::a_leader_receives_a_request_*",
            ],
        ),
        (
            "election-kubernetes kubernetes",
            &[
                "checkpoint::*",
                "odd_leases::*",
                "queue::*",
                "races::*",
                "server_faults::an_overloaded_server_is_left_alone_*",
                "!checkpoint::a_save_is_one_write*",
                "!checkpoint::saves_in_a_tight_loop_*",
                "!races::slow_joins_*",
            ],
        ),
        (
            "elect elect",
            &[
                "checkpoint::*",
                "command_line::*",
                "cron::*",
                "observe::*",
                "restart::*",
                "revoke::*",
                "run::*",
                "serve::*",
                "shards::*",
                "yielding::*",
                "!*::etcd",
                "!*::kubernetes",
                "!*::paxos",
                "!*::postgres",
                "!*::redis",
                "!*::s3",
                "!*::zk",
                "!cron::a_forgotten_time_zone_*",
                "!cron::a_postgres_outage_*",
                "!cron::every_attempt_gets_*",
                "!cron::serve_has_*",
                "!cron::the_time_zone_counts_*",
                "!observe::status_warns_if_etcd_*",
                "!revoke::it_warns_if_*",
                "!run::a_command_that_runs_out_of_memory_*",
            ],
        ),
        (
            "election-raft raft",
            &[
                "bad_links::a_client_that_reaches_only_*",
                "checkpoints::*",
                "clients::*",
                "member_identity::a_lost_disk_comes_back_*",
                "membership::a_member_is_added_replaced_and_removed_*",
                "recovery::a_raft_leader_without_a_quorum_renews_nobody",
                "!clients::a_campaign_is_one_entry_*",
                "!clients::a_handover_past_a_hanging_*",
            ],
        ),
        (
            "election-zk zk",
            &[
                "cancel::*",
                "checkpoint::*",
                "fence::*",
                "listing::an_unreadable_*",
                "lost_records::*",
                "queue::*",
                "renewal::*",
            ],
        ),
        (
            "election-etcd etcd",
            &[
                "cancel::*",
                "checkpoint::*",
                "listing::an_unreadable_*",
                "lost_records::*",
                "observers::*",
                "queue::*",
                "renewal::*",
                "tls_and_auth::authentication_is_switched_*",
                "!*_is_one_*",
                "!observers::a_hundred_*",
                "!observers::a_renewal_that_rewrites_*",
                "!observers::the_backlog_*",
                "!queue::a_candidate_that_just_joined_*",
            ],
        ),
        ("election-store store", &["replicas::one_leads_if_the_leader_is_cut_off_*::redis"]),
        ("election-paxos paxos", &["config::*", "group::*"]),
        ("election-conformance memory", &["*", "!*::a_handover_is_far_faster_*"]),
        ("examples billing", &["*", "!demo::on_*", "!random_faults::*", "!programs::a_hung_*"]),
        ("election *", ALL),
        ("election-recipes lib", &["*", "!*::a_broken_member_that_keeps_restarting_*"]),
        ("election-core *", ALL),
        ("bench lib", &[]),
        ("* lib", ALL),
        ("sim runner", &["seeds_*"]),
        ("xtask *", ALL),
    ],
    environment: FIXED_SEEDS,
    // Most tests wait for a session to expire. With three programs they would miss their deadlines on two cores.
    at_a_time: 2,
    patience: Duration::from_secs(5 * 60),
    ..LONG
};

const LONG: Suite = Suite {
    name: "",
    about: "",
    programs: &[],
    needs: &[],
    environment: &[],
    options: &[],
    at_a_time: 1,
    in_memory: true,
    patience: Duration::from_secs(15 * 60),
};

const SUITES: &[Suite] = &[
    GATE,
    Suite {
        name: "seeds",
        about: "all unit tests, with many more seeds and new random cases for the property tests",
        programs: &[
            ("bench lib", &[]),
            ("* lib", ALL),
            ("election-core *", ALL),
            ("election-conformance *", ALL),
            ("sim *", ALL),
        ],
        ..LONG
    },
    Suite {
        name: "models",
        about: "exhaustive model checking of the election algorithms",
        programs: &[("models *", ALL)],
        ..LONG
    },
    Suite {
        name: "etcd",
        about: "all etcd backend tests",
        programs: &[("election-etcd *", ALL)],
        needs: &[OLDEST_ETCD, ETCDCTL],
        ..LONG
    },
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
        needs: &[NAMESPACES, OPENSSL, SYSTEMD],
        in_memory: false,
        ..LONG
    },
    Suite {
        name: "raft-idle",
        about: "an idle Raft group on a machine with busy CPUs, for ten minutes",
        programs: &[("election-raft failover", &["idle_on_busy_cores"])],
        environment: &[("IDLE_SECONDS", "600")],
        options: &["--include-ignored"],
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
        // /dev/shm ignores the capabilities of files.
        in_memory: false,
        ..LONG
    },
    Suite {
        name: "page",
        about: "the web page of `elect serve`, in Chromium",
        programs: &[("elect elect", &["page::*"])],
        needs: &[CHROMIUM],
        options: &["--include-ignored"],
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
        // Each test compiles.
        options: &["--include-ignored", "--test-threads=1"],
        ..LONG
    },
    Suite {
        name: "coming-from",
        about: "the guide's migrations from other Rust libraries, each alongside the application's old release",
        programs: &[("examples programs", &["coming_from::*"])],
        needs: &[POSTGRES, KUBERNETES, REDIS],
        options: &["--include-ignored"],
        // The tests first compile those libraries.
        patience: Duration::from_secs(30 * 60),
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
        programs: &[("bench upgrades", &[]), ("bench *", ALL)],
        needs: &[MINIO, CLIENT_GO, CURATOR, PEERS],
        environment: &[("BENCH_SCENARIOS", "all"), ("BENCH_LIBRARIES", "1")],
        // All failover benchmarks count as one test, which also compiles the other libraries.
        patience: Duration::from_secs(30 * 60),
        ..LONG
    },
    Suite {
        name: "upgrades",
        about: "an election shared with an earlier build, which `--from REVISION` selects",
        programs: &[("bench upgrades", ALL)],
        ..LONG
    },
];

/// Long runs that are commands of their own.
const COMMANDS: &[(&str, &str)] = &[
    ("xtask mutants", "checks that a test catches each injected bug; `mutants raft-` runs a subset"),
    ("xtask sim", "simulates a Raft group with many seeds, or a Paxos group with `--backend paxos`"),
    ("xtask fuzz", "fuzzes the embedded protocol, the URL parsers and job state, for five minutes each"),
    ("xtask check --all", "lints unit tests and each feature alone, runs rustdoc, and compiles mutants"),
    ("xtask platforms", "type-checks for macOS and Windows; `--wine` runs the Windows tests"),
    ("xtask rust-version", "compiles each feature with the oldest Rust version that it supports"),
    ("xtask crates", "checks that each published crate builds from its package (`cargo publish --dry-run`)"),
    ("test", "tests the default features, and the errors for a backend that is not compiled in"),
];

/// What programs need in any suite. The first row that matches counts.
const SERVERS: &[(&str, &[&[Need]])] = &[
    ("election-zk *", &[ZOOKEEPER]),
    ("* lib", &[]),
    ("election-postgres *", &[POSTGRES]),
    ("election-kubernetes *", &[KUBERNETES]),
    ("examples billing", &[POSTGRES]),
    ("elect *", &[POSTGRES, KUBERNETES, NAMESPACES]),
    ("testkit *", &[ZOOKEEPER, POSTGRES, KUBERNETES, REDIS]),
    ("bench *", &[ZOOKEEPER, POSTGRES, KUBERNETES, REDIS, MINIO]),
];

pub(crate) fn names() -> Vec<&'static str> {
    SUITES.iter().map(|suite| suite.name).collect()
}

pub(super) fn named(name: &str) -> Result<&'static Suite> {
    SUITES.iter().find(|suite| suite.name == name).with_context(|| format!("there is no suite {name}"))
}

/// A line for the gate and for each long run.
pub(super) fn list() -> String {
    // The nightly workflow runs what stands before the two spaces.
    let line = |command: &str, about: &str| format!("cargo {command:<21}  {about}\n");
    let suites = SUITES.iter().map(|suite| line(&format!("xtask test {}", suite.name), suite.about));
    suites.chain(COMMANDS.iter().map(|(command, about)| line(command, about))).collect()
}

/// Checks that some suite runs the whole of each program, and that the gate has a test for each mutant.
pub(crate) fn check() -> Result<()> {
    let problems = problems(&metadata::targets()?, mutant_patches::tests()?);
    ensure!(problems.is_empty(), "{}\nsee {}", problems.join("\n"), file!());
    Ok(())
}

fn problems(
    targets: &[Target],
    mutants: impl IntoIterator<Item = (String, Vec<(Target, String)>)>,
) -> Vec<String> {
    let mut problems = Vec::new();
    for (row, _) in SUITES.iter().flat_map(|suite| suite.programs) {
        if !targets.iter().any(|target| matches(row, &target.to_string())) {
            problems.push(format!("there is no test program {row}"));
        }
    }
    for target in targets {
        if !SUITES.iter().any(|suite| suite.patterns(target) == ALL) {
            problems.push(format!("no suite runs all of {target}"));
        }
    }
    for (mutant, tests) in mutants {
        if !tests.iter().any(|(target, test)| targets.contains(target) && GATE.has(target, test)) {
            problems.push(format!("the gate has no test that the mutant {mutant} names"));
        }
    }
    problems
}

impl Suite {
    pub(super) fn is_gate(&self) -> bool {
        self.name == GATE.name
    }

    /// Its programs in these packages, or in all if none is named, in the order in which they start.
    pub(super) fn select(&self, targets: &[Target], packages: &[String]) -> Result<Vec<Target>> {
        for package in packages {
            let has = |suite: &&Suite| {
                targets.iter().any(|it| it.package == *package && !suite.patterns(it).is_empty())
            };
            let suites: Vec<&str> = SUITES.iter().filter(has).map(|suite| suite.name).collect();
            ensure!(!suites.is_empty(), "there is no package {package}");
            ensure!(has(&self), "the tests of {package} are in: cargo xtask test {}", suites.join(", or "));
        }
        let mut selected = targets.to_vec();
        selected.retain(|it| {
            !self.patterns(it).is_empty() && (packages.is_empty() || packages.contains(&it.package))
        });
        selected.sort_by_key(|target| self.row(target));
        Ok(selected)
    }

    pub(super) fn has(&self, target: &Target, test: &str) -> bool {
        let patterns = self.patterns(target);
        let mut left_out = patterns.iter().filter_map(|pattern| pattern.strip_prefix('!'));
        patterns.iter().any(|pattern| matches(pattern, test))
            && !left_out.any(|pattern| matches(pattern, test))
    }

    /// Fails if a pattern matches none of the program's tests, so that no test leaves the gate by being renamed.
    pub(super) fn check_patterns(&self, target: &Target, tests: &[String]) -> Result<()> {
        for pattern in self.patterns(target).iter().filter(|pattern| **pattern != "*") {
            let is_used = tests.iter().any(|test| matches(pattern.trim_start_matches('!'), test));
            ensure!(is_used, "{target} has no test {pattern}: update {}", file!());
        }
        Ok(())
    }

    /// What it needs to build and run these of its programs.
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
    fn a_program_without_a_suite_and_a_mutant_outside_of_the_gate_are_found() -> Result<()> {
        let mut targets = metadata::targets()?;
        targets.retain(|target| target.name != "interop");
        targets.push(Target::new("testkit", "new"));
        let mutant = |name: &str, test: &str| {
            (name.to_owned(), vec![(Target::new("elect", "elect"), test.to_owned())])
        };
        let mutants = [mutant("a", "run::x::raft"), mutant("b", "run::x::etcd"), mutant("c", "psql::x")];
        let expected = [
            "there is no test program testkit interop",
            "no suite runs all of testkit new",
            "the gate has no test that the mutant b names",
            "the gate has no test that the mutant c names",
        ];
        assert_eq!(problems(&targets, mutants), expected);
        Ok(())
    }

    #[test]
    fn a_renamed_module_is_noticed() {
        let check = |tests: [&str; 2]| {
            GATE.check_patterns(&Target::new("election-paxos", "paxos"), &tests.map(String::from))
        };
        assert!(check(["config::a", "group::a"]).is_ok() && check(["config::a", "groups::a"]).is_err());
    }

    #[test]
    fn every_listed_variable_exists() {
        for (name, _) in FIXED_SEEDS.iter().filter(|(name, _)| name.ends_with("_SEEDS")) {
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
        let targets = metadata::targets()?;
        let needs = |packages: &[String]| -> Result<Vec<&str>> {
            Ok(GATE.needs(&GATE.select(&targets, packages)?).iter().map(Need::name).collect())
        };
        assert_eq!(needs(&["election-postgres".into()])?, ["cc", "protoc", "postgres"]);
        assert!(!needs(&[])?.iter().any(|need| {
            ["go", "client-go", "javac", "systemd-analyze", "valkey-server", "minio"].contains(need)
        }));
        Ok(())
    }

    #[test]
    fn a_package_of_another_suite_is_pointed_to() -> Result<()> {
        let targets = metadata::targets()?;
        let error = |package: &str| GATE.select(&targets, &[package.to_owned()]).unwrap_err().to_string();
        assert_eq!(error("models"), "the tests of models are in: cargo xtask test models");
        assert_eq!(error("modles"), "there is no package modles");
        Ok(())
    }
}
