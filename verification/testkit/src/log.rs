//! What is logged while a test program runs. It is one log for all its tests: look for what only yours can have caused.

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

/// Records what the backends log from now on, debug messages apart.
pub fn record() {
    static STARTED: Once = Once::new();
    STARTED.call_once(|| {
        let log = tracing_subscriber::fmt().with_env_filter("election=info").with_ansi(false);
        log.with_writer(|| Writer).init();
    });
}

/// Waits until there is a line with all of these.
///
/// # Errors
/// When there is none within a minute.
pub async fn line(parts: &[&str]) -> Result<String> {
    until(&format!("a line with {parts:?} in the log"), READY_WITHIN, || async {
        let log = LOG.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let log = String::from_utf8_lossy(&log);
        Ok(log.lines().find(|line| parts.iter().all(|part| line.contains(part))).map(str::to_owned))
    })
    .await
}
