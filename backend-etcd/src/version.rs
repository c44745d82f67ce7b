//! Refuses clusters whose version is known to lose acknowledged writes.

use std::time::Duration;

use election_core::backend::{lossy_version, should_log};
use election_core::{Operation, Result};
use futures::future::join_all;

use crate::servers::Servers;

/// After a crash, a member of these releases can skip committed entries.
const LOSSY: [&str; 3] = ["3.5.0", "3.5.1", "3.5.2"];

/// Asks each server for its version. Returns whether any server has answered, even if only to refuse the request,
/// as recent versions do for users other than root.
///
/// # Errors
/// `InvalidConfig` if a member of a cluster with several members has a version that loses writes.
pub(crate) async fn check(servers: &Servers, patience: Duration) -> Result<bool> {
    let checks = (0..servers.len()).map(async |index| {
        let status = servers.call_at(index, Operation::Connect, patience, |client| {
            let mut client = client.maintenance_client();
            async move { client.status().await }
        });
        let version = match status.await {
            Ok(status) if LOSSY.contains(&status.version()) => status.version().to_owned(),
            answer => return Ok(!answer.is_err_and(|error| error.is_retryable())),
        };
        let members = servers.call_at(index, Operation::Connect, patience, |client| {
            let mut client = client.cluster_client();
            async move { client.member_list().await }
        });
        if members.await?.members().len() > 1 {
            return Err(lossy_version(servers.name(index), &version, "etcd issue 13766", "3.5.6"));
        }
        if should_log("etcd version") {
            tracing::warn!(
                version,
                "this version of etcd can lose acknowledged writes in a crash: upgrade to 3.5.6 or later"
            );
        }
        Ok(true)
    });
    join_all(checks).await.into_iter().try_fold(false, |any, answered| Ok(any | answered?))
}
