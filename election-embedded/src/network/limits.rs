//! What a node puts up with. Everything that waits does so in a bounded queue; what is beyond a limit is told
//! so, in an error that names the limit.
//!
//! | limit | what happens beyond it |
//! | --- | --- |
//! | bytes of a message | the connection is ended, with a last word |
//! | connections, in all and per origin | a new one is refused |
//! | connections that have not greeted yet, in all and per address | a new one is closed |
//! | new connections per address and second | a new one is closed |
//! | requests and bytes under way per connection | its further ones wait in its own socket |
//! | bytes of requests under way per origin, and renewals | a new one is refused |
//! | lists under way per connection, and per origin | further ones wait |
//! | bytes of long answers that wait to be written per connection, and per origin | further ones wait before they are encoded |
//! | streams per connection, and per origin, but for sessions' | a new one is refused |
//! | requests under way in the log, in all and per origin | they wait, first come first served |
//!
//! Sessions, candidacies, elections, waiters and values are bounded by the state machine, in every member
//! alike: see `state_machine/state.rs`. An origin is a certificate's name or, without encryption, an address.

use std::time::Duration;

/// The longest greeting, in bytes.
pub const MAX_HELLO: usize = 1024;
/// The longest message of a client, in bytes: a campaign with its value.
pub const MAX_CLIENT: usize = 128 * 1024;
/// The longest message between members, and from a node to a client, in bytes.
pub const MAX_MEMBER: usize = 8 * 1024 * 1024;

/// How many frames may wait to be written before whoever sends has to wait.
pub const BACKLOG: usize = 1024;
/// The most bytes in the long frames of a connection that wait to be written.
pub const ANSWER_BYTES: usize = 4 * 1024 * 1024;
/// The same of one client's origin. A connection that is not read gives its part back after [`WRITE_TIMEOUT`].
pub const ANSWER_BYTES_PER_ORIGIN: usize = 64 * 1024 * 1024;
/// The longest frame that does not count among them: it takes no more than the request or the stream that it answers,
/// and a renewal's must not wait behind all the long ones.
pub const SHORT: usize = 1024;
/// How many bytes of frames are gathered for one write.
pub const GATHERED: usize = 16 * 1024;
/// How long a fresh connection may take until its greeting is complete, encryption included.
pub const GREETING: Duration = Duration::from_secs(2);
/// A connection that says nothing for so long is dead; a message that has begun must end within so long.
pub const SILENCE: Duration = Duration::from_secs(2);
/// How long the other end may refuse to take what is sent to it.
pub const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// The most campaigns of a process at once, and the most withdrawals. A member lets no more of one client's wait for the log; and
/// with those that read they leave room for renewals among the [`REQUESTS`] of a connection.
pub const WRITES_AT_ONCE: usize = TURNS_PER_ORIGIN;
/// A campaign with a longer value counts as several.
pub const WRITE_BYTES: usize = 2048;

/// How many elections a process looks at or begins to observe at once.
pub const READS_AT_ONCE: usize = 256;

/// The most requests of one connection at once.
pub const REQUESTS: usize = 1024;
/// The most bytes in the requests of one client's connection at once.
pub const REQUEST_BYTES: usize = 4 * 1024 * 1024;
/// The same of one client's origin, each request with its [`TASK`].
pub const REQUEST_BYTES_PER_ORIGIN: usize = 64 * 1024 * 1024;
/// What a request or a stream takes beside its bytes: each is a task.
pub const TASK: usize = 1024;
/// The most renewals of one client's origin at once: twice as many as it may have sessions.
pub const RENEWALS_PER_ORIGIN: usize = 8192;
/// The most lists of one connection that are made and not sent yet: queues, elections, the candidacies of a session, the status. Each
/// may have some MiB, and is made whole before its length is known.
pub const LISTS: usize = 4;
/// The same of one client's origin.
pub const LISTS_PER_ORIGIN: usize = 16;
/// The most streams of one connection.
pub const STREAMS: usize = 16 * 1024;
/// The same of one client's origin, each with its [`TASK`].
pub const STREAMS_PER_ORIGIN: usize = 64 * 1024;
/// The most requests that wait for the log at once: it is what a renewal may find in front of it.
pub const MAX_PENDING_WRITES: usize = 2048;
/// The same of one origin.
pub const TURNS_PER_ORIGIN: usize = 256;

/// How many connections are let in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConnectionLimits {
    /// Of clients.
    pub clients: usize,
    /// Of one client's origin.
    pub per_origin: usize,
    /// Of one member.
    pub per_member: usize,
    /// That have not greeted yet.
    pub ungreeted: usize,
    /// The same, from one address.
    pub ungreeted_per_address: usize,
    /// New ones from one address: so many at once, then so many per second.
    pub burst: u32,
    /// See `burst`.
    pub per_second: u32,
}

impl Default for ConnectionLimits {
    fn default() -> Self {
        Self {
            clients: 4096,
            per_origin: 2048,
            per_member: 32,
            ungreeted: 1024,
            ungreeted_per_address: 512,
            burst: 2048,
            per_second: 500,
        }
    }
}

impl ConnectionLimits {
    /// The default, or less if the process may not open so many files: a node that runs out of them can no
    /// longer reach the other members.
    pub fn fitting() -> Self {
        let files = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
        let files = files.map_or(usize::MAX, |files| usize::try_from(files).unwrap_or(usize::MAX));
        let limits = Self::default().within(files);
        if limits != Self::default() {
            tracing::info!(
                files,
                connections = limits.clients,
                "this process may open few files, so fewer connections are accepted: raise LimitNOFILE, or \
                 ulimit -n, to 16384"
            );
        }
        limits
    }

    /// No more than half of `files`, taken together.
    fn within(self, files: usize) -> Self {
        let clients = self.clients.min(files / 3);
        let ungreeted = self.ungreeted.min(files / 6);
        Self {
            clients,
            ungreeted,
            per_origin: self.per_origin.min(clients / 2),
            ungreeted_per_address: self.ungreeted_per_address.min(ungreeted / 2),
            ..self
        }
    }
}

const _: () = assert!(2 * WRITES_AT_ONCE + READS_AT_ONCE < REQUESTS);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_never_take_all_the_files() {
        assert_eq!(ConnectionLimits::default().within(usize::MAX), ConnectionLimits::default());
        let few = ConnectionLimits::default().within(1024);
        assert!(few.clients + few.ungreeted <= 512 && few.per_origin < few.clients, "{few:?}");
        assert!(few.ungreeted_per_address < few.ungreeted, "{few:?}");
    }
}
