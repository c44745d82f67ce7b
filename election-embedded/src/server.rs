//! The server side of elections, which runs on every Raft or Paxos member.
//!
//! | module | what it does |
//! | --- | --- |
//! | `connections` | accepts connections, admits requests, and calls the engine's [`Handler`] |
//! | `connection_limits`, `quota` | prevent one client from exhausting a member's connections and memory |
//! | `copy_detector` | refuses a member that runs on a copy of a data directory |
//! | `client_service` | authorises and serves the clients' requests |
//! | `session_auth` | decides who owns a session |
//! | `read_index` | confirms renewals and reads, with one quorum round per batch |
//! | `reachability` | detects that the group leader's port is blocked, or that its host drops large packets |
//! | `relay` | connects a client to a group leader that it cannot reach |
//! | `expiry` | ends the sessions that were not renewed |

mod client_service;
mod connection_limits;
mod connections;
mod copy_detector;
mod expiry;
mod quota;
mod reachability;
mod read_index;
mod relay;
mod session_auth;
#[cfg(test)]
mod tests;

pub use client_service::ClientService;
pub use connection_limits::{ConnectionLimiter, ConnectionLimits};
pub use connections::{ConnectionInfo, Handler, ServerContext, authenticate, serve};
pub use copy_detector::CopyDetector;
pub use expiry::expire_sessions;
pub use reachability::{echoes, is_majority, unreachable_by_majority};
pub use read_index::ReadIndex;
