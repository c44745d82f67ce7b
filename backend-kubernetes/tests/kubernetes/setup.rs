//! Permissions, credentials and configuration errors.

use std::fs;

use anyhow::{Context, Result};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use election_core::{Candidate, Coordinator, Error, ErrorKind};
use futures::future::try_join_all;
use k8s_openapi::api::core::v1::ResourceQuota;
use kube::Api;
use kube::api::{Patch, PatchParams, PostParams};
use serde_json::{Value, json};
use testkit::kubernetes::Access;
use testkit::tls::Certificates;
use testkit::{until, within};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::TcpListener;

use crate::support::{
    Campaign, ELECTION, HANG, LEASES, LONG, connect, connect_url, lead, leases, namespace, observe, renewed,
    rivals, sees_leader, ttl,
};

pub(crate) fn assert_error(error: &Error, kind: ErrorKind, says: &str) {
    assert_eq!(error.kind(), kind, "{error}");
    assert!(error.to_string().contains(says), "{error}");
}

/// Asserts that the next request fails as `Unavailable`, with `says` in its error.
pub(crate) async fn assert_unavailable(coordinator: &Coordinator, says: &str) {
    assert_error(&coordinator.candidates(ELECTION).await.unwrap_err(), ErrorKind::Unavailable, says);
}

/// Returns the error from connecting or, if connecting succeeds, the error from campaigning.
async fn refusal(access: &Access, parameters: &str) -> Result<Error> {
    match connect(access, parameters).await {
        Ok(coordinator) => Campaign::start(&coordinator).result().await?.err().context("elected"),
        Err(error) => error.downcast(),
    }
}

