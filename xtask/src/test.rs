//! `cargo xtask test`: installs a suite's prerequisites, builds and runs the suite, and retries the tests
//! that failed because the machine was busy.

mod console;
mod failure;
mod parallel;
mod suites;
mod tally;

use std::{collections::BTreeMap, env, ffi::OsStr, thread, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use clap::Args;

use crate::{
    binaries::{self, Binary, Target},
    machine::{self, Provided},
    mutant_patches,
    run::{self, Run},
    steps::{Steps, bold},
};
use console::Console;
pub(crate) use failure::SAFETY_BROKEN;
use suites::Suite;
pub(crate) use suites::{FIXED_SEEDS, check, names};
use tally::{Counts, Tally};

/// The arguments of `cargo xtask test`.
#[derive(Debug, Args)]
pub(crate) struct TestArguments {
    /// The suite to run. `gate` has the tests that every change must pass
    #[arg(default_value = "gate", value_parser = names())]
    pub(crate) suite: String,
    /// List the suites and the other extended tests, and exit
    #[arg(long)]
    pub(crate) list: bool,
    /// Run only the doc tests
    #[arg(long, conflicts_with_all = ["suite", "packages"])]
    pub(crate) doc: bool,
    /// For the `upgrades` suite: the earlier revision to test against, such as the last release's tag
    /// [default: HEAD]
    #[arg(long, value_name = "REVISION")]
    pub(crate) from: Option<String>,
    /// Show the full output. `-- --nocapture` and `-- --list` imply this option
    #[arg(short, long)]
    pub(crate) verbose: bool,
    /// Test only this package; may be repeated
    #[arg(short, long = "package", value_name = "NAME")]
    pub(crate) packages: Vec<String>,
    /// A test name filter, and options for the test binaries
    #[arg(last = true, value_name = "FILTER")]
    pub(crate) filter: Vec<String>,
}

/// The number of retries of a test, not counting retries during which the machine stalled.
const REPEATS: usize = 2;
/// The maximum number of retries, including those during which the machine stalled.
const MAX_REPEATS: usize = 6;
/// The factor by which a retry multiplies all timeouts.
pub(crate) const SLOW: &str = "2";

/// The number of failed tests whose output is shown.
const SHOWN: usize = 3;
/// The number of entries in each list of the summary.
const LISTED: usize = 10;

/// Test binary options that imply `--verbose`, because they request output.
const SHOW_OUTPUT: [&str; 4] = ["--nocapture", "--no-capture", "--show-output", "--list"];

/// Options with which a test binary runs exactly the tests that follow, even if they are ignored.
pub(crate) const BY_NAME: [&str; 2] = ["--include-ignored", "--exact"];
/// Options of the user's filter that select tests, and that a test binary rejects together with [`BY_NAME`].
const REPLACED_BY_NAME: [&str; 3] = ["--ignored", "--include-ignored", "--exact"];

/// Runs the stages of `cargo xtask test`, until one fails.
pub(crate) fn all(steps: &mut Steps, arguments: &TestArguments) -> Result<()> {
    if arguments.list {
        print!("{}", suites::list());
        return Ok(());
    }
    let suite = suites::named(&arguments.suite)?;
    ensure!(
        arguments.from.is_none() || suite.name == "upgrades",
        "--from is for `cargo xtask test upgrades`"
    );
    let targets = if arguments.doc { Vec::new() } else { suite.select(&arguments.packages)? };
    let verbose = arguments.verbose || arguments.filter.iter().any(|it| SHOW_OUTPUT.contains(&it.as_str()));
    let console = Console::open(run::target_dir().join("test.log"), verbose)?;
    let mut runner = Runner { suite, arguments, console, provided: Provided::default(), memory: memory() };
    let (mut programs, mut docs) = (Vec::new(), Counts::default());
    steps.then("what the tests need", || {
        runner.provided = machine::provide_if_possible(&suite.needs(&targets))?;
        Ok(())
    });
    let is_whole_gate = suite.is_gate() && arguments.packages.is_empty() && arguments.filter.is_empty();
    if !arguments.doc {
        steps.then("build the tests", || {
            programs = runner.build(&targets)?;
            if is_whole_gate { check_mutants(&programs) } else { Ok(()) }
        });
    }
    if arguments.doc || is_whole_gate {
        steps.then("examples in the docs", || runner.run_docs().map(|counts| docs = counts));
    }
    if !arguments.doc {
        steps.then("run the tests", || {
            runner.run_all(&mut programs)?;
            let flaky = runner.repeat_failures(&mut programs)?;
            runner.report(&programs, docs, &flaky)
        });
    }
    Ok(())
}

/// Checks that `programs` run at least one of the tests that each mutant names, and that no mutant names a test that
/// is missing from one of `programs`.
fn check_mutants(programs: &[Program]) -> Result<()> {
    for (mutant, tests) in mutant_patches::tests()? {
        let mut runs_one = false;
        for (target, test) in &tests {
            if let Some(program) = programs.iter().find(|program| program.binary.target == *target) {
                let exists = !program.binary.list(["--exact", test])?.is_empty();
                ensure!(exists, "the mutant {mutant} names the test {test}, which {target} does not have");
                runs_one |= program.arguments.contains(test);
            }
        }
        ensure!(runs_one, "the gate runs none of the tests that the mutant {mutant} names");
    }
    Ok(())
}

/// Adds `test` and its options to a cargo command. All suites use the same packages, features and profile, so that no
/// dependency is compiled twice. `bench` is excluded unless it is among `targets`, because `--lib` would build it.
pub(crate) fn cargo_test(cargo: Run, targets: &[Target]) -> Run {
    // Disable incremental compilation and debug info to speed up the first build. Panics still report line numbers.
    let cargo = by_default(by_default(cargo, "CARGO_INCREMENTAL", "0"), "CARGO_PROFILE_DEV_DEBUG", "false");
    let exclude = targets.iter().all(|target| target.package != "bench").then_some("--exclude=bench");
    cargo.args(["test", "--workspace", "--all-features"]).args(exclude)
}

struct Runner<'a> {
    suite: &'static Suite,
    arguments: &'a TestArguments,
    console: Console,
    provided: Provided,
    memory: Option<&'static str>,
}

