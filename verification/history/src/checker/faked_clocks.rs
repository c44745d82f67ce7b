//! [`Clocks`]: converts a deadline from a process's own clock, which may be faked, to real time.

use crate::{Event, Op};

/// The safety factor applied to the time remaining on a faked clock, whose rate is only an estimate.
const ESTIMATE: f64 = 0.98;

/// The minimum time between the two samples from which a clock's rate is estimated.
const BASE_NS: u64 = 500_000_000;

/// A sample is one reading of a process's clock, taken between two real timestamps. It is usable only if those are at
/// most this far apart; otherwise the process was interrupted, and the time of the reading is too uncertain.
const NARROW_NS: u64 = 2_000_000;

/// A clock counts as faked once this many samples differ from the host's clock by more than `SLACK_NS`.
const FAKED_AFTER: usize = 3;
const SLACK_NS: u64 = 1_000_000;

/// The rate (faked seconds per real second) assumed while there are too few samples to measure it. No test runs a clock
/// faster, so this can only place a deadline too early. That shortens the claim, and cannot invent an overlap.
const FASTEST: f64 = 3.0;

/// The samples of each process's deadline clock.
#[derive(Debug)]
pub(super) struct Clocks {
    samples: Vec<Samples>,
    /// For each event, the total time the host had spent suspended by then.
    suspended: Vec<u64>,
}

/// A deadline in real time, on `CLOCK_MONOTONIC`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Deadline {
    /// The lower bound.
    pub(super) at_least: u64,
    /// The upper bound, if known.
    pub(super) at_most: Option<u64>,
}

impl Clocks {
    pub(super) fn of(events: &[&Event], writer: &[usize], processes: usize) -> Self {
        let suspended = suspended(events);
        let mut samples: Vec<Samples> = vec![Samples::default(); processes];
        for (index, (event, &process)) in events.iter().zip(writer).enumerate() {
            if event.op == Op::Check
                && let (Some(began), Some(clock)) = (event.began_ns, event.clock_ns)
            {
                samples[process].add(event, began, clock, suspended[index]);
            }
        }
        Self { samples, suspended }
    }

    /// The real time of the deadline that this check reported.
    pub(super) fn deadline(&self, index: usize, event: &Event, process: usize) -> Option<Deadline> {
        let (valid_until, clock) = (event.valid_until?, event.clock_ns?);
        let samples = &self.samples[process];
        if samples.skewed < FAKED_AFTER {
            let at = valid_until.saturating_sub(self.suspended[index]);
            return Some(Deadline { at_least: at, at_most: Some(at) });
        }
        // The clock was read after `began`, so at least this much time remained at `began`.
        let remains =
            valid_until.saturating_sub(clock) as f64 / samples.rate(event.earliest(), clock) * ESTIMATE;
        Some(Deadline { at_least: event.earliest() + remains as u64, at_most: None })
    }
}

/// For each event, `CLOCK_BOOTTIME` minus `CLOCK_MONOTONIC`. An interruption between the two reads inflates the
/// difference. Time in suspend never decreases, so the minimum over all later events corrects that.
fn suspended(events: &[&Event]) -> Vec<u64> {
    let mut least = u64::MAX;
    let mut suspended: Vec<u64> = events
        .iter()
        .rev()
        .map(|event| {
            least = least.min(event.boot_ns.saturating_sub(event.mono_ns));
            least
        })
        .collect();
    suspended.reverse();
    suspended
}

/// Samples of one process's clock, taken from its checks.
#[derive(Clone, Debug, Default)]
struct Samples {
    /// How many samples disagreed with the host's clock.
    skewed: usize,
    /// The usable samples, as (timestamp, clock reading).
    usable: Vec<(u64, u64)>,
}

impl Samples {
    fn add(&mut self, event: &Event, began: u64, clock: u64, suspended: u64) {
        // The clock was read between the event's two timestamps. If it is not faked, the reading lies between them too,
        // once they are converted to `CLOCK_BOOTTIME`.
        let (from, until) = (began + suspended, event.mono_ns + suspended);
        self.skewed += usize::from(clock + SLACK_NS < from || clock > until + SLACK_NS);
        let is_later = self.usable.last().is_none_or(|(last, _)| *last <= began);
        if event.mono_ns.saturating_sub(began) <= NARROW_NS && is_later {
            self.usable.push((began, clock));
        }
    }

    /// The clock's rate since a sample at least `BASE_NS` earlier. A forward jump in between inflates it.
    fn rate(&self, began: u64, clock: u64) -> f64 {
        let before = self.usable.partition_point(|(sample, _)| sample + BASE_NS <= began);
        match before.checked_sub(1).map(|last| self.usable[last]) {
            Some((sample, reading)) if clock > reading => (clock - reading) as f64 / (began - sample) as f64,
            _ => FASTEST,
        }
    }
}
