//! Shutdown signals on Unix and Windows.

use std::io;
use std::sync::LazyLock;

use tokio::runtime::Handle;
use tokio::sync::{Notify, watch};

use crate::util::mutex::Mutex;
use crate::util::runtime::{Process, try_runtime};

/// The kind of shutdown that the signals received so far have requested.
#[derive(Clone, Copy, Default, PartialEq, PartialOrd)]
enum Request {
    #[default]
    None,
    Stop,
    /// Ctrl-C, or a second signal.
    StopNow,
}

/// The shutdown request so far. A static, because signals apply to the whole process.
static REQUEST: LazyLock<watch::Sender<Request>> = LazyLock::new(watch::Sender::default);

static CTRL_C: Notify = Notify::const_new();

/// Installs signal handlers, and completes once the process has received Ctrl-C or SIGTERM (as sent by systemd, Docker and Kubernetes).
///
/// After the first call, these signals no longer terminate the process. A received signal is remembered, so a
/// future that is created after the signal completes immediately.
///
/// Workers do not stop on a signal by default. Opt in with
/// [`stopping_on_signal`](crate::Worker::stopping_on_signal) or [`stop_on`](crate::WorkerBuilder::stop_on).
///
/// On Windows, the future completes on Ctrl-C and Ctrl-Break, when the console is closed, and when the system
/// or the container shuts down.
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
        // Prefer the library's runtime, which outlives the application's runtime. If it cannot start, ignore
        // the error here: `connect` reports it.
        let runtime = try_runtime().unwrap_or_else(|_| Handle::current());
        let _entered = runtime.enter();
        runtime.spawn(listen().expect("failed to install a signal handler"));
        *listening = Some(Process::current());
    }
    async { drop(REQUEST.subscribe().wait_for(|request| *request >= Request::Stop).await) }
}

/// Waits until Ctrl-C or a second signal asks the process to stop immediately.
pub(crate) async fn force_stop_requested() {
    let _ = REQUEST.subscribe().wait_for(|request| *request == Request::StopNow).await;
}

/// Waits for the next Ctrl-C. Earlier signals are ignored.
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
