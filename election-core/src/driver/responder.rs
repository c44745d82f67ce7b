//! Handles two kinds of messages to a leader: pings, which check that the leader is alive, and notices that a
//! candidate is waiting for its turn. Both are handled on arrival, even if no task listens for requests to
//! step down.

use std::fmt;
use std::sync::{Arc, Weak};

use tokio::runtime::Handle;

use super::shared::Shared;
use super::yielding::{Request, send_to_key, transfer_lock, warn};
use crate::backend::mailbox::Responder;
use crate::backend::{Backend, CandidateRecord, leader_record};
use crate::leadership::ext::LeadershipExt;
use crate::leadership::{Leadership, LeadershipHandle};

/// Installs the responder for a leadership that the application has received. From then on, the leadership
/// answers pings, and learns when a candidate is waiting for its turn.
pub(super) fn respond_for<B: Backend>(shared: &Arc<Shared<B>>, leadership: &Leadership) {
    if let Ok(record) = leader_record::<B>(leadership) {
        record.mailbox().set_responder(Box::new(LeaderResponder {
            shared: Arc::downgrade(shared),
            runtime: shared.runtime.clone(),
            leadership: leadership.handle(),
        }));
    }
}

struct LeaderResponder<B: Backend> {
    /// Weak to avoid a reference cycle: the backend owns the mailbox, which owns this responder.
    shared: Weak<Shared<B>>,
    runtime: Handle,
    leadership: LeadershipHandle,
}

impl<B: Backend> LeaderResponder<B> {
    /// Tells the process that requested a leadership transfer that this leader is alive, unless this leader
    /// is about to resign. `key` identifies the requester's record in the transfer lock, a hidden election.
    fn pong(&self, key: String) {
        let (shared, leadership) = (self.shared.clone(), self.leadership.clone());
        self.runtime.spawn(async move {
            let stays = leadership.check().is_ok() && leadership.step_down().is_none();
            let Some(shared) = shared.upgrade().filter(|_| stays) else { return };
            let lock = transfer_lock(leadership.election());
            if let Err(error) = send_to_key(&shared, &lock, key, Request::Pong).await {
                warn(&error);
            }
        });
    }
}

impl<B: Backend> Responder for LeaderResponder<B> {
    fn respond(&self, request: &str) -> bool {
        match Request::parse(request) {
            Some(Request::Ping(key)) => self.pong(key.to_owned()),
            Some(Request::Turn) => self.leadership.request_turn(),
            _ => return false,
        }
        true
    }
}

impl<B: Backend> fmt::Debug for LeaderResponder<B> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LeaderResponder").finish_non_exhaustive()
    }
}
