//! The API server's address moves, while the old server and the connections to it keep working.

use std::fs;

use anyhow::Result;
use election_conformance::assert_safe;
use tempfile::NamedTempFile;
use testkit::kubernetes::{Kubernetes, KubernetesOptions};
use testkit::proxy::Proxy;
use tokio::time::timeout;

use crate::support::{ELECTION, connect, lead, leases, renewed, ttl};

#[tokio::test(flavor = "multi_thread")]
async fn a_leadership_ends_when_the_address_moves_to_another_cluster() -> Result<()> {
    let old = Kubernetes::start(KubernetesOptions::new()).await?;
    let new = Kubernetes::start(KubernetesOptions::new()).await?;
    // Both clusters accept the administrator's token, and get a namespace with the same name.
    let (on_old, on_new) = (old.namespace().await?, new.namespace().await?);
    let both_cas = NamedTempFile::new()?;
    let [old_ca, new_ca] = [&on_old, &on_new].map(|access| fs::read(access.certificates().authority()));
    fs::write(&both_cas, [old_ca?, new_ca?].concat())?;

    for is_trusted in [false, true] {
        let address = Proxy::to(&old.endpoints()[0]).await?;
        let parameters = if is_trusted { format!("ca={}", both_cas.path().display()) } else { String::new() };
        let coordinator = connect(&on_old.at(&address.endpoint()), &parameters).await?;
        let leader = lead(&coordinator).await?;
        renewed(&leader, 4).await?;

        address.redirect(&new.endpoints()[0]).await?;
        let ended = timeout(ttl() * 3, leader.ended()).await;
        assert_safe!(ended.is_ok(), "it still leads on the old cluster (new CA trusted: {is_trusted})");
        if is_trusted {
            let next = lead(&coordinator).await?;
            renewed(&next, 4).await?;
            let holder = leases(&on_new)?.get(ELECTION).await?.spec.and_then(|spec| spec.holder_identity);
            assert_safe!(
                holder.is_some_and(|holder| !holder.is_empty()),
                "it leads on the old cluster again"
            );
        } else {
            on_old.kubectl(&["delete", "lease", ELECTION]).await?;
        }
    }
    Ok(())
}
