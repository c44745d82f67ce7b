//! [`Postgres`]: what the sessions, campaigns and observers of one coordinator share.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use election_core::backend::Mutex;

use crate::database::Database;

/// The backend of a [`Coordinator`](election_core::Coordinator).
#[derive(Debug)]
pub struct Postgres {
    pub(crate) database: Arc<Database>,
    pub(crate) known: Arc<Known>,
}

/// What this process has seen, over all its sessions.
#[derive(Debug, Default)]
pub(crate) struct Known {
    /// The newest epoch, and the system identifier of the server that showed it. The process opens no session in an
    /// earlier epoch, or on another cluster.
    pub(crate) epoch: Mutex<Option<(i64, i64)>>,
    /// The highest token. A join that is sent later must get a higher one.
    pub(crate) token: AtomicU64,
}
