//! The driver's input: one command per line.

use std::io::{self, BufRead};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use super::args::seconds;

/// The lines of the standard input.
///
/// A dedicated thread reads the lines, because a blocking read must not stall the runtime or delay its
/// shutdown.
#[derive(Debug)]
pub(super) struct Input(UnboundedReceiver<String>);

impl Input {
    /// Reads the standard input of this process.
    pub(super) fn stdin() -> Self {
        let (sender, receiver) = unbounded_channel();
        thread::spawn(move || {
            let mut stdin = io::stdin().lock();
            let mut line = Vec::new();
            // Read bytes: a line that is not UTF-8 is a bad command, not the end of the input.
            while stdin.read_until(b'\n', &mut line).is_ok_and(|read| read > 0) {
                let text = String::from_utf8_lossy(&line).trim_end_matches(['\n', '\r']).to_owned();
                if sender.send(text).is_err() {
                    return;
                }
                line.clear();
            }
        });
        Self(receiver)
    }

    /// Returns the next line, or `None` at the end of the input.
    ///
    /// # Cancel safety
    /// Cancel safe: no line is lost.
    pub(super) async fn line(&mut self) -> Option<String> {
        self.0.recv().await
    }

    /// Waits for the end of the input. Never returns if the input is `/dev/null`.
    pub(super) async fn end(&mut self) {
        while self.line().await.is_some() {}
        if std::fs::read_link("/proc/self/fd/0").is_ok_and(|path| path.as_os_str() == "/dev/null") {
            std::future::pending::<()>().await;
        }
    }
}

/// A command to a candidate.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Command {
    /// Campaign with this value.
    Campaign(String),
    /// Resign.
    Resign,
    /// Emit one `check` event.
    Check,
    /// Emit `check` events at this interval; zero stops them.
    Sample(Duration),
    /// Run the `cycle` measurement on this process's coordinator.
    Cycle {
        /// The number of candidates.
        candidates: usize,
        /// The length of the measurement.
        measure: Duration,
        /// The length of the warm-up.
        warmup: Duration,
    },
    /// Emit the number of times the Raft member has flushed its log to disk.
    Flushes,
    /// Exit.
    Quit,
}

impl Command {
    /// Parses a command.
    pub(super) fn parse(line: &str) -> Result<Self> {
        let (word, rest) = line.split_once(' ').unwrap_or((line, ""));
        let numbers = || rest.split_whitespace().map(|number| number.parse::<f64>().ok()).collect::<Vec<_>>();
        Ok(match word {
            "campaign" => Self::Campaign(rest.to_owned()),
            "resign" => Self::Resign,
            "check" => Self::Check,
            "quit" => Self::Quit,
            "flushes" => Self::Flushes,
            "sample" => match numbers()[..] {
                [Some(millis)] => Self::Sample(seconds("sample", millis / 1e3).context("invalid interval")?),
                _ => bail!("invalid command {line:?}: expected `sample MILLISECONDS`"),
            },
            "cycle" => match numbers()[..] {
                [Some(candidates), Some(measure), Some(warmup)] => {
                    ensure!(
                        (1.0..=100_000.0).contains(&candidates),
                        "invalid command {line:?}: the number of candidates must be 1 to 100000"
                    );
                    let (measure, warmup) = (seconds("cycle", measure)?, seconds("cycle", warmup)?);
                    Self::Cycle { candidates: candidates as usize, measure, warmup }
                }
                _ => bail!("invalid command {line:?}: expected `cycle CANDIDATES SECONDS WARMUP_SECONDS`"),
            },
            _ => bail!(
                "unknown command {line:?}: use `campaign VAL`, `resign`, `check`, `sample MS`, `cycle C S W`, `flushes` or `quit`"
            ),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_commands_parse_and_invalid_ones_fail() {
        let parse = |line| Command::parse(line).unwrap();
        assert_eq!(parse("campaign a b"), Command::Campaign("a b".into()));
        assert_eq!(parse("campaign"), Command::Campaign(String::new()));
        assert_eq!(parse("sample 5"), Command::Sample(Duration::from_millis(5)));
        assert_eq!(parse("sample 0.5"), Command::Sample(Duration::from_micros(500)));
        let (measure, warmup) = (Duration::from_secs(5), Duration::from_secs(1));
        assert_eq!(parse("cycle 64 5 1"), Command::Cycle { candidates: 64, measure, warmup });
        for garbage in
            ["", "sample", "sample x", "sample -1", "sample NaN", "cycle 1 2", "cycle 0 1 1", "Resign!"]
        {
            assert!(Command::parse(garbage).is_err(), "{garbage:?}");
        }
    }
}
