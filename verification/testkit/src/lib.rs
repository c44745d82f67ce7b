//! Real servers and fault injection for this workspace's tests. This crate is not published.
//!
//! The testkit starts etcd, ZooKeeper, Raft groups, PostgreSQL, Kubernetes API servers, Redis and MinIO in
//! temporary directories, on free loopback ports or in network namespaces. It injects faults into these
//! servers and into worker processes (see [`chaos`] and [`proxy`]). Everything that a test starts stops when
//! the test process exits, even if the process is killed. A server's log is printed when its test panics.
//!
//! ```no_run
//! # async fn demo() -> anyhow::Result<()> {
//! use testkit::{etcd::Etcd, proxy::Proxy};
//!
//! let etcd = Etcd::three().await?;
//! let proxy = Proxy::to(&etcd.endpoints()[0]).await?;
//! proxy.sever();
//! etcd.pause(1)?;
//! etcd.resume(1)?;
//! etcd.kill(2)?;
//! etcd.restart(2).await?;
//! # Ok(())
//! # }
//! ```
#![forbid(unsafe_code)]

mod backend;
#[cfg(all(feature = "etcd", feature = "zk", feature = "raft", feature = "postgres", feature = "kubernetes"))]
pub mod chaos;
#[cfg(all(feature = "etcd", feature = "zk", feature = "raft", feature = "postgres", feature = "kubernetes"))]
pub mod cluster;
#[cfg(all(feature = "etcd", feature = "zk", feature = "raft", feature = "postgres", feature = "kubernetes"))]
pub mod comparison;
#[cfg(feature = "fixtures")]
pub mod config_strategies;
#[cfg(any(
    feature = "etcd",
    feature = "zk",
    feature = "raft",
    feature = "postgres",
    feature = "kubernetes",
    feature = "redis",
    feature = "s3"
))]
pub mod conformance;
pub mod etcd;
#[cfg(all(feature = "etcd", feature = "zk", feature = "raft", feature = "postgres", feature = "kubernetes"))]
pub mod faults;
pub mod interop;
#[cfg(feature = "kubernetes")]
pub mod kubernetes;
pub mod log;
#[cfg(feature = "s3")]
pub mod minio;
pub mod need;
pub mod net;
pub mod peers;
pub mod ports;
pub mod postgres;
mod probed_servers;
pub mod process;
pub mod proxy;
pub mod raft;
#[cfg(feature = "redis")]
pub mod redis;
mod server;
#[cfg(any(
    feature = "etcd",
    feature = "zk",
    feature = "raft",
    feature = "postgres",
    feature = "kubernetes",
    feature = "redis",
    feature = "s3"
))]
pub mod service;
#[cfg(any(feature = "redis", feature = "s3"))]
pub mod store;
pub mod tls;
mod work_dir;
#[cfg(feature = "fixtures")]
pub mod worker;
pub mod zk;

use std::{any::type_name, fmt::Display, net::SocketAddr, process::Command, time::Duration};

use anyhow::{Result, bail};
use election_core::Loss;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::{Instant, sleep, timeout},
};

pub use backend::{Backend, Tuning};
pub use probed_servers::ProbedServers;
pub use server::{Launch, Node, Servers};
pub use work_dir::WorkDir;

/// How long a server may take to become ready: far above the 2 s that three nodes need on two busy cores.
pub const READY_WITHIN: Duration = Duration::from_secs(60);

/// The polling interval of [`until`]. Short, because every test that starts a server waits half of it on average.
const PAUSE: Duration = Duration::from_millis(15);

/// Polls `question` until it returns `Some`, and returns that value.
///
/// # Errors
/// If `bound` passes first (the message names `what`), or `question` fails.
pub async fn until<T, F, Fut>(what: impl Display, bound: Duration, mut question: F) -> Result<T>
where
    F: FnMut() -> Fut,
    Fut: Future<Output = Result<Option<T>>>,
{
    let deadline = Instant::now() + bound;
    loop {
        if let Some(answer) = question().await? {
            return Ok(answer);
        }
        if Instant::now() >= deadline {
            bail!("timed out after {bound:?} waiting for {what}");
        }
        sleep(PAUSE).await;
    }
}

/// Awaits `future`.
///
/// # Errors
/// If `bound` passes first. As with [`until`], the message begins with "timed out", so `cargo xtask test` repeats the
/// test. The exception is a future that returns a [`Loss`]: a leadership that lasts too long is not a matter of speed.
pub async fn within<T>(what: impl Display, bound: Duration, future: impl Future<Output = T>) -> Result<T> {
    match timeout(bound, future).await {
        Ok(output) => Ok(output),
        Err(_) if type_name::<T>() == type_name::<Loss>() => bail!("it still leads after {bound:?} ({what})"),
        Err(_) => bail!("timed out after {bound:?} waiting for {what}"),
    }
}

/// The Git commit that a measurement is of, with `+` if the sources differ from it; `None` outside of a checkout. The docs
/// do not count, because measurements are written into them.
pub fn commit() -> Option<String> {
    let git = |args: &[&str]| {
        let output = Command::new("git").args(args).current_dir(env!("CARGO_MANIFEST_DIR")).output().ok()?;
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
    };
    let changes = git(&["status", "--porcelain", "--untracked-files=no", "--", ":/", ":/!docs", ":/!*.md"])?;
    Some(git(&["rev-parse", "--short=10", "HEAD"])? + if changes.is_empty() { "" } else { "+" })
}

/// Sends a request on a new connection and reads until the server closes it. The timeout is short, because a paused
/// server never responds and retrying is cheap.
async fn ask(address: SocketAddr, request: &str) -> Result<String> {
    let exchange = async {
        let mut stream = TcpStream::connect(address).await?;
        stream.write_all(request.as_bytes()).await?;
        let mut answer = Vec::new();
        stream.read_to_end(&mut answer).await?;
        anyhow::Ok(String::from_utf8_lossy(&answer).into_owned())
    };
    timeout(Duration::from_secs(2), exchange).await?
}

/// One candidate's record in its service, read with a client that shares no code with the backends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The etcd key or the path of the znode.
    pub key: String,
    /// The candidate's value.
    pub value: Vec<u8>,
    /// The etcd lease or the ZooKeeper session that owns the record.
    pub session: i64,
    /// The place in the queue: create revision (etcd) or `czxid` (ZooKeeper).
    pub order: i64,
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    #[tokio::test]
    async fn a_leadership_that_does_not_end_is_not_reported_as_a_timeout() {
        let late = within("a leader", Duration::ZERO, pending::<()>()).await.unwrap_err();
        assert_eq!(late.to_string(), "timed out after 0ns waiting for a leader");
        let too_long = within("the loss", Duration::ZERO, pending::<Loss>()).await.unwrap_err();
        assert_eq!(too_long.to_string(), "it still leads after 0ns (the loss)");
    }
}
