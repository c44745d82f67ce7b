//! Tests elections that are shared with client-go's `leaderelection`, and how `kubectl` displays them.
//! client-go has no queue, so the common interoperability tests in `laws.rs` do not apply.

use std::{sync::Arc, time::Duration};

use anyhow::Result;
use election_conformance::{assert_not_expired, assert_safe};
use election_core::{Coordinator, Elector};
use history::Stamp;
use testkit::{
    kubernetes::{Access, CANDIDATE_RIGHTS, ClientGo, Kubernetes},
    need::{self, Tool},
    proxy::Proxy,
    service::slowed,
    until,
};
use tokio::time::{sleep, timeout};

use crate::helpers::{SOON, assert_waits, campaign, vacant, won, won_by};

const LEASE: &str = "billing";

fn ttl() -> Duration {
    slowed(Duration::from_secs(3))
}

/// A namespace that this library ("ours") shares with client-go ("theirs"). Each library has the permissions that it
/// documents. Our coordinator connects through a proxy that the test can sever.
struct Mixed {
    admin: Access,
    theirs: Access,
    elector: Arc<dyn Elector>,
    _coordinator: Coordinator,
    link: Proxy,
}

impl Mixed {
    async fn start() -> Result<Self> {
        need::require(Tool::ClientGo)?;
        let kubernetes = Kubernetes::shared().await?;
        let admin = kubernetes.namespace().await?;
        let rights = ("coordination.k8s.io", "leases", &["get", "create", "update"][..]);
        let theirs = admin.service_account("theirs", &[rights]).await?;
        // The first start compiles the Go program. Do that now, so that no session has to survive the build.
        ClientGo::join(&theirs, "another", "first", ttl()).await?.leads().await?;
        let link = Proxy::to(&kubernetes.endpoints()[0]).await?;
        let url = admin.service_account("ours", &[CANDIDATE_RIGHTS]).await?.at(&link.endpoint()).url()?;
        let coordinator = election::connect(&format!("{url}&ttl={}s", ttl().as_secs())).await?;
        Ok(Self { admin, theirs, elector: coordinator.elector(LEASE)?, _coordinator: coordinator, link })
    }

    async fn theirs(&self) -> Result<ClientGo> {
        ClientGo::join(&self.theirs, LEASE, "theirs", ttl()).await
    }

    /// Returns a field of the Lease, as `kubectl` prints it.
    async fn field(&self, path: &str) -> Result<String> {
        self.admin.kubectl(&["get", "lease", LEASE, "--output", &format!("jsonpath={{{path}}}")]).await
    }

    /// Waits until this library's candidate `id` is in the queue.
    async fn queued(&self, id: &str) -> Result<()> {
        let is_queued =
            || async { Ok(self.field(".metadata.annotations").await?.contains(id).then_some(())) };
        until(format!("{id} to wait"), SOON, is_queued).await
    }
}

/// Each library leads for two lease durations while the other waits, which shows that each recognizes the other's
/// renewals.
#[tokio::test(flavor = "multi_thread")]
async fn we_take_turns() -> Result<()> {
    let mixed = Mixed::start().await?;
    let mut events = mixed.elector.observe();
    let first = won(campaign(&mixed.elector, "ours", "our value")).await?;
    won_by(&mut events, "our value").await?;
    let mut theirs = mixed.theirs().await?;
    theirs.sees("ours").await.inspect_err(|_| assert_not_expired(&first))?;
    sleep(ttl() * 2).await;
    let has_led = theirs.has_led();
    first.check()?;
    assert_safe!(!has_led, "they lead while we do");

    first.save_checkpoint("cursor").await?;
    let first_token = first.token();
    first.resign().await?;
    theirs.leads().await?;
    let their_lead = won_by(&mut events, "").await?;
    assert_eq!(their_lead.id, theirs.identity());
    assert_safe!(their_lead.token > first_token, "tokens increase across the two libraries");

    let mut second = campaign(&mixed.elector, "again", "our second value");
    sleep(ttl() * 2).await;
    assert_waits(&mut second).await;
    theirs.resign().await?;
    let second = won(second).await?;
    assert_safe!(second.token() > their_lead.token, "tokens increase across the two libraries");
    assert_eq!(won_by(&mut events, "our second value").await?.token, second.token());
    assert_eq!(
        second.load_checkpoint().await?.value,
        "cursor",
        "SAFETY BROKEN: their writes have lost the checkpoint"
    );
    second.resign().await?;
    vacant(&mut events).await
}

