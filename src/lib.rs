//! Leader election for Rust services.
//!
//! One trait, [`Elector`], works with PostgreSQL, Kubernetes, etcd, ZooKeeper, Redis, S3, a custom store, or
//! an embedded Raft or Paxos group that needs no server.
//!
//! ```no_run
//! use election::LeadershipHandle;
//!
//! async fn run() -> election::Result<()> {
//!     tracing_subscriber::fmt().init(); // shows the library's logs, such as why it cannot connect
//!     let coordinator = election::connect("etcd://127.0.0.1:2379").await?;
//!     let worker = coordinator.spawn("billing", work)?;
//!     worker.stopping_on_signal().await; // or pass it to your server's graceful shutdown
//!     worker.shutdown().await?;
//!     coordinator.close().await.ok(); // if this fails, the session expires by itself
//!     Ok(())
//! }
//!
//! async fn work(leadership: LeadershipHandle) -> election::Result<()> {
//!     while let Ok(token) = leadership.check() {
//!         // Do one unit of work here, with an idempotency key or in one fenced transaction.
//!         println!("leading with token {token}");
//!         leadership.sleep(std::time::Duration::from_secs(1)).await?;
//!     }
//!     Ok(())
//! }
//! ```
//!
//! - [`connect`] selects a backend by URL scheme and returns a [`Coordinator`], which owns the connection and the
//!   session.
//! - A [`Worker`] runs your work whenever this process is the leader, or just sets a flag for your own tasks.
//! - [`LeadershipHandle::check`] tells whether the process still leads, and returns the token for
//!   [`fencing`].
//! - [`Elector::observe`] tells any process which candidate leads.
//! - The module `schedule`, behind the feature of that name, runs your work once per tick of a schedule.
//! - [`shards`] spreads many leaderships evenly over the processes.
//! - [`Checkpoint`] is a value that a leader saves for its successors.
//! - [`Coordinator::transfer`] moves the leadership to another candidate.
//! - [`memory`] is a backend for your tests, and for a single instance.
//!
//! Each page of the [`guide`] explains one task. Start with [a leader in your service](guide::service),
//! and follow [the safety rules](guide#safety-rules): a leader can die between an action and its record, so an election alone
//! does not keep a customer from [being charged twice](guide::payments).
//!
//! # Features
//! No feature is enabled by default.
//!
//! | feature | enables |
//! | --- | --- |
//! | `postgres`, `kubernetes`, `etcd`, `zk`, `redis`, `s3`, `raft`, `paxos` | a backend [by URL](connect), and the module of that name with its `Config` |
//! | `sqlx`, `tokio-postgres` | PostgreSQL through your existing sqlx 0.9 or tokio-postgres client, and fences in that client's transactions. `postgres` implies `tokio-postgres` |
//! | `postgres-adapter`, `kubernetes-adapter` | the backend through your existing client of any version, with `Config::with_client`. These features add no client dependency |
//! | `store` | `election::store`, which supports any store with compare-and-swap through an adapter of four methods |
//! | `object-store` | `store`, and an adapter for the `ObjectStore` trait of object_store 0.14 |
//! | `tls-ring`, `tls-aws-lc-rs` | TLS for URLs, with the named crypto provider. A default rustls provider that the process has installed takes precedence |
//! | `zk-tls-aws-lc-rs` | `zk` with TLS. Your application must install a default rustls provider |
//! | `schedule` | `election::schedule`: jobs that run once per tick of a cron expression or a period |
//! | `axum` | `election::axum`: middleware that rejects or redirects requests on non-leaders |
//! | `axum-forward` | `axum`, and `NotLeader::Forward`, which forwards requests to the leader |
//! | `sqlite` | [`fencing::SqlFence`] in transactions of rusqlite 0.32 or later |
//! | `tokio-util` | `LeadershipHandle::cancellation_token` |
//!
//! For TLS, choose the feature that matches the crypto provider that your application already uses with
//! rustls. If it uses none, either feature works. Avoid mixing providers: if two are compiled in and neither
//! is installed as the default, rustls's own config builders panic.
//!
//! To support another service, write an adapter for `store`, or a complete backend based on the crate
//! `election-core`.

