//! Decides whether a failed test is retried.
//!
//! - A safety violation is never retried. Every assertion about overlapping leaders, token order or a `check`
//!   that succeeded too late must therefore print [`SAFETY_BROKEN`].
//! - Any other failure is retried if the runner measured that the machine stalled during the test.
//! - Without a stall, only timing and setup failures are retried, because a busy machine can cause them
//!   without stalling. The runner classifies a failure by its messages (each panic, and the error that the
//!   test returned), and ignores the logs. To have a new timing assertion retried, begin its message with
//!   `TIMING`. A lost leadership does not count as a timing failure.

/// Printed by a test that saw a safety violation, such as two leaders.
pub(crate) const SAFETY_BROKEN: &str = "SAFETY BROKEN";

/// Printed by a test that found a candidate's record long after the candidate had left.
const LEFT_BEHIND: &str = "LEFT BEHIND";

/// The start of the error that `testkit::need` returns if a server, tool or privilege is missing.
const MISSING: &str = "missing prerequisite: ";

/// The prefixes of messages, or of errors quoted in them, that indicate a timing or setup failure.
const KNOWN: &[&str] = &[
    // Prefixes that the tests print: a performance limit was exceeded, a server did not start, or an injected fault had
    // no effect.
    "TIMING",
    "SET-UP",
    "not exercised",
    // Errors from the helpers that wait with a timeout, and the error kinds `Timeout` and `Unavailable`.
    "timed out",
    "unavailable",
    // tokio's `Elapsed`. Here and below, `unwrap` prints the first form and `?` the second.
    "Elapsed(())",
    "deadline has elapsed",
    // Errors from the ZooKeeper and etcd clients that the tests use directly.
    "ConnectionLoss",
    "connection to server has lost",
    "request timed out",
    "leader changed",
    // Another process has taken a port.
    "Os { code: 98",
    "Address already in use",
];

/// The error kinds that a busy machine can cause, as the left value of an `assert_eq!` that expects another kind.
const KNOWN_LEFT: &[&str] = &["Timeout", "Unavailable"];

/// The separators that precede a quoted error: after the text of `expect` or a context, and in the two formats of
/// tokio's `JoinError`.
const QUOTES: &[&str] = &[": ", "), \"", "panicked with message \""];

/// The markers of a printed value or a log line. The text after such a marker is not the cause of the failure.
const DATA: &[&str] = &["{", "[", "INFO ", "WARN ", "ERROR ", "DEBUG "];

/// The parsed output of one attempt of a failed test.
#[derive(Debug, Default, Clone)]
pub(super) struct Failure {
    messages: Vec<Message>,
    /// Whether any line contained [`SAFETY_BROKEN`] or [`LEFT_BEHIND`], which rule out a retry regardless of the
    /// messages.
    marked: bool,
    next: Next,
}

/// A panic, or the error that a test returned.
#[derive(Debug, Default, Clone)]
struct Message {
    /// The first line of the message, and the first line of each cause. The other lines are often a server's log.
    lines: Vec<String>,
    /// The values of a failed `assert_eq!`.
    left: String,
    right: String,
}

/// The parser's state: which part of the output it expects on the next line.
#[derive(Debug, Default, Clone, Copy)]
enum Next {
    #[default]
    Log,
    Panic,
    Rest,
    FirstCause,
    Cause,
}

impl Failure {
    /// Parses one line of the test's output.
    pub(super) fn add(&mut self, line: &str) {
        self.marked |= line.contains(SAFETY_BROKEN) || line.contains(LEFT_BEHIND);
        if line.starts_with("thread '") && line.contains(" panicked at ") {
            self.messages.push(Message::default());
            self.next = Next::Panic;
        } else if line.starts_with("Error: ") {
            self.messages.push(Message { lines: vec![line.to_owned()], ..Message::default() });
            self.next = Next::Rest;
        } else if let Some(message) = self.messages.last_mut() {
            self.next = message.add(line, self.next);
        }
    }

    /// Returns the missing prerequisite, if that is the only reason for the failure. The test then counts as skipped.
    pub(super) fn missing(&self) -> Option<&str> {
        let all: Option<Vec<&str>> = self.messages.iter().map(Message::missing).collect();
        all?.first().copied().filter(|_| !self.marked)
    }

    pub(super) fn is_marked(&self) -> bool {
        self.marked
    }

