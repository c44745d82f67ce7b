//! The dedicated runtime for sessions.

use std::mem::ManuallyDrop;
use std::{io, panic, thread};

use tokio::runtime::{Handle, Runtime};
use tokio::sync::oneshot;

use crate::error::{Error, ErrorExt, ErrorKind, Operation, Result};
use crate::util::mutex::Mutex;
use crate::util::timer_slots::one_thread;

/// Returns the runtime for the connections and sessions of all backends in this process. It has one thread, named
/// `election`, which starts on first use and never stops. The child of a `fork` starts its own.
///
/// Renewals must not depend on the application's runtime, where blocking work would cost the leadership. Start
/// everything that a renewal needs here: the connection, its timers and the session task.
///
/// # Panics
/// Where [`try_runtime`] fails. That cannot happen once a coordinator has connected.
#[must_use]
pub fn runtime() -> Handle {
    try_runtime().expect("failed to start the election runtime")
}

/// Returns the [`runtime`], and starts it if necessary.
///
/// # Errors
/// [`InvalidConfig`](ErrorKind::InvalidConfig) if the process may not have another thread, or a few more descriptors. The
/// next call tries again.
pub fn try_runtime() -> Result<Handle> {
    // Never dropped: in the child of a `fork`, that would wait for a thread that does not exist.
    static RUNTIME: Mutex<Option<(Process, ManuallyDrop<Runtime>)>> = Mutex::new(None);
    let mut running = RUNTIME.lock();
    running.take_if(|(process, _)| !process.is_current());
    if let Some((_, runtime)) = &*running {
        return Ok(runtime.handle().clone());
    }
    let runtime = start().map_err(|error| {
        Error::invalid_config(format!(
            "cannot start the library's thread: {error}: raise the limit of open files (`ulimit -n`) or of threads \
             (`ulimit -u`, the container's pids limit)"
        ))
    })?;
    let (_, runtime) = running.insert((Process::current(), ManuallyDrop::new(runtime)));
    Ok(runtime.handle().clone())
}

fn start() -> io::Result<Runtime> {
    // tokio panics if it gets no thread. Trying first gives an error also where panics abort.
    let _ = thread::Builder::new().spawn(|| ())?.join();
    panic::catch_unwind(|| one_thread("election"))
        .unwrap_or_else(|_| Err(io::Error::other("tokio has panicked")))
}

/// The process in which something was created. The child of a `fork` inherits its memory, but none of its threads.
pub(crate) struct Process(forkguard::Guard);

impl Process {
    pub(crate) fn current() -> Self {
        Self(forkguard::new())
    }

    /// One atomic load, of a counter that a `pthread_atfork` handler increments.
    #[inline]
    pub(crate) fn is_current(&self) -> bool {
        !self.0.clone().detected_fork()
    }
}

/// Runs `future` on a task of `runtime`, and returns its output. Dropping the returned future drops it, soon afterwards.
///
/// On the caller's task, a future that is no longer polled could keep a session open after `close`, or leave a response
/// unread that blocks all later ones on its connection.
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
        .with_message("a task has panicked, or its runtime has ended")
}
