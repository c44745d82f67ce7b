//! Leader election on a Kubernetes Lease: the backend of `election` for `kubernetes://`.

mod api;
mod campaign;
mod clock;
mod config;
mod connection;
mod coordinator;
mod election;
mod error;
mod label;
mod lease;
mod observe;
mod pod;
mod rights;
mod session;
mod session_leases;
mod shared;
mod waiters;
mod watch;

use std::sync::Arc;

pub use config::Config;
pub use coordinator::KubernetesCoordinator;
pub use kube;
pub use lease::lease_name;

/// Connects to the cluster of a URL: see [`Config`] for its parameters.
///
/// # Errors
/// As [`Config::parse`] and [`KubernetesCoordinator::connect`].
///
/// # Cancel safety
/// Cancel safe.
pub async fn connect(url: &str) -> election_core::Result<Arc<KubernetesCoordinator>> {
    KubernetesCoordinator::connect(Config::parse(url)?).await
}
