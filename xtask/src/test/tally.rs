//! Parses the output of cargo and of test binaries, to track progress and collect failures.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    iter::Sum,
    time::Duration,
};

use super::failure::Failure;
use crate::clock::Stopwatch;

/// The text that libtest prints after the name of a slow test.
const OVERDUE: &str = " has been running for over 60 seconds";
const OVERDUE_AFTER: Duration = Duration::from_secs(60);

/// The text that cargo prints before the name of a crate.
const COMPILING: &str = "   Compiling ";

/// The results of one command. The `Display` implementation shows the command's progress.
#[derive(Debug, Default)]
pub(super) struct Tally {
    crates: usize,
    announced: usize,
    finished: usize,
    /// Whether libtest has printed `running N tests`, but not yet the summary.
    pub(super) is_running: bool,
    /// The tests that libtest has reported as slow, and that have not finished since.
    overdue: BTreeSet<String>,
    counts: Counts,
    failures: Vec<String>,
    /// The failed test whose output is being read.
    current_test: String,
    /// The output of each failed test. Output that belongs to no test is under the empty name.
    outputs: BTreeMap<String, Vec<String>>,
    /// For each missing server or tool, the number of tests that were skipped.
    missing: BTreeMap<String, u64>,
    /// The test that also failed when it was retried.
    condemned: Option<String>,
    /// The reason why the command failed, if failed tests do not explain the failure.
    crash: Option<String>,
    /// The time since the last stall of the machine, if it stalled while the command ran.
    stall: Option<Stopwatch>,
    /// The failed tests during which the machine may have stalled.
    stalled_tests: BTreeSet<String>,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(super) struct Counts {
    pub(super) passed: u64,
    failed: u64,
    /// The tests whose server or tool is missing. libtest counts them as failed.
    skipped: u64,
}

/// A failed test, or a test binary that has crashed or hung.
#[derive(Debug)]
pub(super) struct Problem<'a> {
    /// The names of the affected tests, separated by spaces. Empty if the problem cannot be attributed to a test.
    pub(super) tests: String,
    pub(super) reason: String,
    pub(super) output: Vec<&'a str>,
    /// Whether the problem rules out a retry. `false` if a busy machine may have caused the problem.
    pub(super) is_final: bool,
}

impl Tally {
    /// Parses one line of output.
    pub(super) fn add(&mut self, line: &str) {
        let between = |start: &str, end: &str| line.strip_prefix(start)?.strip_suffix(end);
        if let Some(test) = between("---- ", " stdout ----") {
            test.clone_into(&mut self.current_test);
            return;
        } else if line == "failures:" {
            self.current_test.clear();
        } else if line.starts_with(COMPILING) {
            self.crates += 1;
        } else if let Some(count) = between("running ", " tests").or(between("running ", " test")) {
            self.announced += count.parse().unwrap_or(0);
            self.is_running = true;
        } else if let Some(counts) = line.strip_prefix("test result: ") {
            self.counts.add(counts);
            self.is_running = false;
            self.move_skipped_tests();
        } else if let Some(test) = between("test ", OVERDUE) {
            self.overdue.insert(test.to_owned());
        } else if let Some((test, result)) = result(line) {
            self.finished += 1;
            // libtest does not say when a test begins, but only that it has run for a minute.
            let longest = if self.overdue.remove(test) { Duration::MAX } else { OVERDUE_AFTER };
            if result == "FAILED" {
                self.failures.push(test.to_owned());
                let stall = self.stall.filter(|stall| stall.elapsed() < longest);
                self.stalled_tests.extend(stall.map(|_| test.to_owned()));
            }
        }
        self.outputs.entry(self.current_test.clone()).or_default().push(line.to_owned());
    }

    /// Counts the tests that failed only for lack of a prerequisite as skipped. libtest cannot skip a running test.
    fn move_skipped_tests(&mut self) {
        for test in self.failures.clone() {
            if let Some(missing) = self.failure(&test).missing() {
                *self.missing.entry(missing.to_owned()).or_default() += 1;
                self.failures.retain(|failed| *failed != test);
                self.counts.failed -= 1;
                self.counts.skipped += 1;
            }
        }
    }

    /// Returns whether the machine may have stalled during a failed test.
    pub(super) fn stalled_during(&self, test: &str) -> bool {
        self.stalled_tests.contains(test)
    }

    /// Records that the machine has just stalled.
    pub(super) fn note_stall(&mut self) {
        self.stall = Some(Stopwatch::start());
    }

    pub(super) fn has_stalled(&self) -> bool {
        self.stall.is_some()
    }

    /// Records that the command failed. `how` is reported as a crash unless failed or skipped tests explain the
    /// failure.
    pub(super) fn fail(&mut self, how: String) {
        let is_explained =
            self.counts.failed + self.counts.skipped > 0 && self.counts.failed == self.failures.len() as u64;
        self.crash = (!is_explained).then_some(how);
    }

    /// Counts a failed test as passed.
    pub(super) fn excuse(&mut self, test: &str) {
        self.failures.retain(|failed| failed != test);
        self.counts.passed += 1;
        self.counts.failed -= 1;
    }

