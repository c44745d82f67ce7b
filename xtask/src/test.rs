//! `cargo xtask test`: every test, and a summary that can be believed.

mod tally;
mod tiers;

use std::{
    collections::BTreeMap,
    env,
    ffi::OsStr,
    io::{self, BufRead, BufReader, Read},
    process::{Command, Stdio},
    sync::Mutex,
    thread,
    time::Duration,
};

use anyhow::{Context, Result, ensure};

use crate::{
    binaries::{self, Binary},
    cli::TestArguments,
    clock::Stopwatch,
    machine::{self, Provided},
    run::Run,
    runner::Seeds,
    steps::{Steps, bold},
};
pub(crate) use tally::SAFETY_BROKEN;
use tally::{Counts, Tally};
use tiers::Selection;

/// Which programs' durations are told: they are most of the whole.
const LONG: Duration = Duration::from_secs(20);

/// So many tests may pass only when they are repeated.
const FLAKY: usize = 10;

/// Runs the tests after making sure that they find what they need.
pub(crate) fn all(steps: &mut Steps, arguments: &TestArguments) {
    let mut selection = Selection::default();
    let mut provided = Provided::default();
    steps.run("what the tests need", || {
        selection = tiers::select(arguments.all, &arguments.packages)?;
        provided = machine::provide_if_possible(machine::EVERYTHING)?;
        Ok(())
    });
    if steps.any_failed() {
        return;
    }
    let cargo_test = || provided.to(Run::cargo().args(["test", "--all-features"]).args(&selection.packages));
    let mut seeds = None;
    if arguments.all && arguments.packages.is_empty() && arguments.filter.is_empty() {
        steps.run("start the simulation of a Raft group", || {
            seeds = Some(Seeds::start(&provided)?);
            Ok(())
        });
    }
    // Apart from the run, so that the two durations are known, and a test does not compete with the compiler.
    let mut programs = Vec::new();
    steps.run("build the tests", || {
        programs = binaries::build(cargo_test().args(&selection.programs))?;
        Ok(())
    });
    if steps.any_failed() {
        return;
    }
    let has_library = programs.iter().any(Binary::is_library);
    steps.run("run the tests", || {
        let run = |program: Binary| watch(&program, &arguments.filter, None).map(|tally| (program, tally));
        let mut done = programs.into_iter().map(run).collect::<Result<Vec<_>>>()?;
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

/// Runs the failed tests by themselves, one after the other; the testkit's fixtures give them twice the time. Twice, as
/// what held the whole machine up can do so again. Broken safety is final: see `tally`. If there are more than may be flaky,
/// the run has failed, whatever a repetition says.
fn repeat_failures(done: &mut [(Binary, Tally)]) -> Result<()> {
    if done.iter().map(|(_, tally)| tally.failures().len()).sum::<usize>() > FLAKY {
        return Ok(());
    }
    for _ in 0..2 {
        for (program, tally) in done.iter_mut().filter(|(_, tally)| !tally.doubtful().is_empty()) {
            println!("{}", bold("once more, by themselves: the tests that failed"));
            let only = ["--test-threads=1", "--exact"].into_iter().chain(tally.doubtful());
            let again = watch(program, only, Some(2))?;
            tally.forgive(&again);
        }
    }
    Ok(())
}

/// Runs the tests of a binary, passes on all that they print, and counts. They are as slow as the
/// environment says, else as they are told.
fn watch<S: AsRef<OsStr>>(
    binary: &Binary,
    arguments: impl IntoIterator<Item = S>,
    slow: Option<u32>,
) -> Result<Tally> {
    let mut command = Command::new(&binary.program);
    command.args(arguments).current_dir(&binary.folder);
    if env::var_os("RUST_TEST_THREADS").is_none() {
        let threads = 2 * thread::available_parallelism().map_or(1, usize::from);
        command.env("RUST_TEST_THREADS", threads.to_string());
    }
    if let (Some(times), None) = (slow, env::var_os("TESTKIT_SLOW")) {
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
            scope.spawn(|| pass_on(stream, binary, &tally));
        }
    });
    let status = tests.wait()?;
    let mut tally = tally.into_inner().unwrap_or_default();
    tally.end(status.success(), watch.elapsed());
    Ok(tally)
}

/// Line by line, each with the name of its binary; what is not text is shown as well as it can be.
fn pass_on(stream: impl Read, binary: &Binary, tally: &Mutex<Tally>) {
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
        for flaky in tally.flaky() {
            println!("{} {program}: {flaky}: failed, then passed by itself", bold("FLAKY"));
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

/// The command that runs what failed in this program, or all of it, if it died.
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
