//! The names and definitions of everything that the benchmarks measure.

use anyhow::{Context, Result};

/// One measured quantity.
#[derive(Debug, PartialEq)]
pub(super) struct Row {
    /// Criterion's benchmark id without the subject: `GROUP` or `GROUP/PARAMETER`.
    pub(super) id: &'static str,
    pub(super) title: &'static str,
    pub(super) definition: &'static str,
    pub(super) unit: Unit,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Unit {
    /// Nanoseconds.
    Time,
    /// Elections per second. One iteration has this many elections.
    Rate(f64),
    /// Nanoseconds of CPU time per second.
    Cpu,
    /// Bytes.
    Memory,
}

const fn row(id: &'static str, unit: Unit, title: &'static str, definition: &'static str) -> Row {
    Row { id, title, definition, unit }
}

/// The rows under their headings. The README shows the first section.
#[rustfmt::skip]
pub(super) const SECTIONS: [(&str, &[Row]); 5] = [
    ("Speed", &[
        row("failover", Unit::Time, "Failover",
            "time from `kill -9` of the leader's process until another process leads"),
        row("failover-fastest", Unit::Time, "Fastest failover",
            "failover after the leader goes silent, with a TTL of 500 ms on stock etcd and ZooKeeper servers, and a TTL and election timeout of 1 s on Raft"),
        row("handover", Unit::Time, "Handover",
            "time from the leader's `resign` call until the next candidate leads"),
        row("throughput/1", Unit::Rate(1.0), "Throughput, 1 candidate",
            "elections per second that one candidate wins and resigns"),
        row("throughput/64", Unit::Rate(64.0), "Throughput, 64 candidates",
            "elections per second that 64 concurrent candidates win and resign"),
    ]),
    ("Cost and growth", &[
        row("idle-server-memory/1", Unit::Memory, "Server memory, 1 election",
            "heap and stacks of all three servers, while a client leads one election"),
        row("idle-server-memory/1000", Unit::Memory, "Server memory, 1,000 elections",
            "heap and stacks of all three servers, while a client leads 1,000"),
        row("idle-server-cpu/1", Unit::Cpu, "Server CPU, 1 election",
            "share of one core that all three servers use, while an idle client leads one"),
        row("idle-server-cpu/1000", Unit::Cpu, "Server CPU, 1,000 elections",
            "share of one core that all three use, while an idle client leads 1,000"),
        row("idle-client-memory/1", Unit::Memory, "Client memory, 1 election",
            "heap and stacks of a process that leads one election"),
        row("idle-client-memory/1000", Unit::Memory, "Client memory, 1,000 elections",
            "heap and stacks of a process that leads 1,000 elections"),
        row("idle-client-cpu/1", Unit::Cpu, "Client CPU, 1 election",
            "share of one core that an idle process uses to keep leading one election"),
        row("idle-client-cpu/1000", Unit::Cpu, "Client CPU, 1,000 elections",
            "share of one core that an idle process uses to keep leading 1,000"),
        row("failover-1000", Unit::Time, "Failover of 1,000 elections",
            "time from `kill -9` of their leader until all 1,000 have a new leader"),
    ]),
    ("Large sizes", &[
        row("scale/shards-start", Unit::Time, "Start of 4,096 shards",
            "time until four new members run all shards of a new group, including a wait of 100 ms for each other"),
        row("scale/shards-leave", Unit::Time, "A member with 1,024 shards leaves",
            "time from its shutdown until the other three members run all shards"),
        row("scale/transfer", Unit::Time, "Transfer past 98 candidates",
            "time of a transfer to the last of 100 candidates"),
        row("scale/status", Unit::Time, "Status of 2,500 elections",
            "time of the reads of `elect status`, which on PostgreSQL waits for the leader's next renewal"),
        row("scale/observers", Unit::Time, "1,000 observers of a queue",
            "time from a change of the leader's value until 1,000 streams of `observe_candidates` in one process show it"),
    ]),
    ("Other faults", &[
        row("failover-default-ttl", Unit::Time, "Failover, default TTL",
            "failover after `kill -9`, with each backend's default TTL instead of 4 s"),
        row("failover-dead-machine", Unit::Time, "Dead machine",
            "failover after the leader goes silent, with the default TTL. An embedded leader is also the consensus leader"),
        row("failover-fastest-crash", Unit::Time, "Fastest failover after a crash",
            "failover after `kill -9`, with the settings of the fastest failover"),
        row("failover-server-crash", Unit::Time, "Server crash",
            "failover after `kill -9` of both the leader and the servers' own (consensus) leader"),
        row("failover-restart", Unit::Time, "Restart",
            "failover when the killed process restarts at once on its host, including a safety wait of 1 s (`lock_linger`)"),
        row("failover-elect-run", Unit::Time, "Crash under `elect run`",
            "time from `kill -9` of the leader's command until the next leader's command runs, including that wait"),
        row("failover-elect-revoke", Unit::Time, "Crash under `elect revoke`",
            "failover when `elect revoke` ends the killed leader's session, including that wait"),
        row("failover-elect-no-linger", Unit::Time, "Crash with no linger",
            "the crash under `elect run` with `--linger 0s`, which is safe only if all work is fenced or idempotent"),
    ]),
    ("Network latency", &[
        row("failover-10ms", Unit::Time, "Failover, 10 ms RTT",
            "failover with a round-trip time (RTT) of 10 ms on every link, also between servers"),
        row("handover-10ms", Unit::Time, "Handover, 10 ms RTT",
            "handover with a round trip of 10 ms on every link"),
        row("throughput-10ms/1", Unit::Rate(1.0), "Throughput, 1 candidate, 10 ms RTT",
            "elections per second of one candidate, with that round trip"),
        row("throughput-10ms/64", Unit::Rate(64.0), "Throughput, 64 candidates, 10 ms RTT",
            "elections per second of 64 candidates, with that round trip"),
    ]),
];

/// One function of a criterion group.
#[derive(Debug, PartialEq)]
pub(super) struct Subject {
    pub(super) id: &'static str,
    pub(super) title: &'static str,
    pub(super) role: Role,
}

/// A baseline or library holds the id of the backend that it is compared with.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Role {
    Backend,
    Baseline(&'static str),
    Library(&'static str),
}

const fn subject(id: &'static str, title: &'static str, role: Role) -> Subject {
    Subject { id, title, role }
}

/// The backends of the default run, which get a table of their own.
pub(super) const MAIN: [&str; 4] = ["etcd", "zk", "raft", "raft-embedded"];

/// Each backend is followed by what it is compared with.
pub(super) const SUBJECTS: &[Subject] = &[
    subject("etcd", "etcd", Role::Backend),
    subject("etcd-baseline", "plain writes", Role::Baseline("etcd")),
    subject("go-etcd", "etcd's Go client", Role::Library("etcd")),
    subject("zk", "ZooKeeper", Role::Backend),
    subject("zk-baseline", "plain writes", Role::Baseline("zk")),
    subject("curator", "Curator", Role::Library("zk")),
    subject("raft", "Raft (clients)", Role::Backend),
    subject("raft-embedded", "Raft (embedded)", Role::Backend),
    subject("raft-baseline", "plain writes", Role::Baseline("raft-embedded")),
    subject("hashicorp-raft", "hashicorp/raft", Role::Library("raft-embedded")),
    subject("paxos", "Paxos (clients)", Role::Backend),
    subject("paxos-embedded", "Paxos (embedded)", Role::Backend),
    subject("postgres", "PostgreSQL", Role::Backend),
    subject("advisory-lock", "advisory lock", Role::Library("postgres")),
    subject("kubernetes", "Kubernetes", Role::Backend),
    subject("client-go", "client-go", Role::Library("kubernetes")),
    subject("kube-lease-manager", "kube-lease-manager", Role::Library("kubernetes")),
    subject("kube-leader-election", "kube-leader-election", Role::Library("kubernetes")),
    subject("redis", "Redis", Role::Backend),
    subject("set-nx", "SET NX PX", Role::Library("redis")),
    subject("s3", "S3", Role::Backend),
];

pub(super) fn rows() -> impl Iterator<Item = &'static Row> {
    SECTIONS.iter().flat_map(|(_, rows)| *rows)
}

/// Splits a benchmark id, which is `GROUP/SUBJECT` or `GROUP/SUBJECT/PARAMETER`.
pub(super) fn parse(id: &str) -> Result<(&'static Row, &'static Subject)> {
    let subject = SUBJECTS.iter().find(|subject| id.split('/').nth(1) == Some(subject.id));
    let found = subject.and_then(|subject| Some((rows().find(|row| row.benchmark(subject) == id)?, subject)));
    found.with_context(|| format!("the benchmark `{id}` has no definition: add one to {}", file!()))
}

impl Subject {
    /// Returns the id, but the same one for a backend's clients and its embedded candidates.
    pub(super) fn family(&self) -> &'static str {
        self.id.trim_end_matches("-embedded")
    }
}

