//! [`Rounds`]: checks the footprints of all rounds for leaks and for excessive memory use.

use std::fmt::Write as _;

use anyhow::{Result, ensure};
use testkit::Backend;

use super::{Footprint, Round};

/// Returns the limit in bytes per held election. The in-memory backend's limit is higher, because its service
/// also runs in this process.
fn max_held(backend: Backend) -> f64 {
    if backend == Backend::Memory { 3072.0 } else { 2048.0 }
}

/// Returns the limit in bytes on [`Rounds::growth`].
///
/// The limit leaves room for pools and caches that fill late in the run. A leak of even one byte per election
/// would far exceed it within an hour. Raft's limit is higher, because a member's log tail and cache grow by
/// almost 1 MiB in four rounds.
fn max_growth(backend: Backend) -> f64 {
    if backend == Backend::Raft { 2048.0 * 1024.0 } else { 256.0 * 1024.0 }
}

/// The rounds measured so far, after the warm-up of [`Sessions`](super::Sessions).
#[derive(Debug, Default)]
pub struct Rounds(Vec<Round>);

/// The minimum number of rounds for a verdict, which compares the four quarters of the run.
const MIN_ROUNDS: usize = 4;

impl Rounds {
    /// Adds a round.
    pub fn add(&mut self, mut round: Round) {
        // Exclude the memory of this list, which would otherwise look like a leak.
        round.after.heap -= (self.0.capacity() * size_of::<Round>()) as i64;
        self.0.push(round);
    }

    /// Returns the number of rounds.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns whether no round has been added.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether there are too few rounds for a [verdict](Self::verdict).
    pub fn is_too_short(&self) -> bool {
        self.len() < MIN_ROUNDS
    }

    /// Returns the median of `what` over all rounds.
    fn median(&self, what: impl Fn(&Round) -> f64) -> f64 {
        median(&self.0, what)
    }

    /// Returns the heap bytes per held election.
    pub(crate) fn bytes_held(&self) -> f64 {
        self.median(|round| each(round.rest, round.held, round.load.elections))
    }

    /// Returns the heap bytes per waiting candidate, including its task.
    pub(crate) fn bytes_waiting(&self) -> f64 {
        self.median(|round| each(round.held, round.waiting, round.load.waiters))
    }

    /// Returns the heap bytes per observer, including its task.
    pub(crate) fn bytes_observing(&self) -> f64 {
        self.median(|round| each(round.waiting, round.observing, round.load.observers))
    }

    /// Splits the rounds into four consecutive parts.
    fn quarters(&self) -> [&[Round]; 4] {
        let rounds = &self.0;
        [0, 1, 2, 3].map(|quarter| &rounds[rounds.len() * quarter / 4..rounds.len() * (quarter + 1) / 4])
    }

    /// Estimates the growth of the idle heap, in bytes, from the first quarter of the run to the last.
    ///
    /// The heap changes three times from one quarter to the next, and the estimate is the median change
    /// multiplied by three. A leak increases all three changes, or at least two if the leak is a `Vec` that
    /// doubles. A pool that fills late increases only one change, so the median ignores it.
    pub(crate) fn growth(&self) -> f64 {
        let at_rest = self.quarters().map(|rounds| median(rounds, |round| round.after.heap as f64));
        let mut steps = [0, 1, 2].map(|quarter| at_rest[quarter + 1] - at_rest[quarter]);
        steps.sort_by(f64::total_cmp);
        3.0 * steps[1]
    }

    /// Formats the latest round as a progress line.
    pub(crate) fn last_line(&self) -> String {
        let Some(round) = self.0.last() else { return "no round yet".into() };
        let Footprint { heap, resident, tasks, files, threads } = round.after;
        format!(
            "round {}: {:.0} B per held election, {:.0} B per waiter; when idle: {tasks} tasks, {files} files, \
             {threads} threads, {:.2} MiB allocated, {:.1} MiB resident",
            self.len(),
            each(round.rest, round.held, round.load.elections),
            each(round.held, round.waiting, round.load.waiters),
            mebibytes(heap),
            mebibytes(resident),
        )
    }

    /// Formats all measurements as a table.
    pub fn summary(&self) -> String {
        let mut text = String::new();
        let session = |what: fn(&Footprint) -> i64| {
            self.median(|round| (what(&round.session) - what(&round.rest)) as f64)
        };
        // Writing to a string cannot fail.
        let _ = writeln!(text, "rounds                      {}", self.len());
        let _ = writeln!(text, "memory per held election    {:.0} B", self.bytes_held());
        let _ = writeln!(text, "memory per waiter           {:.0} B", self.bytes_waiting());
        let _ = writeln!(text, "memory per observer         {:.0} B", self.bytes_observing());
        let _ = writeln!(text, "tasks per session           {}", session(|footprint| footprint.tasks));
        let _ = writeln!(text, "files per session           {}", session(|footprint| footprint.files));
        let _ = writeln!(text, "memory per session          {:.0} B", session(|footprint| footprint.heap));
        let held = |round: &Round| (round.held.tasks - round.rest.tasks) as f64;
        let _ = writeln!(text, "extra tasks while leading   {}", self.median(held));
        let _ = write!(text, "growth, first to last quarter  {:.1} KiB", self.growth() / 1024.0);
        text
    }

