//! The Raft metrics of a member, in addition to [`election_embedded::metrics`]. A test checks that the README
//! lists both sets of metrics.

#[cfg(feature = "prometheus")]
mod endpoint;

use std::time::Duration;

use election_core::backend::ErrorExt;
use election_core::{Error, Result};
use election_embedded::metrics;
pub(crate) use election_embedded::metrics::{
    CANDIDACIES, CONNECTIONS, ELECTIONS, SESSIONS, count, describe, set,
};
#[cfg(any(test, feature = "prometheus"))]
use election_embedded::metrics::{Metric, MetricType, Unit};
#[cfg(feature = "prometheus")]
use metrics_exporter_prometheus::{BuildError, Matcher, PrometheusBuilder};

election_embedded::declare_metrics! {
    pub(crate) prefix "election_raft_";
    LEADER_ID = "leader_id", Gauge, Count, "id of the Raft leader that this member is in contact with, 0 if none";
    IS_LEADER = "is_leader", Gauge, Count, "1 while this member serves as Raft leader";
    TERM = "term", Gauge, Count, "Raft term";
    VOTERS = "voters", Gauge, Count, "voting members";
    LAST_INDEX = "log_last_index", Gauge, Count, "index of the last log entry on this member";
    COMMITTED_INDEX = "log_committed_index", Gauge, Count, "index of the last entry known to be committed";
    APPLIED_INDEX = "log_applied_index", Gauge, Count, "index of the last entry applied";
    APPLY_LAG = "apply_lag_entries", Gauge, Count, "log entries that are not applied yet";
    LOG_ENTRIES = "log_entries", Gauge, Count, "entries in the log on disk";
    LOG_BYTES = "log_bytes", Gauge, Bytes, "size of the write-ahead log";
    SNAPSHOT_INDEX = "snapshot_index", Gauge, Count, "last index covered by the newest snapshot";
    SNAPSHOT_BYTES = "snapshot_bytes", Gauge, Bytes, "size of the newest snapshot";
    SNAPSHOT_AGE = "snapshot_age_seconds", Gauge, Seconds, "time since the newest snapshot was written or loaded";
    UNREACHABLE_MEMBERS = "unreachable_members", Gauge, Count, "members that do not answer this Raft leader; 0 on followers";
    LEADERSHIPS = "leaderships_total", Counter, Count, "times that this member became the Raft leader";
    FSYNC_TIME = "fsync_seconds", Histogram, Seconds, "time to make one batch of log writes durable";
    FSYNC_BATCH = "fsync_batch_size", Histogram, Count, "appends and votes that shared one fsync";
}

/// Serves this process's metrics to Prometheus at `address` (`IP:port`).
///
/// This function installs the global metrics recorder. Call it once, before connecting, from within a tokio
/// runtime.
///
/// # Errors
/// Returns `InvalidConfig` if the address cannot be bound, if a recorder is already installed, if there is no
/// runtime, or if this crate was built without the `prometheus` feature.
pub fn serve_metrics(address: &str) -> Result<()> {
    let invalid = |error: &dyn std::fmt::Display| {
        Error::invalid_config(format!("cannot serve metrics at {address:?}: {error}"))
            .with_backend(crate::config::BACKEND)
    };
    #[cfg(feature = "prometheus")]
    {
        let address: std::net::SocketAddr = address.parse().map_err(|error| invalid(&error))?;
        let listener = endpoint::bind(address).map_err(|error| invalid(&error))?;
        let recorder = with_buckets(PrometheusBuilder::new()).and_then(PrometheusBuilder::install_recorder);
        election_embedded::spawn(endpoint::serve(listener, recorder.map_err(|error| invalid(&error))?));
        Ok(())
    }
    #[cfg(not(feature = "prometheus"))]
    Err(invalid(&"`election-raft` was built without the `prometheus` feature"))
}

/// Configures histogram buckets. Without buckets the exporter reports quantiles, which cannot be aggregated
/// across members.
#[cfg(feature = "prometheus")]
fn with_buckets(mut exporter: PrometheusBuilder) -> Result<PrometheusBuilder, BuildError> {
    // Exponential buckets: durations from 0.1 ms to 3.3 s, and counts from 1 to 2,048.
    let times: Vec<f64> = (0..16).map(|power| 1e-4 * f64::from(1 << power)).collect();
    let counts: Vec<f64> = (0..12).map(|power| f64::from(1 << power)).collect();
    for (name, _, unit, _) in all().filter(|(_, sort, ..)| *sort == MetricType::Histogram) {
        let buckets = if *unit == Unit::Seconds { &times } else { &counts };
        exporter = exporter.set_buckets_for_metric(Matcher::Full((*name).to_owned()), buckets)?;
    }
    Ok(exporter)
}

/// Returns all metrics that a process with a member reports.
#[cfg(any(test, feature = "prometheus"))]
fn all() -> impl Iterator<Item = &'static Metric> {
    ALL.iter().chain(metrics::ALL)
}

/// Records one fsync.
pub(crate) fn fsync(took: Duration, batch_size: usize) {
    metrics::record_batch(FSYNC_TIME, took, FSYNC_BATCH, batch_size);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_readme_lists_every_metric_and_no_other() {
        let sort = |sort| match sort {
            MetricType::Gauge => "gauge",
            MetricType::Counter => "counter",
            MetricType::Histogram => "histogram",
        };
        let rows = all().map(|(name, kind, unit, what)| {
            let unit = if *unit == Unit::Count { "" } else { unit.as_str() };
            format!("| `{name}` | {} | {unit} | {what} |", sort(*kind))
        });
        let wanted = rows.collect::<Vec<_>>().join("\n");
        let readme = include_str!("../README.md");
        let found: Vec<&str> = readme.lines().filter(|line| line.starts_with("| `election_")).collect();
        assert_eq!(found.join("\n"), wanted, "put this into the README:\n{wanted}");
    }
}
