//! How nodes and clients talk: length-prefixed frames over TCP, many requests at once on one connection.
//!
//! ```text
//! frame    u32 length (big endian), then one message in postcard's encoding
//! client → Hello · (Call | Cancel | Ping)*          server → Welcome or Refused · (Reply | Item | End | Pong)*
//! ```
//!
//! The first message of a connection says who speaks to whom in which group; everything after it is bound to
//! that. With [`tls`] the speaker's certificate must say the same, and the listener's too. What one caller can
//! take is bounded ([`limits`]), so that it takes nothing from the others. Frames that are ready at the same moment leave in one write, which is what makes a thousand small
//! requests cheap; a gRPC stack costs several times as much per request and would need `protoc`.

mod boots;
mod budget;
mod caller;
mod channel;
#[cfg(test)]
mod crowded;
mod dial;
mod door;
pub(crate) mod frame;
mod greeting;
mod group;
mod key;
pub mod limits;
mod link;
mod listener;
mod outbox;
mod refusal;
mod roster;
mod seen;
mod server;
mod tls;
pub mod wire;

#[cfg(test)]
mod tests;

#[cfg(any(test, feature = "testing"))]
#[doc(hidden)]
pub use crate::testing::members as testing;
pub use boots::BootTracker;
pub use caller::{ConnectionInfo, Principal};
pub use channel::CallError;
pub use door::ConnectionLimiter;
pub use group::{ClusterClient, ClusterError, LocalNode};
pub use key::SessionKey;
pub use limits::ConnectionLimits;
pub use link::{NodeClient, NodeClientConfig, VerifyPeer};
pub use listener::Listener;
pub use refusal::{Failure, HandshakeError};
pub use server::{Answer, Handler, ServerContext, serve};
pub use tls::{Credentials, Identity, Security, TlsError, TlsFiles};
pub use wire::{BootInfo, Hello, Item, MembershipChange, Request, Response, Sender, Status};
