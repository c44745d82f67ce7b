//! Writes to standard error from a dedicated thread, so that a full pipe or a stopped terminal cannot block
//! supervision, signal handling or session renewals.

use std::{
    collections::VecDeque,
    io::{self, Write},
    sync::{Condvar, Mutex, MutexGuard, PoisonError},
    thread,
    time::Duration,
};

/// Maximum number of queued lines. Further lines are dropped.
const MAX_LINES: usize = 4096;

/// How long to wait for the queued lines to be written before the process exits.
pub(crate) const BEFORE_EXIT: Duration = Duration::from_secs(1);

static QUEUE: Mutex<Queue> = Mutex::new(Queue { lines: VecDeque::new(), has_thread: false });
static CHANGED: Condvar = Condvar::new();

struct Queue {
    /// A line stays here until it has been written.
    lines: VecDeque<Vec<u8>>,
    has_thread: bool,
}

/// The log's writer. Each `write` call queues one line.
pub(crate) struct Queued;

impl Write for Queued {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        queue(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Queues a line without blocking. The first call starts the writer thread.
pub(crate) fn queue(line: impl Into<Vec<u8>>) {
    let mut queue = lock();
    if queue.lines.len() < MAX_LINES {
        queue.lines.push_back(line.into());
    }
    queue.has_thread =
        queue.has_thread || thread::Builder::new().name("log".into()).spawn(write_lines).is_ok();
    CHANGED.notify_all();
}

/// Waits until all lines are written, but no longer than `limit`.
pub(crate) fn flush(limit: Duration) {
    let mut queue = lock();
    if queue.has_thread {
        drop(CHANGED.wait_timeout_while(queue, limit, |queue| !queue.lines.is_empty()));
    } else {
        // The writer thread could not start. Write directly, so that the error about the thread limit is
        // printed.
        queue.lines.drain(..).for_each(|line| drop(io::stderr().write_all(&line)));
    }
}

fn write_lines() {
    loop {
        let queue = CHANGED.wait_while(lock(), |queue| queue.lines.is_empty());
        let line = queue.unwrap_or_else(PoisonError::into_inner).lines[0].clone();
        let _ = crate::stdio::write_all(io::stderr().lock(), &line);
        lock().lines.pop_front();
        CHANGED.notify_all();
    }
}

fn lock() -> MutexGuard<'static, Queue> {
    QUEUE.lock().unwrap_or_else(PoisonError::into_inner)
}
