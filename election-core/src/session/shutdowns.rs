//! How workers tell a backend that their process is shutting down.

use std::sync::Once;

use tokio::sync::watch;

use crate::clock::Instant;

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