    /// Marks a test's failure as final, and replaces the test's output with the output of its last attempt.
    pub(super) fn condemn(&mut self, test: &str, mut last: Self) {
        let output = last.outputs.remove(test).or_else(|| last.outputs.remove(""));
        self.outputs.insert(test.to_owned(), output.into_iter().flatten().chain(last.crash).collect());
        self.condemned = Some(test.to_owned());
    }

    pub(super) fn counts(&self) -> Counts {
        self.counts
    }

    pub(super) fn missing(&self) -> &BTreeMap<String, u64> {
        &self.missing
    }

    pub(super) fn failures(&self) -> &[String] {
        &self.failures
    }

    pub(super) fn is_success(&self) -> bool {
        self.crash.is_none() && self.failures.is_empty()
    }

    /// Returns whether any failure rules out a retry.
    pub(super) fn is_final(&self) -> bool {
        self.problems().iter().any(|problem| problem.is_final)
    }

    pub(super) fn problems(&self) -> Vec<Problem<'_>> {
        let is_marked = !self.failures.is_empty() && self.failure("").is_marked();
        let marked =
            is_marked.then(|| "it reported a violation that cannot be attributed to a test".to_owned());
        if let Some(reason) = self.crash.clone().or(marked) {
            let tests = Vec::from_iter(self.overdue.iter().chain(&self.failures).cloned()).join(" ");
            return vec![Problem { tests, reason, output: self.remarks(), is_final: true }];
        }
        let problem = |test: &String| {
            let repeated = || format!("also when repeated: {}", self.reason(test));
            let why_final = self.failure(test).why_final(self.stalled_during(test));
            let why_final = (self.condemned.as_ref() == Some(test)).then(repeated).or(why_final);
            Problem {
                tests: test.clone(),
                is_final: why_final.is_some(),
                reason: why_final.unwrap_or_else(|| format!("perhaps only late: {}", self.reason(test))),
                output: self.output(test).collect(),
            }
        };
        self.failures.iter().map(problem).collect()
    }

    /// Returns the reason for a test's failure, in one line.
    pub(super) fn reason(&self, test: &str) -> String {
        self.failure(test).reason().unwrap_or("no message").to_owned()
    }

    pub(super) fn lines(&self) -> impl Iterator<Item = &str> {
        self.outputs.values().flatten().map(String::as_str)
    }

    /// Returns the output that helps to diagnose a failure, omitting routine lines such as progress and passed tests.
    pub(super) fn remarks(&self) -> Vec<&str> {
        let is_routine = |line: &str| {
            let passed =
                result(line).is_some_and(|(_, result)| result == "ok" || result.starts_with("ignored"));
            passed
                || line.is_empty()
                || is_json(line)
                || line.starts_with(COMPILING)
                || line.ends_with(OVERDUE)
        };
        self.lines().filter(|line| !is_routine(line)).collect()
    }

    fn output(&self, test: &str) -> impl Iterator<Item = &str> {
        self.outputs.get(test).into_iter().flatten().map(String::as_str)
    }

    fn failure(&self, test: &str) -> Failure {
        let mut failure = Failure::default();
        self.output(test).for_each(|line| failure.add(line));
        failure
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.announced > 0 {
            write!(f, "{} of {} tests", self.finished, self.announced)?;
        } else if self.crates > 0 {
            write!(f, "crates compiled: {}", self.crates)?;
        }
        if !self.failures.is_empty() {
            // libtest prints the reasons only after the last test.
            let outcome = if self.is_running { "failed or skipped" } else { "failed" };
            write!(f, ", {} {outcome}", self.failures.len())?;
        }
        if !self.missing.is_empty() {
            write!(f, ", {} skipped", self.counts().skipped)?;
        }
        if !self.overdue.is_empty() {
            write!(
                f,
                "; running for over a minute: {}",
                Vec::from_iter(self.overdue.iter().cloned()).join(", ")
            )?;
        }
        Ok(())
    }
}

/// Returns whether the line is one of cargo's JSON messages.
pub(super) fn is_json(line: &str) -> bool {
    line.starts_with(r#"{"reason":"#)
}

/// Parses a `test NAME ... RESULT` line into the name and the result.
fn result(line: &str) -> Option<(&str, &str)> {
    let (test, result) = line.strip_prefix("test ")?.split_once(" ... ")?;
    Some((test.trim_end_matches(" - should panic"), result))
}

impl Counts {
    /// Adds the counts from a libtest summary, such as `ok. 12 passed; 0 failed; 1 ignored; finished in 0.53s`.
    fn add(&mut self, result: &str) {
        for part in result.split(['.', ';']) {
            let mut words = part.split_whitespace();
            let (Some(Ok(count)), Some(what)) = (words.next().map(str::parse::<u64>), words.next()) else {
                continue;
            };
            match what {
                "passed" => self.passed += count,
                "failed" => self.failed += count,
                _ => {}
            }
        }
    }
}

impl Sum for Counts {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        all.fold(Self::default(), |sum, next| Self {
            passed: sum.passed + next.passed,
            failed: sum.failed + next.failed,
            skipped: sum.skipped + next.skipped,
        })
    }
}

