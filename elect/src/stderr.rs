//! Standard error, written by a thread of its own. A full pipe or a stopped terminal must not block supervision, signals
//! or renewals.

use std::{
    collections::VecDeque,
    io::{self, Write},
    sync::{Condvar, Mutex, MutexGuard, PoisonError},
    thread,
    time::Duration,
};

/// How many lines may wait. Further ones are dropped.
const MAX_LINES: usize = 4096;

/// How long the last lines may delay the exit.
pub(crate) const BEFORE_EXIT: Duration = Duration::from_secs(1);

static QUEUE: Mutex<Queue> = Mutex::new(Queue { lines: VecDeque::new(), has_thread: false });
static CHANGED: Condvar = Condvar::new();

struct Queue {
    /// A line stays here until it has been written.
    lines: VecDeque<Vec<u8>>,
    has_thread: bool,
}

/// For the log: each write is one line.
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

/// Never blocks. The thread starts with the first line.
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
        // The process is out of threads, and must be able to say so.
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
