//! The command line.

use std::{env, path::PathBuf, time::Duration};

use anyhow::{Context, Result, ensure};
use clap::{Parser, ValueEnum};

use super::Length;
use crate::{
    Backend, Tuning,
    faults::{self, Kind},
    net::Family,
};

const EXAMPLES: &str = "\
Examples:
  cargo xtask chaos --backend etcd --minutes 10 --seed 7
  cargo xtask chaos --backend raft --fault kill-leader --fault full-disk --minutes 2
  cargo xtask chaos --backend raft --servers 5 --members
  cargo xtask chaos --backend zk --list
Exit codes:
  0  no law was broken, and every requested fault was exercised
  1  a law was broken: what happened, pictures, and the command that repeats it are printed
  2  the arguments are invalid
  3  no law was broken, but a requested fault was not exercised: the run proves nothing about it
  4  the run could not be carried out";

/// Injects faults into servers and six worker processes, and checks every law of the contract afterwards.
///
/// Each server and process runs in its own network namespace, which requires root.
#[derive(Clone, Debug, Parser)]
#[command(name = "cargo xtask chaos", after_help = EXAMPLES, max_term_width = 100)]
pub struct Args {
    /// The service
    #[arg(long, value_enum)]
    pub backend: Backend,
    /// How long faults are injected; it goes on until each was exercised, or missed twice
    #[arg(long, default_value_t = 2.0)]
    pub minutes: f64,
    /// Decides the faults, their order, targets and durations, and what the workers do
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// How many servers: 3 or 5. With five, elections continue after two fail. Redis always has one
    #[arg(long, value_name = "NUMBER", default_value_t = 3, value_parser = servers)]
    pub servers: usize,
    /// On raft and paxos: each member also runs a candidate, in addition to two clients
    #[arg(long)]
    pub members: bool,
    /// Five candidates, whose leader runs two jobs with a tick each second: one at most once, one at least once
    #[arg(long)]
    pub jobs: bool,
    /// The candidates are also the members of a shard group, and each shard's work counts with its checkpoint
    #[arg(long)]
    pub shards: bool,
    /// The servers' timeouts, and with them the sessions' TTL
    #[arg(long, value_enum, default_value_t)]
    pub tuning: Tuning,
    /// The hosts have IPv6 addresses
    #[arg(long)]
    pub ipv6: bool,
    /// How many faults are injected at once; by default a quarter of the rounds have two
    #[arg(long, value_name = "NUMBER")]
    pub at_once: Option<usize>,
    /// Only this fault; may be given more than once
    #[arg(long = "fault", value_name = "NAME")]
    pub faults: Vec<String>,
    /// Keep the histories, logs and metadata in this folder, which must be new or empty
    ///
    /// Without it they are removed if the run passed, and are under target/chaos otherwise.
    #[arg(long, value_name = "DIR")]
    pub keep: Option<PathBuf>,
    /// List the faults and exit
    #[arg(long)]
    pub list: bool,
}

/// Parses `--servers`. Four would tolerate no more failures than three.
fn servers(given: &str) -> Result<usize> {
    let known = [3, 5].into_iter().find(|count| count.to_string() == given);
    known.context("give 3 or 5")
}

impl Args {
    /// The faults that are asked for; all if none is named.
    ///
    /// # Errors
    /// When a name is unknown, or an option makes no sense on the service.
    pub fn kinds(&self) -> Result<Vec<&'static Kind>> {
        ensure!(
            self.backend != Backend::Memory,
            "memory has no servers: give etcd, zk, raft, paxos, postgres, kubernetes or redis"
        );
        ensure!(self.backend != Backend::S3, "s3 has no chaos runs: give redis, which has the same protocol");
        ensure!(
            !self.members || self.backend.is_embedded(),
            "--members is for raft and paxos: the others have none"
        );
        if self.faults.is_empty() {
            return Ok(faults::all(self.backend));
        }
        let named = |name: &String| {
            let kind = faults::find(name)?;
            ensure!(kind.applies_to(self.backend), "the fault {name} makes no sense on {}", self.backend);
            ensure!(kind.is_possible(), "the fault {name} needs libfaketime: cargo xtask setup");
            Ok(kind)
        };
        self.faults.iter().map(named).collect()
    }

    /// How long faults are injected.
    ///
    /// # Errors
    /// When it is negative, not a number or beyond a week.
    pub fn length(&self) -> Result<Length> {
        let week = 7.0 * 24.0 * 60.0;
        ensure!((0.0..=week).contains(&self.minutes), "--minutes is {}: give 0 to {week}", self.minutes);
        Ok(Length::For(Duration::from_secs_f64(self.minutes * 60.0)))
    }

    /// The hosts' address family.
    #[must_use]
    pub fn family(&self) -> Family {
        if self.ipv6 { Family::V6 } else { Family::V4 }
    }

    /// Where the run's files go.
    #[must_use]
    pub fn folder(&self) -> PathBuf {
        let target = || env::var_os("CARGO_TARGET_DIR").map_or_else(|| "target".into(), PathBuf::from);
        let own = || format!("chaos/{}-seed{}-{}", self.backend, self.seed, std::process::id());
        self.keep.clone().unwrap_or_else(|| target().join(own()))
    }

    /// The command that repeats the run.
    #[must_use]
    pub fn command(&self) -> String {
        let Self { backend, minutes, seed, servers, .. } = self;
        let mut command = format!("cargo xtask chaos --backend {backend} --minutes {minutes} --seed {seed}");
        if *servers != 3 {
            command += &format!(" --servers {servers}");
        }
        if self.members {
            command += " --members";
        }
        if self.jobs {
            command += " --jobs";
        }
        if self.shards {
            command += " --shards";
        }
        if let Some(tuning) = self.tuning.to_possible_value().filter(|_| self.tuning != Tuning::default()) {
            command += &format!(" --tuning {}", tuning.get_name());
        }
        if self.ipv6 {
            command += " --ipv6";
        }
        if let Some(count) = self.at_once {
            command += &format!(" --at-once {count}");
        }
        for fault in &self.faults {
            command += &format!(" --fault {fault}");
        }
        command
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_repeats_the_run() {
        for line in [
            "cargo xtask chaos --backend zk --minutes 0.5 --seed 9 --fault bridge --fault loss",
            "cargo xtask chaos --backend raft --minutes 2 --seed 1 --servers 5 --members --shards --tuning fast",
            "cargo xtask chaos --backend raft --minutes 2 --seed 1 --tuning usual --ipv6 --at-once 3 --fault bridge",
        ] {
            let args = Args::try_parse_from(line.split(' ').skip(2)).unwrap();
            assert_eq!(args.command(), line);
        }
    }

    #[test]
    fn invalid_arguments_are_rejected_with_a_reason() {
        let parse = |line: &str| Args::try_parse_from(line.split(' '));
        for (line, expected) in [
            ("chaos --backend etcd --fault flood", "there is no fault"),
            ("chaos --backend zk --members", "--members is for raft"),
            ("chaos --backend etcd --fault full-disk", "makes no sense on etcd"),
            ("chaos --backend memory", "memory has no servers"),
        ] {
            let error = parse(line).unwrap().kinds().unwrap_err().to_string();
            assert!(error.contains(expected), "{line}: {error}");
        }
        assert!(parse("chaos --backend etcd --minutes=-1").unwrap().length().is_err());
        assert!(parse("chaos --backend consul").is_err());
        assert!(parse("chaos --backend raft --servers 4").is_err());
    }
}
