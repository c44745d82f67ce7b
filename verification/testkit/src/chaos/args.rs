//! The command-line arguments of `cargo xtask chaos`.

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
  0  no violation was found, and every requested fault took effect
  1  a violation was found: prints a description, timelines and the command that repeats the run
  2  the arguments are invalid
  3  no violation was found, but a requested fault was not exercised, so it remains untested
  4  the run could not be carried out";

/// Injects faults into servers and six worker processes, then checks their histories against the election
/// guarantees.
///
/// Each server and process runs in its own network namespace, which requires root.
#[derive(Clone, Debug, Parser)]
#[command(name = "cargo xtask chaos", after_help = EXAMPLES, max_term_width = 100)]
pub struct Args {
    /// The backend to test
    #[arg(long, value_enum)]
    pub backend: Backend,
    /// The number of minutes to inject faults for. The run then continues until each fault has taken effect
    /// or missed twice
    #[arg(long, default_value_t = 2.0)]
    pub minutes: f64,
    /// The seed that determines the faults, their order, targets and durations, and the workers' behaviour
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// The number of servers, 3 or 5. Five servers tolerate two failures. Redis always has one server
    #[arg(long, value_name = "NUMBER", default_value_t = 3, value_parser = servers)]
    pub servers: usize,
    /// For raft and paxos: run a candidate in each member, in addition to two client candidates
    #[arg(long)]
    pub members: bool,
    /// Use five candidates, whose leader runs two scheduled jobs every second: one at most once, and one at
    /// least once
    #[arg(long)]
    pub jobs: bool,
    /// Make the candidates members of a shard group too. Each shard's owner advances a counter in the shard's
    /// checkpoint
    #[arg(long)]
    pub shards: bool,
    /// The servers' timeouts, which also determine the session TTL
    #[arg(long, value_enum, default_value_t)]
    pub tuning: Tuning,
    /// Use IPv6 addresses for the hosts
    #[arg(long)]
    pub ipv6: bool,
    /// The number of simultaneous faults. By default, a quarter of the rounds have two faults and the rest
    /// have one
    #[arg(long, value_name = "NUMBER")]
    pub at_once: Option<usize>,
    /// Inject only this fault; may be repeated
    #[arg(long = "fault", value_name = "NAME")]
    pub faults: Vec<String>,
    /// Keep the histories, logs and metadata in this directory, which must be new or empty
    ///
    /// Without this option, the files are removed if the run passes, and kept under target/chaos if it fails.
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
    pub fn family(&self) -> Family {
        if self.ipv6 { Family::V6 } else { Family::V4 }
    }

    /// Where the run's files go.
    pub fn folder(&self) -> PathBuf {
        let target = || env::var_os("CARGO_TARGET_DIR").map_or_else(|| "target".into(), PathBuf::from);
        let own = || format!("chaos/{}-seed{}-{}", self.backend, self.seed, std::process::id());
        self.keep.clone().unwrap_or_else(|| target().join(own()))
    }

    /// The command that repeats the run.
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