    /// Checks for leaks and for memory use above the limits.
    ///
    /// # Errors
    /// Describes the first leak or exceeded limit.
    pub fn verdict(&self, backend: Backend) -> Result<()> {
        ensure!(
            !self.is_too_short(),
            "{} rounds are too few to detect a leak: increase `--minutes`",
            self.len()
        );
        let (held, growth) = (self.bytes_held(), self.growth());
        let (max_held, max_growth) = (max_held(backend), max_growth(backend));
        ensure!(held <= max_held, "{held:.0} B per held election exceeds the limit of {max_held:.0} B");
        ensure!(
            growth <= max_growth,
            "the idle heap grows by {:.0} KiB from the first quarter of the run to the last, but the limit is {:.0} KiB",
            growth / 1024.0,
            max_growth / 1024.0
        );
        for (what, of) in [
            ("tasks", (|footprint| footprint.tasks) as fn(&Footprint) -> i64),
            ("open files", |footprint| footprint.files),
            ("threads", |footprint| footprint.threads),
        ] {
            // Use each quarter's minimum, because blocking threads and their files come and go.
            let least = self.quarters().map(|rounds| rounds.iter().map(|round| of(&round.after)).min());
            ensure!(!least.is_sorted_by(|a, b| a < b), "{what} are leaking: minimum per quarter: {least:?}");
        }
        println!("verdict: no leak in {} rounds", self.len());
        Ok(())
    }
}

fn each(before: Footprint, after: Footprint, count: usize) -> f64 {
    (after.heap - before.heap) as f64 / count.max(1) as f64
}

fn median(rounds: &[Round], what: impl Fn(&Round) -> f64) -> f64 {
    let mut values: Vec<f64> = rounds.iter().map(what).collect();
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}

fn mebibytes(bytes: i64) -> f64 {
    bytes as f64 / (1024.0 * 1024.0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::footprint::Load;

    fn footprint(heap: i64, tasks: i64) -> Footprint {
        Footprint { heap, resident: 0, tasks, files: 9, threads: 3 }
    }

    /// Builds rounds of 100 elections that use `held` bytes each. Every round leaks `leaked` bytes.
    fn equal(rounds: i64, held: i64, leaked: i64, tasks_leaked: i64) -> Rounds {
        let round = |i: i64| {
            let (rest, after) = (i * leaked, (i + 1) * leaked);
            let at_rest = footprint(rest, 5 + i * tasks_leaked);
            Round {
                load: Load { elections: 100, waiters: 10, observers: 10, concurrency: 10 },
                rest: at_rest,
                held: footprint(rest + 100 * held, 6),
                waiting: footprint(rest + 100 * held + 10, 6),
                observing: footprint(rest + 100 * held + 20, 6),
                session: footprint(rest + 7, 7),
                after: footprint(after, 5 + (i + 1) * tasks_leaked),
            }
        };
        Rounds((0..rounds).map(round).collect())
    }

    /// Builds rounds of 1000 elections each. `heap` maps the number of elections so far to the heap size.
    fn holding(rounds: i64, heap: impl Fn(i64) -> i64) -> Rounds {
        let mut rounds = equal(rounds, 1500, 0, 0);
        (1..).zip(&mut rounds.0).for_each(|(i, round)| round.after.heap = heap(i * 1000));
        rounds
    }

    fn complaint(rounds: &Rounds) -> String {
        rounds.verdict(Backend::Etcd).map_or_else(|error| error.to_string(), |()| String::new())
    }

    #[test]
    fn a_constant_footprint_passes() {
        let rounds = equal(40, 1500, 0, 0);
        assert_eq!(complaint(&rounds), "");
        assert_eq!(
            (rounds.bytes_held(), rounds.bytes_waiting(), rounds.bytes_observing()),
            (1500.0, 1.0, 1.0)
        );
        assert!(rounds.summary().contains("memory per session          7 B"), "{}", rounds.summary());
    }

    #[test]
    fn a_pool_that_fills_late_is_no_leak() {
        for count in [MIN_ROUNDS as i64, 40] {
            for late in 0..count {
                let mut rounds = equal(count, 1500, 0, 0);
                rounds.0[late as usize..].iter_mut().for_each(|round| round.after.heap += 1 << 20);
                assert_eq!(complaint(&rounds), "", "in round {late} of {count}");
            }
        }
    }

    #[test]
    fn leaks_and_excess_are_found() {
        assert!(complaint(&equal(3, 1500, 0, 0)).contains("too few"));
        assert!(complaint(&equal(40, 2049, 0, 0)).contains("2049 B per held election"));
        // A leak of 100 bytes per election.
        assert!(complaint(&equal(40, 1500, 10_000, 0)).contains("the idle heap grows"));
        assert!(complaint(&equal(400, 1500, 0, 1)).contains("tasks"));
    }

    #[test]
    fn the_smallest_leaks_are_found() {
        let grows = |rounds: &Rounds| complaint(rounds).contains("the idle heap grows");
        // A leak of 100 bytes per election is found in the shortest run, and a leak of one byte in half an
        // hour.
        assert!(grows(&holding(MIN_ROUNDS as i64, |elections| 100 * elections)));
        assert!(grows(&holding(500, |elections| elections)));
        // A `Vec` that grows by eight bytes per election, with a power-of-two capacity.
        for rounds in 250..1000 {
            let list = |elections: i64| 8 * elections.unsigned_abs().next_power_of_two().cast_signed();
            assert!(grows(&holding(rounds, list)), "{rounds} rounds");
        }
    }

    #[test]
    fn the_list_of_rounds_is_not_counted() {
        let (mut all, one) = (Rounds::default(), equal(1, 1500, 0, 0).0[0]);
        for _ in 0..5000 {
            let mut round = one;
            round.after.heap += (all.0.capacity() * size_of::<Round>()) as i64;
            all.add(round);
        }
        assert_eq!(all.growth(), 0.0);
    }
}
