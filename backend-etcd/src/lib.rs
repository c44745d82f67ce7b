//! Leader election on etcd: KV, leases and watches; never the server's own `Campaign`.
//!
//! | our word | etcd's |
//! | --- | --- |
//! | election | the prefix `<root>/<election>/` |
//! | candidacy | a key under it, `<lease in hex>-<nonce>-<candidate id>`, with the candidate's value |
//! | session | the lease that the keys are attached to; each renewal replaces it |
//! | leader | the key with the smallest create revision |
//! | fencing token | that create revision |
//! | a proven renewal | a new lease was granted, and the keys were moved to it |
//! | resign | delete the key; no other candidacy has used its name in the meantime |
//! | wait | a watch on the key directly ahead; after its end another look, if others may still be ahead |
//! | observe | a watch on the prefix, one per election and process |
//!
//! Keys are laid out as Go's `concurrency.Election` and `etcdctl elect` do it: their candidates and ours contend
//! in one election, `etcdctl elect /election/billing` with `elector("billing")`. Other keys below an election are ignored,
//! with a warning; Go's candidates wait for them.
//!
//! **Switch on etcd's automatic compaction** (`--auto-compaction-retention=10m`). Each renewal writes every record
//! again, and etcd keeps the old versions until it compacts, which it never does by default. Its database would fill
//! up, and then nobody could lead. Keep the candidates' values short.
//!
//! **Thousands of elections** cost each server memory and disk, because every record is renewed three times per TTL; a
//! longer TTL costs less. These figures are calculated for keys of 60 bytes, not measured on such a cluster.
//!
//! - *Memory.* Renewing 128 records adds an entry of 27 KB to etcd's Raft log, and a server keeps the last
//!   `--snapshot-count` entries and 5,000 more. With 100,000, the default before etcd 3.6, that grows to 2.8 GB; with
//!   `--snapshot-count=10000` it is 0.4 GB.
//! - *Quota.* The database holds the renewals of up to two retention periods: (135 bytes + value) × records × 6 ×
//!   retention / TTL. That is 1.1 GB for 10,000 records with values of 20 bytes, a retention of 10 minutes and a TTL of
//!   5 s. Set `--quota-backend-bytes` (2 GB by default) to twice that size.
//!
//! This backend avoids three faults of Go's `concurrency` package: candidates that stay in the queue after a failed call (etcd
//! #21128, #22123), winners without a record (#19597), and leaders that trust the keep-alives of a server that no longer
//! leads (#15247, #12528).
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
/// What other clients do. It is no proof, and here to show it: see `cargo xtask zoo`.
#[cfg(zoo)]
mod keep_alive;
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

/// Connects to the cluster at a URL. List every server by its own address: if one name stands for several of them (a
/// load balancer, a Kubernetes service), the process stays with one server, even while that is cut off from the others.
/// All of them must belong to one cluster: if two do not, sessions end, and campaigns fail with an error that names them.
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
/// | `ca` | needed with `etcds://` | PEM file of the authority that signed the servers' certificates |
/// | `cert`, `key` | none | PEM files of the client's certificate and key |
/// | `domain` | the host | the name that the servers' certificates must have |
///
/// All files are read once: restart the process before a certificate expires.
///
/// If no server answers within `timeout`, that is logged and the coordinator returned all the same: campaigns fail with a
/// retryable error, [`lead`](election_core::ElectorExt::lead) and observers go on trying, and all is well once etcd is up.
///
/// # Errors
/// What no retry can mend: [`Kind::InvalidConfig`](election_core::Kind::InvalidConfig) naming the part of the URL that is
/// wrong, or two servers that belong to different clusters; `PermissionDenied` if the password or the certificate is
/// refused. No message holds the password.
///
/// # Cancel safety
/// Cancel safe: a session that was being opened expires with its TTL.
pub async fn connect(url: &str) -> Result<Arc<EtcdCoordinator>> {
    let address = config::Address::parse(url)?;
    let servers = servers::Servers::at(&address).await?;
    EtcdCoordinator::start(servers, address.config).await
}

#[async_trait]
impl Coordinator for EtcdCoordinator {
    fn backend(&self) -> &'static str {
        BACKEND
    }

    fn elector(&self, name: &str) -> Result<Arc<dyn Elector>> {
        let election = ElectionName::new(name).map_err(|error| error.backend(BACKEND))?;
        Ok(Arc::new(campaign::EtcdElector::new(self.shared().clone(), election)))
    }

    async fn candidates(&self, name: &str) -> Result<Vec<CandidateStatus>> {
        let election = ElectionName::new(name).map_err(|error| error.backend(BACKEND))?;
        let listed = observe::candidates(self.shared(), &election).await;
        listed.map_err(|error| error.during(Operation::Observe).election(&election))
    }

    async fn close(&self) -> Result<()> {
        self.shared().sessions.close().await
    }
}
