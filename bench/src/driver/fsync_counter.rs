//! Counts the log fsyncs of the Raft member embedded in this process.
//!
//! This module installs a `metrics` recorder that handles only the fsync histogram. All other metrics are
//! no-ops, and cost the same as without a recorder.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use metrics::{
    Counter, Gauge, Histogram, HistogramFn, Key, KeyName, Metadata, Recorder, SharedString, Unit,
    set_global_recorder,
};

static FLUSHES: AtomicU64 = AtomicU64::new(0);

/// Installs the recorder. Call this before starting the member.
pub(super) fn install() {
    // An error only means that the recorder is already installed.
    let _ = set_global_recorder(Flushes);
}

/// Returns the number of fsyncs so far.
pub(super) fn total() -> u64 {
    FLUSHES.load(Ordering::Relaxed)
}

struct Flushes;

impl HistogramFn for Flushes {
    fn record(&self, _took: f64) {
        FLUSHES.fetch_add(1, Ordering::Relaxed);
    }
}

impl Recorder for Flushes {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, _: &Key, _: &Metadata<'_>) -> Counter {
        Counter::noop()
    }

    fn register_gauge(&self, _: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::noop()
    }

    fn register_histogram(&self, key: &Key, _: &Metadata<'_>) -> Histogram {
        if key.name() == "election_raft_fsync_seconds" {
            Histogram::from_arc(Arc::new(Self))
        } else {
            Histogram::noop()
        }
    }
}
