//! Running in a pod, labelling the leader's pod, and validating manifests.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result};
use election_core::{Candidate, ErrorKind};
use k8s_openapi::api::core::v1::Pod;
use kube::api::{ListParams, PostParams};
use kube::{Api, ResourceExt};
use serde_json::json;
use testkit::kubernetes::{Access, Rule};
use testkit::need::{self, Tool};
use testkit::process::Process;
use testkit::until;
use tokio::time::sleep;

use crate::setup::assert_error;
use crate::support::{
    Campaign, HANG, LEASES, LONG, candidates, child, connect, connect_url, failure, lead, lead_and_queue,
    leases, link, list_if_child, namespace, run_again, session_leases, ttl,
};

const PODS: Rule = ("", "pods", &["list", "patch"]);

async fn create_pod(admin: &Access, name: &str) -> Result<Pod> {
    let spec = json!({ "serviceAccountName": "billing", "containers": [{ "name": "a", "image": "a" }] });
    let pod = json!({ "metadata": { "name": name }, "spec": spec });
    let pods = Api::default_namespaced(admin.client()?);
    Ok(pods.create(&PostParams::default(), &serde_json::from_value(pod)?).await?)
}

/// Waits until a Service with the leader's label as its selector would route to exactly these pods.
async fn labelled(admin: &Access, expected: &[&str]) -> Result<()> {
    let pods = Api::<Pod>::default_namespaced(admin.client()?);
    until(format!("the label on {expected:?}"), HANG, || async {
        sleep(Duration::from_millis(50)).await;
        let found = pods.list(&ListParams::default().labels("leader.election/billing=true")).await?;
        Ok(found.iter().map(ResourceExt::name_any).eq(expected.iter().copied()).then_some(()))
    })
    .await
}

