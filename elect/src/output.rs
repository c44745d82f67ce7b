//! Output of `elect`. Results go to standard output. Logs and fatal errors go to standard error.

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

/// The log filter if `RUST_LOG` is not set. It hides the warnings of rustls and the ZooKeeper client, which
/// repeat those of the backends. Targets match by prefix, so `elect` without the colons would also match the
/// `election*` crates.
const LOGGED: &str = "warn,elect::=info,rustls=error,zookeeper_client=error,election_core::restart=info";

/// Suppresses the library's warning about blocking code. Ctrl-Z triggers that warning, and a user of `elect`
/// cannot act on it.
const NOT_LOGGED: &str = "election_core::blocking=off";

/// Maximum width of a table column. Other clients' ids can have any length, and padding panics above 65,535.
const WIDEST: usize = 256;

/// Prints a line to standard output. Fails with [`Unread`] if the reader has closed the pipe.
pub(crate) fn print(line: &str) -> Result<()> {
    write(format!("{line}\n").as_bytes())
}

/// Prints a value that another process wrote: as a [`printable`] line on a terminal, and otherwise unchanged.
pub(crate) fn print_value(value: &[u8]) -> Result<()> {
    if stdout().is_terminal() { print(&printable(&String::from_utf8_lossy(value))) } else { write(value) }
}

fn write(bytes: &[u8]) -> Result<()> {
    match write_all(stdout().lock(), bytes) {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Err(anyhow::Error::msg(Unread)),
        written => written.context("cannot write to standard output"),
    }
}

/// Standard output was closed, as in `elect observe billing | head -1`. This error exits with code 0.
#[derive(Debug)]
pub(crate) struct Unread;

impl fmt::Display for Unread {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("standard output is closed")
    }
}

/// Escapes control characters, so that text from another process cannot add lines or terminal escape
/// sequences.
pub(crate) fn printable(text: &str) -> String {
    text.chars()
        .map(|c| if c.is_control() { c.escape_default().to_string() } else { c.to_string() })
        .collect()
}

/// Returns whether any standard stream is a terminal.
#[cfg(target_os = "linux")]
pub(crate) fn has_terminal() -> bool {
    std::io::stdin().is_terminal() || stdout().is_terminal() || stderr().is_terminal()
}

pub(crate) fn start_log(json: bool) {
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| LOGGED.into());
    let filter = NOT_LOGGED.parse().into_iter().fold(filter, EnvFilter::add_directive);
    // Disable internal errors: `tracing_subscriber` writes them directly to standard error, which may block.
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

/// Redacts the URLs among the command-line arguments from `message`. An error may quote a misplaced URL,
/// including its password.
fn without_urls(mut message: String) -> String {
    for argument in env::args_os() {
        let argument = argument.to_string_lossy();
        if let Some((_, rest)) = argument.split_once("://").filter(|(_, rest)| !rest.is_empty()) {
            // Errors quote only the start of a long name, so redact that prefix too.
            let start: String = argument.chars().take(32).collect();
            message = message.replace(&format!("://{rest}"), "://…");
            if start.contains("://") {
                message = message.replace(&start, "…");
            }
        }
    }
    message
}

/// Formats `rows` with aligned columns. The last column may be long, and is not padded.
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
