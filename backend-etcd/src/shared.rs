//! [`Etcd`]: the settings and connections that the sessions, campaigns and observers of one coordinator share.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use election_core::backend::Mutex;
use tokio::task::JoinSet;

use crate::config::Config;
use crate::own_record_watch::OwnRecordWatch;
use crate::servers::{Servers, Timeouts};
use crate::watch::Watches;

/// The etcd backend of a [`Coordinator`](election_core::Coordinator).
pub struct Etcd {
    pub(crate) servers: Arc<Servers>,
    pub(crate) config: Config,
    pub(crate) watches: Watches,
    pub(crate) own_records: OwnRecordWatch,
    /// Whether etcd denies this user read access to the session's mailbox, the key that receives requests to
    /// step down or requeue. If so, the keys of new records omit the mailbox name.
    pub(crate) is_mailbox_denied: AtomicBool,
    /// Whether the database was too full for [heartbeats](crate::heartbeat) at the last check.
    pub(crate) is_near_quota: AtomicBool,
    /// Whether the servers' versions need no further check.
    pub(crate) is_version_accepted: AtomicBool,
    /// The background tasks that check that all servers belong to one cluster, and respond. Dropping the set aborts them.
    pub(crate) server_checks: Mutex<JoinSet<()>>,
}

impl Etcd {
    /// Returns the timeouts of one user-facing operation.
    pub(crate) fn timeouts(&self) -> Timeouts {
        Timeouts::within(self.config.session.timeout)
    }
}

impl fmt::Debug for Etcd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Etcd").field("config", &self.config).finish_non_exhaustive()
    }
}
