//! Name resolution and TCP connects that tolerate slow name servers and lost packets.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::sync::LazyLock;
use std::time::Duration;

use election_core::backend::Mutex;
use futures::future::{BoxFuture, Shared};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::net::lookup_host;
use tokio::time::timeout;

use super::error::CallError;
use crate::host::{Socket, host};

/// The delay before a second connection attempt starts. The delay doubles for each further attempt.
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(50);
/// The timeout for a DNS lookup. It is long because the system resolver always starts with the same name
/// server, and waits 5 s for a dead server before it tries the next (resolv.conf(5)).
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(12);

/// How long to wait for a lookup when a cached result exists.
const CACHE_FALLBACK_DELAY: Duration = Duration::from_millis(50);

/// The last successful lookup of each `host:port`.
static CACHE: LazyLock<Mutex<HashMap<String, CacheEntry>>> = LazyLock::new(Mutex::default);

#[derive(Default)]
struct CacheEntry {
    cached: Vec<SocketAddr>,
    /// The lookup in progress.
    pending: Option<Lookup>,
}

type Lookup = Shared<BoxFuture<'static, Result<Vec<SocketAddr>, String>>>;

/// Resolves `host:port` and connects. The timeout `within` applies only to connecting.
pub(crate) async fn dial(address: &str, within: Duration) -> Result<Socket, CallError> {
    let unreachable = |error: io::Error| CallError::Connection(error.to_string());
    let addresses = resolve(address).await.map_err(unreachable)?;
    timeout(within, connect(&addresses)).await.map_err(|_| CallError::Timeout(within))?.map_err(unreachable)
}

/// Resolves `host:port`, falling back to the cached result if the lookup is slow. A new leader needs connections at
/// once, and the name server may have failed together with the old leader. The handshake detects a stale address.
pub(super) async fn resolve(address: &str) -> io::Result<Vec<SocketAddr>> {
    if let Ok(address) = address.parse() {
        return Ok(vec![address]);
    }
    resolve_with(address, |address| async move { Ok(lookup_host(address).await?.collect()) }).await
}

async fn resolve_with<F>(address: &str, lookup: impl FnOnce(String) -> F) -> io::Result<Vec<SocketAddr>>
where
    F: Future<Output = io::Result<Vec<SocketAddr>>> + Send + 'static,
{
    let (cached, pending) = {
        let mut cache = CACHE.lock();
        let entry = cache.entry(address.to_owned()).or_default();
        let pending = entry.pending.get_or_insert_with(|| {
            // Spawn the lookup, so that it updates the cache even if all callers time out.
            let pending =
                host().runtime().spawn(update_cache(address.to_owned(), lookup(address.to_owned())));
            pending.map(|found| found.map_err(|error| error.to_string())?).boxed().shared()
        });
        (entry.cached.clone(), pending.clone())
    };
    if cached.is_empty() {
        return pending.await.map_err(io::Error::other);
    }
    match timeout(CACHE_FALLBACK_DELAY, pending).await {
        Ok(Ok(found)) => Ok(found),
        _ => Ok(cached),
    }
}

/// Waits for a lookup, and caches its result.
async fn update_cache(
    name: String,
    found: impl Future<Output = io::Result<Vec<SocketAddr>>>,
) -> Result<Vec<SocketAddr>, String> {
    let late = |_| format!("{name} was not resolved within {RESOLVE_TIMEOUT:?}: check the name servers");
    let found = timeout(RESOLVE_TIMEOUT, found).await.map_err(late);
    let found = found.and_then(|found| found.map_err(|error| error.to_string()));
    let mut cache = CACHE.lock();
    let entry = cache.entry(name).or_default();
    entry.pending = None;
    if let Ok(found) = &found {
        entry.cached.clone_from(found);
    }
    found
}

