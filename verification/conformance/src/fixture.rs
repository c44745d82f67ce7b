//! [`Fixture`] and [`Process`]: the traits that connect a backend to the conformance suite.

use std::path::Path;
use std::time::Duration;

use async_trait::async_trait;
use election_core::backend::Revoker;
use election_core::{Coordinator, ElectionName, FencingToken};

/// Whether a law (a conformance test) can share the coordination service with laws that run concurrently.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Needs {
    /// A shared service is enough, if the fixture has its own root (namespace).
    Shared,
    /// A shared service is enough, but the law loads the service and the library's thread so heavily that
    /// other laws would lose their sessions. [`run`](super::run) therefore runs no other law at the same
    /// time. The law waits for renewals but never for a session to time out, so the fixture may use a long
    /// TTL.
    Alone,
    /// The law needs a dedicated service, because it restarts the service or counts service-wide resources.
    Own,
}

/// A coordination service under test, with inspection and fault injection.
///
/// Each law gets its own fixture. The elections of two fixtures must not collide, so give each fixture its
/// own root (namespace). The methods access the service directly, bypassing the network links of the
/// processes under test, and should share as little code with the backend as possible. The methods panic on
/// failure, which fails the test.
#[async_trait]
pub trait Fixture: Send + Sync {
    /// Starts a simulated process: an independent coordinator with its own network link. Its
    /// [`lock_linger`](election_core::SessionOptions::lock_linger) must be well below [`prompt`](Self::prompt), and it
    /// must be [allowed to save checkpoints](election_core::SessionOptions::accept_data_loss).
    async fn process(&self) -> Box<dyn Process>;

    /// Starts a process that has permission to remove checkpoints. By default this starts an ordinary
    /// process.
    async fn administrator(&self) -> Box<dyn Process> {
        self.process().await
    }

    /// Starts a process with a [session file](election_core::session_file). Only the topic `session_file` needs
    /// this method.
    async fn process_with_session_file(&self, _path: &Path) -> Box<dyn Process> {
        not_implemented("process_with_session_file", "session_file")
    }

    /// Starts a process with the given [`lock_dir`](election_core::SessionOptions::lock_dir), and with a
    /// `lock_linger` of zero. Only the topic `restart` needs this method.
    async fn process_with_lock_dir(&self, _lock_dir: &Path) -> Box<dyn Process> {
        not_implemented("process_with_lock_dir", "restart")
    }

    /// Returns a [`Revoker`], with which a supervisor ends a crashed process's session. Only the topic
    /// `session_file` needs this method.
    async fn revoker(&self) -> Revoker {
        not_implemented("revoker", "session_file")
    }

    /// Maps a law's short election name to the name in the service. If the service has no roots (namespaces),
    /// override this method to add a prefix of at most 64 bytes that is unique to this fixture.
    fn election(&self, name: &str) -> ElectionName {
        ElectionName::new(name).expect("the laws use valid names")
    }

    /// Returns the session TTL that the service granted.
    fn ttl(&self) -> Duration;

    /// Returns the maximum time from a leader's crash to the election of its successor: the backend's documented bound,
    /// including the TTL and the expiry scan, plus slack for a busy machine.
    fn failover_bound(&self) -> Duration;

    /// Returns the maximum time for an operation that needs round trips but no session expiry. The time must
    /// be below the TTL, so that the laws can distinguish a prompt operation from an expiry.
    fn prompt(&self) -> Duration {
        self.ttl() / 2
    }

    /// Returns the maximum time that a call may take to fail when the service is unreachable.
    fn unreachable_bound(&self) -> Duration {
        self.failover_bound() * 2
    }

    /// Returns the number of candidate records in an election, read directly from the service.
    async fn records(&self, election: &ElectionName) -> usize;

    /// Returns the number of watches that the service holds for all its clients. Only the topic `leaks` needs
    /// this method, with [`Needs::Own`].
    async fn watches(&self) -> usize {
        not_implemented("watches", "leaks")
    }

    /// Deletes the record of the leader with `token`, as an administrator would.
    async fn delete_record(&self, election: &ElectionName, token: FencingToken);

    /// Deletes the record of the last waiting candidate, as an administrator would.
    async fn delete_last_record(&self, election: &ElectionName);

    /// Removes an election and everything that the service stores for it, such as its parent path.
    async fn remove_election(&self, election: &ElectionName);

    /// Kills all servers of the service. Called only with [`Needs::Own`].
    async fn stop_service(&self);

    /// Restarts the service with its data, and waits until it serves requests.
    async fn start_service(&self);
}

fn not_implemented(method: &str, topic: &str) -> ! {
    panic!("implement `Fixture::{method}`, or pass `without = [{topic}]` to `conformance_tests!`")
}

/// A simulated process of a [`Fixture`], with fault injection.
#[async_trait]
pub trait Process: Send + Sync {
    /// Returns the process's coordinator.
    fn coordinator(&self) -> &Coordinator;

    /// Partitions the process from the service: blackholes open and new connections in both directions.
    fn sever(&self);

    /// Heals the partition. Data that was held back may still arrive.
    async fn heal(&self);

    /// Simulates a power loss: nothing more reaches the service, not even a connection close. Values that the law still
    /// holds, such as a leadership, behave as in a partitioned process.
    fn crash(&self);

    /// Expires the process's session in the service, and waits until the session's records have been removed.
    async fn expire(&self);
}
