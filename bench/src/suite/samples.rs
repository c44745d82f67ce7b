//! [`Samples`]: the raw timings of a figure, and their statistics.

use std::time::Duration;

/// A number of iterations and their total time.
#[derive(Clone, Debug, Default)]
pub(super) struct Sample {
    pub(super) iters: u64,
    pub(super) time: Duration,
    /// Single operations, where a bench times them.
    pub(super) each: Vec<Duration>,
    /// The time of the same number of iterations of each comparison, taken right afterwards.
    pub(super) others: Vec<Duration>,
}

/// All samples of a figure, those of the warm-up first.
#[derive(Clone, Debug, Default)]
pub(super) struct Samples(pub(super) Vec<Sample>);

impl Samples {
    /// Drops the warm-up samples; criterion's result uses the last `count`.
    pub(super) fn keep_last(&mut self, count: usize) {
        self.0.drain(..self.0.len().saturating_sub(count));
    }

    /// Nanoseconds per iteration, the fastest first.
    pub(super) fn times(&self) -> Vec<f64> {
        sorted(self.0.iter().map(|sample| nanos(sample.time) / sample.iters as f64))
    }

    /// The 99th percentile of the single operations, in nanoseconds.
    pub(super) fn p99(&self) -> Option<f64> {
        let all = sorted(self.0.iter().flat_map(|sample| &sample.each).map(|took| nanos(*took)));
        all.get((all.len() * 99).div_ceil(100).checked_sub(1)?).copied()
    }

    /// The samples of comparison `i`.
    pub(super) fn of_other(&self, i: usize) -> Self {
        let other =
            |sample: &Sample| Sample { iters: sample.iters, time: sample.others[i], ..Sample::default() };
        Self(self.0.iter().map(other).collect())
    }

    /// The median ratio of our time to that of comparison `i`.
    pub(super) fn times_other(&self, i: usize) -> f64 {
        median(&sorted(self.0.iter().map(|sample| nanos(sample.time) / nanos(sample.others[i]))))
    }
}

/// The median of sorted values.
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
        // The warm-up doubles its iterations for one second, so it can end with more than a real sample has.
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
