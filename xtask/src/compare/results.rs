//! [`Results`]: criterion's samples, and the verdicts that follow from them.

use anyhow::{Result, ensure};
use serde::Deserialize;

use super::catalogue::{self, Role, Row, SUBJECTS, Subject, Unit};

/// The ratio of two medians below which they count as equal. Each benchmark lasts only seconds, so its samples
/// do not show how much the machine's speed drifts between two benchmarks.
const MIN_RATIO: f64 = 1.1;

/// The number of samples below which their quartiles mean nothing. Criterion's `--quick` takes two.
const MIN_SAMPLES: usize = 10;

/// Explains [`Figure::beats`] to the reader.
pub(super) const RULE: &str = "Two results are too close to tell if their medians differ by less than 10%, or if the middle halves of their samples overlap.";

/// The samples of one benchmark.
pub(super) struct Figure {
    pub(super) row: &'static Row,
    pub(super) subject: &'static Subject,
    /// In the row's unit, sorted and not empty.
    values: Vec<f64>,
}

impl Figure {
    pub(super) fn median(&self) -> f64 {
        self.quantile(0.5)
    }

    pub(super) fn quantile(&self, fraction: f64) -> f64 {
        let position = fraction * (self.values.len() - 1) as f64;
        let below = self.values[position.floor() as usize];
        let above = self.values[position.ceil() as usize];
        below + (above - below) * position.fract()
    }

    pub(super) fn samples(&self) -> usize {
        self.values.len()
    }

    pub(super) fn show_median(&self) -> String {
        self.row.unit.show(self.median())
    }

    /// Formats the smallest and the largest sample, as in `2.85–3.97 s`.
    pub(super) fn show_range(&self) -> String {
        let [min, max] = [0.0, 1.0].map(|fraction| self.row.unit.show(self.quantile(fraction)));
        let unit = max.trim_start_matches(|c: char| c.is_ascii_digit() || ".,".contains(c));
        format!("{}–{max}", min.trim_end_matches(unit))
    }

    /// Returns how many times better this figure's median is than the other's.
    fn advantage(&self, other: &Self) -> f64 {
        let ratio = self.median() / other.median();
        if self.row.unit.is_higher_better() { ratio } else { ratio.recip() }
    }

    /// Returns whether the samples show that this figure is better than the other.
    fn beats(&self, other: &Self) -> bool {
        let overlap =
            self.quantile(0.25) <= other.quantile(0.75) && other.quantile(0.25) <= self.quantile(0.75);
        self.advantage(other) >= MIN_RATIO && !overlap && self.samples().min(other.samples()) >= MIN_SAMPLES
    }

    /// Returns how this figure of ours compares with another library's.
    pub(super) fn verdict_against(&self, theirs: &Self) -> String {
        if self.beats(theirs) {
            format!("{} faster", factor(self.advantage(theirs)))
        } else if theirs.beats(self) {
            format!("{} slower", factor(theirs.advantage(self)))
        } else {
            "too close to tell".to_owned()
        }
    }
}

fn factor(ratio: f64) -> String {
    if ratio < 9.95 {
        format!("{ratio:.1}×")
    } else {
        format!("{}×", catalogue::number(ratio.round()).trim_end_matches(".0"))
    }
}

#[derive(Default)]
pub(super) struct Results(Vec<Figure>);

/// Criterion's `sample.json`. Each of `times` is the total of a sample's iterations.
#[derive(Deserialize)]
struct Samples {
    iters: Vec<f64>,
    times: Vec<f64>,
}

