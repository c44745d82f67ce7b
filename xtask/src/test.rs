//! `cargo xtask test`: runs the tests, and prints a summary that also shows skipped and flaky ones.

mod failure;
mod tally;
mod tiers;

use std::{
    collections::BTreeMap,
    env,
    ffi::OsStr,
    io::{self, BufRead, BufReader, Read},
    panic::resume_unwind,
    process::{Command, Stdio},
    sync::{Mutex, mpsc},
    thread,
    time::Duration,
};

use anyhow::{Context, Result, ensure};

use crate::{
    binaries::{self, Binary},
    cli::TestArguments,
    clock::Stopwatch,
    machine::{self, Provided},
    run::{self, Run},
    runner::Seeds,
    steps::{Steps, bold},
};
pub(crate) use failure::SAFETY_BROKEN;
use tally::{Counts, Tally};
use tiers::{LAWS, Selection};

/// The summary lists test programs that took at least this long.
const LONG: Duration = Duration::from_secs(20);

/// With more failures than this, none is repeated and the run fails.
const FLAKY: usize = 10;

/// Most tests wait for a session to expire, so two programs can share two cores. Three make tests miss deadlines.
const PROGRAMS_AT_ONCE: usize = 2;

/// Runs the tests after making sure that they find what they need.
pub(crate) fn all(steps: &mut Steps, arguments: &TestArguments) {
    let mut selection = Selection::default();
    let mut provided = Provided::default();
    steps.run("what the tests need", || {
        selection = tiers::select(arguments)?;
        let needs = if arguments.all { machine::with_kubernetes() } else { machine::EVERYTHING.to_vec() };
        provided = machine::provide_if_possible(&needs)?;
        Ok(())
    });
    if steps.any_failed() {
        return;
    }
    let Selection { packages, features, programs, .. } = &selection;
    let cargo_test = || {
        let packages = packages.iter().map(|package| format!("--package={package}"));
        provided.to(Run::cargo().args(["test"]).args(packages).args(features))
    };
    let mut laws = Vec::new();
    if packages.iter().any(|package| package == LAWS.0) {
        steps.run("build the conformance laws", || {
            laws = binaries::build(cargo_test().args(["--test", LAWS.1]))?;
            Ok(())
        });
    }
    if steps.any_failed() {
        return;
    }
    let mut done = Vec::new();
    let mut others = Vec::new();
    let name = if laws.is_empty() { "build the tests" } else { "run the laws, and build the other tests" };
    steps.run(name, || {
        thread::scope(|scope| {
            // At the lowest priority, so that the compiler makes no law miss a deadline.
            let build =
                scope.spawn(|| binaries::build(cargo_test().args(programs).under("nice", ["-n", "19"])));
            done = run_programs(laws, &selection, 1)?;
            others = build.join().unwrap_or_else(|panic| resume_unwind(panic))?;
            others.retain(|program| !program.is(LAWS.0, LAWS.1));
            Ok(())
        })
    });
    if steps.any_failed() {
        return;
    }
    let mut seeds = None;
    if arguments.all && arguments.packages.is_empty() && arguments.filter.is_empty() {
        steps.run("start the simulation of Raft and Paxos groups", || {
            seeds = Some(Seeds::start(&provided)?);
            Ok(())
        });
    }
    let has_library = others.iter().any(Binary::is_library);
    steps.run("run the tests", || {
        let (alone, mut shared): (Vec<_>, Vec<_>) = others.into_iter().partition(tiers::runs_alone);
        // Unit tests are short, so they go last and fill the gaps.
        shared.sort_by_key(Binary::is_library);
        done.extend(run_programs(shared, &selection, PROGRAMS_AT_ONCE)?);
        done.extend(run_programs(alone, &selection, 1)?);
        repeat_failures(&mut done)?;
        report(&done)
    });
    if has_library {
        let docs = cargo_test().args(["--doc", "--"]).args(&arguments.filter);
        steps.run("run the examples in the docs", || docs.succeed());
    }
    if let Some(seeds) = seeds {
        steps.run("wait for the simulation", || seeds.finish());
    }
}

/// Starts the programs in their order, `at_once` at a time.
fn run_programs(
    programs: Vec<Binary>,
    selection: &Selection,
    at_once: usize,
) -> Result<Vec<(Binary, Tally)>> {
    let queue = Mutex::new(programs.into_iter());
    let (results, done) = mpsc::channel();
    let next = || queue.lock().ok()?.next();
    thread::scope(|scope| {
        for _ in 0..at_once {
            scope.spawn(|| {
                while let Some(program) = next() {
                    let tally = run_program(&program, selection.arguments(&program), None);
                    results.send(tally.map(|tally| (program, tally))).ok();
                }
            });
        }
    });
    done.try_iter().collect()
}

/// Repeats the tests that a busy machine may have failed: up to twice, one at a time and with doubled timeouts.
fn repeat_failures(done: &mut [(Binary, Tally)]) -> Result<()> {
    if too_many_failed(done) {
        return Ok(());
    }
    for _ in 0..2 {
        for (program, tally) in done.iter_mut().filter(|(_, tally)| !tally.repeatable().is_empty()) {
            println!("{}", bold("once more, by themselves: the tests that failed"));
            let only = ["--test-threads=1", "--exact"].into_iter().chain(tally.repeatable());
            let again = run_program(program, only, Some(2))?;
            tally.merge_repetition(&again);
        }
    }
    Ok(())
}

