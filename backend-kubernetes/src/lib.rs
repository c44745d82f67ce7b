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
pub async fn end_session(url: &str, handle: &str) -> election_core::Result<()> {
    let config = Config::parse(url)?;
    let ended = async {
        let api = api::Api::new(&config, None).await?;
        session::KubernetesSessions { api, timing: config.timing(), owner: None, file: None }
            .end(handle)
            .await
    };
    Box::pin(ended).await.map_err(|error| error.during(election_core::Operation::Close))
}
