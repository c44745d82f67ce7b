//! [`LeaderActivity`]: when each candidate acted as leader, and whether two did so at the same time.

use std::{
    fs::{File, OpenOptions},
    io::{Read, Seek, SeekFrom},
    time::Duration,
};

use anyhow::Result;
use history::{Event, Op, Phase};

use crate::cluster::{Cluster, Worker};

/// One leadership of one process, with the times of its actions in nanoseconds of `CLOCK_MONOTONIC`.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Term {
    process: usize,
    /// Distinguishes the leaderships of this library's workers.
    token: Option<u64>,
    acts: Vec<u64>,
}

/// Tails the output of all candidates.
pub(super) struct LeaderActivity {
    /// Each candidate's output file, with its incomplete last line.
    files: Vec<(File, Vec<u8>)>,
    terms: Vec<Term>,
}

impl LeaderActivity {
    /// Starts at the current end of each candidate's output.
    pub(super) fn of(cluster: &Cluster) -> Result<Self> {
        let open = |worker: &Worker| {
            let mut file = OpenOptions::new().create(true).read(true).append(true).open(worker.output()?)?;
            file.seek(SeekFrom::End(0))?;
            anyhow::Ok((file, Vec::new()))
        };
        Ok(Self { files: cluster.candidates().iter().map(open).collect::<Result<_>>()?, terms: Vec::new() })
    }

    /// Reads the new output.
    pub(super) fn update(&mut self) -> Result<()> {
        for (process, (file, rest)) in self.files.iter_mut().enumerate() {
            file.read_to_end(rest)?;
            let whole = rest.iter().rposition(|byte| *byte == b'\n').map_or(0, |last| last + 1);
            let lines: Vec<u8> = rest.drain(..whole).collect();
            String::from_utf8_lossy(&lines).lines().for_each(|line| take(&mut self.terms, process, line));
        }
        Ok(())
    }

    /// The processes that acted after `moment`, most recent first.
    pub(super) fn leaders_since(&self, moment: u64) -> Vec<usize> {
        let last = |term: &Term| Some((*term.acts.last()?, term.process));
        let mut leaders: Vec<_> =
            self.terms.iter().filter_map(last).filter(|(last, _)| *last > moment).collect();
        leaders.sort_unstable_by(|one, other| other.cmp(one));
        let mut processes = Vec::new();
        leaders.into_iter().for_each(|(_, process)| {
            if !processes.contains(&process) {
                processes.push(process);
            }
        });
        processes
    }

    pub(super) fn two_led(&self) -> Option<Duration> {
        two_led(&self.terms)
    }

    pub(super) fn nobody_led(&self, since: u64) -> Duration {
        nobody_led(&self.terms, since)
    }
}

/// Parses one line. `leads` starts a term and a number is an action; in a history, every successful check is an action.
/// Other lines are log output.
fn take(terms: &mut Vec<Term>, process: usize, line: &str) {
    let last = |terms: &[Term]| terms.iter().rposition(|term| term.process == process);
    if line == "leads" {
        terms.push(Term { process, token: None, acts: Vec::new() });
    } else if let (Some(last), Ok(act)) = (last(terms), line.parse()) {
        terms[last].acts.push(act);
    } else if let Ok(Event { op: Op::Check, phase: Phase::Ok, began_ns: Some(act), token, .. }) =
        serde_json::from_str(line)
    {
        match last(terms).filter(|last| terms[*last].token == token) {
            Some(last) => terms[last].acts.push(act),
            None => terms.push(Term { process, token, acts: vec![act] }),
        }
    }
}

/// The longest overlap of two leaders: from the old one's first action after the new one started, to its last action
/// before the new one ended. Zero for a single such action, `None` for none.
fn two_led(terms: &[Term]) -> Option<Duration> {
    let mut longest = None;
    for (old, new) in terms.iter().flat_map(|old| terms.iter().map(move |new| (old, new))) {
        let (Some(first), Some(began), Some(ended)) = (old.acts.first(), new.acts.first(), new.acts.last())
        else {
            continue;
        };
        if old.process == new.process || first > began {
            continue;
        }
        let late = &old.acts[old.acts.partition_point(|act| act <= began)..];
        if let Some(first) = late.first() {
            let last = late.iter().rev().find(|act| *act <= ended).unwrap_or(first);
            longest = longest.max(Some(Duration::from_nanos(last - first)));
        }
    }
    longest
}

/// The longest gap between two actions, among the gaps that ended after `moment`.
fn nobody_led(terms: &[Term], moment: u64) -> Duration {
    let mut acts: Vec<u64> = terms.iter().flat_map(|term| &term.acts).copied().collect();
    acts.sort_unstable();
    let pauses = acts.windows(2).filter(|pair| pair[1] > moment).map(|pair| pair[1] - pair[0]);
    Duration::from_nanos(pauses.max().unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn term(process: usize, acts: &[u64]) -> Term {
        Term { process, token: None, acts: acts.to_vec() }
    }

    #[test]
    fn the_output_of_a_candidate_is_read() {
        let mut terms = Vec::new();
        for line in ["WARN 17 retries", "17", "leads", "5", "10", "# testkit starts x", "leads", "30"] {
            take(&mut terms, 1, line);
        }
        assert_eq!(terms, [term(1, &[5, 10]), term(1, &[30])]);
    }

    #[test]
    fn successful_checks_count_as_actions() {
        let mut terms = Vec::new();
        for (phase, token, began_ns) in
            [(Phase::Ok, 7, 1), (Phase::Ok, 7, 2), (Phase::Fail, 7, 3), (Phase::Ok, 9, 4)]
        {
            let event =
                Event { token: Some(token), began_ns: Some(began_ns), ..Event::new(Op::Check, phase) };
            take(&mut terms, 0, &serde_json::to_string(&event).unwrap());
        }
        let term = |token, acts: &[u64]| Term { token: Some(token), ..term(0, acts) };
        assert_eq!(terms, [term(7, &[1, 2]), term(9, &[4])]);
    }

    #[test]
    fn the_overlap_is_the_old_leaders_activity_after_the_new_one_started() {
        let nanos = |terms: &[Term]| two_led(terms).map(|time| time.as_nanos());
        assert_eq!(nanos(&[term(0, &[1, 2, 3]), term(1, &[4, 5])]), None);
        assert_eq!(nanos(&[term(0, &[1, 2, 6, 9]), term(1, &[4, 10])]), Some(3));
        assert_eq!(nanos(&[term(0, &[1, 5, 6, 90]), term(1, &[4, 7])]), Some(1), "the new one ended first");
        assert_eq!(nanos(&[term(1, &[4, 5]), term(0, &[1, 2, 6])]), Some(0), "once, after a pause");
        let again = [term(0, &[1, 2]), term(1, &[4, 5]), term(0, &[6, 7])];
        assert_eq!(nanos(&again), None, "it was elected again");
        assert_eq!(nanos(&[term(0, &[1]), term(1, &[4, 8]), term(2, &[5, 20])]), Some(0), "two successors");
        assert_eq!(nanos(&[term(0, &[]), term(1, &[4])]), None);
    }

    #[test]
    fn the_leaderless_time_is_the_longest_gap_between_actions() {
        let terms = [term(0, &[1, 9, 10]), term(1, &[15, 16])];
        assert_eq!(nobody_led(&terms, 12), Duration::from_nanos(5));
        assert_eq!(nobody_led(&terms, 15), Duration::from_nanos(1));
    }
}