fn too_many_failed(done: &[(Binary, Tally)]) -> bool {
    done.iter().map(|(_, tally)| tally.failures().len()).sum::<usize>() > FLAKY
}

/// Runs a test program, forwards its output, and counts the results. `slow` multiplies its timeouts, unless
/// `TESTKIT_SLOW` is set.
fn run_program<S: AsRef<OsStr>>(
    binary: &Binary,
    arguments: impl IntoIterator<Item = S>,
    slow: Option<u32>,
) -> Result<Tally> {
    let mut command = Command::new(&binary.program);
    command.args(arguments).current_dir(&binary.folder);
    // Remove xtask's own package variables: the upgrade test runs cargo, and they would make it rebuild dependencies.
    for name in run::package_variables() {
        command.env_remove(name);
    }
    if env::var_os("RUST_TEST_THREADS").is_none() {
        let threads = 2 * thread::available_parallelism().map_or(1, usize::from);
        command.env("RUST_TEST_THREADS", threads.to_string());
    }
    if let Some(times) = slow
        && env::var_os("TESTKIT_SLOW").is_none()
    {
        command.env("TESTKIT_SLOW", times.to_string());
    }
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let watch = Stopwatch::start();
    let mut tests = command.spawn().with_context(|| format!("cannot start {}", binary.program.display()))?;
    let tally = Mutex::new(Tally::default());
    thread::scope(|scope| {
        let streams: [Option<Box<dyn Read + Send>>; 2] = [
            tests.stdout.take().map(|stream| Box::new(stream) as Box<dyn Read + Send>),
            tests.stderr.take().map(|stream| Box::new(stream) as Box<dyn Read + Send>),
        ];
        for stream in streams.into_iter().flatten() {
            scope.spawn(|| forward(stream, binary, &tally));
        }
    });
    let status = tests.wait()?;
    let mut tally = tally.into_inner().unwrap_or_default();
    tally.end(status.success(), watch.elapsed());
    Ok(tally)
}

/// Prints and counts each line, prefixed with the name of its program.
fn forward(stream: impl Read, binary: &Binary, tally: &Mutex<Tally>) {
    for line in BufReader::new(stream).split(b'\n').map_while(io::Result::ok) {
        let line = String::from_utf8_lossy(&line);
        if let Ok(mut tally) = tally.lock() {
            println!("{binary}: {line}");
            tally.add(&line);
        }
    }
}

fn report(done: &[(Binary, Tally)]) -> Result<()> {
    println!();
    let mut missing = BTreeMap::<&str, u64>::new();
    for (program, tally) in done {
        if tally.took() >= LONG {
            println!("{:>7.1} s  {program}", tally.took().as_secs_f64());
        }
        for test in tally.flaky() {
            println!("{} {program}: {test} passed by itself, after: {}", bold("FLAKY"), tally.reason(test));
        }
        for test in tally.failures() {
            println!("{} {program}: {test}: {}", bold("FAILED"), tally.reason(test));
            match tally.why_final(test) {
                Some(why) => println!("       not repeated: {why}"),
                None if too_many_failed(done) => {
                    println!("       not repeated: more than {FLAKY} tests failed")
                }
                None => println!("       repeated twice, and did not pass"),
            }
        }
        for (what, tests) in tally.missing() {
            *missing.entry(what).or_default() += tests;
        }
    }
    for (what, tests) in missing {
        println!("{} without {what}: {tests} tests", bold("SKIPPED"));
    }
    let sum: Counts = done.iter().map(|(_, tally)| tally.counts()).sum();
    println!("{}", bold(&sum.to_string()));
    let failed: Vec<String> = done
        .iter()
        .filter(|(_, tally)| !tally.is_success())
        .map(|(program, tally)| again(program, tally))
        .collect();
    ensure!(failed.is_empty(), "{} tests failed. To run them again:\n{}", sum.failed, failed.join("\n"));
    ensure!(!machine::is_ci() || sum.passed > 0, "not one test ran");
    Ok(())
}

/// The command that repeats the program's failed tests, or all of its tests if it crashed.
fn again(program: &Binary, tally: &Tally) -> String {
    let command = format!("cargo test --all-features {}", program.arguments());
    if tally.failures().is_empty() {
        command
    } else {
        format!("{command} -- --exact {}", tally.failures().join(" "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_for_what_failed_names_the_program_and_the_tests() {
        let mut tally = Tally::default();
        let program = Binary::named("testkit", "chaos");
        assert_eq!(again(&program, &tally), "cargo test --all-features --package testkit --test chaos");
        tally.add("test a::b ... FAILED");
        tally.add("test c ... FAILED");
        let command = again(&program, &tally);
        assert_eq!(command, "cargo test --all-features --package testkit --test chaos -- --exact a::b c");
    }
}
