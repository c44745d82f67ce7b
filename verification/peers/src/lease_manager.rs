//! A candidate that uses kube-lease-manager in what its documentation calls the fully automated way. The
//! candidate leads while the channel that `watch` returns reports leadership.

use std::time::Duration;

use anyhow::{Result, ensure};
use kube::{Client, Config, config::Kubeconfig};
use kube_lease_manager::{DEFAULT_LEASE_GRACE_SECONDS, LeaseManagerBuilder};

use crate::candidate::Candidate;

pub async fn run(candidate: &Candidate, kubeconfig: &str, election: &str, ttl: Duration) -> Result<()> {
    ensure!(ttl.as_secs() >= 2, "kube-lease-manager needs a TTL of at least 2 s, not {ttl:?}");
    let grace = (ttl.as_secs() / 3).clamp(1, DEFAULT_LEASE_GRACE_SECONDS);
    let mut config =
        Config::from_custom_kubeconfig(Kubeconfig::read_from(kubeconfig)?, &Default::default()).await?;
    // A renewal without an answer fails before the Lease expires. By default kube would go on waiting.
    let limit = Some(Duration::from_secs(grace) / 2);
    (config.connect_timeout, config.read_timeout, config.write_timeout) = (limit, limit, limit);
    config.reset_reader_on_write = true;
    let namespace = config.default_namespace.clone();
    let manager = LeaseManagerBuilder::new(Client::try_from(config)?, election)
        .with_namespace(namespace)
        .with_identity(&candidate.identity)
        .with_duration(ttl.as_secs())
        .with_grace(grace)
        .build()
        .await?;

    let (mut channel, task) = manager.watch().await;
    let campaign = async {
        while channel.changed().await.is_ok() {
            candidate.set_leading(*channel.borrow_and_update());
        }
    };
    candidate.run(campaign).await?;
    // The task releases the Lease when the channel closes.
    drop(channel);
    task.await??;
    Ok(())
}
