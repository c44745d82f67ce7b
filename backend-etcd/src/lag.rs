//! Detects that a server does not keep up with its cluster.
//!
//! A server whose disk hangs keeps answering pings, and may answer a watch stream's heartbeats at its last revision. A
//! linearizable read waits instead.

use std::sync::Arc;
use std::time::Duration;

use election_core::backend::should_log;
use election_core::{ErrorKind, Operation, Result};
use etcd_client::{Client, Error as EtcdError, GetOptions, GetResponse};
use futures::future::{join, select_ok};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::servers::Servers;

/// Returns whether the stream on `server` should be opened again elsewhere. `delivered` is the stream's revision, and
/// `key` is one that it watches. `patience` is two of its heartbeat intervals.
pub(crate) async fn lags(
    servers: Arc<Servers>,
    server: usize,
    patience: Duration,
    key: Vec<u8>,
    mut delivered: watch::Receiver<i64>,
) -> bool {
    let read = |server| {
        Box::pin(servers.call_at(server, Operation::Observe, patience, |client| count(client, &key)))
    };
    match read(server).await {
        // If each request is balanced, the read may have reached another member than the stream.
        Ok(read) => {
            let revision = read.header().map_or(0, etcd_client::ResponseHeader::revision);
            timeout(patience * 2, delivered.wait_for(|delivered| *delivered >= revision)).await.is_err()
        }
        Err(error) if error.kind() == ErrorKind::Timeout && servers.len() > 1 => {
            select_ok((0..servers.len()).filter(|other| *other != server).map(read)).await.is_ok()
        }
        Err(_) => false,
    }
}

/// Replaces the connection to a single address whenever it hangs although a new one is served. The address may be a load
/// balancer's, and there is no other to fail over to.
pub(crate) async fn replace_hung_connection(servers: Arc<Servers>, patience: Duration) {
    let [new] = &servers.probes[..] else { return };
    let read = |client: &Client| count(client, b"/");
    loop {
        servers.timed_out.notified().await;
        let through_old = servers.call_at(0, Operation::Connect, patience, read);
        let (old, new) = join(through_old, new.call(Operation::Connect, patience, read)).await;
        // A server denies a read only after it has caught up.
        let is_served = new.err().is_none_or(|error| error.kind() == ErrorKind::PermissionDenied);
        if is_served && old.is_err_and(|error| error.kind() == ErrorKind::Timeout) {
            if should_log("hung connection") {
                tracing::warn!(
                    "etcd: replacing the connection to {servers}, which has stopped serving requests"
                );
            }
            servers.reconnect();
        }
    }
}

fn count(client: &Client, key: &[u8]) -> impl Future<Output = Result<GetResponse, EtcdError>> + use<> {
    let (mut kv, key) = (client.kv_client(), key.to_vec());
    async move { kv.get(key, Some(GetOptions::new().with_count_only())).await }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use testkit::etcd::Etcd;

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_stream_lags_if_it_stays_behind_a_read_through_the_same_address() -> anyhow::Result<()> {
        let etcd = Etcd::single().await?;
        let servers = Servers::new(&format!("etcd://{}", etcd.endpoints()[0]).parse()?).await?;
        etcd.admin().await?.put("a", b"").await?;
        for (revision, expected) in [(2, false), (1, true)] {
            let (_stream, delivered) = watch::channel(revision);
            let found = lags(servers.clone(), 0, Duration::from_secs(2), "a".into(), delivered).await;
            assert_eq!(found, expected, "TIMING, or a stream at revision {revision} was misjudged");
        }
        Ok(())
    }
}
