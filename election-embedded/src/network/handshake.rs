//! Both sides of the handshake: TLS if configured, then [`Hello`] and its response.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use election_core::backend::ErrorExt;
use tokio::io::{AsyncBufReadExt, BufReader};

use super::error::{CallError, TlsError};
use super::frame::{self, FrameReader, FrameWriter};
use super::limits::{HANDSHAKE_TIMEOUT, MAX_HELLO_FRAME, MAX_MEMBER_FRAME};
use super::principal::Principal;
use super::protocol::{
    BootInfo, ClientMessage, HandshakeError, HandshakeResult, Hello, MAGIC, VERSION, Welcome,
};
use super::tls::{PeerCertificates, PeerRole, Security, Verdict};
use crate::host::Socket;

/// The first byte of a TLS handshake. A plaintext connection starts with zero, the high byte of `Hello`'s length.
const TLS_RECORD: u8 = 0x16;
/// How long a rejected peer gets to read the reason.
const LINGER: Duration = Duration::from_millis(500);
/// How often a client pings while it waits for the server's response.
const PING_INTERVAL: Duration = Duration::from_millis(50);

/// A socket after the TLS handshake, if there was one.
pub(crate) struct Transport {
    pub reader: FrameReader,
    pub writer: FrameWriter,
    /// `None` without TLS.
    pub certificates: Option<PeerCertificates>,
}

impl Transport {
    fn new(socket: Socket, max_length: usize, certificates: Option<PeerCertificates>) -> Self {
        let (reader, writer) = frame::split(socket, max_length);
        Self { reader, writer, certificates }
    }

    /// Returns the raw socket, for a relayed connection whose further bytes are forwarded rather than parsed.
    pub(crate) fn into_socket(self) -> Socket {
        frame::unsplit(self.reader, self.writer)
    }

    /// Completes the handshake on the server.
    pub(crate) async fn welcome(&mut self, boot: BootInfo) -> io::Result<()> {
        self.writer.write(&frame::encode(&HandshakeResult::Ok(Welcome { boot }))?).await
    }

    /// Tells the peer why it is rejected, and returns the error to log.
    pub(crate) async fn reject(mut self, error: HandshakeError) -> io::Error {
        let logged = io::Error::new(io::ErrorKind::PermissionDenied, error.to_string());
        let send = async {
            self.writer.write(&frame::encode(&HandshakeResult::Err(error))?).await?;
            self.writer.shutdown().await?;
            // Closing a socket with unread input sends a reset, which could discard the response.
            self.reader.drain().await;
            io::Result::Ok(())
        };
        tokio::time::timeout(LINGER, send).await.ok();
        logged
    }
}

/// Runs the client side of the handshake. Returns the transport and the server's [`BootInfo`].
pub(crate) async fn connect(
    socket: Socket,
    hello: &Hello,
    security: &Security,
) -> Result<(Transport, BootInfo), CallError> {
    let mut transport = match security {
        Security::Plaintext => Transport::new(socket, MAX_MEMBER_FRAME, None),
        Security::Tls(credentials) => {
            let config = credentials.current().await.map_err(|error| io::Error::other(error.reason()))?;
            let (connector, name) =
                config.connector(hello.target).map_err(TlsError::InvalidPeerCertificate)?;
            let stream = connector.connect(name, socket).await?;
            let chain = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
            let mut certificates =
                PeerCertificates::new(credentials.clone(), config, chain, PeerRole::Server(hello.target));
            // rustls accepts a certificate that is valid for several nodes. Reject such a certificate before
            // sending anything.
            if let Verdict::Invalid(why) = certificates.revalidate().await {
                return Err(TlsError::InvalidPeerCertificate(why).into());
            }
            Transport::new(Box::new(stream), MAX_MEMBER_FRAME, Some(certificates))
        }
    };
    let sent = transport.writer.write(&frame::encode(hello)?).await;
    // Read even if the write failed: the server may have sent its reason before closing.
    let response = tokio::select! {
        biased;
        response = transport.reader.next_frame(HANDSHAKE_TIMEOUT) => response?,
        // Do not ping a relay, because it would forward the pings to the target member.
        never = keep_pinging(&mut transport.writer, frame::encode(&ClientMessage::Ping)?),
            if hello.relay_to.is_none() => never,
    };
    let response = response.ok_or_else(|| io::Error::from(io::ErrorKind::UnexpectedEof))?;
    let welcome = frame::decode::<HandshakeResult>(&response)??;
    sent?;
    Ok((transport, welcome.boot))
}

