//! The subcommands of `cargo xtask`. Each subcommand's module defines its options.

use clap::{Parser, Subcommand};

use crate::{
    compare::CompareArguments, fuzz::FuzzArguments, mutants::MutantsArguments, package::PackageArguments,
    platforms::PlatformsArguments, runner::RunnerArguments, test::TestArguments,
};

/// Development and CI tasks for this workspace.
///
/// On a fresh Debian or Ubuntu system, you need only Rust and a C compiler. `cargo xtask test` installs the
/// rest.
#[derive(Debug, Parser)]
#[command(name = "cargo xtask", bin_name = "cargo xtask", max_term_width = 100)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) task: Task,
}

/// What to do.
#[derive(Debug, Subcommand)]
pub(crate) enum Task {
    /// Install any missing servers and tools that the tests need
    ///
    /// Runs apt-get as root or through sudo. If that is not possible, prints the command for you to run.
    /// ZooKeeper 3.9 and client-go are unpacked from the Debian archive in the machine's apt sources. Ubuntu
    /// has no such source, so set `DEBIAN_MIRROR` to the URL of a Debian mirror. kube-apiserver comes from
    /// conda-forge, which needs `micromamba`.
    Setup,
    /// Run the tests that every change must pass, or an extended test suite, on real servers
    ///
    /// First lists and installs what the selected tests need (see `setup`). If something cannot be installed,
    /// it is reported and its tests are skipped. The servers listen on free loopback ports, keep their data
    /// in temporary directories, and stop when the tests end. The console shows progress, the output of
    /// failed tests and a summary. The full output is in target/test.log.
    ///
    /// A failed test is retried on its own if the machine stalled during the test, or if the failure concerns
    /// timing or setup (a wait timed out, or a server did not start). The summary lists every retried test,
    /// and warns about those that failed without a stall. Other failures are not retried, and a safety
    /// violation never is.
    #[command(after_help = TEST_EXAMPLES)]
    Test(TestArguments),
    /// Inject known bugs (mutants) one at a time, and check that a test catches each
    ///
    /// Applies the patches in verification/mutants to a copy of the sources, and builds that copy once. Run
    /// this command as root, because some tests need network namespaces.
    Mutants(MutantsArguments),
    /// Run the static checks: formatting, links, the guide's code, architecture invariants, that the mutant
    /// patches apply, and clippy
    Check {
        /// Also lint each feature on its own, compile the mutants and run rustdoc. This more than
        /// doubles the time
        #[arg(long)]
        all: bool,
    },
    /// Inject faults into a cluster, and check the recorded history against the election guarantees
    ///
    /// `cargo xtask chaos --help` lists the options and has examples.
    #[command(disable_help_flag = true)]
    Chaos(RunnerArguments),
    /// Inject the same faults into this library and others, and count how often two leaders overlap
    ///
    /// `cargo xtask faults --help` lists the options and has examples.
    #[command(disable_help_flag = true)]
    Faults(RunnerArguments),
    /// Win and resign elections for half an hour, and check for leaks of memory, tasks and open files
    ///
    /// For example: `cargo xtask soak --backend etcd --minutes 30`. `cargo xtask soak --help` lists the
    /// options.
    #[command(disable_help_flag = true)]
    Soak(RunnerArguments),
    /// Compare the speed and cost of etcd, ZooKeeper and Raft, and optionally of other backends and libraries
    ///
    /// Installs what is missing, starts three local servers for each backend, and runs the criterion benchmarks:
    /// failover, handover, throughput and idle cost. By default, this takes less than 10 minutes after the build.
    /// It ends with tables, a verdict and the path of a page with charts. bench/README.md explains the method.
    Compare(CompareArguments),
    /// Run deterministic simulations of a Raft or Paxos group, and check the election guarantees
    ///
    /// `cargo xtask sim --help` lists the options and has examples.
    #[command(disable_help_flag = true)]
    Sim(RunnerArguments),
    /// Fuzz the wire protocol of the embedded backends, the URL parsers and the stored state of scheduled
    /// jobs
    ///
    /// First installs cargo-fuzz into target/fuzz, and a C++ compiler if there is none. Each run continues from
    /// target/fuzz/corpus. An input that fails is saved in target/fuzz/artifacts.
    Fuzz(FuzzArguments),
    /// Build `elect` as a statically linked binary and as a Debian package, in target/package
    Package(PackageArguments),
    /// Package each published crate and build it from that package, without uploading anything
    ///
    /// Runs `cargo publish --dry-run` with all features, and installs protoc for it. Commit your changes first.
    Crates,
    /// Run the demo, and render its output as docs/demo.svg for the README
    Picture,
    /// Type-check for macOS and Windows, or run the Windows tests under Wine
    ///
    /// Covers every backend and feature. Adds missing targets with rustup, and builds in target/platforms.
    Platforms(PlatformsArguments),
    /// Check licences, bans and sources of all dependencies (installs cargo-deny when missing)
    Deny,
}

const TEST_EXAMPLES: &str = "\
Examples:
  cargo xtask test                              the tests that every change must pass
  cargo xtask test -p election-etcd             only the tests in one package
  cargo xtask test -- observe                   only the tests with `observe` in their name
  cargo xtask test --list                       list the extended tests
  cargo xtask test postgres                     run one extended suite
  cargo xtask test postgres -- tls --nocapture  run part of that suite, and show its output
Environment:
  TESTKIT_LOGS=all    show the complete server logs when a test fails
  TESTKIT_KEEP=1      keep the servers' directories
  TESTKIT_DIR=PATH    put the servers' directories here, not in /dev/shm or a temporary directory
  TESTKIT_SLOW=2      double the timeouts and session TTLs, for a busy machine
  DEBIAN_MIRROR=URL   download ZooKeeper 3.9 and client-go from here, if the machine is not Debian
  CI=true             fail the run if a server cannot be installed, or a test is skipped";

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
