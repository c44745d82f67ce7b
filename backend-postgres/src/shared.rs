//! [`Postgres`]: the state that the sessions, campaigns and observers of one coordinator share.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use election_core::backend::Mutex;

use crate::database::Database;

/// The PostgreSQL backend of a [`Coordinator`](election_core::Coordinator).
#[derive(Debug)]
pub struct Postgres {
    pub(crate) database: Arc<Database>,
    pub(crate) known: Arc<Known>,
}

/// The highest epoch and token that this process has seen in any of its sessions. The epoch is a number that
/// increases with each database failover, and with each restore that is detected.
#[derive(Debug, Default)]
pub(crate) struct Known {
    /// The newest epoch, and the system identifier of the server that reported it. The process refuses to open a
    /// session in an earlier epoch, or on another cluster.
    pub(crate) epoch: Mutex<Option<(i64, i64)>>,
    /// The highest token. A candidate that joins a queue later must get a higher token.
    pub(crate) token: AtomicU64,
}
