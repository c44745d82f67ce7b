//! [`Samples`]: the raw timings of a figure, and their statistics.

use std::time::Duration;

/// A number of iterations and their total time.
#[derive(Clone, Debug, Default)]
pub(super) struct Sample {
    pub(super) iters: u64,
    pub(super) time: Duration,
    /// The time of each operation, if the benchmark times them individually.
    pub(super) each: Vec<Duration>,
    /// Each comparison's time for the same number of iterations, measured right after this sample.
    pub(super) others: Vec<Duration>,
}

/// All samples of a figure in order, starting with the warm-up samples.
#[derive(Clone, Debug, Default)]
pub(super) struct Samples(pub(super) Vec<Sample>);

impl Samples {
    /// Drops the warm-up samples by keeping only the last `count`, which are the samples that criterion
    /// reports.
    pub(super) fn keep_last(&mut self, count: usize) {
        self.0.drain(..self.0.len().saturating_sub(count));
    }

    /// Returns each sample's nanoseconds per iteration, in ascending order.
    pub(super) fn times(&self) -> Vec<f64> {
        sorted(self.0.iter().map(|sample| nanos(sample.time) / sample.iters as f64))
    }

    /// Returns the 99th percentile of the individually timed operations, in nanoseconds.
    pub(super) fn p99(&self) -> Option<f64> {
        let all = sorted(self.0.iter().flat_map(|sample| &sample.each).map(|took| nanos(*took)));
        all.get((all.len() * 99).div_ceil(100).checked_sub(1)?).copied()
    }

    /// Returns the samples of comparison `i`.
    pub(super) fn of_other(&self, i: usize) -> Self {
        let other =
            |sample: &Sample| Sample { iters: sample.iters, time: sample.others[i], ..Sample::default() };
        Self(self.0.iter().map(other).collect())
    }

    /// Returns the median ratio of this library's time to the time of comparison `i`.
    pub(super) fn times_other(&self, i: usize) -> f64 {
        median(&sorted(self.0.iter().map(|sample| nanos(sample.time) / nanos(sample.others[i]))))
    }
}

/// Returns the median of `values`, which must be sorted.
pub(super) fn median(values: &[f64]) -> f64 {
    match values.len() {
        0 => f64::NAN,
        len => f64::midpoint(values[(len - 1) / 2], values[len / 2]),
    }
}

fn sorted(values: impl Iterator<Item = f64>) -> Vec<f64> {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    values
}

fn nanos(time: Duration) -> f64 {
    time.as_secs_f64() * 1e9
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warm_up_samples_are_excluded() {
        // Criterion's warm-up doubles its iteration count for one second, so its last sample can be larger
        // than a real one.
        let samples = [(8, 720), (16, 1440), (10, 30), (10, 10), (10, 40), (10, 20)];
        let sample = |(iters, ours)| Sample {
            iters,
            time: Duration::from_millis(ours),
            each: vec![Duration::from_millis(ours)],
            others: vec![Duration::from_millis(iters)],
        };
        let mut samples = Samples(samples.map(sample).into());
        samples.keep_last(4);
        assert_eq!(samples.times_other(0), 2.5);
        assert_eq!(median(&samples.of_other(0).times()), 1e6);
        assert_eq!(samples.times(), [1e6, 2e6, 3e6, 4e6]);
        assert_eq!(samples.p99(), Some(40e6));
        assert_eq!(Samples::default().p99(), None);
    }
}
