//! [`Idle`]: what a process has spent while nothing happened.

use std::time::Duration;

use serde::Serialize;
use testkit::process::Spent;

use super::samples::{Sample, Samples};

/// The measurement of one idle process. An iteration is a second, and its time is the processor time in it.
#[derive(Clone, Debug, Default)]
pub struct Idle {
    pub(super) samples: Samples,
    wakeups: u64,
    resident: u64,
}

/// What an idle process's record has besides its processor time.
#[derive(Clone, Copy, Debug, Serialize)]
pub(super) struct IdleCost {
    /// In a second.
    pub(super) wakeups: f64,
    /// Bytes, without the program's code.
    pub(super) resident: u64,
}

impl Idle {
    /// Adds a sample of that many seconds, and the resident memory at its end.
    pub fn add(&mut self, seconds: u64, spent: Spent, resident: u64) {
        self.samples.0.push(Sample { iters: seconds, time: spent.processor, ..Sample::default() });
        self.wakeups += spent.wakeups;
        self.resident = resident;
    }

    /// The processor time of all samples.
    #[must_use]
    pub fn processor(&self) -> Duration {
        self.samples.0.iter().map(|sample| sample.time).sum()
    }

    pub(super) fn cost(&self) -> IdleCost {
        let seconds: u64 = self.samples.0.iter().map(|sample| sample.iters).sum();
        IdleCost { wakeups: self.wakeups as f64 / seconds as f64, resident: self.resident }
    }
}