#![forbid(unsafe_code)]
#![cfg_attr(docsrs, feature(doc_cfg))]

#[cfg(feature = "axum")]
pub mod axum;
pub mod fencing;
// The guide is excluded from doc tests, because its examples need servers. The package `examples` tests them.
#[cfg(all(doc, not(doctest)))]
mod pages;
// Excluded from unit tests, which never connect. Otherwise rustc would compile every backend again for
// `connect`.
#[cfg(not(test))]
mod scheme;

/// Clocks. All deadlines use `BootClock`, which keeps counting during suspend. `TokioClock` and `ManualClock`
/// are for tests with the [`memory`] backend.
pub mod clock {
    pub use election_core::clock::{BootClock, Clock, Instant, ManualClock, TokioClock};
}

/// The settings that are common to the `Config` of every backend.
pub mod config {
    pub use election_core::{Credential, SessionOptions, Timing, TlsOptions};
}

/// Details of an [`Error`], and the errors that a leader's work may return.
pub mod error {
    pub use election_core::{BoxError, Operation};
}

/// Types for a supervisor that ends the sessions of dead processes. See [`revoker`].
pub mod revoke {
    pub use election_core::backend::Revoker;
    pub use election_core::session_file::SessionFile;
}

pub use election_core::{
    Candidate, CandidateId, CandidateStatus, Checkpoint, Coordinator, ElectionName, Elector, ElectorExt,
    Error, ErrorKind, FencingToken, Health, Leader, LeaderEvent, LeaderEvents, LeaderStatus, Leadership,
    LeadershipGuard, LeadershipHandle, Loss, MAX_CHECKPOINT_BYTES, MAX_NAME_BYTES, MAX_VALUE_BYTES, Result,
    StepDown, StopReason, Worker, WorkerBuilder, async_trait, memory, shutdown_signal,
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
/// | `etcds://`, `etcd://` | `etcd` | an etcd cluster, with or without TLS |
/// | `zks://`, `zk://` | `zk-tls-aws-lc-rs`, `zk` | a ZooKeeper ensemble, with or without TLS |
/// | `rediss://`, `redis://` | `redis` | a single Redis or Valkey primary, with or without TLS |
/// | `s3://` | `s3` | a bucket in S3, or in a compatible store with conditional writes |
/// | `rafts://`, `raft://` | `raft` | an embedded Raft group, as a member or as a client, with or without TLS |
/// | `paxos+tls://`, `paxos://` | `paxos` | an embedded Paxos group, which is used like Raft but needs no disk |
/// | `memory://` | | [none](memory#the-url): every process with this URL leads. For a single instance, and for tests |
///
/// TLS also requires [a crypto provider](crate#features), and `kubernetes://` always requires one. Without a
/// provider, `postgres://` connects in plain text unless its `sslmode` requires TLS.
///
/// Every scheme except `memory://` accepts all parameters of [`SessionOptions`](config::SessionOptions), such
/// as `ttl=5s`. Backend-specific parameters are documented on the backend's `Config` type:
/// `postgres::Config`, `etcd::Config` and so on.
///
/// To deserialise the settings with serde, to supply a [`Credential`](config::Credential) from memory or from
/// a callback, or to use your existing client, create the `Config` yourself and pass it to
/// [`Coordinator::connect`].
///
/// An unreachable service is not an error, because the service may start after this process. The coordinator
/// logs the failure and keeps retrying. Until the coordinator connects, campaigns fail with
/// [`ErrorKind::Unavailable`], which a [`Worker`] retries.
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

/// Returns a [`Revoker`](revoke::Revoker), which ends the sessions of dead processes in the service at `url`.
///
/// Use this function to write a custom supervisor instead of running `elect revoke`. The supervisor reads the
/// [session files](revoke::SessionFile) with `election_core::session_file`.
///
/// # Errors
/// [`ErrorKind::InvalidConfig`] if `url` is invalid. This function does not wait for the service to be
/// reachable.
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
#[doc = include_str!("../docs/checkpoints.md")]
#[doc = include_str!("../docs/shards.md")]
#[doc = include_str!("../docs/who-leads.md")]
struct Documents;

#[cfg(all(doctest, feature = "schedule"))]
#[doc = include_str!("../docs/jobs.md")]
struct Jobs;
