//! Leader election on etcd, built on KV, leases and watches. It does not use etcd's `Campaign` RPC.
//!
//! | our word | etcd's word |
//! | --- | --- |
//! | election | the key prefix `<root>/<election>/` |
//! | candidacy, record | a key under that prefix, `<lease in hex>-<nonce>-<candidate id>`, with the candidate's value |
//! | session | the lease that the keys are attached to; each renewal replaces it |
//! | leader | the key with the smallest create revision |
//! | fencing token | that create revision |
//! | proven renewal | a new lease was granted, and the keys were moved to it |
//! | resign | delete the key |
//! | wait | watch the preceding key; after its deletion, read the queue again if older keys may remain |
//! | observe | a watch on the prefix, one per election and process |
//!
//! The key layout is that of Go's `concurrency.Election` and `etcdctl elect`, so their candidates and ours can share
//! an election: `etcdctl elect /election/billing` competes with `elector("billing")`. We ignore other keys under an
//! election's prefix and log a warning; Go's candidates wait for them.
//!
//! **Enable etcd's automatic compaction** (`--auto-compaction-retention=10m`). Each renewal rewrites every record,
//! and etcd keeps old versions until it compacts, which by default it never does. Once its database is full, no
//! candidate can lead. Keep candidate values short.
//!
//! **Thousands of elections** cost each server memory and disk, because every record is rewritten three times per
//! TTL; a longer TTL costs less. The figures below are calculated for 60-byte keys, not measured.
//!
//! - *Memory.* Renewing 128 records adds a 27 KB entry to etcd's Raft log, and a server keeps the last
//!   `--snapshot-count` + 5,000 entries in memory. With 100,000, the default before etcd 3.6, that is 2.8 GB; with
//!   `--snapshot-count=10000` it is 0.4 GB.
//! - *Quota.* The database holds the renewals of up to two retention periods: (135 bytes + value) × records × 6 ×
//!   retention / TTL. That is 1.1 GB for 10,000 records with values of 20 bytes, a retention of 10 minutes and a TTL of
//!   5 s. Set `--quota-backend-bytes` (2 GB by default) to twice that size.
//!
//! This backend avoids three known problems of Go's `concurrency` package: candidates that stay queued after a failed
//! call (etcd #21128, #22123), winners whose key is gone (#19597), and leaders that trust keep-alive responses from a
//! deposed etcd leader (#15247, #12528).
//!
//! ```no_run
//! # async fn demo() -> election_core::Result<()> {
//! use election_core::{Candidate, Coordinator};
//!
//! let coordinator = election_etcd::connect("etcd://h1:2379,h2:2379,h3:2379?ttl=5s").await?;
//! let leadership = coordinator.elector("billing")?.campaign(Candidate::new("worker-1")?).await?;
//! println!("leading with token {}", leadership.token());
//! leadership.resign().await
//! # }
//! ```

#![forbid(unsafe_code)]

mod campaign;
mod config;
mod coordinator;
mod error;
mod fence;
mod observe;
mod own_record_watch;
mod record;
mod requests;
mod servers;
mod session;
mod watch;

use std::sync::Arc;

use async_trait::async_trait;
use election_core::{CandidateStatus, Coordinator, ElectionName, Elector, Operation, Result};

use error::BACKEND;

pub use config::Config;
pub use coordinator::EtcdCoordinator;
pub use etcd_client;

/// Connects to the cluster that a URL names.
///
/// List every server by its own address. If one name resolves to several servers (a load balancer, a Kubernetes
/// service), the process sticks to one of them even while that one is partitioned from the rest. All servers must
/// belong to one cluster: otherwise sessions end, and campaigns fail with an error that names the two servers.
///
/// `etcd://[user:password@]host[:2379][,host…][?parameters]`, or `etcds://` for TLS. Special characters in the
/// user, the password and the parameters are percent-encoded.
///
/// | parameter | default | meaning |
/// | --- | --- | --- |
/// | `root` | `/election` | [`Config::root`] |
/// | `ttl` | `5s` | [`Config::ttl`]; with a unit, as all durations: `500ms`, `5s`, `1m` |
/// | `drift` | `0.01` | [`Config::drift`] |
/// | `margin` | a hundredth of the TTL | [`Config::margin`] |
/// | `timeout` | `3s` | [`Config::timeout`] |
/// | `session_file` | none | [`Config::session_file`] |
/// | `ca` | needed with `etcds://` | PEM file of the authority that signed the servers' certificates |
/// | `cert`, `key` | none | PEM files of the client's certificate and key |
/// | `domain` | the host | the name that the servers' certificates must have |
///
/// All files are read once: restart the process before a certificate expires.
///
/// If no server responds within `timeout`, this logs a warning and still returns the coordinator. Until etcd is up,
/// campaigns fail with a retryable error, and [`lead`](election_core::ElectorExt::lead) and observers keep retrying.
///
/// # Errors
/// Only errors that are not retryable: [`Kind::InvalidConfig`](election_core::Kind::InvalidConfig), naming the
/// invalid part of the URL or two servers of different clusters; `PermissionDenied` if the password or the
/// certificate is rejected. No message contains the password.
///
/// # Cancel safety
/// Cancel safe: a session that was being opened expires with its TTL.
pub async fn connect(url: &str) -> Result<Arc<EtcdCoordinator>> {
    let address = config::ParsedUrl::parse(url)?;
    let servers = servers::Servers::from_url(&address).await?;
    EtcdCoordinator::start(servers, address.config).await
}

/// Ends the session that a [session file](election_core::session_file) names, unless it has already ended.
///
/// **Its process and all that it started must be dead**, or there can be two leaders. `elect revoke` proves that first.
///
/// # Errors
/// `InvalidConfig` if `url` or `handle` is invalid. Any other error means that the end was not confirmed: the session
/// then expires with its TTL.
///
/// # Cancel safety
/// Cancel safe: the session ends now or with its TTL.
pub async fn end_session(url: &str, handle: &str) -> Result<()> {
    let address = config::ParsedUrl::parse(url)?;
    let servers = servers::Servers::from_url(&address).await?;
    Box::pin(session::end(Arc::new(servers), address.config.timeout, handle)).await
}

#[async_trait]
impl Coordinator for EtcdCoordinator {
    fn backend_name(&self) -> &'static str {
        BACKEND
    }

    fn elector(&self, name: &str) -> Result<Arc<dyn Elector>> {
        let election = ElectionName::new(name).map_err(|error| error.with_backend(BACKEND))?;
        Ok(Arc::new(campaign::EtcdElector::new(self.shared().clone(), election)))
    }

    async fn candidates(&self, name: &str) -> Result<Vec<CandidateStatus>> {
        let election = ElectionName::new(name).map_err(|error| error.with_backend(BACKEND))?;
        let listed = observe::candidates(self.shared(), &election).await;
        listed.map_err(|error| error.during(Operation::Observe).with_election(&election))
    }

    async fn close(&self) -> Result<()> {
        self.shared().sessions.close().await
    }
}
