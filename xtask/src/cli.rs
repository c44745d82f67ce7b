//! The command line.

use clap::{Args, Parser, Subcommand};

/// What a developer and CI run.
///
/// A clean clone on a bare Debian or Ubuntu needs Rust and a C compiler; `cargo xtask test` brings the rest.
#[derive(Debug, Parser)]
#[command(name = "cargo xtask", bin_name = "cargo xtask", max_term_width = 100)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) task: Task,
}

/// What to do.
#[derive(Debug, Subcommand)]
pub(crate) enum Task {
    /// Install the servers and tools that all the tests need and the machine lacks
    ///
    /// With apt-get, as root or through sudo; otherwise it prints the one command to run. ZooKeeper 3.9 and client-go
    /// are unpacked from the Debian archive among the machine's sources. Ubuntu has none: set `DEBIAN_MIRROR` to the URL of
    /// one. kube-apiserver comes from conda-forge, which needs `micromamba`.
    Setup,
    /// Run the tests that every change must pass, on real servers, or a long run
    ///
    /// First says what the selected tests need, and installs it (see `setup`). What cannot be installed is named, and its
    /// tests are skipped. The servers listen on free loopback ports, keep their data in temporary folders and end with the
    /// tests. It shows progress, the output of failed tests and a summary; the whole output is in target/test.log.
    ///
    /// A failed test is repeated by itself if the machine stood still during it, or if the failure is about speed or set-up
    /// (a wait that timed out, a server that did not start). If it passes then, it is listed as flaky. Any other failure is
    /// final, and so is every breach of safety.
    #[command(after_help = TEST_EXAMPLES)]
    Test(TestArguments),
    /// Plant known defects, one at a time, and check that a test catches each
    ///
    /// Applies the patches in verification/mutants to a copy of the sources, and builds that once. Run it as root: some
    /// tests need network namespaces.
    Mutants(MutantsArguments),
    /// Run the static checks: format, links, the architecture's invariants, that the mutants apply, and then clippy
    Check {
        /// Also lint with each feature alone, compile the mutants and run rustdoc, which takes longer than all the rest
        #[arg(long)]
        all: bool,
    },
    /// Inject faults into a cluster of any backend, and check every law of the contract
    ///
    /// `cargo xtask chaos --help` lists the options and has examples.
    #[command(disable_help_flag = true)]
    Chaos(RunnerArguments),
    /// Inject the same faults into elections of this and of other libraries, and count how often two lead at the same time
    ///
    /// `cargo xtask faults --help` lists the options and has examples.
    #[command(disable_help_flag = true)]
    Faults(RunnerArguments),
    /// Start and end elections for half an hour, and check that memory, tasks and open files do not grow
    ///
    /// `cargo xtask soak --backend etcd --minutes 30`; `cargo xtask soak --help` lists the options.
    #[command(disable_help_flag = true)]
    Soak(RunnerArguments),
    /// Compare the failover latency, handover latency and throughput of etcd, ZooKeeper and Raft
    ///
    /// Installs what is missing, starts three local servers for each backend, and runs the criterion benchmarks. After
    /// the build, this takes less than 10 minutes. It ends with a table and the path of a page with plots.
    /// bench/README.md explains the method.
    Compare(CompareArguments),
    /// Measure the published part of the large matrix, and write docs/measurements.md and docs/report
    ///
    /// Measures all backends beside baselines and other libraries. This takes about two hours after the build, and needs
    /// an idle machine and committed sources. It first installs what is missing, and removes earlier results. Each figure
    /// is saved as soon as it is measured, and a failed figure is retried once.
    Bench(BenchArguments),
    /// Make a page of the results of the large matrix: target/report/index.html
    Report(ReportArguments),
    /// Simulate a Raft or Paxos group, seed by seed, on simulated networks, disks and clocks, and check every law
    ///
    /// `cargo xtask sim --help` lists the options and has examples.
    #[command(disable_help_flag = true)]
    Sim(RunnerArguments),
    /// Fuzz the frames of the embedded protocol, the URLs and a job's record
    ///
    /// First installs cargo-fuzz into target/fuzz, and a C++ compiler if there is none. Each run continues from
    /// target/fuzz/corpus. An input that fails is saved in target/fuzz/artifacts.
    Fuzz(FuzzArguments),
    /// Build `elect` as a static program and as a Debian package, in target/package
    Package(PackageArguments),
    /// Pack each published crate and build it from its package, without uploading it
    ///
    /// Runs `cargo publish --dry-run` with all features, and installs protoc for it. Commit your changes first.
    Crates,
    /// Run the demo, and draw its output for the README: docs/demo.svg
    Picture,
    /// Type-check for macOS and Windows, or run the tests for Windows under Wine
    ///
    /// Covers every backend and feature. Adds missing targets with rustup, and builds in target/platforms.
    Platforms(PlatformsArguments),
    /// Check licences, bans and sources of all dependencies (installs cargo-deny when missing)
    Deny,
}