/// A test binary, the arguments that select its tests, and their results.
struct Program {
    binary: Binary,
    arguments: Vec<String>,
    tally: Tally,
}

/// A test that failed, and then passed on a retry.
struct Flaky {
    /// The test's name, and the reason for its first failure.
    description: String,
    after_stall: bool,
}

impl Runner<'_> {
    /// Builds `targets`, and returns the test binaries that contain at least one selected test.
    fn build(&self, targets: &[Target]) -> Result<Vec<Program>> {
        let cargo = binaries::only_build(cargo_test(self.provided.to(Run::cargo()), targets), targets);
        let built = self.console.run("build", cargo, Duration::MAX)?;
        if !built.is_success() {
            self.console.show(&built.remarks());
            bail!("the tests do not compile");
        }
        let binaries = binaries::announced(built.lines())?;
        let mut programs = Vec::new();
        for target in targets {
            let binary = binaries::find(&binaries, target)?.clone();
            let arguments = self.select_tests(&binary)?;
            programs.extend(arguments.map(|arguments| Program {
                binary,
                arguments,
                tally: Tally::default(),
            }));
        }
        ensure!(
            !programs.is_empty(),
            "no test of the suite `{}` matches {:?}; `cargo xtask test --list` shows the other suites",
            self.suite.name,
            self.arguments.filter.join(" ")
        );
        Ok(programs)
    }

    /// Returns the arguments that run the suite's tests that match the user's filter, or `None` if no test matches.
    fn select_tests(&self, binary: &Binary) -> Result<Option<Vec<String>>> {
        let (target, filter) = (&binary.target, &self.arguments.filter);
        if target.is_bench() {
            return Ok(Some(filter.clone()));
        }
        self.suite.check_patterns(target, &binary.list::<&str>([])?)?;
        let mut tests = binary.list(filter.iter().filter(|it| *it != "--list"))?;
        let ignored = binary.ignored()?;
        for (test, reason) in &ignored {
            suites::check_ignore_reason(reason).with_context(|| format!("{target} {test}"))?;
        }
        let is_run = |reason: &String| self.suite.runs_ignored(reason);
        tests.retain(|test| self.suite.has(target, test) && ignored.get(test).is_none_or(is_run));
        Ok((!tests.is_empty()).then(|| by_name(filter, tests)))
    }

    fn run_docs(&self) -> Result<Counts> {
        let cargo = cargo_test(self.provided.to(Run::cargo()), &[])
            .args(["--doc", "--"])
            .args(&self.arguments.filter);
        let tally = self.console.run("examples in the docs", cargo, self.suite.patience)?;
        if !tally.is_success() {
            self.console.show(&tally.remarks());
            bail!("not all passed. To run them again:\n  cargo xtask test --doc");
        }
        Ok(tally.counts())
    }

    fn run_all(&self, programs: &mut [Program]) -> Result<()> {
        let count = programs.len();
        let is_alone = |(_, program): &(usize, &mut Program)| self.suite.runs_alone(&program.binary.target);
        parallel::run((1..).zip(programs), is_alone, self.suite.at_a_time, |(number, program)| {
            let name = format!("[{number}/{count}] {}", program.binary.target);
            let run = self.command(&program.binary).args(&program.arguments);
            self.console.run(&name, run, self.suite.patience).map(|tally| program.tally = tally)
        })
    }

    fn command(&self, binary: &Binary) -> Run {
        // Run two tests per core, because most are idle while they wait for a session to expire.
        let threads = (2 * thread::available_parallelism().map_or(1, usize::from)).to_string();
        let mut defaults =
            [self.suite.environment, &[("RUST_TEST_THREADS", &threads), NO_LOCK_FILES]].concat();
        if let Some(memory) = self.memory.filter(|_| self.suite.in_memory) {
            defaults.extend([("TESTKIT_DIR", memory), ("TMPDIR", memory)]);
        }
        let mut run = self.provided.to(Run::new(&binary.program)).current_dir(&binary.folder);
        if let Some(revision) = &self.arguments.from {
            run = run.env("UPGRADE_FROM", revision);
        }
        let run = defaults.into_iter().fold(run, |run, (name, value)| by_default(run, name, value));
        run.args(self.suite.options)
    }

    /// Retries the tests whose failure a busy machine can explain, one at a time and with doubled timeouts. Stops at
    /// the first test that keeps failing. Returns the tests that passed on a retry.
    fn repeat_failures(&self, programs: &mut [Program]) -> Result<Vec<Flaky>> {
        let mut flaky = Vec::new();
        if programs.iter().any(|program| program.tally.is_final()) {
            return Ok(flaky);
        }
        for Program { binary, tally, .. } in programs {
            for test in tally.failures().to_vec() {
                let description = format!("{} {test}: {}", binary.target, tally.reason(&test));
                let after_stall = tally.stalled_during(&test);
                self.console.say(&format!("{} {description}", bold("repeating")));
                repeat(tally, &test, || {
                    let run = by_default(self.command(binary), "TESTKIT_SLOW", SLOW);
                    self.console.run("by itself", run.args(BY_NAME).args([&test]), self.suite.patience)
                })?;
                if tally.failures().contains(&test) {
                    return Ok(flaky);
                }
                flaky.push(Flaky { description, after_stall });
            }
        }
        Ok(flaky)
    }

    fn report(&self, programs: &[Program], docs: Counts, flaky: &[Flaky]) -> Result<()> {
        let mut failed = Vec::new();
        let mut missing = BTreeMap::<&str, u64>::new();
        for Program { binary, tally, .. } in programs {
            failed.extend(tally.problems().into_iter().map(|problem| (&binary.target, problem)));
            tally.missing().iter().for_each(|(what, tests)| *missing.entry(what).or_default() += tests);
        }
        failed.sort_by_key(|(_, problem)| !problem.is_final);
        for (target, problem) in failed.iter().filter(|(_, problem)| problem.is_final).take(SHOWN) {
            println!("\n{}", bold(&format!("---- {target} {} ----", problem.tests)));
            self.console.show(&problem.output);
        }
        self.console.say("");
        self.list("SKIPPED", missing.iter().map(|(what, tests)| format!("{tests} without {what}")));
        let (after_stall, unexplained): (Vec<_>, Vec<_>) = flaky.iter().partition(|test| test.after_stall);
        self.list("RETRIED AFTER A STALL", after_stall.iter().map(|test| test.description.clone()));
        self.list("FLAKY WITHOUT A STALL", unexplained.iter().map(|test| test.description.clone()));
        self.list(
            "FAILED",
            failed.iter().map(|(target, it)| format!("{target} {}: {}", it.tests, it.reason)),
        );
        let sum: Counts = programs.iter().map(|program| program.tally.counts()).chain([docs]).sum();
        let log = self.console.log_file().display();
        self.console.say(&format!("{}. The whole output: {log}", bold(&sum.to_string())));
        if !unexplained.is_empty() {
            self.console.say(&bold(&format!(
                "WARNING: {} of these tests passed only on a retry, although the machine did not stall. \
                 An intermittent deadlock looks like this: investigate the FLAKY tests above.",
                unexplained.len()
            )));
        }
        if let Some((Target { package, .. }, problem)) = failed.first() {
            let from = self.arguments.from.as_ref().map(|it| format!(" --from {it}")).unwrap_or_default();
            let suite = self.suite.name;
            bail!(
                "not all passed. To run the first of those again:\n  cargo xtask test {suite}{from} -p {package} -- {}",
                problem.tests
            );
        }
        ensure!(missing.is_empty() || !machine::is_ci(), "in CI no test may be skipped");
        Ok(())
    }

    fn list(&self, label: &str, lines: impl ExactSizeIterator<Item = String>) {
        let more =
            lines.len().checked_sub(LISTED).filter(|more| *more > 0).map(|more| format!("and {more} more"));
        lines.take(LISTED).chain(more).for_each(|line| self.console.say(&format!("{} {line}", bold(label))));
    }
}