/// Pings while the client waits for the response to `Hello`. The server's machine may have rebooted after it
/// accepted the connection. The client finds out only by sending data, which that machine answers with a TCP
/// reset.
async fn keep_pinging(writer: &mut FrameWriter, ping: bytes::Bytes) -> ! {
    loop {
        tokio::time::sleep(PING_INTERVAL).await;
        writer.write(&ping).await.ok();
    }
}

/// Runs the server side of the handshake, up to receiving the peer's `Hello`. The caller must then call
/// [`Transport::welcome`] or [`Transport::reject`].
///
/// The third value is the peer's principal. If the peer's certificate has no identity in this cluster, the
/// value is an error that lists the certificate's names.
pub(crate) async fn accept(
    socket: Socket,
    from: IpAddr,
    security: &Security,
) -> io::Result<(Transport, Hello, Result<Principal, String>)> {
    // Peek at the first byte through a one-byte buffer. `BufReader` passes larger reads through, so it adds no copy.
    let mut socket = BufReader::with_capacity(1, socket);
    let is_tls = *socket.fill_buf().await?.first().ok_or(io::ErrorKind::UnexpectedEof)? == TLS_RECORD;
    let plaintext = |socket: BufReader<Socket>| Transport::new(Box::new(socket), MAX_HELLO_FRAME, None);
    let (mut transport, principal) = match (security, is_tls) {
        (Security::Plaintext, false) => (plaintext(socket), Ok(Principal::address(from))),
        (Security::Tls(credentials), true) => {
            let config = credentials.current().await.map_err(|error| io::Error::other(error.reason()))?;
            let stream = credentials.accept(&config, Box::new(socket), from).await?;
            let chain = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
            let identity = chain.first().map_or_else(|| Err("no name".into()), |leaf| config.identify(leaf));
            let certificates = PeerCertificates::new(credentials.clone(), config, chain, PeerRole::Client);
            let transport = Transport::new(Box::new(stream), MAX_HELLO_FRAME, Some(certificates));
            (transport, identity.map(Principal::Certificate))
        }
        (Security::Plaintext, true) => {
            // The peer cannot decode this rejection, but it can tell that the response is not TLS.
            let why = "this node does not use TLS".into();
            plaintext(socket).reject(HandshakeError::Unavailable { why }).await;
            return Err(frame::invalid(
                "the peer uses TLS, but this node was started without it (raft://, paxos://)",
            ));
        }
        (Security::Tls(_), false) => {
            plaintext(socket).reject(HandshakeError::Plaintext).await;
            return Err(frame::invalid(
                "the peer does not use TLS, but this node requires it (rafts://, paxos+tls://)",
            ));
        }
    };
    let frame = transport.reader.next_frame(HANDSHAKE_TIMEOUT).await?.ok_or(io::ErrorKind::UnexpectedEof)?;
    // Decode the version first: the rest of `Hello` may differ between versions.
    match frame::decode::<(u32, u16)>(&frame)? {
        (MAGIC, VERSION) => Ok((transport, frame::decode(&frame)?, principal)),
        (MAGIC, _) => Err(transport.reject(HandshakeError::Version { theirs: VERSION }).await),
        _ => Err(frame::invalid("the peer does not speak this library's Raft or Paxos protocol")),
    }
}
