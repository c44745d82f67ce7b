//! Coordinators that use the application's own `kube::Client`.

use std::fs;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use election_conformance::assert_not_expired;
use election_conformance::large;
use election_core::{Coordinator, ErrorKind};
use futures::future::try_join_all;
use kube::config::Kubeconfig;
use serde_json::{Value, json};
use tempfile::NamedTempFile;
use testkit::kubernetes::Access;
use testkit::proxy::Told;
use testkit::until;
use tokio::time::sleep;

use crate::rotation::revoke;
use crate::support::{ELECTION, HANG, LEASES, config, lead, link, namespace, ttl};

/// Connects in the way that the guide shows, with `user` as the kubeconfig's user entry.
async fn connect(access: &Access, user: Value, parameters: &str) -> Result<Coordinator> {
    let kubeconfig = Kubeconfig::read_from(access.kubeconfig()?)?;
    let mut cluster = kube::Config::from_custom_kubeconfig(kubeconfig, &Default::default()).await?;
    cluster.auth_info = serde_json::from_value(user)?;
    let open = move || kube::Client::try_from(cluster.clone());
    let config = config(access, parameters)?.with_client(access.namespace(), open, |client, request| {
        large(async move { client.send(request.map(Into::into)).await })
    });
    Ok(Coordinator::connect(config).await?)
}

/// The test runs on a single-threaded runtime, so `thread::sleep` blocks the application's whole runtime.
#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_blocked_runtime_does_not_cost_the_leadership() -> Result<()> {
    let admin = namespace().await?;
    let leader = lead(&connect(&admin, json!({ "token": admin.token() }), "").await?).await?;
    std::thread::sleep(ttl() * 3 / 2);
    assert_not_expired(&leader);
    leader.check()?;
    Ok(leader.resign().await?)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_new_client_leaves_dead_connections_and_a_revoked_token_behind() -> Result<()> {
    let admin = namespace().await?;
    let old = admin.service_account("old", &[LEASES]).await?;
    let new = admin.service_account("new", &[LEASES]).await?;
    let (file, link) = (NamedTempFile::new()?, link().await?);
    fs::write(&file, old.token())?;
    let user = json!({ "tokenFile": file.path() });
    let coordinator = connect(&admin.at(&link.endpoint()), user, "ttl=30m").await?;
    let leader = lead(&coordinator).await?;

    // Fill the connection pool, then silently drop its connections. Only the first request after that may
    // time out.
    try_join_all((0..8).map(|_| coordinator.candidates(ELECTION))).await?;
    link.forget(Told::Nobody);
    coordinator.candidates(ELECTION).await.unwrap_err();
    coordinator.candidates(ELECTION).await?;

    fs::write(&file, new.token())?;
    revoke(&admin, &old).await?;
    Ok(leader.set_value("new").await?)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended: exceeds CI's time budget"]
async fn the_old_client_serves_while_a_new_one_hangs_or_fails_to_open() -> Result<()> {
    static OPENED: AtomicUsize = AtomicUsize::new(0);
    static FAILS: AtomicBool = AtomicBool::new(false);
    let admin = namespace().await?;
    let client = admin.client()?;
    let open = move || {
        let number = OPENED.fetch_add(1, Ordering::SeqCst);
        if number == 1 {
            std::thread::sleep(HANG * 2);
        }
        ensure!(number != 2, "the plugin is down");
        Ok(client.clone())
    };
    let config = config(&admin, "")?.with_client(admin.namespace(), open, async |client, request| {
        ensure!(!FAILS.swap(false, Ordering::SeqCst), "the connection was reset");
        Ok(client.send(request.map(Into::into)).await?)
    });
    let coordinator = Coordinator::connect(config).await?;
    FAILS.store(true, Ordering::SeqCst);
    until("the third attempt", HANG, || async {
        sleep(Duration::from_millis(100)).await;
        coordinator.candidates(ELECTION).await?;
        Ok((OPENED.load(Ordering::SeqCst) > 3).then_some(()))
    })
    .await
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_client_that_cannot_be_opened_says_why_without_the_plugins_secrets() -> Result<()> {
    let admin = namespace().await?;
    let user = json!({ "exec": { "command": "sh", "args": ["-c", "echo hunter2; false"] } });
    let error: election_core::Error = connect(&admin, user, "").await.unwrap_err().downcast()?;
    ensure!(error.kind() == ErrorKind::InvalidConfig && error.to_string().contains("plugin"), "{error}");
    ensure!(!format!("{error} {error:?}").contains("hunter2"), "{error}");
    Ok(())
}
