//! Leader election for Rust services: one trait, [`Elector`], over PostgreSQL, Kubernetes, etcd, ZooKeeper, Redis,
//! S3, a store of your own, or an embedded Raft or Paxos group that needs no server.
//!
//! ```no_run
//! use election::LeadershipHandle;
//!
//! async fn run() -> election::Result<()> {
//!     let coordinator = election::connect("etcd://127.0.0.1:2379").await?;
//!     let worker = coordinator.spawn("billing", work)?;
//!     worker.stopping_on_signal().await; // or pass it to your server's graceful shutdown
//!     worker.shutdown().await?;
//!     coordinator.close().await
//! }
//!
//! async fn work(leadership: LeadershipHandle) -> election::Result<()> {
//!     while let Ok(token) = leadership.check() {
//!         println!("leading with token {token}");
//!         leadership.sleep(std::time::Duration::from_secs(1)).await?;
//!     }
//!     Ok(())
//! }
//! ```
//!
//! - [`connect`] selects a backend by URL scheme and returns a [`Coordinator`], which owns the connection and the
//!   session.
//! - A [`Worker`] runs your work, or raises a flag, whenever this process is the leader.
//! - [`LeadershipHandle::check`] tells whether it still is, and returns the token for [`fencing`].
//! - [`Elector::observe`] tells any process which candidate leads.
//! - `schedule` (a feature) runs your work once per tick of a schedule.
//! - [`shards`] spreads many leaderships evenly over the processes.
//! - [`Checkpoint`] is a value that a leader saves for its successors.
//! - [`Coordinator::transfer`] moves the leadership to another candidate.
//! - [`memory`] is a backend for your tests, and for a single instance.
//!
//! The [`guide`] has one task per page. Start with [a leader in your service](guide::service).
//!
//! # Features
//! No feature is enabled by default.
//!
//! | feature | enables |
//! | --- | --- |
//! | `postgres`, `kubernetes`, `etcd`, `zk`, `redis`, `s3`, `raft`, `paxos` | a backend [by URL](connect), and the module of that name with its `Config` |
//! | `sqlx`, `tokio-postgres` | PostgreSQL through your sqlx 0.9 (Rust 1.94) or tokio-postgres, and the fences in its transactions. `postgres` implies the second |
//! | `postgres-adapter`, `kubernetes-adapter` | that backend through your client of any version, with `Config::with_client`. They bring no client |
//! | `store` | `election::store`: any store that can compare and swap, through an adapter of four methods |
//! | `object-store` | the same, and the adapter for your `ObjectStore` of object_store 0.14 |
//! | `tls-ring`, `tls-aws-lc-rs` | TLS for URLs with that provider, unless the process has installed one for rustls |
//! | `zk-tls-aws-lc-rs` | `zk`, and TLS for it. Your program must install a default provider |
//! | `schedule` | `election::schedule`: jobs that run once per tick of a cron expression or a period |
//! | `axum` | `election::axum`: middleware that rejects or redirects requests on non-leaders |
//! | `axum-forward` | the same, and `NotLeader::Forward`, which forwards them to the leader |
//! | `sqlite` | [`fencing::SqlFence`] in a transaction of rusqlite, from 0.32 on |
//! | `tokio-util` | `LeadershipHandle::cancellation_token` |
//!
//! For TLS, name the provider that your program's rustls already has, or either if it has none. With two compiled in and
//! none installed, rustls's own builders panic.
//!
//! For another service, write an adapter for `store`, or a whole backend on the crate `election-core`.

#![forbid(unsafe_code)]
#![cfg_attr(docsrs, feature(doc_cfg))]

#[cfg(feature = "axum")]
pub mod axum;
pub mod fencing;
// The guide's programs are no doc tests: they need servers, and the package `examples` tests them.
#[cfg(all(doc, not(doctest)))]
mod pages;
// The unit tests do not connect, but rustc compiles every `async fn`, and with `connect` every backend.
#[cfg(not(test))]
mod scheme;

/// Clocks: the one that all deadlines use, which keeps counting during suspend, and two for tests with [`memory`].
pub mod clock {
    pub use election_core::clock::{BootClock, Clock, Instant, ManualClock, TokioClock};
}

/// The settings that the `Config` of every backend has.
pub mod config {
    pub use election_core::{Credential, SessionOptions, Timing, TlsOptions};
}

/// Details of an [`Error`], and the errors that a leader's work may return.
pub mod error {
    pub use election_core::{BoxError, Operation};
}

/// For a supervisor that ends the sessions of dead processes. See [`revoker`].
pub mod revoke {
    pub use election_core::backend::Revoker;
    pub use election_core::session_file::SessionFile;
}