/// Applies `change` to a copy of the kubeconfig of `access`, and returns a URL that uses the copy.
fn url_with(access: &Access, change: impl FnOnce(&mut Value)) -> Result<String> {
    let mut kubeconfig = serde_json::from_slice(&fs::read(access.kubeconfig()?)?)?;
    change(&mut kubeconfig);
    let path = access.kubeconfig()?.with_extension("changed");
    fs::write(&path, kubeconfig.to_string())?;
    Ok(format!("kubernetes://?kubeconfig={}&ttl={}ms", path.display(), ttl().as_millis()))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended: exceeds CI's time budget"]
async fn each_missing_verb_is_named() -> Result<()> {
    let admin = namespace().await?;
    let (group, resource, verbs) = LEASES;
    let admin = &admin;
    try_join_all(verbs.iter().map(|missing| async move {
        let others: Vec<_> = verbs.iter().copied().filter(|verb| verb != missing).collect();
        let account = admin.service_account(missing, &[(group, resource, &others)]).await?;
        let says = format!("resources: [leases], verbs: [{missing}]}} in namespace {}", admin.namespace());
        assert_error(&refusal(&account, LONG).await?, ErrorKind::PermissionDenied, &says);
        anyhow::Ok(())
    }))
    .await?;
    let error =
        refusal(&admin.service_account("none", &[]).await?, &format!("{LONG}&label=yes&pod=a")).await?;
    for says in ["[leases], verbs: [list, watch, create, update, delete]", "[pods], verbs: [list, patch]"] {
        assert_error(&error, ErrorKind::PermissionDenied, says);
    }
    assert!(!error.to_string().contains("resourceNames"), "{error}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_role_with_resource_names_is_told_to_drop_them() -> Result<()> {
    let admin = namespace().await?;
    let account = admin.service_account("named", &[LEASES]).await?;
    let rule = json!({ "apiGroups": [LEASES.0], "resources": [LEASES.1], "verbs": LEASES.2, "resourceNames": [ELECTION] });
    admin.kubectl(&["patch", "role", "named", "--patch", &json!({ "rules": [rule] }).to_string()]).await?;
    let error = until("a refusal", HANG, || async { Ok(connect(&account, LONG).await.err()) }).await?;
    assert_error(&error.downcast()?, ErrorKind::PermissionDenied, "remove `resourceNames`");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_full_quota_costs_no_leadership_and_is_named() -> Result<()> {
    let admin = namespace().await?;
    let (link, first, second) = rivals(&admin, "").await?;
    let leader = lead(&first).await?;
    let other = Campaign::in_election(&second, "other", Vec::new()).wins().await?;
    // The test cluster runs no quota controller, so the test sets the quota's usage itself.
    let two = json!({ "count/leases.coordination.k8s.io": "2" });
    let quota = json!({ "metadata": { "name": "leases" }, "spec": { "hard": two } });
    let quotas = Api::<ResourceQuota>::default_namespaced(admin.client()?);
    quotas.create(&PostParams::default(), &serde_json::from_value(quota)?).await?;
    let full = Patch::Merge(json!({ "status": { "hard": two, "used": two } }));
    quotas.patch_status("leases", &PatchParams::default(), &full).await?;
    let probe = serde_json::from_value(json!({ "metadata": { "name": "probe" } }))?;
    let dry_run = PostParams { dry_run: true, ..PostParams::default() };
    until("the quota", HANG, || async { Ok(leases(&admin)?.create(&dry_run, &probe).await.err()) }).await?;

    let next = Campaign::start(&second);
    let third = second.elector("third")?;
    let (refused, kept) = tokio::join!(third.campaign(Candidate::new("a")?), renewed(&other, 4));
    kept?;
    assert_error(&refused.unwrap_err(), ErrorKind::Unavailable, "raise `count/leases.coordination.k8s.io`");
    other.resign().await?;
    link.sever();
    next.succeeds(&leader).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended: exceeds CI's time budget"]
async fn errors_quote_neither_a_credential_plugin_nor_a_key() -> Result<()> {
    let admin = namespace().await?;
    let plugin = |script: &str| {
        let env = json!([{ "name": "KEY", "value": "a-secret" }]);
        let version = "client.authentication.k8s.io/v1";
        json!({ "exec": { "apiVersion": version, "command": "sh", "args": ["-c", script], "env": env, "interactiveMode": "Never" } })
    };
    let one_line = BASE64_STANDARD.encode("-----BEGIN PRIVATE KEY----- a-secret\n");
    for (user, says) in [
        (plugin("echo $KEY; echo log in first >&2; exit 3"), "log in first"),
        (plugin("echo status: $KEY"), "printed no `ExecCredential`"),
        (json!({ "client-certificate-data": one_line, "client-key-data": one_line }), "not valid PEM"),
    ] {
        let error =
            connect_url(&url_with(&admin, |config| config["users"][0]["user"] = user)?).await.unwrap_err();
        assert_error(&error, ErrorKind::InvalidConfig, says);
        assert!(!format!("{error:?}").contains("a-secret"), "{error:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended: exceeds CI's time budget"]
async fn the_smallest_roles_suffice_to_campaign_and_to_observe() -> Result<()> {
    let admin = namespace().await?;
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
#[ignore = "extended: exceeds CI's time budget"]
async fn requests_name_the_library_in_their_user_agent() -> Result<()> {
    let admin = namespace().await?;
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let server = format!("http://{}", listener.local_addr()?);
    let url = url_with(&admin, |config| config["clusters"][0]["cluster"] = json!({ "server": server }))?;
    let connecting = tokio::spawn(async move { connect_url(&url).await });
    let (request, _) = within("a request", HANG, listener.accept()).await??;
    let mut lines = BufReader::new(request).lines();
    let mut headers = Vec::new();
    while let Some(line) = lines.next_line().await?.filter(|line| !line.is_empty()) {
        headers.push(line);
    }
    connecting.abort();
    assert!(headers.iter().any(|line| line.starts_with("user-agent: election-kubernetes/")), "{headers:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_right_that_is_taken_away_is_named() -> Result<()> {
    let admin = namespace().await?;
    let account = admin.service_account("candidate", &[LEASES]).await?;
    let coordinator = connect(&account, "").await?;
    lead(&coordinator).await?.resign().await?;
    let rules = json!({ "rules": [{ "apiGroups": [LEASES.0], "resources": [LEASES.1], "verbs": ["list", "watch", "create"] }] });
    admin.kubectl(&["patch", "role", "candidate", "--patch", &rules.to_string()]).await?;
    let elector = coordinator.elector(ELECTION)?;
    let error =
        until("a refusal", HANG, || async { Ok(elector.campaign(Candidate::default()).await.err()) }).await?;
    assert_error(&error, ErrorKind::Unavailable, "cannot update leases in namespace");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended: exceeds CI's time budget"]
async fn mistakes_in_the_configuration_are_explained_without_secrets() -> Result<()> {
    let admin = namespace().await?;
    let error = refusal(&admin.with_token("a-secret"), "").await?;
    assert_error(&error, ErrorKind::PermissionDenied, "the credentials were rejected");
    assert!(!format!("{error:?}").contains("a-secret"), "{error:?}");
    let ca = admin.certificates().authority().display().to_string();
    for (parameters, says) in [
        ("namespace=none", "check that the namespace exists"),
        ("context=none", "cannot use the kubeconfig"),
        ("kubeconfig=/none", "/none"),
        ("token_file=/none", "/none"),
        (format!("token_file={ca}").as_str(), "not a bearer token"),
    ] {
        assert_error(&refusal(&admin, parameters).await?, ErrorKind::InvalidConfig, says);
    }
    let error = connect_url(&format!("kubernetes://h:1?ca={ca}")).await.unwrap_err();
    assert_error(&error, ErrorKind::InvalidConfig, "Set `token_file=FILE`");
    let plain = url_with(&admin, |config| config["clusters"][0]["cluster"]["server"] = json!("http://h:1"))?;
    let error = connect_url(&format!("{plain}&ca={ca}")).await.unwrap_err();
    assert_error(&error, ErrorKind::InvalidConfig, "https://");
    let other = Certificates::new("other")?;
    let error = refusal(&admin, &format!("ca={}", other.authority().display())).await?;
    assert_error(&error, ErrorKind::PermissionDenied, "certificate is not trusted");

    let damaged = url_with(&admin, |config| config["users"] = json!("a-secret"))?;
    let error = connect_url(&damaged).await.unwrap_err();
    assert_error(&error, ErrorKind::InvalidConfig, "not a kubeconfig");
    assert!(!format!("{error:?}").contains("a-secret"), "{error:?}");
    let other_name =
        url_with(&admin, |config| config["clusters"][0]["cluster"]["tls-server-name"] = json!("other"))?;
    let error = connect_url(&other_name).await.unwrap_err();
    assert_error(&error, ErrorKind::PermissionDenied, "certificate is not trusted");
    let error = election_core::backend::Revoker::new(admin.url()?.parse::<election_kubernetes::Config>()?)
        .await?
        .end("a,b")
        .await
        .unwrap_err();
    assert_error(&error, ErrorKind::InvalidConfig, "the session does not belong to this backend");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_server_that_comes_up_later_is_used() -> Result<()> {
    let admin = namespace().await?;
    let link = crate::support::link().await?;
    link.cut().await?;
    let coordinator = connect(&admin.at(&link.endpoint()), "").await?;
    assert_unavailable(&coordinator, "Connection refused").await;
    let campaign = Campaign::start(&coordinator);
    link.heal().await?;
    campaign.wins().await.map(drop)
}
