//! How each system asks a process to stop, and how its workers tell the backend.

use std::io;
use std::sync::{LazyLock, Once};

use tokio::runtime::Handle;
use tokio::sync::{Notify, watch};

use crate::clock::Instant;
use crate::mutex::Mutex;
use crate::runtime::{Process, try_runtime};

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

/// Completes once the process has received Ctrl-C or SIGTERM (as sent by systemd, Docker and Kubernetes).
///
/// From the first call on, these signals no longer terminate the process, and they are remembered: a future that is
/// created after the signal completes at once. The signal also stops every [`Worker`](crate::Worker) in the process.
/// Ctrl-C, or a second signal, ends the drain time of every scheduled job.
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
    signalled()
}

/// Like [`shutdown_signal`], but installs no handler: it never completes unless the application calls that.
pub(crate) async fn signalled() {
    let _ = REQUEST.subscribe().wait_for(|request| *request >= Request::Stop).await;
}

/// Whether [`signalled`] would complete at once.
pub(crate) fn is_signalled() -> bool {
    *REQUEST.borrow() >= Request::Stop
}

/// Waits until a person wants the process to stop without delay.
#[cfg(feature = "schedule")]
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
    REQUEST.send_replace(if is_signalled() { Request::StopNow } else { request });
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

/// The shutdowns of a coordinator's workers.
#[derive(Debug, Clone, Copy, Default)]
pub struct Shutdowns {
    /// How many are in progress.
    pub active: usize,
    /// When the latest one began.
    pub began: Option<Instant>,
}

/// Counts a worker in its backend's [`Shutdowns`], from [`give`](Self::give) until it is dropped.
#[derive(Debug)]
pub struct ShutdownNotice {
    shutdowns: Option<watch::Sender<Shutdowns>>,
    given: Once,
}

impl ShutdownNotice {
    pub(crate) fn new(shutdowns: Option<watch::Sender<Shutdowns>>) -> Self {
        Self { shutdowns, given: Once::new() }
    }

    /// Says that the shutdown has begun. Later calls do nothing.
    pub fn give(&self) {
        let Some(shutdowns) = &self.shutdowns else { return };
        self.given.call_once(|| {
            shutdowns
                .send_modify(|all| *all = Shutdowns { active: all.active + 1, began: Some(Instant::now()) });
        });
    }
}

impl Drop for ShutdownNotice {
    fn drop(&mut self) {
        if let Some(shutdowns) = &self.shutdowns
            && self.given.is_completed()
        {
            shutdowns.send_modify(|all| all.active -= 1);
        }
    }
}
