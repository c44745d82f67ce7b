//! [`Counters`]: requests, fsyncs and CPU time. The difference between two readings is the cost of a
//! benchmark.

use std::{
    fs,
    ops::{Add, Sub},
};

use anyhow::{Context, Result};
use serde::Serialize;
use testkit::{
    etcd::Etcd,
    postgres::{Postgres, PostgresOptions},
    zk::Zk,
};

/// Totals since the servers started. A counter that a backend does not provide is `None`, not zero.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Counters {
    /// Client messages that reached a server: unary requests and stream messages (watches, keep-alives,
    /// pings).
    ///
    /// An embedded group counts log entries instead. PostgreSQL counts calls of the schema's functions (one
    /// per request), and Redis counts script executions.
    pub requests: Option<f64>,
    /// The number of write-ahead log fsyncs, summed over all servers.
    pub fsyncs: Option<f64>,
    /// CPU seconds of all server processes, or of an embedded group's other members.
    pub server_cpu_s: Option<f64>,
    /// CPU seconds of this process, which runs the candidates.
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

    /// Reads the CPU times of the processes `servers` and of this process. The other counters are `None`.
    pub(super) fn of_processes(servers: &[u32]) -> Self {
        let of_servers = || servers.iter().filter_map(|pid| cpu_seconds(*pid, true)).sum();
        Self {
            server_cpu_s: (!servers.is_empty()).then(of_servers),
            own_cpu_s: cpu_seconds(std::process::id(), false),
            ..Self::default()
        }
    }

    /// Replaces each `None` with zero.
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

/// Returns the numbers of requests and fsyncs, summed over the `/metrics` of all etcd servers.
pub(super) async fn of_etcd(etcd: &Etcd) -> Result<(Option<f64>, Option<f64>)> {
    let (mut requests, mut fsyncs) = (0.0, 0.0);
    for i in 0..etcd.nodes() {
        requests += etcd.metric(i, "grpc_server_msg_received_total").await?;
        fsyncs += etcd.metric(i, "etcd_disk_wal_fsync_duration_seconds_count").await?;
    }
    Ok((Some(requests), Some(fsyncs)))
}

/// Returns the numbers of requests and fsyncs, summed over the `mntr` output of all ZooKeeper servers.
pub(super) async fn of_zk(zk: &Zk) -> Result<(Option<f64>, Option<f64>)> {
    let (mut requests, mut fsyncs) = (0.0, 0.0);
    for i in 0..zk.nodes() {
        let answer = zk.four_letter_word(i, "mntr").await?;
        let count = |name: &str| {
            let line = answer.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('\t'));
            let value = line.and_then(|value| value.trim().parse::<f64>().ok());
            value.with_context(|| format!("ZooKeeper's `mntr` output has no `{name}`"))
        };
        requests += count("zk_packets_received")?;
        fsyncs += count("zk_cnt_fsynctime")?;
    }
    Ok((Some(requests), Some(fsyncs)))
}

/// Starts PostgreSQL with `pg_stat_statements`, which counts the statements.
pub(super) async fn start_postgres(options: PostgresOptions) -> Result<Postgres> {
    let options = options.setting("shared_preload_libraries = 'pg_stat_statements'");
    // Each request is a `CALL` with literal arguments, so each would get its own row in `pg_stat_statements`.
    // Count the query inside the procedure instead.
    let options = options.setting("pg_stat_statements.track_utility = off");
    let postgres = Postgres::start_with(options.setting("pg_stat_statements.track = all")).await?;
    postgres.sql(postgres.primary(), "CREATE EXTENSION pg_stat_statements").await?;
    Ok(postgres)
}

pub(super) async fn requests_of_postgres(postgres: &Postgres) -> Result<f64> {
    let calls = r#"SELECT coalesce(sum(calls), 0) FROM pg_stat_statements WHERE query LIKE '%(SELECT * FROM "election".%) r'"#;
    Ok(postgres.sql(postgres.primary(), calls).await?.parse()?)
}

#[cfg(feature = "redis")]
pub(super) async fn requests_of_redis(redis: &testkit::redis::Redis) -> Result<f64> {
    let statistics: String = redis.ask("INFO commandstats").await?;
    let scripts = statistics.lines().filter(|line| line.starts_with("cmdstat_eval"));
    Ok(scripts.filter_map(|line| line.split(['=', ',']).nth(1)?.parse::<f64>().ok()).sum())
}

/// Returns the user and kernel CPU seconds of all threads of a process. `with_children` adds its exited
/// children.
fn cpu_seconds(pid: u32, with_children: bool) -> Option<f64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The second field is the process name in parentheses, which may contain spaces. So `fields[0]` is field
    // 3.
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    let times = fields.get(11..if with_children { 15 } else { 13 })?;
    let ticks: f64 = times.iter().map(|ticks| ticks.parse::<f64>().ok()).sum::<Option<_>>()?;
    // USER_HZ is 100 on every common architecture.
    Some(ticks / 100.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_process_accumulates_cpu_time() {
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
