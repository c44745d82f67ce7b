//! [`Host`]: the threads, the network and the file system that members and clients use.
//!
//! "Host" here means the environment that the process runs in, not a network address. Like the global
//! allocator, there is one host per process. The default host is the operating system. The deterministic
//! simulation installs its own host with [`set_host`].

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use futures::{FutureExt, StreamExt};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpSocket};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::task::JoinHandle;

use crate::data_dir::{Directory, RealDirectory};

/// A bidirectional byte stream.
pub trait Io: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

/// An established connection.
pub type Socket = Box<dyn Io>;

/// Work that blocks its thread, usually on the disk.
pub type BlockingWork = Box<dyn FnOnce() + Send>;

/// The services of the machine that a process runs on.
pub trait Host: Send + Sync {
    /// Returns the runtime for connections and sessions, which the whole process shares.
    fn runtime(&self) -> Handle;

    /// Like [`runtime`](Self::runtime), but fails if the runtime cannot be started. Call this for the first
    /// use.
    fn try_runtime(&self) -> election_core::Result<Handle> {
        Ok(self.runtime())
    }

    /// Starts a dedicated runtime for one member, or for a member's TLS handshakes.
    fn member_runtime(&self, name: &str) -> io::Result<MemberRuntime>;

    /// Runs `work` on a thread that may block. Fails if `work` panics.
    fn run_blocking(&self, work: BlockingWork) -> BoxFuture<'static, io::Result<()>>;

    /// Starts a thread that runs the items of `queue` one at a time, until the stream ends. The thread polls
    /// for the next item only after the previous item has finished.
    fn spawn_worker(&self, name: &str, queue: BoxStream<'static, BlockingWork>) -> io::Result<()>;

    /// Makes one attempt to connect.
    fn connect(&self, address: SocketAddr) -> BoxFuture<'static, io::Result<Socket>>;

    /// Listens at `host:port`.
    fn listen<'a>(&self, address: &'a str) -> BoxFuture<'a, io::Result<Listener>>;

    /// Creates a data directory if necessary, and locks it. Fails with [`io::ErrorKind::WouldBlock`] if it is locked
    /// already.
    fn open_directory(&self, path: &Path) -> io::Result<Arc<dyn Directory>>;
}

static HOST: OnceLock<&dyn Host> = OnceLock::new();

/// Returns the host of this process.
pub fn host() -> &'static dyn Host {
    *HOST.get_or_init(|| &OperatingSystem)
}

/// Replaces the operating system as the host of this process.
///
/// # Panics
/// Panics if a host was already set or used.
pub fn set_host(host: &'static dyn Host) {
    assert!(HOST.set(host).is_ok(), "the host must be set once, before its first use");
}

/// A listening socket.
pub struct Listener {
    /// Whether the socket is bound to a loopback address, which other machines cannot reach.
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

/// The runtime of one member. Dropping it cancels all its tasks, unless it wraps an existing runtime's
/// handle.
pub struct MemberRuntime {
    handle: Handle,
    owned: Option<Runtime>,
}

impl MemberRuntime {
    /// Runs `work` on this runtime, and waits for the result. Fails if `work` panics.
    pub async fn run<T>(&self, work: impl Future<Output = T> + Send + 'static) -> io::Result<T>
    where
        T: Send + 'static,
    {
        self.spawn(work).await.map_err(io::Error::other)
    }

    /// Starts `work` on this runtime.
    pub(crate) fn spawn<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        self.handle.spawn(work)
    }
}

/// Shares an existing runtime.
impl From<Handle> for MemberRuntime {
    fn from(handle: Handle) -> Self {
        Self { handle, owned: None }
    }
}

impl Drop for MemberRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.owned.take() {
            // The caller may be a task of another runtime, so do not block.
            runtime.shutdown_background();
        }
    }
}

/// The TCP maximum segment size (MSS), which applies to both directions of a connection.
///
/// An overlay network or a tunnel with a misconfigured MTU silently drops full-size packets. Segments of this
/// size still get through, because every IPv4 host must accept them (RFC 9293, section 3.7.1).
#[cfg(target_os = "linux")]
const MAX_SEGMENT_BYTES: u32 = 536;

struct OperatingSystem;

impl Host for OperatingSystem {
    fn runtime(&self) -> Handle {
        election_core::backend::runtime()
    }

    fn try_runtime(&self) -> election_core::Result<Handle> {
        election_core::backend::try_runtime()
    }

    /// Starts a runtime that is separate from the application's, so that a busy application cannot delay
    /// heartbeats.
    ///
    /// One thread is enough: a member's work is a chain of short steps, and with more threads each step would
    /// wake another core. The few long steps run on other threads: see [`crate::blocking`].
    fn member_runtime(&self, name: &str) -> io::Result<MemberRuntime> {
        let runtime = election_core::backend::one_thread(name)?;
        Ok(MemberRuntime { handle: runtime.handle().clone(), owned: Some(runtime) })
    }

    fn run_blocking(&self, work: BlockingWork) -> BoxFuture<'static, io::Result<()>> {
        tokio::task::spawn_blocking(work).map(|done| done.map_err(io::Error::other)).boxed()
    }

    fn spawn_worker(&self, name: &str, mut queue: BoxStream<'static, BlockingWork>) -> io::Result<()> {
        std::thread::Builder::new().name(name.into()).spawn(move || {
            // This runtime serves only to park the thread while the queue is empty.
            let runtime = Builder::new_current_thread().build().expect("a runtime without I/O cannot fail");
            while let Some(work) = runtime.block_on(queue.next()) {
                work();
            }
        })?;
        Ok(())
    }

    fn connect(&self, address: SocketAddr) -> BoxFuture<'static, io::Result<Socket>> {
        Box::pin(async move {
            let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
            // Ignore a failure: a sandbox may not support the option, and a correctly configured network
            // works without it.
            #[cfg(target_os = "linux")]
            socket2::SockRef::from(&socket).set_tcp_mss(MAX_SEGMENT_BYTES).ok();
            let stream = socket.connect(address).await?;
            // Nagle's algorithm would delay the small messages that the peer waits for.
            stream.set_nodelay(true)?;
            Ok(Box::new(stream) as Socket)
        })
    }

    fn listen<'a>(&self, address: &'a str) -> BoxFuture<'a, io::Result<Listener>> {
        Box::pin(async move { Ok(TcpListener::bind(address).await?.into()) })
    }

    fn open_directory(&self, path: &Path) -> io::Result<Arc<dyn Directory>> {
        Ok(Arc::new(RealDirectory::open(path)?))
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_other_end_is_told_to_send_small_packets() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let _client = host().connect(listener.local_addr().unwrap()).await.unwrap();
        let (server, _) = listener.accept().await.unwrap();
        assert!(socket2::SockRef::from(&server).tcp_mss().unwrap() <= MAX_SEGMENT_BYTES);
    }
}
