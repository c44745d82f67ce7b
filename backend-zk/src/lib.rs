//! Leader election on ZooKeeper: the backend of `election` for `zk://`.
//!
//! | our word | ZooKeeper's |
//! | --- | --- |
//! | coordinator | a client with one session; when that ends, a new client opens the next |
//! | session | a session, proven by committed writes to `<root>/.sessions/<session id>` |
//! | election | the znode `<root>/<election>` |
//! | candidate | an ephemeral sequential znode `_c_<guid>-<id>-latch-<sequence>` below it, its data the value |
//! | queue | the children in the order of their sequence; each watches the one ahead |
//! | leadership | the first child, as long as the session is proven |
//! | fencing token | the child's `czxid` (the sequence starts anew when the election's znode is re-created) |
//! | resign | deleting one's own child |
//! | observe | one persistent recursive watch on the election's znode, for all observers of the process |
//!
//! The layout is that of Apache Curator's `LeaderLatch`: its latches and our candidates contend in one election,
//! and the value is what Curator shows as the participant's id.
//!
//! Use a znode of its own for each recipe. If another one, such as kazoo's `Lock` or `Election`, uses the znode of an
//! election, our candidates wait while such a record is ahead of theirs, and warn of it. The other clients do not wait for
//! ours unless they are told to, as kazoo's `Lock` can be: `extra_lock_patterns=["latch-"]`.
//!
//! ```no_run
//! # async fn demo() -> election_core::Result<()> {
//! use election_core::{Candidate, Coordinator};
//!
//! let coordinator = election_zookeeper::connect("zk://h1:2181,h2:2181,h3:2181?ttl=6s").await?;
//! let elector = coordinator.elector("billing")?;
//! let leadership = elector.campaign(Candidate::new("worker-1")?).await?;
//! leadership.check()?;
//! leadership.resign().await?;
//! # Ok(())
//! # }
//! ```
//!
//! # One ensemble
//!
//! All servers of a URL must be of one ensemble, or each ensemble elects a leader. ZooKeeper's answers do not say to which
//! one a server belongs. So whenever a session has been opened or has reconnected, each server of the URL is asked whether it
//! knows that session, through a short session of its own; a server that does not answer is asked again later. If one does not
//! know it, [`connect`] fails. A coordinator that runs closes its session, and leads again only when all servers have shown that
//! they are one ensemble.
//! Servers behind one address, such as a load balancer's, cannot be told apart.
//!
//! # How many elections
//!
//! When a session ends, the servers remove all its records in one transaction that lists their paths. A transaction
//! larger than their `jute.maxbuffer` can take the ensemble down for good (ZOOKEEPER-4306). So the paths of one
//! coordinator's records are limited to 1,000,000 bytes, enough for some ten thousand elections with names of usual
//! length. Beyond that, campaigns fail with [`InvalidConfig`](election_core::Kind::InvalidConfig): use another
//! coordinator for the other elections. Servers with a `jute.maxbuffer` below the default of 1 MiB can take less.
//!
//! A session has room for the watches of some five hundred waiting candidates. The others read their queue three times
//! per session timeout instead, so they take over up to a third of it later.
//!
//! # What proves that a candidate has won
//!
//! A candidate has won if its own record exists and nobody is ahead of it, both in the same revision. Three answers
//! show this:
//!
//! - **The answer to the create.** One transaction creates the record and writes to the election's znode; the answer
//!   has the state of that znode right after the create. If it has one child, that is our record: a campaign without
//!   rivals takes one request. Nothing is remembered from one campaign to the next, so nothing can be out of date. The
//!   price: each campaign erases the data of the election's znode, and its ACL must let us write, besides create, read
//!   and delete.
//! - **The list of the children**, if there are others.
//! - **The end of the only record ahead.** No record can come between two others. So if the list showed one record
//!   ahead, its deletion makes us the leader, provided that our own record still exists. Events on one connection
//!   arrive in the order of the changes: had our record been deleted first, its watch would have fired already. After a
//!   reconnect they can arrive in any order, so the list is read again. One case is left: an administrator's
//!   transaction that deletes the record ahead and then ours. That leadership ends with the next event, as always when
//!   a leader's record is deleted.
//!
#![doc = include_str!("proof.md")]

mod campaign;
mod config;
mod connect;
mod coordinator;
mod ensemble_check;
mod error;
mod fence;
mod observe;
mod own_records;
mod record;
mod session;
mod watch_budget;

use std::sync::Arc;

use async_trait::async_trait;
use election_core::{CandidateStatus, Coordinator, ElectionName, Elector, Operation, Result};

use crate::error::BACKEND;

pub use config::{Config, Credentials};
pub use coordinator::ZkCoordinator;
pub use ensemble_check::Clients;
pub use fence::FencedRecord;
pub use zookeeper_client;

/// Connects to the servers of a URL: see [`Config`] for its parts.
///
/// # Errors
/// As [`Config::parse`] and [`ZkCoordinator::connect`].
///
/// # Cancel safety
/// Cancel safe: a session that was being opened expires with its timeout.
pub async fn connect(url: &str) -> Result<Arc<ZkCoordinator>> {
    ZkCoordinator::connect(Config::parse(url)?).await
}

/// Creates a coordinator on a client that you have configured: see [`ZkCoordinator::from_client`].
///
/// # Errors
/// As [`ZkCoordinator::from_client`].
///
/// # Cancel safety
/// Cancel safe.
pub async fn from_client(client: zookeeper_client::Client, config: Config) -> Result<Arc<ZkCoordinator>> {
    ZkCoordinator::from_client(client, config).await
}

#[async_trait]
impl Coordinator for ZkCoordinator {
    fn backend(&self) -> &'static str {
        BACKEND
    }

    fn elector(&self, name: &str) -> Result<Arc<dyn Elector>> {
        let election = ElectionName::new(name).map_err(|error| error.backend(BACKEND))?;
        Ok(Arc::new(campaign::ZkElector { shared: self.shared().clone(), election }))
    }

    async fn candidates(&self, name: &str) -> Result<Vec<CandidateStatus>> {
        let election = ElectionName::new(name).map_err(|error| error.backend(BACKEND))?;
        let (shared, listed) = (self.shared().clone(), election.clone());
        let listed =
            coordinator::on_a_task(
                Operation::Observe,
                async move { observe::candidates(&shared, &listed).await },
            )
            .await;
        listed.map_err(|error| error.backend(BACKEND).election(&election))
    }

    async fn close(&self) -> Result<()> {
        self.shared().sessions.close().await
    }
}
