//! What the servers have done so far: the difference of two readings is what a figure cost them.

use std::{
    fs,
    ops::{Add, Sub},
};

use anyhow::{Context, Result};
use serde::Serialize;
use testkit::{etcd::Etcd, zk::Zk};

/// Totals since the servers started. What a backend does not count is `None`, not zero.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Counters {
    /// Messages of clients that reached a server: unary requests, and those on streams (watches, keep-alives, pings). Of
    /// an embedded group: entries of its log.
    pub requests: Option<f64>,
    /// Flushes of a write-ahead log to its disk, over all servers.
    pub fsyncs: Option<f64>,
    /// Processor seconds of all server processes. An embedded group's are those of its members.
    pub server_cpu_s: Option<f64>,
    /// Processor seconds of this process: the candidates.
    pub own_cpu_s: Option<f64>,
}

impl Add for Counters {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        self.with(other, f64::add)
    }
}

impl Sub for Counters {
    type Output = Self;

    fn sub(self, earlier: Self) -> Self {
        self.with(earlier, f64::sub)
    }
}

impl Counters {
    fn with(self, other: Self, op: fn(f64, f64) -> f64) -> Self {
        let both = |one: Option<f64>, other: Option<f64>| Some(op(one?, other?));
        Self {
            requests: both(self.requests, other.requests),
            fsyncs: both(self.fsyncs, other.fsyncs),
            server_cpu_s: both(self.server_cpu_s, other.server_cpu_s),
            own_cpu_s: both(self.own_cpu_s, other.own_cpu_s),
        }
    }

    /// What processes have used; they count nothing else.
    pub(super) fn of_processes(servers: &[u32]) -> Self {
        let of_servers = || servers.iter().filter_map(|pid| cpu_seconds(*pid)).sum();
        Self {
            server_cpu_s: (!servers.is_empty()).then(of_servers),
            own_cpu_s: cpu_seconds(std::process::id()),
            ..Self::default()
        }
    }

    /// The same with nothing where nothing is counted.
    pub(super) fn or_zero(self) -> Self {
        let zero = |count: Option<f64>| count.or(Some(0.0));
        Self {
            requests: zero(self.requests),
            fsyncs: zero(self.fsyncs),
            server_cpu_s: zero(self.server_cpu_s),
            own_cpu_s: zero(self.own_cpu_s),
        }
    }
}

/// Requests and flushes: through `/metrics` of every server.
pub(super) async fn of_etcd(etcd: &Etcd) -> Result<(Option<f64>, Option<f64>)> {
    let (mut requests, mut fsyncs) = (0.0, 0.0);
    for i in 0..etcd.nodes() {
        requests += etcd.metric(i, "grpc_server_msg_received_total").await?;
        fsyncs += etcd.metric(i, "etcd_disk_wal_fsync_duration_seconds_count").await?;
    }
    Ok((Some(requests), Some(fsyncs)))
}

/// The same through `mntr`.
pub(super) async fn of_zk(zk: &Zk) -> Result<(Option<f64>, Option<f64>)> {
    let (mut requests, mut fsyncs) = (0.0, 0.0);
    for i in 0..zk.nodes() {
        let answer = zk.four_letter_word(i, "mntr").await?;
        let count = |name: &str| {
            let line = answer.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('\t'));
            let value = line.and_then(|value| value.trim().parse::<f64>().ok());
            value.with_context(|| format!("mntr has no {name}"))
        };
        requests += count("zk_packets_received")?;
        fsyncs += count("zk_cnt_fsynctime")?;
    }
    Ok((Some(requests), Some(fsyncs)))
}

/// Processor seconds, in user and kernel, of a process and all its threads.
fn cpu_seconds(pid: u32) -> Option<f64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The name, in parentheses, may hold anything; after it come the fields from the third on.
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    let ticks = fields.get(11)?.parse::<f64>().ok()? + fields.get(12)?.parse::<f64>().ok()?;
    // USER_HZ, which the kernel has shown to user space as 100 on every architecture for decades.
    Some(ticks / 100.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_that_works_uses_the_processor() {
        let before = Counters::of_processes(&[]);
        let mut sum = 0_u64;
        while (Counters::of_processes(&[]) - before).own_cpu_s.is_some_and(|used| used < 0.02) {
            sum = std::hint::black_box((0..100_000_u64).fold(sum, u64::wrapping_add));
        }
        assert_eq!(before.server_cpu_s, None);
        assert_eq!((before - Counters::default()).own_cpu_s, None);
        assert!(Counters::of_processes(&[std::process::id()]).server_cpu_s.is_some());
    }
}