impl fmt::Display for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} passed, {} failed, {} skipped", self.passed, self.failed, self.skipped)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::test::SAFETY_BROKEN;

    pub(in crate::test) const PASSED: &str = "test result: ok. 1 passed; 0 failed; 0 ignored";

    /// Returns the output of a test binary in which these tests returned these errors.
    fn output(errors: &[(&str, &str)]) -> String {
        let names = errors.iter().map(|(test, _)| format!("test {test} ... FAILED\n"));
        let texts = errors.iter().map(|(test, error)| format!("---- {test} stdout ----\nError: {error}\n"));
        let result = format!("failures:\ntest result: FAILED. 0 passed; {} failed; 0 ignored", errors.len());
        names.chain(texts).chain([result]).collect()
    }

    pub(in crate::test) fn failed(errors: &[(&str, &str)]) -> Tally {
        tally(&output(errors), false)
    }

    /// Like [`failed`], but records a machine stall before the tests fail.
    pub(in crate::test) fn stalled(errors: &[(&str, &str)]) -> Tally {
        let mut tally = Tally::default();
        tally.note_stall();
        continued(tally, &output(errors), false)
    }

    pub(in crate::test) fn tally(output: &str, success: bool) -> Tally {
        continued(Tally::default(), output, success)
    }

    fn continued(mut tally: Tally, output: &str, success: bool) -> Tally {
        output.lines().for_each(|line| tally.add(line));
        if !success {
            tally.fail("exit status: 101".to_owned());
        }
        tally
    }

    #[test]
    fn results_are_summed_and_failures_named() {
        let failed = tally(
            "test ports::tests::a ... ok
test ports::tests::b ... FAILED
test result: FAILED. 3 passed; 1 failed; 2 ignored; 0 measured; 0 filtered out; finished in 0.53s",
            false,
        );
        let passed = tally(
            "test result: ok. 12 passed; 0 failed; 0 ignored; 0 measured; 0 filtered out; finished in 0.53s",
            true,
        );
        assert_eq!(failed.failures(), ["ports::tests::b"]);
        assert!(!failed.is_success() && passed.is_success());
        assert_eq!(
            [failed, passed].iter().map(Tally::counts).sum::<Counts>().to_string(),
            "15 passed, 1 failed, 0 skipped"
        );
    }

    #[test]
    fn a_test_without_its_prerequisite_is_skipped_and_hides_no_failure() {
        let missing = "missing prerequisite: etcd (install it)";
        let skipped = failed(&[("a", missing), ("b", missing)]);
        assert!(skipped.is_success());
        assert_eq!(skipped.counts().to_string(), "0 passed, 0 failed, 2 skipped");
        assert_eq!(skipped.missing()["etcd (install it)"], 2);
        let mixed = failed(&[("a", missing), ("b", &format!("two leaders\nError: {missing}"))]);
        assert_eq!(mixed.failures(), ["b"]);
    }

    #[test]
    fn the_reason_of_a_failure_is_its_error_or_its_panic() {
        let failed = tally(
            "---- a stdout ----
a line of the log
Error: timed out
---- b stdout ----
thread 'b' (7) panicked at tests/b.rs:1:2:
two leaders
stack backtrace:",
            false,
        );
        assert_eq!(
            ["a", "b", "c"].map(|test| failed.reason(test)),
            ["Error: timed out", "two leaders", "no message"]
        );
    }

    #[test]
    fn a_binary_that_died_is_a_failure_and_not_tried_again() {
        assert!(!tally("test result: ok. 1 passed; 0 failed; 0 ignored", false).is_success());
        let died = tally("test a ... FAILED\ntest b ... ok\n", false);
        assert!(!died.is_success() && died.is_final());
    }

    #[test]
    fn a_measured_stall_decides_and_not_the_wording() {
        for error in ["it leads: Unproven", "the session has expired although it was renewed"] {
            let mut quiet = failed(&[("x", error)]);
            assert!(quiet.is_final() && !stalled(&[("x", error)]).is_final());
            quiet.note_stall();
            assert!(quiet.is_final(), "it had failed before the stall");
        }
        assert!(stalled(&[("x", SAFETY_BROKEN)]).is_final());
    }

    #[test]
    fn a_violation_outside_of_any_test_is_final() {
        let late = output(&[("late", "timed out")]);
        assert!(!tally(&late, false).is_final());
        assert!(tally(&format!("{SAFETY_BROKEN}\n{late}"), false).is_final());
    }

    #[test]
    fn a_failure_is_shown_without_the_other_tests() {
        let two = failed(&[("a", "timed out"), ("b", "two leaders")]);
        assert_eq!(two.problems()[1].output, ["Error: two leaders"]);
        let crashed = tally("   Compiling a v1\n\ntest a ... ok\nstack overflow", false);
        assert_eq!(crashed.problems()[0].output, ["stack overflow"]);
    }
}
