//! How workers tell a backend that their process is shutting down.

use std::sync::Once;

use tokio::sync::watch;

use crate::clock::Instant;

/// The shutdowns of a coordinator's workers.
#[derive(Debug, Clone, Copy, Default)]
pub struct Shutdowns {
    /// The number of shutdowns in progress.
    pub active: usize,
    /// When the most recent shutdown began.
    pub began: Option<Instant>,
}

/// A guard that counts a worker in its backend's [`Shutdowns`], from the call to [`notify`](Self::notify) until
/// the guard is dropped.
#[derive(Debug)]
pub struct ShutdownNotice {
    shutdowns: Option<watch::Sender<Shutdowns>>,
    given: Once,
}

impl ShutdownNotice {
    pub(crate) fn new(shutdowns: Option<watch::Sender<Shutdowns>>) -> Self {
        Self { shutdowns, given: Once::new() }
    }

    /// Tells the backend that the shutdown has begun. Later calls do nothing.
    pub fn notify(&self) {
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