/// Returns the arguments that run exactly `tests`, with the other options of the user's `filter`.
fn by_name(filter: &[String], tests: Vec<String>) -> Vec<String> {
    let options = filter.iter().filter(|it| !REPLACED_BY_NAME.contains(&it.as_str()));
    options.cloned().chain(BY_NAME.map(str::to_owned)).chain(tests).collect()
}

/// Retries a failed test until it passes, fails in a way that rules out a retry, or has no retries left.
fn repeat(tally: &mut Tally, test: &str, mut try_again: impl FnMut() -> Result<Tally>) -> Result<()> {
    let mut counted = 0;
    for tries in 1..=MAX_REPEATS {
        let again = try_again()?;
        if again.is_success() && again.counts().passed == 1 {
            tally.excuse(test);
            break;
        }
        counted += usize::from(!again.has_stalled());
        if again.is_final() || counted == REPEATS || tries == MAX_REPEATS {
            tally.condemn(test, again);
            break;
        }
    }
    Ok(())
}

/// Disables lock files. Otherwise a test would find the lock files of earlier tests, and try to end their sessions. The
/// tests of lock files enable them again.
pub(crate) const NO_LOCK_FILES: (&str, &str) = ("ELECT_LOCK_DIR", "off");

/// Returns a tmpfs for the servers' data, if it is large enough and allows execution. On a busy disk, an fsync can take
/// so long that sessions expire.
fn memory() -> Option<&'static str> {
    const FOLDER: &str = "/dev/shm";
    let mounts = Run::new("findmnt")
        .args(["--noheadings", "--bytes", "--output=AVAIL,OPTIONS", FOLDER])
        .output()
        .ok()?;
    let (room, options) = mounts.lines().last()?.trim().split_once(' ')?;
    (room.parse::<u64>().ok()? >= 3 << 30 && !options.contains("noexec")).then_some(FOLDER)
}

