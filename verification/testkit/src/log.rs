//! Captures the backends' log output. All tests of a binary share one log, so search for lines unique to your test.

use std::{
    io,
    sync::{
        Mutex, Once, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
};

use anyhow::Result;
use tracing_subscriber::{
    EnvFilter,
    fmt::{self, writer::OptionalWriter},
    prelude::*,
};

use crate::{READY_WITHIN, until};

static LOG: Mutex<Vec<u8>> = Mutex::new(Vec::new());
static IS_RECORDING: AtomicBool = AtomicBool::new(false);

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
    IS_RECORDING.store(true, Ordering::Relaxed);
    install();
}

/// Installs the subscriber that captures the log, and that prints what `RUST_LOG` selects with the output of a failed test.
pub fn install() {
    static INSTALLED: Once = Once::new();
    INSTALLED.call_once(|| {
        let writer = || {
            if IS_RECORDING.load(Ordering::Relaxed) {
                OptionalWriter::some(Writer)
            } else {
                OptionalWriter::none()
            }
        };
        let captured =
            fmt::layer().with_ansi(false).with_writer(writer).with_filter(EnvFilter::new("election=info"));
        let printed = fmt::layer().with_test_writer().with_filter(EnvFilter::from_default_env());
        // A test may have installed its own.
        let _ = tracing_subscriber::registry().with(captured).with(printed).try_init();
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
pub fn lines(parts: &[&str]) -> Vec<String> {
    let log = LOG.lock().unwrap_or_else(PoisonError::into_inner).clone();
    let log = String::from_utf8_lossy(&log);
    log.lines().filter(|line| parts.iter().all(|part| line.contains(part))).map(str::to_owned).collect()
}
