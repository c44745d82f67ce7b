//! The chaos runner: see [`testkit::chaos`].
#![forbid(unsafe_code)]

use std::{fs, process::ExitCode};

use anyhow::{Context, Result, ensure};
use clap::Parser;
use history::checker::Verdict;
use testkit::{
    chaos::{self, Args, Length, Outcome, Progress},
    cluster::{Programs, Settings},
    faults::{KINDS, Kind},
};

/// A law was broken.
const VIOLATED: u8 = 1;

/// Invalid arguments. clap uses the same exit code.
const USAGE: u8 = 2;

/// A requested fault did not take effect.
const NOT_EXERCISED: u8 = 3;

/// The run could not be carried out.
const FAILED: u8 = 4;

#[tokio::main]
async fn main() -> ExitCode {
    let args = Args::parse();
    if args.list {
        for kind in KINDS.iter().filter(|kind| kind.applies_to(args.backend)) {
            println!("{:<19}  {}", kind.name, kind.about);
        }
        return ExitCode::SUCCESS;
    }
    let asked = args.kinds().and_then(|kinds| Ok((kinds, args.length()?)));
    let (kinds, length) = match asked {
        Ok(asked) => asked,
        Err(error) => {
            eprintln!("error: {error:#}");
            return ExitCode::from(USAGE);
        }
    };
    let progress = Progress::default();
    let outcome = run(&args, &kinds, length, &progress).await;
    progress.finish();
    outcome.and_then(|outcome| conclude(&args, &outcome)).unwrap_or_else(|error| {
        eprintln!("error: {error:#}\nthe files are in {}", args.folder().display());
        eprintln!("again: {}", args.command());
        ExitCode::from(FAILED)
    })
}

async fn run(args: &Args, kinds: &[&'static Kind], length: Length, progress: &Progress) -> Result<Outcome> {
    let folder = args.folder();
    fs::create_dir_all(&folder).with_context(|| format!("cannot create {}", folder.display()))?;
    ensure!(fs::read_dir(&folder)?.next().is_none(), "{} is not empty: give a new one", folder.display());
    // An absolute path, because the workers run in another directory.
    let folder = folder.canonicalize()?;
    progress.say(format!("{} with seed {}, {} kinds of faults", args.backend, args.seed, kinds.len()));
    let settings = Settings::new(args.backend, Programs::beside_us()?, &folder, args.seed);
    let settings =
        Settings { servers: args.servers, family: args.family(), ..settings }.with_tuning(args.tuning);
    let settings = if args.members { settings.with_members() } else { settings };
    let settings = if args.jobs { settings.with_jobs() } else { settings };
    let settings = if args.shards { settings.with_shards() } else { settings };
    chaos::run(settings, kinds, length, args.at_once, progress).await
}

fn conclude(args: &Args, outcome: &Outcome) -> Result<ExitCode> {
    println!("\n{outcome}");
    let (folder, verdict) = (args.folder(), outcome.report.verdict());
    if verdict == Verdict::Passed {
        if args.keep.is_none() {
            fs::remove_dir_all(&folder)?;
        }
    } else {
        for picture in outcome.draw(&folder)? {
            println!("picture: {}", picture.display());
        }
        println!("files:   {}", folder.display());
    }
    println!("again:   {}", args.command());
    Ok(match verdict {
        Verdict::Passed => ExitCode::SUCCESS,
        Verdict::Violated => ExitCode::from(VIOLATED),
        Verdict::NotExercised => ExitCode::from(NOT_EXERCISED),
    })
}
