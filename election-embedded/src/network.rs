//! The transport between clients and members, and between members: length-prefixed frames over TCP, with many
//! concurrent requests on one connection.
//!
//! ```text
//! frame    u32 length (big endian), then one postcard-encoded message
//! client → Hello · (Call | Cancel | Ping)*          server → Welcome or HandshakeError · (Reply | Item | End | Pong)*
//! ```
//!
//! A request passes through these modules:
//!
//! | module | role |
//! | --- | --- |
//! | `cluster_client` | finds the group leader in the `member_list`, retries requests, and checks that the configured members form one group (`seed_reports`) |
//! | `client` | talks to one node, through a relay if necessary, and reconnects (`connect`, `handshake`, `tls`) |
//! | `client_connection` | matches responses to requests on one socket |
//! | `frame`, `protocol`, `peer_message` | the framing, the message types, and the encoding of Raft and Paxos messages |
//!
//! The [server](crate::server) then handles the request. The `limits` module has the limits for both ends.
//!
//! Frames that are ready together are sent in one write, which makes many small requests cheap. gRPC would cost several
//! times as much per request, and would need `protoc`.

mod client;
pub(crate) mod client_connection;
mod cluster_client;
pub(crate) mod connect;
mod error;
pub(crate) mod frame;
pub(crate) mod handshake;
mod latency;
pub mod limits;
mod local_node;
mod member_list;
pub mod peer_message;
mod principal;
pub mod protocol;
mod seed_reports;
pub(crate) mod tls;

pub use client::{NodeClient, NodeClientConfig, VerifyPeer};
pub use cluster_client::ClusterClient;
pub use error::{CallError, ClusterError, TlsError};
pub use latency::{Latency, warn_while_slow};
pub use local_node::LocalNode;
pub use principal::{Identity, Principal};
pub use protocol::{
    Answer, BootInfo, Failure, HandshakeError, Hello, Item, Lifecycle, MembershipChange, Request, Response,
    Sender, SessionKey, Status,
};
pub(crate) use tls::Certificates;
pub use tls::Security;
