//! The dedicated runtime for sessions.

use std::mem::ManuallyDrop;
use std::{io, panic, thread};

use tokio::runtime::{Handle, Runtime};
use tokio::sync::oneshot;

use crate::error::{Error, ErrorExt, ErrorKind, Operation, Result};
use crate::util::mutex::Mutex;
use crate::util::timer_slots::one_thread;

/// Returns the runtime for the connections and sessions of all backends in this process.
///
/// The runtime has one thread, named `election`, which starts on first use and never stops. The child of a
/// `fork` starts its own runtime.
///
/// Session renewals must not depend on the application's runtime, where blocking work could delay them until
/// the leadership is lost. Start everything that a renewal needs on this runtime: the connection, its timers
/// and the session task.
///
/// # Panics
/// Panics if [`try_runtime`] fails, which cannot happen once a coordinator has connected.
#[must_use]
pub fn runtime() -> Handle {
    try_runtime().expect("failed to start the election runtime")
}

/// Returns the [`runtime`], and starts it if necessary.
///
/// # Errors
/// [`InvalidConfig`](ErrorKind::InvalidConfig) if the process has reached its limit of threads or file
/// descriptors. The next call tries again.
pub fn try_runtime() -> Result<Handle> {
    // The runtime is never dropped. In the child of a `fork`, dropping it would wait for a thread that does
    // not exist.
    static RUNTIME: Mutex<Option<(Process, ManuallyDrop<Runtime>)>> = Mutex::new(None);
    let mut running = RUNTIME.lock();
    running.take_if(|(process, _)| !process.is_current());
    if let Some((_, runtime)) = &*running {
        return Ok(runtime.handle().clone());
    }
    let runtime = start().map_err(|error| {
        Error::invalid_config(format!(
            "cannot start the election runtime's thread: {error}: raise the limit on open files (`ulimit -n`) or on threads \
             (`ulimit -u`, or the container's pids limit)"
        ))
    })?;
    let (_, runtime) = running.insert((Process::current(), ManuallyDrop::new(runtime)));
    Ok(runtime.handle().clone())
}

fn start() -> io::Result<Runtime> {
    // Tokio panics if it cannot spawn a thread. Spawning a test thread first turns that into an error, even
    // with `panic = "abort"`.
    let _ = thread::Builder::new().spawn(|| ())?.join();
    panic::catch_unwind(|| one_thread("election"))
        .unwrap_or_else(|_| Err(io::Error::other("tokio panicked while building the runtime")))
}

/// Identifies the process that created a value, to detect a `fork`. The child of a `fork` inherits the
/// parent's memory, but none of its threads.
pub(crate) struct Process(forkguard::Guard);

impl Process {
    pub(crate) fn current() -> Self {
        Self(forkguard::new())
    }

    /// Returns `false` in the child of a `fork`. This costs one atomic load, of a counter that a
    /// `pthread_atfork` handler increments.
    #[inline]
    pub(crate) fn is_current(&self) -> bool {
        !self.0.clone().detected_fork()
    }
}

/// Runs `future` in a task on `runtime`, and returns its output. If the returned future is dropped, the task
/// drops `future` soon afterwards.
///
/// A separate task is needed because the caller may stop polling without dropping the future. A future that
/// is stalled in this way could keep a session open after `close`. It could also leave a response unread,
/// which blocks all later responses on the same connection.
pub(crate) async fn run_on<T: Send + 'static>(
    runtime: &Handle,
    future: impl Future<Output = Result<T>> + Send + 'static,
) -> Result<T> {
    let (mut sender, receiver) = oneshot::channel();
    runtime.spawn(async move {
        tokio::select! {
            biased;
            () = sender.closed() => {}
            output = future => drop(sender.send(output)),
        };
    });
    receiver.await.unwrap_or_else(|_| Err(task_stopped()))
}

pub(crate) fn task_stopped() -> Error {
    Error::new(ErrorKind::Unexpected, Operation::Connect)
        .with_message("a background task panicked, or its runtime shut down")
        .into_final()
}
