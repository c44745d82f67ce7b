//! [`Grant`]: hands a leadership from the campaign's task to the caller, or resigns it if the caller hangs.
//!
//! The library's thread keeps renewing the session even if the application hangs. Without a time limit on the
//! handover, a process that hangs while it waits in the queue would be elected, never start the work that
//! sets a watchdog, and block all other candidates forever.

use std::sync::{Arc, Weak};

use crate::clock::{Instant, rounded};
use crate::error::{Error, ErrorKind, Operation, Result};
use crate::leadership::Leadership;
use crate::leadership::ext::LeadershipExt;
use crate::util::mutex::Mutex;

/// Holds a won leadership until the caller collects it, or the session task takes it to resign it as overdue.
/// Only one of them can take the leadership, so the session task never resigns a leadership that the
/// application has used.
type Slot = Mutex<Option<Leadership>>;

/// A leadership that the caller has yet to collect. Dropping this resigns it.
pub(super) struct Grant(Arc<Slot>);

impl Grant {
    /// Takes the leadership. Fails if it has already been resigned as overdue.
    pub(super) fn collect(self) -> Result<Leadership> {
        self.0.lock().take().inspect(|leadership| leadership.set_has_work(true)).ok_or_else(|| {
            Error::new(ErrorKind::SessionLost, Operation::Campaign).with_message(
                "the campaign won, but the application did not poll its future within one TTL, so the leadership was resigned",
            )
        })
    }
}

/// The leaderships that a coordinator has recently offered to callers. Each entry includes the time by which
/// the caller must collect the leadership.
#[derive(Default)]
pub(super) struct Grants(Mutex<Vec<(Instant, Weak<Slot>)>>);

impl Grants {
    /// Holds `leadership` for the caller, who has one TTL to collect it.
    pub(super) fn offer(&self, leadership: Leadership) -> Grant {
        let overdue = leadership.now() + leadership.timing().ttl;
        let slot = Arc::new(Mutex::new(Some(leadership)));
        let mut grants = self.0.lock();
        if grants.len() == grants.capacity() {
            grants.retain(|(_, slot)| slot.strong_count() > 0);
        }
        grants.push((overdue, Arc::downgrade(&slot)));
        Grant(slot)
    }

    /// Resigns the leaderships that have not been collected in time. The session's task calls this at each renewal, so
    /// that a campaign needs no timer.
    pub(super) fn give_up_overdue(&self, now: Instant) {
        let mut grants = std::mem::take(&mut *self.0.lock());
        grants.retain(|(overdue, slot)| {
            let Some(slot) = slot.upgrade() else { return false };
            let Some(leadership) = slot.lock().take_if(|_| now >= *overdue) else { return true };
            let election = leadership.election().clone();
            let waited = rounded(leadership.timing().ttl);
            leadership.give_up();
            tracing::warn!(
                %election, ?waited,
                "the campaign has won, but the application is not polling its future: resigning so that the next candidate can lead"
            );
            false
        });
        self.0.lock().append(&mut grants);
    }
}
