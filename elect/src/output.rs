//! What `elect` prints: results on standard output; the log and the error that ends it on standard error.

use std::{
    env, fmt,
    io::{ErrorKind, IsTerminal, Write, stderr, stdout},
};

use anyhow::{Context, Result};
use tracing_subscriber::EnvFilter;

use crate::{
    stderr::{Queued, queue},
    stdio::write_all,
};

/// What is logged unless `RUST_LOG` says otherwise. The clients of the services repeat what the backends report.
/// A target is a prefix, so without the colons `elect` would include the crates of the library.
const LOGGED: &str = "warn,elect::=info,rustls=error,zookeeper_client=error,election_core::restart=info";

/// Never logged: the library's advice on blocking code, which a user of `elect` would get after Ctrl-Z, and cannot follow.
const NOT_LOGGED: &str = "election_core::blocking=off";

/// A longer cell does not widen its column. Other clients' ids have any length, and padding panics above 65,535.
const WIDEST: usize = 256;

/// Prints a line of a result. Fails with [`Unread`] if the reader has gone.
pub(crate) fn print(line: &str) -> Result<()> {
    write(format!("{line}\n").as_bytes())
}

/// Prints what another process wrote: exactly for a program, and as a [`printable`] line on a terminal.
pub(crate) fn print_value(value: &[u8]) -> Result<()> {
    if stdout().is_terminal() { print(&printable(&String::from_utf8_lossy(value))) } else { write(value) }
}

fn write(bytes: &[u8]) -> Result<()> {
    match write_all(stdout().lock(), bytes) {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Err(anyhow::Error::msg(Unread)),
        written => written.context("cannot write to standard output"),
    }
}

/// Ends the program, and is no failure: `elect observe billing | head -1`.
#[derive(Debug)]
pub(crate) struct Unread;

impl fmt::Display for Unread {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("standard output is closed")
    }
}

/// Escapes the control characters in what another process wrote, so that it stays on its line and cannot command the
/// terminal.
pub(crate) fn printable(text: &str) -> String {
    text.chars()
        .map(|c| if c.is_control() { c.escape_default().to_string() } else { c.to_string() })
        .collect()
}

/// Whether a standard stream is a terminal.
#[cfg(target_os = "linux")]
pub(crate) fn has_terminal() -> bool {
    std::io::stdin().is_terminal() || stdout().is_terminal() || stderr().is_terminal()
}

pub(crate) fn start_log(json: bool) {
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| LOGGED.into());
    let filter = NOT_LOGGED.parse().into_iter().fold(filter, EnvFilter::add_directive);
    // Internal errors would be written directly, which may block.
    let log =
        tracing_subscriber::fmt().with_env_filter(filter).with_writer(|| Queued).log_internal_errors(false);
    if json {
        log.json().flatten_event(true).init();
    } else {
        log.with_ansi(stderr().is_terminal()).with_target(false).init();
    }
}

pub(crate) fn error(error: &anyhow::Error, json: bool) {
    let message = without_urls(format!("{error:#}"));
    let line = if json {
        serde_json::json!({ "level": "ERROR", "message": message }).to_string()
    } else {
        format!("elect: {message}")
    };
    queue(line + "\n");
}

pub(crate) fn usage_error(error: &clap::Error) {
    write!(stderr(), "{}", without_urls(error.to_string())).ok();
}

/// Hides the URLs of the command line. A message quotes one that was given in the wrong place, with its password.
fn without_urls(mut message: String) -> String {
    for argument in env::args_os() {
        let argument = argument.to_string_lossy();
        if let Some((_, rest)) = argument.split_once("://").filter(|(_, rest)| !rest.is_empty()) {
            // A long name is quoted only in part.
            let start: String = argument.chars().take(32).collect();
            message = message.replace(&format!("://{rest}"), "://…");
            if start.contains("://") {
                message = message.replace(&start, "…");
            }
        }
    }
    message
}

/// Aligns the columns. The last one may be long, and is not padded.
pub(crate) fn table<const N: usize>(rows: &[[String; N]]) -> Vec<String> {
    let width = |column: usize| {
        rows.iter().map(|row| row[column].chars().count()).filter(|width| *width <= WIDEST).max().unwrap_or(0)
    };
    let widths: Vec<usize> = (0..N - 1).map(width).chain([0]).collect();
    let line = |row: &[String; N]| {
        let cells: Vec<String> =
            row.iter().zip(&widths).map(|(cell, width)| format!("{cell:width$}")).collect();
        cells.join("  ").trim_end().to_owned()
    };
    rows.iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::table;

    #[test]
    fn a_huge_id_of_another_client_leaves_the_other_rows_alone() {
        let huge = "x".repeat(70_000);
        let rows = [[huge.as_str(), "1"], ["a", "2"]].map(|row| row.map(str::to_owned));
        assert_eq!(table(&rows)[1], "a  2");
    }
}
