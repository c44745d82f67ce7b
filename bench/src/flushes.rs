//! How often the embedded Raft member of this process has flushed its log to disk.
//!
//! It says so to whoever records the metrics of its process (`backend-raft/README.md` lists them), and here that is nobody
//! else. Everything but the one metric goes nowhere, and costs what it costs without a recorder.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use metrics::{
    Counter, Gauge, Histogram, HistogramFn, Key, KeyName, Metadata, Recorder, SharedString, Unit,
    set_global_recorder,
};

static FLUSHES: AtomicU64 = AtomicU64::new(0);

/// From now on they are counted. The member must start after that.
pub fn count() {
    // It fails if we have done so before.
    let _ = set_global_recorder(Flushes);
}

/// How many there were.
pub(crate) fn so_far() -> u64 {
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
