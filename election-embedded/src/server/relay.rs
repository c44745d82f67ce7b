//! Connects a client to another member, which it cannot reach itself.
//!
//! The relay passes on bytes that it cannot read. The client runs its handshake with that member through it, so TLS is
//! end to end, and the client's own rights and quota apply there. Without TLS, it has the relay's address.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

use crate::host::Socket;
use crate::network::HandshakeError;
use crate::network::connect::dial;
use crate::network::limits::{HANDSHAKE_TIMEOUT, READ_TIMEOUT, WRITE_TIMEOUT};
use crate::state_machine::NodeId;

/// Connects to member `to`, whose `address` is `None` if it is no other member of the group.
pub(super) async fn connect(to: NodeId, address: Option<String>) -> Result<Socket, HandshakeError> {
    let refuse = |why: String| HandshakeError::Unavailable { why: format!("no relay to node {to}: {why}") };
    let address = address.ok_or_else(|| refuse("it is no other member of the group".into()))?;
    dial(&address, HANDSHAKE_TIMEOUT / 2).await.map_err(|error| refuse(error.to_string()))
}

/// Passes on bytes until either side closes its connection or falls silent.
pub(super) async fn run(client: Socket, member: Socket) -> io::Result<()> {
    let (from_client, to_client) = tokio::io::split(client);
    let (from_member, to_member) = tokio::io::split(member);
    tokio::try_join!(copy(from_client, to_member), copy(from_member, to_client)).map(drop)
}

async fn copy(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) -> io::Result<()> {
    let mut buffer = vec![0; 8 * 1024];
    loop {
        // Both ends send keepalives, and have the shorter timeout.
        let read = timeout(READ_TIMEOUT * 2, from.read(&mut buffer)).await??;
        if read == 0 {
            return timeout(WRITE_TIMEOUT, to.shutdown()).await?;
        }
        timeout(WRITE_TIMEOUT, to.write_all(&buffer[..read])).await??;
        timeout(WRITE_TIMEOUT, to.flush()).await??;
    }
}