/// Sets an environment variable, unless the user has already set it.
fn by_default(run: Run, name: &str, value: impl AsRef<OsStr>) -> Run {
    if env::var_os(name).is_none() { run.env(name, value) } else { run }
}

#[cfg(test)]
mod tests {
    use anyhow::Context;

    use super::{tally::tests::*, *};

    /// Returns whether a test that timed out counts as passed, given these results of its retries. Asserts that every
    /// result is used.
    fn passes(tries: impl IntoIterator<Item = Tally>) -> bool {
        let (mut first, mut tries) = (late(), tries.into_iter());
        repeat(&mut first, "x", || tries.next().context("one try too many")).unwrap();
        assert!(tries.next().is_none() && first.is_success() != first.is_final(), "{first:?}");
        first.is_success()
    }

    fn late() -> Tally {
        failed(&[("x", "timed out")])
    }

    fn in_a_stall() -> Tally {
        stalled(&[("x", "it leads: Unproven")])
    }

    #[test]
    fn a_test_binary_accepts_each_selection_option_of_the_user() -> Result<()> {
        let test = "test::tests::two_leaders_are_not_taken_back";
        for option in ["--ignored", "--include-ignored", "--exact", "--nocapture"] {
            let arguments = by_name(&[option.to_owned()], vec![test.to_owned()]);
            let output = Run::new(env::current_exe()?).args(arguments).output()?;
            assert!(output.contains("1 passed"), "{option}: {output}");
        }
        Ok(())
    }

    #[test]
    fn a_test_is_repeated_twice_and_a_stall_does_not_count() {
        assert!(passes([late(), tally(PASSED, true)]));
        assert!(!passes([late(), late()]));
        assert!(passes([in_a_stall(), late(), in_a_stall(), tally(PASSED, true)]));
        assert!(!passes((0..MAX_REPEATS).map(|_| in_a_stall())));
    }

    #[test]
    fn two_leaders_are_not_taken_back() {
        let marked = format!("timed out\n{SAFETY_BROKEN}");
        for error in ["two leaders", &marked] {
            assert!(failed(&[("late", "timed out"), ("x", error)]).is_final());
            assert!(!passes([failed(&[("x", error)])]));
        }
        assert!(!passes([stalled(&[("x", &marked)])]));
    }

    #[test]
    fn a_second_run_takes_back_only_what_it_has_run() {
        let none = || tally("test result: ok. 0 passed; 0 failed; 0 ignored", true);
        assert!(!passes([none(), none()]));
        assert!(!passes([tally(PASSED, false)]) && !passes([tally("test x ... FAILED", false)]));
    }
}