impl Results {
    pub(super) fn add(&mut self, id: &str, json: &[u8]) -> Result<()> {
        let (row, subject) = catalogue::parse(id)?;
        let Samples { iters, times } = serde_json::from_slice(json)?;
        let value = |(total, iters): (f64, f64)| match row.unit {
            Unit::Rate(elections) => elections * iters * 1e9 / total,
            _ => total / iters,
        };
        let mut values = Vec::from_iter(times.into_iter().zip(iters).map(value));
        ensure!(!values.is_empty(), "there are no samples");
        values.sort_by(f64::total_cmp);
        self.0.push(Figure { row, subject, values });
        Ok(())
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn get(&self, row: &Row, subject: &str) -> Option<&Figure> {
        self.0.iter().find(|figure| figure.row == row && figure.subject.id == subject)
    }

    /// Returns the figures of a row, in the catalogue's order.
    pub(super) fn of(&self, row: &Row) -> Vec<&Figure> {
        SUBJECTS.iter().filter_map(|subject| self.get(row, subject.id)).collect()
    }

    /// Names the best backend of a row, together with those that are too close to it to tell. Returns `None`
    /// unless the row has several backends.
    pub(super) fn verdict(&self, row: &Row) -> Option<String> {
        let mut ranking = self.of(row);
        ranking.retain(|figure| figure.subject.role == Role::Backend);
        ranking.sort_by(|a, b| a.median().total_cmp(&b.median()));
        if row.unit.is_higher_better() {
            ranking.reverse();
        }
        let [best, _, ..] = ranking[..] else { return None };
        if ranking.iter().any(|figure| figure.samples() < MIN_SAMPLES) {
            return Some("too few samples to tell".to_owned());
        }
        let (beaten, tied): (Vec<&Figure>, Vec<&Figure>) =
            ranking.iter().partition(|other| best.beats(other));
        let is_cost = matches!(row.unit, Unit::Cpu | Unit::Memory);
        let superlative = if is_cost { "cheapest" } else { "fastest" };
        let names = Vec::from_iter(tied.iter().map(|figure| figure.subject.title));
        // The members of `tied` are close to the best, but can still differ from each other.
        let is_alone_behind = |last: &Figure| {
            tied.iter().all(|one| one.advantage(last) > 1.0 && !tied.iter().any(|other| other.beats(one)))
        };
        match beaten[..] {
            [] => return Some("all are too close to tell apart".to_owned()),
            [last] if tied.len() > 3 && is_alone_behind(last) => {
                let worst = if is_cost { "most expensive" } else { "slowest" };
                return Some(format!(
                    "{} is {worst}, and all others are too close to tell apart",
                    last.subject.title
                ));
            }
            _ => {}
        }
        let winners = match names.split_last()? {
            (only, []) => format!("{only} is {superlative},"),
            (last, others) => {
                format!("{} and {last} are {superlative} (too close to tell apart), up to", others.join(", "))
            }
        };
        // A reader chooses between backends, so skip the winner's other variant.
        let next =
            beaten.iter().find(|other| other.subject.family() != best.subject.family()).unwrap_or(&beaten[0]);
        Some(format!("{winners} {} ahead of {}", factor(best.advantage(next)), next.subject.title))
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Returns results with ten samples per benchmark, which rise from a first value in equal steps.
    pub(in crate::compare) fn results(benchmarks: &[(&str, f64, f64)]) -> Results {
        let mut results = Results::default();
        for (id, first, step) in benchmarks {
            let times = Vec::from_iter((0..10).map(|i| 2.0 * (first + step * f64::from(i))));
            let json = serde_json::json!({ "iters": vec![2; 10], "times": times });
            results.add(id, json.to_string().as_bytes()).unwrap();
        }
        results
    }

    fn verdict(benchmarks: &[(&str, f64, f64)]) -> Option<String> {
        results(benchmarks).verdict(catalogue::parse(benchmarks[0].0).unwrap().0)
    }

    #[test]
    fn a_winner_needs_a_clear_lead_and_samples_that_do_not_overlap() {
        let against =
            |first, step| verdict(&[("failover/etcd", first, step), ("failover/zk", 100.0, 0.1)]).unwrap();
        assert_eq!(against(50.0, 0.1), "etcd is fastest, 2.0× ahead of ZooKeeper");
        assert_eq!(against(200.0, 0.1), "ZooKeeper is fastest, 2.0× ahead of etcd");
        assert_eq!(against(105.0, 0.1), "all are too close to tell apart");
        assert_eq!(against(40.0, 20.0), "all are too close to tell apart");
    }

    #[test]
    fn a_tie_names_every_backend_in_it_but_no_baseline_or_library() {
        let verdict = verdict(&[
            ("throughput/etcd/64", 300.0, 1.0),
            ("throughput/zk/64", 102.0, 1.0),
            ("throughput/raft/64", 100.0, 1.0),
            ("throughput/zk-baseline/64", 1.0, 1.0),
            ("throughput/curator/64", 1.0, 1.0),
        ]);
        assert_eq!(
            verdict.unwrap(),
            "Raft (clients) and ZooKeeper are fastest (too close to tell apart), up to 2.9× ahead of etcd"
        );
    }

    #[test]
    fn a_backend_is_called_slowest_only_if_it_has_the_worst_median() {
        let with_redis = |first, step| {
            let close = ["failover/etcd", "failover/raft", "failover/paxos"].map(|id| (id, 100.0, 0.1));
            verdict(&[&close[..], &[("failover/zk", 150.0, 0.1), ("failover/redis", first, step)]].concat())
        };
        assert_eq!(
            with_redis(100.0, 0.1).unwrap(),
            "ZooKeeper is slowest, and all others are too close to tell apart"
        );
        // Redis's samples overlap with the best backend's, but its median is worse than ZooKeeper's.
        assert!(!with_redis(1.0, 40.0).unwrap().contains("slowest"));
    }

    #[test]
    fn one_backend_or_two_samples_have_no_winner() {
        let mut results = results(&[("failover/etcd", 1.0, 0.1)]);
        let row = results.0[0].row;
        assert_eq!(results.verdict(row), None);
        results.add("failover/zk", br#"{"iters": [1, 1], "times": [900, 901]}"#).unwrap();
        assert_eq!(results.verdict(row).unwrap(), "too few samples to tell");
    }
}
