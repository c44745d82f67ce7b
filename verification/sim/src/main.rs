//! The simulation's executable: see [`sim`].
#![forbid(unsafe_code)]

use std::process::ExitCode;
use std::thread;
use std::time::Duration;

use anyhow::Result;
use clap::Parser;
use history::checker::Verdict;
use indicatif::{ProgressBar, ProgressStyle};
use sim::args::Args;
use sim::runner::{SeedRunner, Summary, replay_hint};

/// A simulated millisecond takes microseconds. One that takes this long is stuck, even on an overloaded host.
const STUCK: Duration = Duration::from_secs(60);

/// Aborts the run if a task never yields, which stops simulated time.
fn watchdog() {
    loop {
        let before = sim::steps();
        thread::sleep(STUCK);
        if sim::steps() == before {
            eprintln!("simulated time stands still: some task never waits");
            std::process::abort();
        }
    }
}

fn main() -> ExitCode {
    let args = Args::parse();
    match perform(&args) {
        Ok(code) => code,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::from(4)
        }
    }
}

fn perform(args: &Args) -> Result<ExitCode> {
    if let Some(seed) = args.child {
        // A panic in any task is a defect, and tokio would swallow it.
        let default_hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            default_hook(panic);
            std::process::abort();
        }));
        thread::spawn(watchdog);
        println!("{}", serde_json::to_string(&sim::run(args.backend, seed, args.verbose))?);
        return Ok(ExitCode::SUCCESS);
    }
    let backend = args.backend;
    let runner = SeedRunner::new(&std::env::current_exe()?)?.with_backend(backend);
    if let Some(seed) = args.seed {
        let outcome = runner.replay(seed)?;
        println!("\n{}", serde_json::to_string_pretty(&outcome)?);
        outcome.violations.iter().for_each(|message| println!("violation: {message}"));
        return Ok(ExitCode::from(match outcome.verdict() {
            Verdict::Passed => 0,
            Verdict::Violated => 1,
            Verdict::NotExercised => 3,
        }));
    }
    let summary = many(args, &runner)?;
    println!("{}\n{summary}", backend.name());
    for (seed, violations) in &summary.violated {
        violations.iter().for_each(|violation| println!("seed {seed}: {violation}"));
        println!("{}", replay_hint(backend, *seed));
    }
    let missing = summary.missing(backend);
    missing.iter().for_each(|what| println!("{what}: this proves nothing about it"));
    Ok(ExitCode::from(if !summary.violated.is_empty() {
        1
    } else if summary.idle * 10 > summary.runs() || !missing.is_empty() {
        3
    } else {
        0
    }))
}

fn many(args: &Args, runner: &SeedRunner) -> Result<Summary> {
    let processors = thread::available_parallelism().map_or(1, usize::from);
    let bar = ProgressBar::new(args.seeds);
    let style = ProgressStyle::with_template("{elapsed_precise} {wide_bar} {pos}/{len} {per_sec} {msg}");
    bar.set_style(style.expect("a template"));
    let mut violated = 0;
    let summary =
        runner.all(args.first..args.first + args.seeds, args.jobs.unwrap_or(processors), |outcome| {
            bar.inc(1);
            let broken = outcome.verdict() == Verdict::Violated;
            violated += u64::from(broken);
            bar.set_message(format!("{violated} violations"));
            args.keep_going || !broken
        });
    bar.finish_and_clear();
    summary
}