/// Connects to any of `addresses`, and returns the first connection that succeeds.
///
/// While attempts are pending, this starts further attempts in round-robin order. The kernel retransmits a
/// SYN only after a second, so relying on a single attempt would prolong every short partition.
async fn connect(addresses: &[SocketAddr]) -> io::Result<Socket> {
    let mut left = VecDeque::from_iter(addresses.iter().copied());
    let mut attempts = FuturesUnordered::new();
    let mut pause = FIRST_RETRY_DELAY;
    loop {
        let Some(address) = left.pop_front() else {
            return Err(io::Error::other("the host name does not resolve to any address"));
        };
        left.push_back(address);
        attempts.push(async move { host().connect(address).await.map_err(|error| (address, error)) });
        tokio::select! {
            Some(connected) = attempts.next() => match connected {
                Ok(stream) => return Ok(stream),
                Err((refused, error)) => {
                    left.retain(|address| *address != refused);
                    if left.is_empty() {
                        return Err(error);
                    }
                }
            },
            () = tokio::time::sleep(pause) => pause *= 2,
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpSocket, TcpStream};

    use super::*;

    /// Returns a listener whose backlog is full, so that it drops SYNs as a partition would. Also returns the
    /// connections that fill the backlog.
    async fn silent() -> (TcpListener, Vec<TcpStream>) {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let listener = socket.listen(1).unwrap();
        let address = listener.local_addr().unwrap();
        let mut queue = Vec::new();
        while let Ok(queued) = timeout(Duration::from_millis(100), TcpStream::connect(address)).await {
            queue.push(queued.unwrap());
        }
        (listener, queue)
    }

    #[tokio::test]
    async fn a_recovered_host_is_reached_before_the_syn_retransmit() {
        let (listener, _queue) = silent().await;
        let address = listener.local_addr().unwrap();
        let once = tokio::spawn(TcpStream::connect(address));
        let again = tokio::spawn(async move { connect(&[address]).await });
        tokio::time::sleep(Duration::from_millis(100)).await;
        assert!(!once.is_finished() && !again.is_finished());
        tokio::spawn(async move { while listener.accept().await.is_ok() {} });
        tokio::select! {
            connected = again => drop(connected.unwrap().unwrap()),
            _ = once => panic!("the kernel was faster"),
        }
    }

    #[tokio::test]
    async fn the_cache_is_used_while_name_servers_are_down() {
        let [old, new]: [SocketAddr; 2] = ["127.0.0.1:1", "127.0.0.2:1"].map(|at| at.parse().unwrap());
        let name = "member-that-is-known:1";
        let silent = |_| std::future::pending();
        let at = |address| move |_| std::future::ready(Ok(vec![address]));
        assert_eq!(resolve_with(name, at(old)).await.unwrap(), [old]);
        // A fresh result takes precedence.
        assert_eq!(resolve_with(name, at(new)).await.unwrap(), [new]);
        let broken = |_| std::future::ready(Err(io::Error::other("no name server")));
        assert_eq!(resolve_with(name, broken).await.unwrap(), [new]);
        assert_eq!(resolve_with(name, silent).await.unwrap(), [new]);
        // No second lookup starts while one is pending.
        let never = |_| -> std::future::Ready<_> { unreachable!("it is being looked up") };
        assert_eq!(resolve_with(name, never).await.unwrap(), [new]);
        assert!(
            timeout(CACHE_FALLBACK_DELAY * 2, resolve_with("member-that-is-new:1", silent)).await.is_err()
        );
    }

    #[tokio::test]
    async fn the_address_that_accepts_is_used() {
        let (silent, _queue) = silent().await;
        let answers = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let refuses = "127.0.0.1:1".parse().unwrap();
        let [silent, address] = [&silent, &answers].map(|listener| listener.local_addr().unwrap());
        let mut stream = connect(&[silent, refuses, address]).await.unwrap();
        stream.write_u8(7).await.unwrap();
        let (mut accepted, _) = timeout(Duration::from_secs(10), answers.accept()).await.unwrap().unwrap();
        assert_eq!(accepted.read_u8().await.unwrap(), 7);
        let error = connect(&[refuses, refuses]).await.err().unwrap();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
        assert!(connect(&[]).await.is_err());
    }
}
