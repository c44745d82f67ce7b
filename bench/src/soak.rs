//! `cargo xtask soak`: a long run of elections that fails if the process's footprint grows.

use std::{path::Path, time::Duration};

use anyhow::{Result, ensure};
use clap::Parser;
use testkit::Backend;

use crate::{
    clock,
    environment::{CONCURRENCY, Environment, Setting, is_built},
    footprint::{Load, Rounds, Sessions},
};

/// The interval between progress lines.
const REPORT_EVERY: Duration = Duration::from_secs(10);

/// The number of rounds that may fail with a transient error before the whole run fails.
const MAX_FAILED_ROUNDS: usize = 10;

/// Runs elections for a long time and checks that the process leaks nothing.
#[derive(Clone, Debug, Parser)]
#[command(name = "cargo xtask soak", bin_name = "cargo xtask soak")]
pub struct Args {
    /// The backend. Its servers are started and stopped automatically.
    #[arg(long)]
    backend: Backend,
    /// The length of the run in minutes. Fractions are allowed.
    #[arg(long, default_value_t = 30.0)]
    minutes: f64,
    /// The number of servers, 1 or 3. With Raft and Paxos, the first member is embedded in this process.
    #[arg(long, default_value_t = 1)]
    servers: usize,
    /// The number of elections that are held at the same time.
    #[arg(long, default_value_t = 1000)]
    elections: usize,
    /// The number of waiting candidates, which must not exceed `--elections`.
    #[arg(long, default_value_t = 200)]
    waiters: usize,
    /// The number of concurrent observers.
    #[arg(long, default_value_t = 200)]
    observers: usize,
}

impl Args {
    /// Validates the arguments and returns the setting to run on.
    fn setting(&self) -> Result<Setting> {
        let Self { backend, minutes, servers, elections, waiters, .. } = self;
        ensure!(is_built(*backend), "cannot use {backend}: its feature is off");
        ensure!((0.0..=10_000.0).contains(minutes), "`--minutes` must be 0 to 10000, but is {minutes}");
        ensure!([1, 3].contains(servers), "`--servers` must be 1 or 3, but is {servers}");
        ensure!(*elections > 0, "`--elections` must be at least 1");
        ensure!(
            waiters <= elections,
            "`--waiters` must be at most `--elections` ({elections}), but is {waiters}"
        );
        Ok(Setting::new(*backend, *servers))
    }
}

/// Runs the soak test and prints its verdict.
///
/// # Errors
/// When something leaks, a limit is exceeded, or the service fails.
pub async fn run(args: &Args, driver: &Path) -> Result<()> {
    let environment = Environment::start(args.setting()?.with_long_ttl(), driver).await?;
    let Args { elections, waiters, observers, .. } = *args;
    let load = Load { elections, waiters, observers, concurrency: CONCURRENCY };
    let duration = Duration::from_secs_f64(args.minutes * 60.0);
    println!("{}, {load}", environment.software().await?);
    let sessions = Sessions::new(&environment, load).await?;
    let mut rounds = Rounds::default();
    let (start, mut reported, mut lost) = (clock::now_ns(), 0, 0);
    while rounds.is_too_short() || clock::since(start) < duration {
        match sessions.round(&environment, load).await {
            Ok(round) => rounds.add(round),
            // A busy machine occasionally loses a session. That is not a leak, so discard the round.
            Err(error) if lost < MAX_FAILED_ROUNDS && is_transient(&error) => {
                lost += 1;
                println!("round discarded: {error:#}");
                continue;
            }
            Err(error) => return Err(error),
        }
        if rounds.len() == 1 || clock::since(reported) > REPORT_EVERY {
            reported = clock::now_ns();
            let clock = |seconds: u64| format!("{}:{:02}", seconds / 60, seconds % 60);
            let past = clock::since(start).as_secs();
            println!("{} of {}, {}", clock(past), clock(duration.as_secs()), rounds.last_line());
        }
    }
    println!("\n{}", rounds.summary());
    rounds.verdict(args.backend)
}

fn is_transient(error: &anyhow::Error) -> bool {
    error.downcast_ref::<election::Error>().is_some_and(election::Error::is_retryable)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_arguments_are_rejected_with_a_reason() {
        for (line, expected) in [
            ("--minutes=-1", "0 to 10000"),
            ("--servers 2", "1 or 3"),
            ("--elections 0 --waiters 0", "at least 1"),
            ("--elections 10 --waiters 11", "at most `--elections`"),
        ] {
            let line = format!("soak --backend memory {line}");
            let refusal = Args::parse_from(line.split(' ')).setting().unwrap_err().to_string();
            assert!(refusal.contains(expected), "{line}: {refusal}");
        }
    }
}
