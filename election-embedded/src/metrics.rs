//! What a process can be watched by: names and units of metrics, and the one place where each is set.
//!
//! They go to whatever recorder the process has installed for the `metrics` facade; without one they cost a check. A process has one
//! member at most, so there are no labels for it: the scraper knows the process.

use std::time::Duration;

pub use metrics::Unit;
use metrics::{counter, describe_counter, describe_gauge, describe_histogram, gauge, histogram};

use crate::state_machine::Refusal;

/// What a metric is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sort {
    /// It goes up and down.
    Gauge,
    /// It goes up.
    Counter,
    /// It shows how values are distributed.
    Histogram,
}

/// A metric: its name, sort and unit, and what it says.
pub type Metric = (&'static str, Sort, Unit, &'static str);

macro_rules! metrics {
    ($($name:ident = $text:literal, $sort:ident, $unit:ident, $what:literal;)*) => {
        $(#[doc = $what] pub const $name: &str = concat!("election_", $text);)*
        /// Every metric that is set here.
        pub const ALL: &[Metric] = &[$(($name, Sort::$sort, Unit::$unit, $what)),*];
    };
}

metrics! {
    SESSIONS = "sessions", Gauge, Count, "sessions in the replicated state";
    ELECTIONS = "elections", Gauge, Count, "elections with a candidate";
    CANDIDACIES = "candidacies", Gauge, Count, "candidates in all queues, the leaders included";
    CERTIFICATE = "certificate_days", Gauge, Count, "whole days until this process's certificate runs out, 365 at most";
    CONNECTIONS = "client_connections", Gauge, Count, "connections of clients to this member";
    OPENED = "sessions_opened_total", Counter, Count, "sessions opened while this member served";
    GONE = "sessions_ended_total", Counter, Count, "sessions that ended while it served, by `why`: closed, expired";
    GRANTED = "leaderships_total", Counter, Count, "leaderships granted while it served";
    DEPOSED = "deposed_total", Counter, Count, "candidacies that an administrator removed while it served";
    REFUSED = "refused_total", Counter, Count, "what was refused because of a limit, by `limit`";
    ROUND = "quorum_round_seconds", Histogram, Seconds, "to have leadership confirmed by a quorum";
    SHARED = "quorum_round_requests", Histogram, Count, "renewals and reads that shared a quorum round";
    PROOF = "session_proof_seconds", Histogram, Seconds, "to prove this process's own session: one renewal";
    LOST = "sessions_lost_total", Counter, Count, "sessions of this process that ended before it closed them";
}

/// Tells the recorder what these are.
pub fn describe(metrics: &[Metric]) {
    for (name, sort, unit, what) in metrics {
        match sort {
            Sort::Gauge => describe_gauge!(*name, *unit, *what),
            Sort::Counter => describe_counter!(*name, *unit, *what),
            Sort::Histogram => describe_histogram!(*name, *unit, *what),
        }
    }
}

/// Sets a gauge. Beyond 2^53 a float is not exact: good enough to look at.
#[expect(clippy::cast_precision_loss, reason = "gauges are floats")]
pub fn set(name: &'static str, value: u64) {
    gauge!(name).set(value as f64);
}

/// Counts one more.
pub fn count(name: &'static str) {
    counter!(name).increment(1);
}

/// Counts an end of a session.
pub fn gone(why: &'static str) {
    counter!(GONE, "why" => why).increment(1);
}

/// Counts a refusal.
pub fn refused(limit: &'static str) {
    counter!(REFUSED, "limit" => limit).increment(1);
}

/// Counts a refusal of the state machine.
pub fn refused_by_state(refusal: Refusal) {
    refused(match refusal {
        Refusal::Sessions => "sessions",
        Refusal::ClientSessions => "sessions_of_one",
        Refusal::Candidacies | Refusal::ClientRecords => "candidacies_of_one",
        Refusal::Candidates => "candidates",
        Refusal::Records => "candidacies",
        Refusal::Bytes => "bytes",
        Refusal::ClientBytes => "bytes_of_one",
        _ => "other",
    });
}

/// One quorum round and how much shared it.
pub fn round(took: Duration, requests: usize) {
    shared(ROUND, took, SHARED, requests);
}

/// How long something took, and how much shared it.
#[expect(clippy::cast_precision_loss, reason = "histograms are of floats")]
pub fn shared(time: &'static str, took: Duration, size: &'static str, among: usize) {
    histogram!(time).record(took.as_secs_f64());
    histogram!(size).record(among as f64);
}

/// One proof of this process's session.
pub fn proof(took: Duration) {
    histogram!(PROOF).record(took.as_secs_f64());
}