/// The test runs itself as a child process, in a mount namespace that imitates a pod.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended: exceeds CI's time budget"]
async fn in_a_pod_nothing_needs_to_be_configured() -> Result<()> {
    if let Ok(url) = std::env::var("URL_IN_THE_POD") {
        let _leader = lead(&connect_url(&url).await?).await?;
        return std::future::pending().await;
    }
    need::require(Tool::Namespaces)?;
    let admin = namespace().await?;
    let pod = create_pod(&admin, "billing-0").await?;
    admin.service_account("billing", &[LEASES, PODS]).await?;
    let leader = lead(&connect(&admin, LONG).await?).await?;
    let mut itself = run_again("pods::in_a_pod_nothing_needs_to_be_configured")?;
    itself.env("URL_IN_THE_POD", format!("kubernetes://?label=yes&ttl={}ms", ttl().as_millis()));
    let (in_pod, _) = admin.token_of_pod("billing", "billing-0").await?.in_pod(itself)?;
    let _process = Process::start(&in_pod, |command| {
        command.stdout(std::process::Stdio::null());
    })?;

    let own = session_leases(&admin, 1).await?;
    let owner = own[0].owner_references().first().context("the waiting process's Lease has no owner")?;
    assert_eq!((&*owner.kind, &*owner.name, Some(owner.uid.clone())), ("Pod", "billing-0", pod.uid()));
    labelled(&admin, &[]).await?;
    leader.resign().await?;
    labelled(&admin, &["billing-0"]).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended: exceeds CI's time budget"]
async fn in_a_pod_a_role_without_delete_is_accepted_with_a_warning() -> Result<()> {
    if let Ok(url) = std::env::var("URL_IN_THE_POD") {
        testkit::log::record();
        let coordinator = connect_url(&url).await?;
        let leader = lead(&coordinator).await?;
        // A large value is stored in a separate Lease, which closing the session tries to delete.
        let next = Campaign::with_value(&coordinator, vec![7; 1000]);
        candidates(&coordinator, 2).await?;
        leader.resign().await?;
        let _successor = next.wins().await?;
        coordinator.close().await?;
        let warnings = testkit::log::lines(&["WARN", "delete"]);
        assert_eq!(warnings.len(), 1, "{warnings:?}");
        assert!(warnings[0].contains("resources: [leases], verbs: [delete]"), "{warnings:?}");
        return Ok(());
    }
    need::require(Tool::Namespaces)?;
    let admin = namespace().await?;
    create_pod(&admin, "billing-0").await?;
    admin.service_account("billing", &[(LEASES.0, LEASES.1, &["list", "watch", "create", "update"])]).await?;
    let mut itself = run_again("pods::in_a_pod_a_role_without_delete_is_accepted_with_a_warning")?;
    itself.env("URL_IN_THE_POD", format!("kubernetes://?{LONG}"));
    let (in_pod, _) = admin.token_of_pod("billing", "billing-0").await?.in_pod(itself)?;
    assert_eq!(failure(in_pod).await?, None);

    // The test cluster runs no garbage collector, so check only that the pod owns the remaining Leases.
    let remaining = leases(&admin)?.list(&ListParams::default().labels("election/session")).await?.items;
    assert!(!remaining.is_empty(), "not exercised: the session had no Lease");
    for lease in &remaining {
        assert!(lease.owner_references().iter().any(|owner| owner.name == "billing-0"), "{lease:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended: exceeds CI's time budget"]
async fn in_a_pod_a_damaged_kubeconfig_is_an_error() -> Result<()> {
    if let Some(listed) = list_if_child().await {
        return listed;
    }
    need::require(Tool::Namespaces)?;
    let admin = namespace().await?;
    let home = tempfile::tempdir()?;
    let file = home.path().join(".kube/config");
    let run = async |variable: &str, value: &std::ffi::OsStr| {
        let mut itself =
            child("pods::in_a_pod_a_damaged_kubeconfig_is_an_error", "kubernetes://?timeout=30s")?;
        itself.env(variable, value);
        failure(admin.in_pod(itself)?.0).await
    };
    let is_refused =
        |error: Option<String>| error.is_some_and(|error| error.contains("cannot use the kubeconfig"));
    assert_eq!(run("HOME", home.path().as_ref()).await?, None);
    assert!(is_refused(run("KUBECONFIG", file.as_ref()).await?), "a missing file");
    // As with kubectl, one of the files in a `KUBECONFIG` list may be missing.
    assert_eq!(run("KUBECONFIG", &std::env::join_paths([&file, &admin.kubeconfig()?])?).await?, None);

    let whole = fs::read(admin.kubeconfig()?)?;
    fs::create_dir(home.path().join(".kube"))?;
    for length in [0, whole.len() / 2] {
        fs::write(&file, &whole[..length])?;
        assert!(is_refused(run("KUBECONFIG", file.as_ref()).await?), "{length} bytes");
        assert!(is_refused(run("HOME", home.path().as_ref()).await?), "{length} bytes");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended: exceeds CI's time budget"]
async fn the_label_follows_the_leader_also_from_a_pod_that_is_cut_off() -> Result<()> {
    let admin = namespace().await?;
    let account = admin.service_account("billing", &[LEASES, PODS]).await?;
    let link = link().await?;
    let _ = (create_pod(&admin, "a").await?, create_pod(&admin, "b").await?);
    let first = connect(&account.at(&link.endpoint()), "label=yes&pod=a").await?;
    let second = connect(&account, "label=yes&pod=b").await?;
    let (leader, next) = lead_and_queue(&first, &second).await?;
    labelled(&admin, &["a"]).await?;
    link.sever();
    let successor = next.succeeds(&leader).await?;
    labelled(&admin, &["b"]).await?;

    // Simulate a label request from the former leader that arrives late.
    admin.kubectl(&["label", "pod", "a", "leader.election/billing=true"]).await?;
    labelled(&admin, &["b"]).await?;
    successor.resign().await?;
    labelled(&admin, &[]).await?;
    let error = second.elector(&"x".repeat(64))?.campaign(Candidate::new("b")?).await.unwrap_err();
    assert_error(&error, ErrorKind::InvalidConfig, "a label allows only 63");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_waiting_candidate_removes_a_stale_label_from_its_pod() -> Result<()> {
    let admin = namespace().await?;
    let account = admin.service_account("billing", &[LEASES, PODS]).await?;
    create_pod(&admin, "a").await?;
    // Simulate a leader that crashed in this pod, and a successor that does not manage labels.
    admin.kubectl(&["label", "pod", "a", "leader.election/billing=true"]).await?;
    let leader = lead(&connect(&admin, LONG).await?).await?;
    let restarted = connect(&account, &format!("{LONG}&label=yes&pod=a")).await?;
    let next = Campaign::queued(&restarted, 2).await?;
    labelled(&admin, &[]).await?;

    // A waiting candidate keeps the label if the leader is in the same process.
    leader.resign().await?;
    let _successor = next.wins().await?;
    labelled(&admin, &["a"]).await?;
    let _waiting = Campaign::queued(&restarted, 2).await?;
    labelled(&admin, &["a"]).await
}

/// This test is in this crate because the tests of `backend-paxos` have no API server.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended: exceeds CI's time budget"]
async fn the_api_server_accepts_the_manifest_of_paxos() -> Result<()> {
    let admin = namespace().await?;
    let manifest = concat!(env!("CARGO_MANIFEST_DIR"), "/../backend-paxos/deploy/kubernetes.yaml");
    let applied = admin.kubectl(&["apply", "--validate=strict", "--filename", manifest]).await?;
    assert_eq!(applied.lines().filter(|line| line.ends_with(" created")).count(), 4, "{applied}");
    Ok(())
}
