//! The only clock of this program.
#![allow(
    clippy::disallowed_methods,
    reason = "durations on a developer's screen; no leadership depends on them"
)]

use std::time::{Duration, Instant};

/// Measures the time since its creation.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stopwatch(Instant);

impl Stopwatch {
    pub(crate) fn start() -> Self {
        Self(Instant::now())
    }

    pub(crate) fn elapsed(self) -> Duration {
        self.0.elapsed()
    }
}
