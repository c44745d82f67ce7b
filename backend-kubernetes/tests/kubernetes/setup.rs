//! Rights, credentials, and mistakes in the configuration.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result};
use election_core::{Coordinator, Error, Kind};
use futures::future::try_join_all;
use serde_json::{Value, json};
use testkit::kubernetes::Access;
use testkit::until;
use tokio::time::sleep;

use crate::support::{
    Campaign, ELECTION, HANG, LEASES, LONG, connect, lead, leases, namespace, observe, renewed, sees_leader,
    ttl,
};

fn assert_error(error: &Error, kind: Kind, says: &str) {
    assert_eq!(error.kind(), kind, "{error}");
    assert!(error.to_string().contains(says), "{error}");
}

/// Returns the error of connecting, or else of campaigning.
async fn refusal(access: &Access, parameters: &str) -> Result<Error> {
    match connect(access, parameters).await {
        Ok(coordinator) => Campaign::start(&coordinator).result().await?.err().context("elected"),
        Err(error) => error.downcast(),
    }
}

/// Returns a URL whose kubeconfig is that of `access` after a change.
fn url_with(access: &Access, change: impl FnOnce(&mut Value)) -> Result<String> {
    let mut kubeconfig = serde_json::from_slice(&fs::read(access.kubeconfig()?)?)?;
    change(&mut kubeconfig);
    let path = access.kubeconfig()?.with_extension("changed");
    fs::write(&path, kubeconfig.to_string())?;
    Ok(format!("kubernetes://?kubeconfig={}&ttl={}ms", path.display(), ttl().as_millis()))
}

#[tokio::test(flavor = "multi_thread")]
async fn each_missing_verb_is_named() -> Result<()> {
    let Some(admin) = namespace().await? else { return Ok(()) };
    let (group, resource, verbs) = LEASES;
    let admin = &admin;
    try_join_all(verbs.iter().map(|missing| async move {
        let others: Vec<_> = verbs.iter().copied().filter(|verb| verb != missing).collect();
        let account = admin.service_account(missing, &[(group, resource, &others)]).await?;
        let says = format!("resources: [leases], verbs: [{missing}]}} in namespace {}", admin.namespace());
        assert_error(&refusal(&account, LONG).await?, Kind::PermissionDenied, &says);
        anyhow::Ok(())
    }))
    .await?;
    let error =
        refusal(&admin.service_account("none", &[]).await?, &format!("{LONG}&label=yes&pod=a")).await?;
    assert_error(&error, Kind::PermissionDenied, "[leases], verbs: [list, watch, create, update, delete]");
    assert_error(&error, Kind::PermissionDenied, "[pods], verbs: [list, patch]");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_smallest_roles_suffice_to_campaign_and_to_observe() -> Result<()> {
    let Some(admin) = namespace().await? else { return Ok(()) };
    let candidate = connect(&admin.service_account("candidate", &[LEASES]).await?, "").await?;
    let reader = admin.service_account("reader", &[(LEASES.0, LEASES.1, &["list", "watch"])]).await?;
    let watching = connect(&reader, "").await?;
    let leader = lead(&candidate).await?;
    let _waiting = Campaign::with_value(&candidate, vec![7; 1000]);
    crate::support::session_leases(&admin, 2).await?;
    crate::support::candidates(&watching, 2).await?;
    sees_leader(&mut observe(&watching)?, &leader).await?;
    Ok(candidate.close().await?)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_right_that_is_taken_away_is_named() -> Result<()> {
    let Some(admin) = namespace().await? else { return Ok(()) };
    let account = admin.service_account("candidate", &[LEASES]).await?;
    let coordinator = connect(&account, "").await?;
    lead(&coordinator).await?.resign().await?;
    let rules = json!({ "rules": [{ "apiGroups": [LEASES.0], "resources": [LEASES.1], "verbs": ["list", "watch", "create"] }] });
    admin.kubectl(&["patch", "role", "candidate", "--patch", &rules.to_string()]).await?;
    let error =
        until("a refusal", HANG, || async { Ok(Campaign::start(&coordinator).result().await?.err()) })
            .await?;
    assert_error(&error, Kind::PermissionDenied, "cannot update leases in namespace");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leadership_survives_the_rotation_of_its_token() -> Result<()> {
    let Some(admin) = namespace().await? else { return Ok(()) };
    let (old, new) =
        (admin.service_account("old", &[LEASES]).await?, admin.service_account("new", &[LEASES]).await?);
    let file = tempfile::NamedTempFile::new()?;
    fs::write(&file, old.token())?;
    let url = url_with(&admin, |config| config["users"][0]["user"] = json!({ "tokenFile": file.path() }))?;
    let leader = lead(&*election_kubernetes::connect(&url).await?).await?;

    fs::write(&file, new.token())?;
    admin.kubectl(&["delete", "serviceaccount", "old"]).await?;
    let probe = leases(&old)?;
    until("the end of the old token", HANG, || async {
        sleep(Duration::from_millis(200)).await;
        let listed = probe.list(&Default::default()).await;
        Ok(matches!(listed, Err(kube::Error::Api(status)) if status.code == 401).then_some(()))
    })
    .await?;
    renewed(&leader, 2).await
}

#[tokio::test(flavor = "multi_thread")]
async fn mistakes_in_the_configuration_are_explained_without_secrets() -> Result<()> {
    let Some(admin) = namespace().await? else { return Ok(()) };
    let error = refusal(&admin.with_token("a-secret"), "").await?;
    assert_error(&error, Kind::PermissionDenied, "the credentials were rejected");
    assert!(!format!("{error:?}").contains("a-secret"), "{error:?}");
    assert_error(
        &refusal(&admin, "namespace=none").await?,
        Kind::InvalidConfig,
        "check that the namespace exists",
    );
    assert_error(&refusal(&admin, "context=none").await?, Kind::InvalidConfig, "cannot use the kubeconfig");
    assert_error(&refusal(&admin, "kubeconfig=/none").await?, Kind::InvalidConfig, "/none");

    let damaged = url_with(&admin, |config| config["users"] = json!("a-secret"))?;
    let error = election_kubernetes::connect(&damaged).await.unwrap_err();
    assert_error(&error, Kind::InvalidConfig, "not a kubeconfig");
    assert!(!format!("{error:?}").contains("a-secret"), "{error:?}");
    let other_name =
        url_with(&admin, |config| config["clusters"][0]["cluster"]["tls-server-name"] = json!("other"))?;
    let error = election_kubernetes::connect(&other_name).await.unwrap_err();
    assert_error(&error, Kind::PermissionDenied, "certificate is not trusted");
    let error = election_kubernetes::end_session(&admin.url()?, "a,b").await.unwrap_err();
    assert_error(&error, Kind::InvalidConfig, "the session is not one of this backend");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_comes_up_later_is_used() -> Result<()> {
    let Some(admin) = namespace().await? else { return Ok(()) };
    let link = crate::support::link().await?;
    link.cut().await?;
    let coordinator = connect(&admin.at(&link.endpoint()), "").await?;
    assert_error(
        &coordinator.candidates(ELECTION).await.unwrap_err(),
        Kind::Unavailable,
        "Connection refused",
    );
    let campaign = Campaign::start(&coordinator);
    link.heal().await?;
    campaign.wins().await.map(drop)
}