    /// Returns why the test must not be retried, or `None` if it may be. `stalled` is whether the machine stalled
    /// during the test.
    pub(super) fn why_final(&self, stalled: bool) -> Option<String> {
        if self.marked {
            return Some(format!("its output says {SAFETY_BROKEN} or {LEFT_BEHIND}"));
        }
        if stalled {
            return None;
        }
        if self.messages.is_empty() {
            return Some("it left no message to judge".to_owned());
        }
        let unknown = self.messages.iter().find(|message| !message.is_known())?;
        Some(format!(
            "`{}` is not about speed or set-up, and the machine did not stall",
            unknown.first_line()
        ))
    }

    /// Returns the first line of the first message.
    pub(super) fn reason(&self) -> Option<&str> {
        self.messages.first().map(Message::first_line)
    }
}

impl Message {
    fn add(&mut self, line: &str, next: Next) -> Next {
        match next {
            Next::Log => Next::Log,
            Next::Panic => {
                self.lines.push(line.to_owned());
                Next::Rest
            }
            Next::Rest if line == "Caused by:" => Next::FirstCause,
            Next::Rest if line == "stack backtrace:" || line.starts_with("note: run with") => Next::Log,
            Next::Rest => {
                if let Some(left) = line.strip_prefix("  left: ") {
                    left.clone_into(&mut self.left);
                } else if let Some(right) = line.strip_prefix(" right: ") {
                    right.clone_into(&mut self.right);
                }
                Next::Rest
            }
            Next::FirstCause => {
                self.lines.push(line.trim().to_owned());
                if is_numbered(line) { Next::Cause } else { Next::Log }
            }
            Next::Cause if line.is_empty() => Next::Log,
            Next::Cause => {
                self.lines.extend(is_numbered(line).then(|| line.trim().to_owned()));
                Next::Cause
            }
        }
    }

    fn first_line(&self) -> &str {
        self.lines.first().map_or("", String::as_str)
    }

    fn missing(&self) -> Option<&str> {
        self.lines.iter().find_map(|line| Some(line.split_once(MISSING)?.1))
    }

    fn is_known(&self) -> bool {
        match self.first_line().strip_prefix("assertion `left ") {
            // If the assertion has its operands reversed, `Ok` on the right is the actual value. It could come from a
            // leadership check that wrongly succeeded, so do not retry.
            Some(assertion) => {
                assertion.contains("failed: TIMING")
                    || (KNOWN_LEFT.contains(&self.left.as_str()) && !self.right.starts_with("Ok("))
            }
            None => self.lines.iter().any(|line| is_known(line)),
        }
    }
}

/// Returns whether the line starts a numbered cause. anyhow numbers the causes of an error if there are several, and
/// indents their continuation lines further.
fn is_numbered(line: &str) -> bool {
    line.split_at_checked(5)
        .is_some_and(|(number, rest)| number.trim_start().parse::<u8>().is_ok() && rest.starts_with(": "))
}