impl Row {
    /// Returns criterion's id of this row's benchmark of `subject`.
    pub(super) fn benchmark(&self, subject: &Subject) -> String {
        match self.id.split_once('/') {
            Some((group, parameter)) => format!("{group}/{}/{parameter}", subject.id),
            None => format!("{}/{}", self.id, subject.id),
        }
    }
}

impl Unit {
    pub(super) fn is_higher_better(self) -> bool {
        matches!(self, Self::Rate(_))
    }

    /// Formats a value with about three significant digits.
    pub(super) fn show(self, value: f64) -> String {
        match self {
            Self::Time => {
                let units = [(1e9, "s"), (1e6, "ms")];
                // A value that rounds to 1,000 gets the next larger unit.
                let (size, unit) =
                    units.into_iter().find(|(size, _)| value >= size * 0.9995).unwrap_or((1e3, "µs"));
                format!("{} {unit}", number(value / size))
            }
            Self::Rate(_) => format!("{}/s", number(value)),
            Self::Cpu => format!("{}%", number(value / 1e7)),
            Self::Memory => format!("{} MiB", number(value / 1024.0 / 1024.0)),
        }
    }
}

/// Formats a number as 0.012, 0.12, 1.23, 12.3, 123 or 1,234.
pub(super) fn number(value: f64) -> String {
    match value {
        v if v >= 999.5 => format!("{},{:03.0}", (v.round() / 1e3).floor(), v.round() % 1e3),
        v if v >= 99.95 => format!("{v:.0}"),
        v if v >= 9.995 => format!("{v:.1}"),
        v if v >= 0.0995 => format!("{v:.2}"),
        v => format!("{v:.3}"),
    }
}
