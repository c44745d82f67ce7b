//! How each system asks a process to stop, and how its workers tell the backend.

use std::sync::{LazyLock, Once};

use tokio::sync::watch;

use crate::clock::Instant;

/// Whether [`shutdown_signal`] has seen Ctrl-C or a second signal. Like the signals, it belongs to the process.
static IS_HURRIED: LazyLock<watch::Sender<bool>> = LazyLock::new(watch::Sender::default);

/// Completes on Ctrl-C or SIGTERM (as sent by systemd, Docker and Kubernetes). Pass it to
/// [`lead_until`](crate::ElectorExt::lead_until).
///
/// On Windows it completes on Ctrl-C and Ctrl-Break, when the console is closed, and when the system or the container
/// shuts down.
///
/// After the first poll, these signals no longer terminate the process. Ctrl-C, or a second signal, also ends the drain
/// time of every scheduled job in the process.
///
/// # Panics
/// If a signal handler cannot be installed, or if polled outside a tokio runtime.
///
/// # Cancel safety
/// A signal that arrives after the future is dropped is missed, and does not terminate the process either. In a loop
/// with `select!`, create and pin the future before the loop.
pub async fn shutdown_signal() {
    let is_ctrl_c = signalled().await.expect("failed to install a signal handler");
    tokio::spawn(async move {
        if is_ctrl_c || signalled().await.is_ok() {
            IS_HURRIED.send_replace(true);
        }
    });
}

/// Waits until a person wants the process to stop without delay.
#[cfg(feature = "schedule")]
pub(crate) async fn hurried() {
    let _ = IS_HURRIED.subscribe().wait_for(|is_hurried| *is_hurried).await;
}

/// Returns whether the signal was Ctrl-C.
#[cfg(unix)]
async fn signalled() -> std::io::Result<bool> {
    use tokio::signal::unix::{SignalKind, signal};
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    tokio::select! {
        _ = terminate.recv() => Ok(false),
        _ = interrupt.recv() => Ok(true),
    }
}

#[cfg(windows)]
async fn signalled() -> std::io::Result<bool> {
    use tokio::signal::windows::{ctrl_break, ctrl_c, ctrl_close, ctrl_shutdown};
    let mut interrupt = ctrl_c()?;
    let mut terminate = ctrl_break()?;
    let mut close = ctrl_close()?;
    let mut shutdown = ctrl_shutdown()?;
    tokio::select! {
        _ = interrupt.recv() => Ok(true),
        _ = terminate.recv() => Ok(false),
        _ = close.recv() => Ok(false),
        _ = shutdown.recv() => Ok(false),
    }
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