/// The options of `cargo xtask platforms`.
#[derive(Debug, Args)]
pub(crate) struct PlatformsArguments {
    /// Instead run the tests and the demo under Wine, on Raft, Paxos and PostgreSQL
    #[arg(long)]
    pub(crate) wine: bool,
}

const TEST_EXAMPLES: &str = "\
Examples:
  cargo xtask test                              what every change must pass
  cargo xtask test -p election-etcd             the part of it in one package
  cargo xtask test -- observe                   the part with `observe` in its name
  cargo xtask test --list                       the long runs
  cargo xtask test postgres                     one of them
  cargo xtask test postgres -- tls --nocapture  a part of that, with its output
Environment:
  TESTKIT_LOGS=all    a failing test shows the servers' logs from the beginning
  TESTKIT_KEEP=1      the servers' folders are kept
  TESTKIT_DIR=PATH    where the servers' folders are, instead of /dev/shm or a temporary folder
  TESTKIT_SLOW=2      everything may take twice as long, sessions too: for a busy machine
  DEBIAN_MIRROR=URL   where ZooKeeper 3.9 and client-go come from, if the machine is not Debian
  CI=true             a test whose server is missing fails instead of being skipped";

/// What to test.
#[derive(Debug, Args)]
pub(crate) struct TestArguments {
    /// Which tests to run
    #[arg(default_value = "gate", value_parser = crate::test::names())]
    pub(crate) suite: String,
    /// List the suites and the other long runs, and exit
    #[arg(long)]
    pub(crate) list: bool,
    /// Only the examples in the docs
    #[arg(long, conflicts_with_all = ["suite", "packages"])]
    pub(crate) doc: bool,
    /// For `upgrades`: the earlier build, such as the tag of the last release [default: HEAD]
    #[arg(long, value_name = "REVISION")]
    pub(crate) from: Option<String>,
    /// Show the whole output, as `-- --nocapture` and `-- --list` do too
    #[arg(short, long)]
    pub(crate) verbose: bool,
    /// Only this package; may be given more than once
    #[arg(short, long = "package", value_name = "NAME")]
    pub(crate) packages: Vec<String>,
    /// A filter, and options for the test binaries
    #[arg(last = true, value_name = "FILTER")]
    pub(crate) filter: Vec<String>,
}

/// What to fuzz.
#[derive(Debug, Args)]
pub(crate) struct FuzzArguments {
    /// Only this fuzzer
    #[arg(value_parser = crate::fuzz::TARGETS)]
    pub(crate) target: Option<String>,
    /// How long each fuzzer runs
    #[arg(long, value_name = "N", default_value_t = 300, value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) seconds: u32,
}

/// Which mutants to run.
#[derive(Debug, Args)]
pub(crate) struct MutantsArguments {
    /// Only the mutants whose names begin with one of these; all, if none is named
    #[arg(value_name = "MUTANT")]
    pub(crate) names: Vec<String>,
    /// Also have the simulation search for those that name it, which can take many minutes for each
    #[arg(long)]
    pub(crate) simulation: bool,
    /// List the mutants and exit
    #[arg(long)]
    pub(crate) list: bool,
}

