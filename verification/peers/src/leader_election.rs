//! A candidate that uses kube-leader-election.
//!
//! The candidate calls `try_acquire_or_renew` three times per TTL, as the crate's documentation recommends,
//! and leads while the latest call acquired the Lease. Unlike the crate's example, it also stops leading if a
//! call fails or takes too long.

use std::time::Duration;

use anyhow::{Result, ensure};
use kube_leader_election::{Error, LeaseLock, LeaseLockParams, LeaseLockResult};
use kube4::{Client, Config, config::Kubeconfig};
use tokio::time::{sleep, timeout};

use crate::candidate::Candidate;

pub async fn run(candidate: &Candidate, kubeconfig: &str, election: &str, ttl: Duration) -> Result<()> {
    ensure!(ttl.as_secs() >= 1, "kube-leader-election needs a TTL of at least 1 s, not {ttl:?}");
    let config =
        Config::from_custom_kubeconfig(Kubeconfig::read_from(kubeconfig)?, &Default::default()).await?;
    let namespace = config.default_namespace.clone();
    let client = Client::try_from(config)?;
    // The client connects with its first request.
    client.apiserver_version().await?;
    let params = LeaseLockParams {
        lease_name: election.into(),
        holder_id: candidate.identity.clone(),
        lease_ttl: ttl,
    };
    let lock = LeaseLock::new(client, &namespace, params);

    let campaign = async {
        loop {
            let answer = timeout(ttl / 3, lock.try_acquire_or_renew()).await;
            candidate.set_leading(matches!(answer, Ok(Ok(LeaseLockResult::Acquired(_)))));
            if !matches!(answer, Ok(Ok(_))) {
                eprintln!("{answer:?}");
            }
            // Candidates that start together must not stay in step: two that find the Lease expired at once both win.
            sleep((ttl / 3).mul_f64(rand::random_range(0.8..1.0))).await;
        }
    };
    candidate.run(campaign).await?;
    match lock.step_down().await {
        Ok(()) | Err(Error::ReleaseLockWhenNotLeading { .. }) => Ok(()),
        Err(error) => Err(error.into()),
    }
}
