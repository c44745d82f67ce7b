//! The metrics of a member, beside those of [`election_embedded::metrics`]. The README's table is made of both (a test compares them).

use std::time::Duration;

use election_core::{Error, Result};
use election_embedded::metrics::{self, Metric, Sort, Unit};
pub(crate) use election_embedded::metrics::{CANDIDACIES, CONNECTIONS, ELECTIONS, SESSIONS, count, set};
#[cfg(feature = "prometheus")]
use metrics_exporter_prometheus::{BuildError, Matcher, PrometheusBuilder};

macro_rules! metrics {
    ($($name:ident = $text:literal, $sort:ident, $unit:ident, $what:literal;)*) => {
        $(pub(crate) const $name: &str = concat!("election_raft_", $text);)*
        /// Every metric that is set here.
        const ALL: &[Metric] = &[$(($name, Sort::$sort, Unit::$unit, $what)),*];
    };
}

metrics! {
    LEADER = "leader_id", Gauge, Count, "id of the Raft leader that this member is in touch with, 0 if none";
    SERVES = "serves", Gauge, Count, "1 while this member serves as Raft leader";
    TERM = "term", Gauge, Count, "Raft term";
    MEMBERS = "voters", Gauge, Count, "voting members";
    LAST = "log_last_index", Gauge, Count, "index of the last log entry on this member";
    COMMITTED = "log_committed_index", Gauge, Count, "index of the last entry known to be committed";
    APPLIED = "log_applied_index", Gauge, Count, "index of the last entry applied";
    LAG = "apply_lag_entries", Gauge, Count, "entries of the log that are not applied yet";
    ENTRIES = "log_entries", Gauge, Count, "entries in the log on disk";
    LOG_BYTES = "log_bytes", Gauge, Bytes, "size of the file with vote and log";
    SNAPSHOT_INDEX = "snapshot_index", Gauge, Count, "index that the newest snapshot goes up to";
    SNAPSHOT_BYTES = "snapshot_bytes", Gauge, Bytes, "size of the newest snapshot";
    SNAPSHOT_AGE = "snapshot_age_seconds", Gauge, Seconds, "since the newest snapshot was written, or found at the start";
    SILENT = "silent_members", Gauge, Count, "members that do not answer this Raft leader; 0 on the others";
    OFFICES = "offices_total", Counter, Count, "how often this member began to serve as Raft leader";
    FSYNC = "fsync_seconds", Histogram, Seconds, "to make one batch of the log durable";
    BATCH = "fsync_jobs", Histogram, Count, "appends and votes that shared an fsync";
}

/// Lets Prometheus scrape this process at `address` (`host:port`, the host a number). Call it before connecting, from
/// within a tokio runtime, and once: it installs the process's recorder.
///
/// # Errors
/// `InvalidConfig` if the address cannot be listened on, if there is a recorder already, or if this crate was built
/// without its feature `prometheus`.
pub fn serve_metrics(address: &str) -> Result<()> {
    let wrong = |error: &dyn std::fmt::Display| {
        Error::invalid_config(format!("metrics is {address:?}: {error}")).backend(crate::config::BACKEND)
    };
    #[cfg(feature = "prometheus")]
    {
        let address: std::net::SocketAddr = address.parse().map_err(|error| wrong(&error))?;
        let exporter = PrometheusBuilder::new().with_http_listener(address);
        with_buckets(exporter).and_then(PrometheusBuilder::install).map_err(|error| wrong(&error))
    }
    #[cfg(not(feature = "prometheus"))]
    Err(wrong(&"this crate was built without its feature `prometheus`"))
}

/// Without buckets the exporter shows quantiles, which cannot be added up over members.
#[cfg(feature = "prometheus")]
fn with_buckets(mut exporter: PrometheusBuilder) -> Result<PrometheusBuilder, BuildError> {
    // From 0.1 ms to 3.3 s, and from 1 to 2,048.
    let times: Vec<f64> = (0..16).map(|power| 1e-4 * f64::from(1 << power)).collect();
    let counts: Vec<f64> = (0..12).map(|power| f64::from(1 << power)).collect();
    for (name, _, unit, _) in all().filter(|(_, sort, ..)| *sort == Sort::Histogram) {
        let buckets = if *unit == Unit::Seconds { &times } else { &counts };
        exporter = exporter.set_buckets_for_metric(Matcher::Full((*name).to_owned()), buckets)?;
    }
    Ok(exporter)
}

/// Every metric of a process that has a member.
#[cfg(any(test, feature = "prometheus"))]
fn all() -> impl Iterator<Item = &'static Metric> {
    ALL.iter().chain(metrics::ALL)
}

/// Tells the recorder what there is.
pub(crate) fn describe() {
    metrics::describe(ALL);
    metrics::describe(metrics::ALL);
}

/// One fsync and how much shared it.
pub(crate) fn fsync(took: Duration, jobs: usize) {
    metrics::shared(FSYNC, took, BATCH, jobs);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_readme_lists_every_metric_and_no_other() {
        let sort = |sort| match sort {
            Sort::Gauge => "gauge",
            Sort::Counter => "counter",
            Sort::Histogram => "histogram",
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
