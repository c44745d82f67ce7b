//! [`Zk`]: the settings and the state that outlive the sessions of one coordinator.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use tokio::sync::Mutex;

use crate::config::Config;
use crate::connect::SessionFactory;

/// The ZooKeeper backend of a [`Coordinator`](election_core::Coordinator).
pub struct Zk {
    pub(crate) config: Arc<Config>,
    /// Opens sessions. Locked while a session is being opened, and then by `watch` for as long as that
    /// session lasts.
    pub(crate) factory: Mutex<SessionFactory>,
    /// Set once the first attempt to open a session has finished.
    pub(crate) attempted: AtomicBool,
    /// Whether opening a session will keep failing until the servers or the settings are fixed.
    pub(crate) outage_is_permanent: AtomicBool,
}

impl fmt::Debug for Zk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Zk").field("config", &self.config).finish_non_exhaustive()
    }
}
