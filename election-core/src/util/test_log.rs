//! Captures the log output of a single-threaded test.

use std::cell::RefCell;
use std::io;

use tracing::Level;
use tracing_subscriber::filter::filter_fn;
use tracing_subscriber::prelude::*;

thread_local! {
    static LOG: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Begins an empty log for this thread, with all warnings and errors, and the `INFO` lines of modules named `report`.
pub(crate) fn start() {
    LOG.set(Some(String::new()));
    let logged = filter_fn(|line| {
        *line.level() <= if line.target().ends_with("::report") { Level::INFO } else { Level::WARN }
    });
    let lines = tracing_subscriber::fmt::layer().without_time().with_ansi(false).with_writer(|| Writer);
    // Install the subscriber globally, because a thread without a subscriber can disable a call site for all
    // threads.
    static INSTALLED: std::sync::Once = std::sync::Once::new();
    INSTALLED.call_once(|| tracing_subscriber::registry().with(lines).with(logged).init());
    tracing::callsite::rebuild_interest_cache();
}

pub(crate) fn text() -> String {
    LOG.with_borrow(|log| log.clone().expect("the log was not started"))
}

#[track_caller]
pub(crate) fn assert_logged(words: &str) {
    assert!(text().contains(words), "no {words:?} in\n{}", text());
}

struct Writer;

impl io::Write for Writer {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        LOG.with_borrow_mut(|log| {
            log.iter_mut().for_each(|log| log.push_str(&String::from_utf8_lossy(line)))
        });
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
