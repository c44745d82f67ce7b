//! Relays a client's connection to another member that the client cannot reach directly.
//!
//! The relay forwards bytes without interpreting them. The client runs its handshake with the target member
//! through the relay, so TLS is end to end, and the target applies the client's own permissions and quota.
//! Without TLS, the target identifies the client by the relay's address.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

use crate::host::Socket;
use crate::network::HandshakeError;
use crate::network::connect::dial;
use crate::network::limits::{HANDSHAKE_TIMEOUT, READ_TIMEOUT, WRITE_TIMEOUT};
use crate::state_machine::NodeId;

/// Connects to member `to` at `address`. Fails if `address` is `None`, which means that `to` is not one of
/// the other members.
pub(super) async fn connect(to: NodeId, address: Option<String>) -> Result<Socket, HandshakeError> {
    let refuse = |why: String| HandshakeError::Unavailable {
        why: format!("cannot relay the connection to node {to}: {why}"),
    };
    let address = address.ok_or_else(|| refuse("that node is not another member of the group".into()))?;
    dial(&address, HANDSHAKE_TIMEOUT / 2).await.map_err(|error| refuse(error.to_string()))
}

/// Forwards bytes in both directions until either side closes its connection or stops sending.
pub(super) async fn run(client: Socket, member: Socket) -> io::Result<()> {
    let (from_client, to_client) = tokio::io::split(client);
    let (from_member, to_member) = tokio::io::split(member);
    tokio::try_join!(copy(from_client, to_member), copy(from_member, to_client)).map(drop)
}

async fn copy(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) -> io::Result<()> {
    let mut buffer = vec![0; 8 * 1024];
    loop {
        // Both ends send keepalives. Use twice their read timeout, so that they detect a dead connection
        // first.
        let read = timeout(READ_TIMEOUT * 2, from.read(&mut buffer)).await??;
        if read == 0 {
            return timeout(WRITE_TIMEOUT, to.shutdown()).await?;
        }
        timeout(WRITE_TIMEOUT, to.write_all(&buffer[..read])).await??;
        timeout(WRITE_TIMEOUT, to.flush()).await??;
    }
}
