//! Captures the backends' log output. All tests of a binary share one log, so search for lines unique to your test.

use std::{
    io,
    sync::{Mutex, Once, PoisonError},
};

use anyhow::Result;

use crate::{READY_WITHIN, until};

static LOG: Mutex<Vec<u8>> = Mutex::new(Vec::new());

struct Writer;

impl io::Write for Writer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        LOG.lock().unwrap_or_else(PoisonError::into_inner).extend(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Starts capturing the backends' logs at level `info` and above.
pub fn record() {
    static STARTED: Once = Once::new();
    STARTED.call_once(|| {
        let log = tracing_subscriber::fmt().with_env_filter("election=info").with_ansi(false);
        log.with_writer(|| Writer).init();
    });
}

/// Waits for a line that contains all of `parts`.
///
/// # Errors
/// When there is none within a minute.
pub async fn line(parts: &[&str]) -> Result<String> {
    until(&format!("a line with {parts:?} in the log"), READY_WITHIN, || async {
        Ok(lines(parts).into_iter().next())
    })
    .await
}

/// The lines so far that contain all of `parts`.
#[must_use]
pub fn lines(parts: &[&str]) -> Vec<String> {
    let log = LOG.lock().unwrap_or_else(PoisonError::into_inner).clone();
    let log = String::from_utf8_lossy(&log);
    log.lines().filter(|line| parts.iter().all(|part| line.contains(part))).map(str::to_owned).collect()
}
