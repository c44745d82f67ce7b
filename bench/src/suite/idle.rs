//! [`Idle`]: the CPU time, wake-ups and memory of an idle process.

use std::time::Duration;

use serde::Serialize;
use testkit::process::Spent;

use super::samples::{Sample, Samples};

/// The measurement of one idle process. Each second counts as one iteration, whose "time" is the CPU time
/// used in that second.
#[derive(Clone, Debug, Default)]
pub struct Idle {
    pub(super) samples: Samples,
    wakeups: u64,
    resident: u64,
}

/// The costs of an idle process other than CPU time.
#[derive(Clone, Copy, Debug, Serialize)]
pub(super) struct IdleCost {
    /// Wake-ups per second.
    pub(super) wakeups: f64,
    /// Resident memory in bytes, excluding the program's code.
    pub(super) resident: u64,
}

impl Idle {
    /// Adds a sample that lasted `seconds`. `resident` is the resident memory at the end of the sample, in
    /// bytes.
    pub fn add(&mut self, seconds: u64, spent: Spent, resident: u64) {
        self.samples.0.push(Sample { iters: seconds, time: spent.processor, ..Sample::default() });
        self.wakeups += spent.wakeups;
        self.resident = resident;
    }

    /// Returns the total CPU time of all samples.
    pub fn cpu_time(&self) -> Duration {
        self.samples.0.iter().map(|sample| sample.time).sum()
    }

    pub(super) fn cost(&self) -> IdleCost {
        let seconds: u64 = self.samples.0.iter().map(|sample| sample.iters).sum();
        IdleCost { wakeups: self.wakeups as f64 / seconds as f64, resident: self.resident }
    }
}
