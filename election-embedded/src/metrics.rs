//! The names and units of the metrics.
//!
//! Metrics go to the recorder that the process has installed for the `metrics` facade. Without a recorder, an
//! update costs only a check. A process runs at most one member, so no metric has a member label.

use std::time::Duration;

pub use metrics::Unit;
use metrics::{counter, describe_counter, describe_gauge, describe_histogram, gauge, histogram};

/// The type of a metric.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MetricType {
    /// A value that can rise and fall.
    Gauge,
    /// A value that only rises.
    Counter,
    /// A distribution.
    Histogram,
}

/// A metric's name, type, unit and description.
pub type Metric = (&'static str, MetricType, Unit, &'static str);

/// Declares a constant for each metric's name, and the list `ALL` of all the metrics.
#[doc(hidden)]
#[macro_export]
macro_rules! declare_metrics {
    ($vis:vis prefix $prefix:literal; $($name:ident = $text:literal, $sort:ident, $unit:ident, $what:literal;)*) => {
        $(#[doc = $what] $vis const $name: &str = concat!($prefix, $text);)*
        /// All metrics of this crate.
        $vis const ALL: &[$crate::metrics::Metric] =
            &[$(($name, $crate::metrics::MetricType::$sort, $crate::metrics::Unit::$unit, $what)),*];
    };
}

declare_metrics! {
    pub prefix "election_";
    SESSIONS = "sessions", Gauge, Count, "sessions in the replicated state";
    ELECTIONS = "elections", Gauge, Count, "elections with a candidate";
    CANDIDACIES = "candidacies", Gauge, Count, "candidates in all queues, the leaders included";
    CERTIFICATE = "certificate_days", Gauge, Count, "whole days until this process's certificate expires, at most 365";
    CONNECTIONS = "client_connections", Gauge, Count, "connections of clients to this member";
    SESSIONS_OPENED = "sessions_opened_total", Counter, Count, "sessions opened while this member led the group";
    SESSIONS_ENDED = "sessions_ended_total", Counter, Count, "sessions ended while this member led the group, by `why`: closed, expired";
    GRANTED = "leaderships_total", Counter, Count, "leaderships granted while this member led the group";
    DEPOSED = "deposed_total", Counter, Count, "candidacies removed by an administrator while this member led the group";
    REFUSED = "refused_total", Counter, Count, "requests and connections refused because of a limit, by `limit`";
    QUORUM_ROUND = "quorum_round_seconds", Histogram, Seconds, "time that the group leader takes to confirm with a quorum that it still leads";
    QUORUM_BATCH = "quorum_round_requests", Histogram, Count, "number of session renewals and reads that one round trip to a quorum confirmed";
    PROOF = "session_proof_seconds", Histogram, Seconds, "duration of one renewal of this process's session";
    LOST = "sessions_lost_total", Counter, Count, "sessions of this process that ended before the process closed them";
}

/// Registers the units and descriptions of an engine's metrics, and of this crate's, with the recorder.
pub fn describe(of_engine: &[Metric]) {
    for (name, sort, unit, what) in of_engine.iter().chain(ALL) {
        match sort {
            MetricType::Gauge => describe_gauge!(*name, *unit, *what),
            MetricType::Counter => describe_counter!(*name, *unit, *what),
            MetricType::Histogram => describe_histogram!(*name, *unit, *what),
        }
    }
}

/// Sets a gauge. Values above 2^53 are rounded.
#[expect(clippy::cast_precision_loss, reason = "gauges are floats")]
pub fn set(name: &'static str, value: u64) {
    gauge!(name).set(value as f64);
}

/// Increments a counter.
pub fn count(name: &'static str) {
    counter!(name).increment(1);
}

/// Counts an ended session.
pub(crate) fn session_ended(why: &'static str) {
    counter!(SESSIONS_ENDED, "why" => why).increment(1);
}

/// Counts a request or connection that exceeded a limit.
pub fn refused(limit: &'static str) {
    counter!(REFUSED, "limit" => limit).increment(1);
}

/// Records the duration and the size of a batch.
#[expect(clippy::cast_precision_loss, reason = "histograms are of floats")]
pub fn record_batch(time: &'static str, took: Duration, size: &'static str, items: usize) {
    histogram!(time).record(took.as_secs_f64());
    histogram!(size).record(items as f64);
}

/// Records the duration of one renewal of this process's session.
pub(crate) fn record_renewal(took: Duration) {
    histogram!(PROOF).record(took.as_secs_f64());
}