/// What to compare.
#[derive(Debug, Args)]
pub(crate) struct CompareArguments {
    /// The backends to compare, separated by commas
    #[arg(long, value_delimiter = ',', default_value = "etcd,zk,raft", value_parser = crate::report::backends())]
    pub(crate) backends: Vec<String>,
    /// Also measure the default TTLs, a crash of the servers' own leader, and a 10 ms round trip (about 30 minutes in total)
    #[arg(long)]
    pub(crate) full: bool,
    /// Measure your own cluster instead of local servers, as in etcd://h1:2379,h2:2379
    ///
    /// Uses only elections named `election-bench.*`, and kills only its own candidates. The peak load is 64 concurrent
    /// candidates for about 7 seconds. If the URL contains a password, prefer the environment variable.
    #[arg(long, env = "BENCH_URL", hide_env_values = true, conflicts_with_all = ["backends", "full"])]
    pub(crate) url: Option<String>,
    /// Write the table into README.md, and with --full also into bench/README.md
    #[arg(long, conflicts_with_all = ["backends", "url", "criterion"])]
    pub(crate) update_docs: bool,
    /// A filter and options for criterion, as in `-- handover --save-baseline before`
    #[arg(last = true)]
    pub(crate) criterion: Vec<String>,
}

/// How to measure.
#[derive(Debug, Args)]
pub(crate) struct BenchArguments {
    /// Keep the results in target/criterion-matrix, and measure only the figures that they lack
    #[arg(long)]
    pub(crate) resume: bool,
    /// Try the command with a few samples of these backends, as in raft,etcd. It writes target/criterion-trial and
    /// target/report, and not the docs
    #[arg(long, value_name = "BACKENDS", value_delimiter = ',', value_parser = crate::report::backends())]
    pub(crate) trial: Vec<String>,
}

/// What to report.
#[derive(Debug, Default, Args)]
pub(crate) struct ReportArguments {
    /// Also write docs/report, and what is between the markers of docs/measurements.md. The results must be of
    /// one commit, without changes, and of one machine
    #[arg(long)]
    pub(crate) update_docs: bool,
    /// The folder that criterion has filled; target/criterion-matrix, if not given
    #[arg(long, value_name = "FOLDER")]
    pub(crate) criterion: Option<std::path::PathBuf>,
    /// Where to write the report; target/report, if not given
    #[arg(long, value_name = "FOLDER")]
    pub(crate) output: Option<std::path::PathBuf>,
}

/// How to build `elect`.
#[derive(Debug, Args)]
pub(crate) struct PackageArguments {
    /// Cargo's profile
    #[arg(long, default_value = "release")]
    pub(crate) profile: String,
    /// Every backend, and not only the default ones; installs protoc for etcd
    #[arg(long)]
    pub(crate) all_features: bool,
}

/// The arguments of another program.
#[derive(Debug, Args)]
pub(crate) struct RunnerArguments {
    /// Its own options
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "OPTIONS")]
    pub(crate) arguments: Vec<String>,
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn the_chaos_runner_gets_its_options_and_its_help() {
        let cli = Cli::parse_from(["xtask", "chaos", "--backend", "zk", "--help"]);
        let Task::Chaos(chaos) = cli.task else { panic!("not chaos") };
        assert_eq!(chaos.arguments, ["--backend", "zk", "--help"]);
    }

    #[test]
    fn what_follows_the_dashes_is_the_filter() {
        let cli = Cli::parse_from(["xtask", "test", "-p", "testkit", "--", "observe", "--nocapture"]);
        let Task::Test(arguments) = cli.task else { panic!("not a test") };
        assert_eq!(arguments.packages, ["testkit"]);
        assert_eq!(arguments.filter, ["observe", "--nocapture"]);
    }
}
