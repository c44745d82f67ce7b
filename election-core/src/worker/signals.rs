//! How each system asks a process to stop.

use std::io;
use std::sync::LazyLock;

use tokio::runtime::Handle;
use tokio::sync::{Notify, watch};

use crate::util::mutex::Mutex;
use crate::util::runtime::{Process, try_runtime};

/// What the signals have asked of this process so far.
#[derive(Clone, Copy, Default, PartialEq, PartialOrd)]
enum Request {
    #[default]
    None,
    Stop,
    /// Ctrl-C, or a second signal.
    StopNow,
}

/// Like the signals, it belongs to the process.
static REQUEST: LazyLock<watch::Sender<Request>> = LazyLock::new(watch::Sender::default);

static CTRL_C: Notify = Notify::const_new();

/// Installs signal handlers, and completes once the process has received Ctrl-C or SIGTERM (as sent by systemd, Docker and Kubernetes).
///
/// From the first call on, these signals no longer terminate the process, and they are remembered: a future that is
/// created after the signal completes at once. A worker stops at the signal only if it is told to,
/// with [`stopping_on_signal`](crate::Worker::stopping_on_signal) or [`stop_on`](crate::WorkerBuilder::stop_on).
///
/// On Windows it completes on Ctrl-C and Ctrl-Break, when the console is closed, and when the system or the container
/// shuts down.
///
/// # Panics
/// If a signal handler cannot be installed.
///
/// # Cancel safety
/// Cancel safe.
pub fn shutdown_signal() -> impl Future<Output = ()> + Send + 'static {
    static LISTENING: Mutex<Option<Process>> = Mutex::new(None);
    let mut listening = LISTENING.lock();
    if !listening.as_ref().is_some_and(Process::is_current) {
        // The library's runtime outlives the application's. If it cannot start, `connect` says why.
        let runtime = try_runtime().unwrap_or_else(|_| Handle::current());
        let _entered = runtime.enter();
        runtime.spawn(listen().expect("failed to install a signal handler"));
        *listening = Some(Process::current());
    }
    async { drop(REQUEST.subscribe().wait_for(|request| *request >= Request::Stop).await) }
}

/// Waits until a person wants the process to stop without delay.
pub(crate) async fn hurried() {
    let _ = REQUEST.subscribe().wait_for(|request| *request == Request::StopNow).await;
}

/// Waits for a Ctrl-C that has not come yet.
pub(crate) async fn next_ctrl_c() {
    CTRL_C.notified().await;
}

fn record(request: Request) {
    if request == Request::StopNow {
        CTRL_C.notify_waiters();
    }
    REQUEST.send_modify(|first| *first = if *first == Request::None { request } else { Request::StopNow });
}

/// Installs the handlers, and returns the task that records the signals.
#[cfg(unix)]
fn listen() -> io::Result<impl Future<Output = ()>> {
    use tokio::signal::unix::{SignalKind, signal};
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    Ok(async move {
        loop {
            record(tokio::select! {
                _ = terminate.recv() => Request::Stop,
                _ = interrupt.recv() => Request::StopNow,
            });
        }
    })
}

#[cfg(windows)]
fn listen() -> io::Result<impl Future<Output = ()>> {
    use tokio::signal::windows::{ctrl_break, ctrl_c, ctrl_close, ctrl_shutdown};
    let mut interrupt = ctrl_c()?;
    let mut terminate = ctrl_break()?;
    let mut close = ctrl_close()?;
    let mut shutdown = ctrl_shutdown()?;
    Ok(async move {
        loop {
            record(tokio::select! {
                _ = interrupt.recv() => Request::StopNow,
                _ = terminate.recv() => Request::Stop,
                _ = close.recv() => Request::Stop,
                _ = shutdown.recv() => Request::Stop,
            });
        }
    })
}
