//! The sockets that members and clients use.

use std::io;
use std::net::SocketAddr;

use futures::StreamExt;
use futures::stream::{self, BoxStream};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;

/// A byte stream in both directions.
pub trait Io: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

/// An established connection.
pub type Socket = Box<dyn Io>;

/// A listening socket.
pub struct Listener {
    /// Whether it is bound to a loopback address, which other machines cannot reach.
    pub is_loopback: bool,
    /// The accepted connections, each with its peer's address.
    pub incoming: BoxStream<'static, io::Result<(Socket, SocketAddr)>>,
}

impl From<TcpListener> for Listener {
    fn from(listener: TcpListener) -> Self {
        let is_loopback = listener.local_addr().is_ok_and(|address| address.ip().is_loopback());
        let incoming = stream::poll_fn(move |context| {
            let accepted = listener.poll_accept(context).map_ok(|(stream, from)| {
                // If this fails the connection is already broken, which the first read reports.
                stream.set_nodelay(true).ok();
                (Box::new(stream) as Socket, from)
            });
            accepted.map(Some)
        });
        Self { is_loopback, incoming: incoming.boxed() }
    }
}
