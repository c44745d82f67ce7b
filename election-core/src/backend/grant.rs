//! [`Grant`]: a leadership on its way from the campaign's task to the caller.
//!
//! The library's thread renews the session also if the application hangs. A process that hangs while it waits would get
//! its turn, never start the work that sets a watchdog, and keep the others from leading for good.

use std::sync::{Arc, Weak};

use crate::clock::{Instant, rounded};
use crate::error::{Error, ErrorExt, ErrorKind, Operation, Result};
use crate::leadership::Leadership;
use crate::session::deadline::Loss;
use crate::util::mutex::Mutex;

/// Only one side can take the leadership, so one that is given up has never been checked.
type Slot = Mutex<Option<Leadership>>;

/// A leadership that the caller has yet to collect. Dropping this resigns it.
pub(super) struct Grant(Arc<Slot>);

impl Grant {
    /// Takes the leadership, unless it was given up.
    pub(super) fn collect(self) -> Result<Leadership> {
        self.0.lock().take().ok_or_else(|| {
            Error::new(ErrorKind::SessionLost, Operation::Campaign)
                .with_message("it won, but was not polled for a TTL, so the next candidate got its turn")
                .with_source(Loss::Stalled)
        })
    }
}

/// The recent grants of a coordinator, each with the time at which it is overdue.
#[derive(Default)]
pub(super) struct Grants(Mutex<Vec<(Instant, Weak<Slot>)>>);

impl Grants {
    /// Keeps `leadership` for one TTL.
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
                "the campaign has won, but the application does not poll it: giving the next candidate its turn"
            );
            false
        });
        self.0.lock().append(&mut grants);
    }
}