/// Returns whether the line, or an error that it quotes, begins with a prefix in [`KNOWN`].
fn is_known(line: &str) -> bool {
    let data = DATA.iter().filter_map(|sign| line.find(sign)).min().unwrap_or(line.len());
    let quoted = QUOTES.iter().flat_map(|quote| line[..data].match_indices(quote));
    let mut starts = quoted.map(|(at, quote)| at + quote.len()).chain([0]);
    starts.any(|start| {
        let error = &line[start..];
        KNOWN.iter().any(|known| error.starts_with(known))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const PANIC: &str = "thread 'a' (7) panicked at tests/a.rs:1:2:";
    const UNWRAP: &str = "called `Result::unwrap()` on an `Err` value";

    fn why_final(output: &str) -> Option<String> {
        let mut failure = Failure::default();
        output.lines().for_each(|line| failure.add(line));
        failure.why_final(false)
    }

    fn panic_is_repeated(message: &str) -> bool {
        why_final(&format!("{PANIC}\n{message}")).is_none()
    }

    #[test]
    fn without_a_stall_a_wrong_token_an_overlap_and_a_lost_leadership_are_final() {
        for message in [
            "assertion failed: token > leader.token()",
            "assertion failed: Some(leader.token()) > token",
            "assertion failed: Some(brief.token()) > token",
            "assertion failed: leader.token > seen.token",
            "assertion failed: token > tokens[id as usize - 1]",
            "assertion failed: restarted.wins() > token",
            "its claim overlapped with its successor's",
            "it claimed for 2.1s after the partition began",
            "assertion `left == right` failed\n  left: Ok(FencingToken(3))\n right: Err(Unproven)",
            "assertion `left == right` failed\n  left: Err(Unproven)\n right: Ok(FencingToken(3))",
            "assertion `left == right` failed: timed out\n  left: 3\n right: 4",
            "Condition failed: `leader.check() == Err(Loss::Unproven)` (Ok(FencingToken(3)) vs Err(Unproven))",
            "Leadership(LeadershipHandle { token: FencingToken(3), valid: Err(Unproven) })",
            "[Err(etcd: observe: unavailable: no server answers), Elected(3), Elected(2)]",
            "2026-01-01T00:00:00Z  WARN election: renew: timed out: retry",
            &format!("{UNWRAP}: Deposed"),
            "confirmed: resign: not the leader: the leadership has ended (this leader's record was deleted)",
            "it leads: Unproven",
            "confirmed: resign: not the leader: the leadership has ended (the service did not confirm)",
            "elected: etcd: campaign in election \"e\": session lost: campaign again",
            "assertion `left == right` failed\n  left: Unproven\n right: Deposed",
            "",
        ] {
            assert!(!panic_is_repeated(message), "{message}");
        }
    }

    #[test]
    fn what_a_busy_machine_causes_is_repeated() {
        for message in [
            "timed out after 2s waiting for the election of the next candidate",
            "TIMING: handovers took [1s, 2s], the bound is 1s",
            "etcd: SET-UP: etcd-0 did not start; the end of its log:\nbind: address already in use",
            "etcd: campaign in election \"e\": unavailable: no server answers",
            "no panic: JoinError::Panic(Id(9), \"timed out after 2s waiting for a renewal\", ...)",
            "assertion `left == right` failed\n  left: Timeout\n right: NotLeader",
            &format!("{UNWRAP}: Elapsed(())"),
            &format!("{UNWRAP}: zk: resign in election \"e\": timed out: retry"),
        ] {
            assert!(panic_is_repeated(message), "{message}");
        }
    }

    #[test]
    fn an_error_is_judged_by_its_causes_and_not_by_the_logs_in_them() {
        let is_repeated = |error: anyhow::Error| why_final(&format!("Error: {error:?}")).is_none();
        let late = || anyhow::anyhow!("timed out after 60s waiting for a line");
        let wrong = || anyhow::anyhow!("two leaders; the log:\ntimed out\n\n0: timed out");
        let log = "stdout:\nrenew: timed out\n\nstderr:\ntimed out";
        assert!(is_repeated(late()) && is_repeated(late().context(log)));
        assert!(is_repeated(late().context(log).context("after a kill")));
        assert!(!is_repeated(wrong()) && !is_repeated(wrong().context(log)));
        assert!(!is_repeated(wrong().context(log).context("after a kill")));
        assert!(is_repeated(std::io::Error::from_raw_os_error(98).into()));
    }

    #[test]
    fn every_message_must_be_known_and_a_marker_wins() {
        let late = format!("{PANIC}\ntimed out after 2s waiting for a leader\n");
        assert_eq!(why_final(&format!("a line of the log\n{late}{late}")), None);
        let unknown =
            Some("`two leaders` is not about speed or set-up, and the machine did not stall".to_owned());
        assert_eq!(why_final(&format!("{late}{PANIC}\ntwo leaders")), unknown);
        assert_eq!(why_final(&format!("timed out\n{PANIC}\ntwo leaders\ntimed out\n{late}")), unknown);
        assert!(why_final("timed out").is_some());
        for marker in [SAFETY_BROKEN, LEFT_BEHIND] {
            assert!(why_final(&format!("{late}verdict        VIOLATED: {marker}")).is_some());
        }
    }

    #[test]
    fn the_words_are_those_of_the_sources() {
        let laws = include_str!("../../../verification/conformance/src/helpers.rs");
        let testkit = include_str!("../../../verification/testkit/src/lib.rs");
        let errors = include_str!("../../../election-core/src/error.rs");
        for (source, words) in [
            (include_str!("../../../verification/history/src/checker/report.rs"), &[SAFETY_BROKEN][..]),
            (laws, &[SAFETY_BROKEN, LEFT_BEHIND, "\"TIMING", "\"timed out"]),
            (testkit, &["\"timed out"]),
            (include_str!("../../../verification/testkit/src/need.rs"), &[MISSING]),
            (include_str!("../../../election-core/src/session/lock_file/tests.rs"), &[MISSING]),
            (
                include_str!("../../../verification/conformance/src/safety.rs"),
                &[&format!("\"{SAFETY_BROKEN}")],
            ),
            (errors, &["\"unavailable", "\"timed out"]),
        ] {
            assert_eq!(words.iter().find(|word| !source.contains(**word)), None);
        }
    }
}