#[tokio::test(flavor = "multi_thread")]
async fn we_lead_in_our_order_after_their_leader_has_crashed() -> Result<()> {
    let mixed = Mixed::start().await?;
    let mut theirs = mixed.theirs().await?;
    theirs.leads().await?;
    let mut first = campaign(&mixed.elector, "first", "");
    mixed.queued("first").await?;
    let mut second = campaign(&mixed.elector, "second", "");
    mixed.queued("second").await?;
    // client-go's renewals must preserve the queue that this library stores in the Lease's annotations.
    let renewed = mixed.field(".spec.renewTime").await?;
    until("their renewal", SOON, || async {
        Ok((mixed.field(".spec.renewTime").await? != renewed).then_some(()))
    })
    .await?;
    drop(theirs);
    assert_waits(&mut first).await;
    let first = won(first).await?;
    assert_waits(&mut second).await;
    first.resign().await?;
    won(second).await?.check()?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn they_lead_only_after_our_leader_that_is_cut_off_has_stopped() -> Result<()> {
    let mixed = Mixed::start().await?;
    let ours = won(campaign(&mixed.elector, "ours", "")).await?;
    let mut theirs = mixed.theirs().await?;
    theirs.sees("ours").await.inspect_err(|_| assert_not_expired(&ours))?;
    let mut last_act = Stamp::now();
    ours.check()?;
    mixed.link.sever();
    let acts = async {
        while let (now, Ok(_)) = (Stamp::now(), ours.check()) {
            last_act = now;
            sleep(Duration::from_millis(1)).await;
        }
    };
    timeout(SOON, acts).await?;
    assert_safe!(theirs.leads().await? > last_act.mono_ns, "they led while we did");

    // Neither our late renewal nor our late resignation may take the Lease from client-go.
    mixed.link.heal().await?;
    let _ = ours.resign().await;
    let leader =
        until("our view of their leader", SOON, || async { Ok(mixed.elector.leader().await.ok().flatten()) });
    assert_eq!(leader.await?.id, theirs.identity());
    assert_eq!(mixed.field(".spec.holderIdentity").await?, theirs.identity());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn kubectl_shows_holder_duration_times_and_transitions() -> Result<()> {
    let mixed = Mixed::start().await?;
    let mut theirs = mixed.theirs().await?;
    theirs.leads().await?;
    let their_time = mixed.field(".spec.acquireTime").await?;
    let ours = campaign(&mixed.elector, "ours", "");
    mixed.queued("ours").await?;
    theirs.resign().await?;
    let ours = won(ours).await?;

    let table = mixed.admin.kubectl(&["get", "lease", LEASE]).await?;
    let words: Vec<&str> = table.split_whitespace().collect();
    assert!(words[..4] == ["NAME", "HOLDER", "AGE", LEASE] && words[4].starts_with("ours_"), "{table}");
    assert_eq!(mixed.field(".spec.leaseDurationSeconds").await?, ttl().as_secs().to_string());
    assert_eq!(mixed.field(".spec.leaseTransitions").await?, "1");
    // The timestamps can be compared as strings, because they are in UTC and have a fixed number of digits.
    let (acquired, renewed) =
        (mixed.field(".spec.acquireTime").await?, mixed.field(".spec.renewTime").await?);
    assert!(their_time < acquired && acquired <= renewed, "{their_time}, {acquired}, {renewed}");
    until("our renewal", SOON, || async {
        Ok((mixed.field(".spec.renewTime").await? > renewed).then_some(()))
    })
    .await?;
    assert_eq!(mixed.field(".spec.acquireTime").await?, acquired);

    let mut theirs = mixed.theirs().await?;
    ours.resign().await?;
    theirs.leads().await?;
    assert_eq!(mixed.field(".spec.leaseTransitions").await?, "2");
    Ok(())
}
