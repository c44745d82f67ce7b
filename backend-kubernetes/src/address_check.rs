//! Detects that the API server's address leads to another cluster, while open connections still reach the old one.
//!
//! A cluster has no identity that a candidate's Role may read, so a probe compares the versions of one Lease. Reads are
//! linearizable: on one cluster, a read between two others returns a version between theirs. A copy of the cluster fails
//! that test too, because it lacks the latest renewals.

use std::future::pending;

use election_core::backend::{ProbeResult, until_address_moves};
use election_core::{Loss, Result};

use crate::api::revision;
use crate::session::Session;
use crate::shared::Kubernetes;

/// Ends the session and replaces all connections once the address has moved. Probes twice per TTL.
pub(crate) async fn run(backend: &Kubernetes, session: &Session) {
    if !backend.checks_address {
        return pending().await;
    }
    let identity = "the cluster that has this process's Leases";
    // Connections outlive sessions, so the address may have moved while there was none.
    until_address_moves(identity, backend.timing.ttl * 3 / 2, false, || probe(backend)).await;
    backend.api.disconnect();
    backend.elections.reconnect();
    // Not `Replaced`, after which `elect` allows a grace time: the new cluster elects a leader without waiting.
    session.state.end(Loss::SessionExpired);
}

async fn probe(backend: &Kubernetes) -> Result<ProbeResult> {
    let known = backend.elections.all().into_iter().map(|election| (election.view().lease, election));
    let last_written =
        known.filter(|(lease, _)| lease.uid().is_some()).max_by_key(|(lease, _)| lease.version);
    let Some((before, election)) = last_written else { return Ok(ProbeResult::Same) };

    let found = backend.api.on_new_connections().read(&election.name).await?;
    let found = found.filter(|lease| lease.metadata.uid.as_deref() == before.uid());
    let found = found.map(|lease| revision(lease.metadata.resource_version.as_deref())).transpose()?;
    if found == Some(before.version) {
        return Ok(ProbeResult::Same);
    }
    election.read().await?;
    let after = election.view().lease;
    if after.uid() != before.uid() || after.version < before.version {
        // Either the Lease was deleted or restored, or only some of our connections still reach the old cluster.
        backend.elections.reconnect();
    } else if !found.is_some_and(|found| (before.version..=after.version).contains(&found)) {
        return Ok(ProbeResult::New(format!("a cluster without the latest Lease {}", election.name)));
    }
    Ok(ProbeResult::Same)
}