pub use election_core::{
    Candidate, CandidateId, CandidateStatus, Checkpoint, Coordinator, ElectionName, Elector, ElectorExt,
    Error, ErrorKind, FencingToken, Health, Leader, LeaderEvent, LeaderEvents, LeaderStatus, Leadership,
    LeadershipGuard, LeadershipHandle, Loss, MAX_CHECKPOINT_BYTES, MAX_NAME_BYTES, MAX_VALUE_BYTES, Result,
    StepDown, StopReason, Worker, WorkerBuilder, memory, shutdown_signal,
};
#[cfg(feature = "etcd")]
pub use election_etcd as etcd;
#[cfg(feature = "kubernetes-adapter")]
pub use election_kubernetes as kubernetes;
#[cfg(feature = "paxos")]
pub use election_paxos as paxos;
#[cfg(feature = "postgres-adapter")]
pub use election_postgres as postgres;
#[cfg(feature = "raft")]
pub use election_raft as raft;
#[cfg(feature = "schedule")]
pub use election_recipes::schedule;
pub use election_recipes::shards;
#[cfg(feature = "store")]
pub use election_store as store;
#[cfg(feature = "redis")]
pub use election_store::redis;
#[cfg(feature = "s3")]
pub use election_store::s3;
#[cfg(feature = "zk")]
pub use election_zk as zk;
#[cfg(all(doc, not(doctest)))]
pub use pages::guide;

/// Connects to the coordination service at `url`.
///
/// | scheme | feature | service |
/// | --- | --- | --- |
/// | `postgres://`, `postgresql://` | `postgres` | a PostgreSQL primary and its standbys |
/// | `kubernetes://` | `kubernetes` | the Leases of a Kubernetes cluster, from a pod or through a kubeconfig |
/// | `etcds://`, `etcd://` | `etcd` | an etcd cluster, over TLS or plain |
/// | `zks://`, `zk://` | `zk-tls-aws-lc-rs`, `zk` | a ZooKeeper ensemble, over TLS or plain |
/// | `rediss://`, `redis://` | `redis` | one primary of Redis or Valkey, over TLS or plain |
/// | `s3://` | `s3` | a bucket of S3, or of a compatible store with conditional writes |
/// | `rafts://`, `raft://` | `raft` | an embedded Raft group, as a member or as a client, over TLS or plain |
/// | `paxos+tls://`, `paxos://` | `paxos` | an embedded Paxos group: the same, without a disk |
/// | `memory://` | | [none](memory#the-url): every such process leads. For a single instance, and for tests |
///
/// TLS also needs [a provider](crate#features), and `kubernetes://` always does. Without one, `postgres://` connects in
/// plain text unless its `sslmode` requires TLS.
///
/// All but `memory://` accept all parameters of [`SessionOptions`](config::SessionOptions), such as `ttl=5s`. A backend's own parameters are
/// documented on its `Config`: `postgres::Config`, `etcd::Config` and so on. Use that type to read the settings with
/// serde, to supply a [`Credential`](config::Credential) from memory or a callback, or to use your own client; then call
/// [`Coordinator::connect`].
///
/// An unreachable service is not an error, because it may start after this process. The coordinator logs the failure
/// and keeps retrying. Until it connects, campaigns fail with [`ErrorKind::Unavailable`], which a [`Worker`] retries.
///
/// # Errors
/// [`ErrorKind::InvalidConfig`] if the scheme is unknown, its feature is disabled, TLS has no provider, a parameter is
/// invalid, or the servers do not belong to one cluster. [`ErrorKind::PermissionDenied`] if the service rejects the
/// credentials.
///
/// # Cancel safety
/// Cancel safe: a session that was being opened expires with its TTL.
#[cfg(not(test))]
pub async fn connect(url: &str) -> Result<Coordinator> {
    (scheme::backend_of(url)?.connect)(url).await
}

/// Returns a [`Revoker`](revoke::Revoker) for the service at `url`. This is for a supervisor of your own, in place of `elect revoke`. It
/// reads the [session files](revoke::SessionFile) with `election_core::session_file`.
///
/// # Errors
/// [`ErrorKind::InvalidConfig`] if `url` is invalid. It does not wait for the service.
///
/// # Cancel safety
/// Cancel safe: it changes nothing.
#[cfg(not(test))]
pub async fn revoker(url: &str) -> Result<revoke::Revoker> {
    (scheme::backend_of(url)?.revoker)(url).await
}

/// Runs the Rust blocks of these pages as doc tests.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
#[doc = include_str!("../docs/fencing.md")]
#[doc = include_str!("../docs/operations.md")]
#[doc = include_str!("../docs/shards.md")]
#[doc = include_str!("../docs/who-leads.md")]
struct Documents;

#[cfg(all(doctest, feature = "schedule"))]
#[doc = include_str!("../docs/once.md")]
struct Once;
