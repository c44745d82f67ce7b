//! The command line.

use std::ffi::OsString;
use std::str::FromStr;

use clap::{Parser, Subcommand};

/// Runs one member of a Raft group, shows a group, and changes its members.
#[derive(Debug, Parser)]
#[command(
    version,
    after_help = "\
`raft-node URL` is `raft-node run URL`.

Exit codes: 0 success; 1 permanent failure, and the message says what to change; 2 usage error; 3 transient failure or
unknown outcome, so it is safe to repeat the command (for status: the group is unhealthy)."
)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Runs one member.
    ///
    /// Start one on each host, with the same list of members and its own node, data and certificate: together they form
    /// the group. The certificate must name the member, as in node-1.election, where `election` is the cluster's name.
    ///
    /// Prints `ready node=1 leader=2` once the group has a Raft leader and a quorum. On SIGTERM or SIGINT it transfers
    /// the Raft leadership and stops.
    ///
    /// Parameters of the URL: node, data, listen, join (yes, wait), replaces, epoch, cluster, profile (lan, fast,
    /// default, wan), snapshot_every, keep_entries, ca, cert, key; and plaintext=yes, which allows raft:// (no TLS)
    /// beyond loopback addresses. RUST_LOG sets what is logged to standard error (info,rustls=error by
    /// default).
    Run {
        /// rafts://h1:7001,h2:7001,h3:7001?node=1&data=/var/lib/raft&ca=ca.pem&cert=node-1.pem&key=node-1.key
        url: String,
        /// Serves Prometheus metrics at this address, such as 127.0.0.1:9464. Needs a build with the feature
        /// `prometheus`.
        #[arg(long, value_name = "HOST:PORT")]
        metrics: Option<String>,
    },
    /// Shows each member's role, term and lag, and whether a quorum confirms the Raft leader.
    ///
    /// The exit code is 0 only if a quorum confirms the Raft leader at this moment, that leader answers, and it knows of
    /// no member with another history.
    Status {
        /// A client's URL: rafts://h1:7001,h2:7001,h3:7001?ca=ca.pem&cert=ops.pem&key=ops.key
        url: String,
        /// Prints one JSON object.
        #[arg(long)]
        json: bool,
        /// Asks about this member instead: exits with 3 unless it votes, reaches a quorum and has applied
        /// everything committed. Use it as a readiness probe, and between the steps of a rolling upgrade.
        #[arg(long, value_name = "ID")]
        member: Option<u64>,
    },
    /// Adds a member that was started with join=wait (with join=yes it adds itself).
    Add {
        /// As for `status`; with TLS the certificate of an administrator or of a member.
        url: String,
        /// The new member and its address, as in 4@h4:7001. The id must never have been used before.
        member: MemberAddress,
    },
    /// Removes a member, up or not. Its id can never be used again.
    Remove {
        /// As for `add`.
        url: String,
        /// The member's id.
        node: u64,
        /// Removes it even if the remaining members have no quorum. The group is then unavailable until they do.
        #[arg(long)]
        force: bool,
    },
    /// Replaces a member, dead or alive, by a new one in one step.
    Replace {
        /// As for `add`.
        url: String,
        /// The id of the member to remove.
        old: u64,
        /// The new member, started with join=wait, as in 4@h4:7001.
        member: MemberAddress,
    },
    /// Lists the elections that have a candidate.
    Elections {
        /// As for `status`.
        url: String,
        /// Prints a JSON array.
        #[arg(long)]
        json: bool,
    },
    /// Shows the queue of an election, the leader first.
    Queue {
        /// As for `status`.
        url: String,
        /// The election.
        election: String,
        /// Prints a JSON array.
        #[arg(long)]
        json: bool,
    },
    /// Ends a session, and with it every candidacy of its process.
    EndSession {
        /// As for `add`.
        url: String,
        /// The session's id, from `queue`.
        session: u64,
    },
}

/// `4@h4:7001`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct MemberAddress {
    pub(crate) id: u64,
    pub(crate) address: String,
}

impl FromStr for MemberAddress {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let wrong = || "give id@host:port, as in 4@h4:7001".to_owned();
        let (id, address) = text.split_once('@').ok_or_else(wrong)?;
        let (host, port) = address.rsplit_once(':').ok_or_else(wrong)?;
        let id = id.parse().ok().filter(|id| *id != 0).ok_or_else(wrong)?;
        if host.is_empty() || port.parse::<u16>().is_err() {
            return Err(wrong());
        }
        Ok(Self { id, address: address.into() })
    }
}

/// Inserts `run` if the only argument is a URL.
pub(crate) fn with_command(arguments: impl Iterator<Item = OsString>) -> Vec<OsString> {
    let mut arguments: Vec<OsString> = arguments.collect();
    if arguments.len() == 2 && arguments[1].to_string_lossy().contains("://") {
        arguments.insert(1, "run".into());
    }
    arguments
}
