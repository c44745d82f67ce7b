//! TLS, passwords and permissions.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use election_core::{Coordinator, Credential, Error, ErrorKind, LeaderEvent, Loss, TlsOptions};
use election_etcd::Config;
use election_etcd::etcd_client::{Client, ConnectOptions, Permission, RoleRevokePermissionOptions};
use futures::StreamExt;
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, PKCS_ECDSA_P256_SHA256};
use testkit::WorkDir;
use testkit::etcd::{Etcd, EtcdOptions};
use testkit::need::{self, Tool};
use testkit::ports::Port;
use testkit::process::Process;
use testkit::proxy::Proxy;
use testkit::tls::Certificates;

use crate::support::{
    LONG_TIMEOUTS, TIMEOUT, candidate, connect_to, end, event, event_where, loss, one_waits, renewed, single,
    spawn_campaign, start_with, started, watches, win, win_many, within,
};

/// Returns the URL parameters that make a client trust `ca` and present the certificate of `client`.
fn tls_files(ca: &Path, client: &Certificates) -> String {
    let (cert, key) = (client.client_certificate(), client.client_key());
    format!("ca={}&cert={}&key={}", ca.display(), cert.display(), key.display())
}

#[tokio::test(flavor = "multi_thread")]
async fn mutual_tls() -> Result<()> {
    let certificates = Certificates::new("worker")?;
    let etcd = start_with(EtcdOptions::new().tls(&certificates)).await?;
    let host = &etcd.endpoints()[0];
    let files = tls_files(&certificates.authority(), &certificates);
    let coordinator = connect_to(&format!("etcds://{host}?{files}")).await?;
    win(&coordinator, "billing", "w-1").await?.resign().await?;
    let untrusted = Certificates::new("stranger")?;
    let refused = [
        // In order: the wrong CA, a client certificate that the server does not trust, the wrong server name,
        // and no client certificate.
        format!("etcds://{host}?{}", tls_files(&untrusted.authority(), &certificates)),
        format!("etcds://{host}?{}", tls_files(&certificates.authority(), &untrusted)),
        format!("etcds://{host}?{files}&domain=example.org"),
        format!("etcds://{host}?ca={}", certificates.authority().display()),
    ];
    for url in refused {
        // The TCP reset can arrive before the server's TLS alert. `connect` then succeeds, because a reset
        // looks like a server restart, so retry until it fails.
        let attempt = || async { Ok(within(connect_to(&url)).await?.err()) };
        let error = testkit::until("a refusal", Duration::from_secs(30), attempt).await?;
        println!("{error}");
        assert_eq!(error.kind(), ErrorKind::PermissionDenied, "{url}: {error}");
    }
    let missing = connect_to(&format!("etcds://{host}?ca=/nowhere.pem")).await.unwrap_err();
    assert_eq!(missing.kind(), ErrorKind::InvalidConfig);
    assert!(missing.to_string().contains("/nowhere.pem"), "{missing}");
    let cert = certificates.client_certificate().display().to_string();
    let key = untrusted.client_key().display().to_string();
    for (identity, says) in [
        (format!("cert={cert}&key={key}"), format!("key is {key}: the key does not match")),
        (format!("cert={key}&key={cert}"), format!("cert is {key}: it holds no certificate")),
        ("domain=a%20b".into(), "\"a b\" is not a valid".into()),
    ] {
        let url = format!("etcds://{host}?ca={}&{identity}", certificates.authority().display());
        let error = connect_to(&url).await.unwrap_err();
        println!("{error}");
        assert!(error.kind() == ErrorKind::InvalidConfig && error.to_string().contains(&says), "{error}");
    }
    // Connect without TLS to a TLS port, and with TLS to a plaintext port.
    let plain = single().await?;
    for url in
        [format!("etcd://{host}?timeout=5s"), format!("etcds://{}?timeout=5s&{files}", plain.endpoints()[0])]
    {
        let coordinator = connect_to(&url).await?;
        let campaign = coordinator.elector("billing")?.campaign(candidate("w-1")).await;
        let error = campaign.unwrap_err();
        println!("{error}");
        assert!(error.is_retryable() && error.to_string().contains("the scheme is wrong"), "{error}");
    }
    Ok(())
}

/// Writes three files: an expired certificate for 127.0.0.1, its key, and a bundle of its CA and the CA of
/// `others`.
fn expired(folder: &Path, others: &Certificates) -> Result<[PathBuf; 3]> {
    let mut authority = CertificateParams::default();
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let authority_key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    let ca = authority.self_signed(&authority_key)?.pem();
    let mut server = CertificateParams::new(vec!["127.0.0.1".to_owned()])?;
    server.not_after = rcgen::date_time_ymd(2020, 1, 1);
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    let certificate = server.signed_by(&key, &Issuer::new(authority, authority_key))?.pem();
    let files = ["expired.pem", "expired.key", "both.pem"].map(|name| folder.join(name));
    let contents = [certificate, key.serialize_pem(), fs::read_to_string(others.authority())? + &ca];
    for (file, content) in files.iter().zip(contents) {
        fs::write(file, content)?;
    }
    Ok(files)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_with_an_expired_certificate_is_skipped_or_reported() -> Result<()> {
    let certificates = Certificates::new("worker")?;
    let folder = WorkDir::new("expired-")?;
    let [certificate, key, ca] = expired(folder.path(), &certificates)?;
    let options = EtcdOptions::new()
        .nodes(3)
        .tls(&certificates)
        .flag_of(0, format!("--cert-file={}", certificate.display()))
        .flag_of(0, format!("--key-file={}", key.display()));
    let etcd = start_with(options).await?;
    let files = tls_files(&ca, &certificates);
    let all = connect_to(&format!("etcds://{}?{files}", etcd.authority())).await?;
    win(&all, "billing", "w-1").await?.resign().await?;
    let one = &etcd.endpoints()[0];
    let alone = connect_to(&format!("etcds://{one}?timeout=1s&{files}")).await?;
    let elector = alone.elector("billing")?;
    let campaign = within(elector.campaign(candidate("w-1"))).await?.unwrap_err();
    // The observation must fail. Otherwise it would report nothing until the certificate is renewed.
    let observation = within(elector.observe().next()).await?.context("no error")?.unwrap_err();
    for error in [campaign, observation] {
        println!("{error}");
        assert!(error.is_retryable(), "{error}");
        assert!(error.to_string().contains("has expired") && error.to_string().contains(one), "{error}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_observation_ends_when_the_servers_certificate_expires() -> Result<()> {
    let certificates = Certificates::new("worker")?;
    let folder = WorkDir::new("expired-")?;
    let [certificate, key, ca] = expired(folder.path(), &certificates)?;
    let etcd = start_with(EtcdOptions::new().tls(&certificates)).await?;
    let endpoint = &etcd.endpoints()[0];
    let files = tls_files(&ca, &certificates);
    let url = format!("etcds://{endpoint}?{files}");
    let coordinator = connect_to(&url).await?;
    let mut events = coordinator.elector("billing")?.observe();
    assert_eq!(event(&mut events).await?, LeaderEvent::Vacant);
    fs::copy(certificate, certificates.server_certificate())?;
    fs::copy(key, certificates.server_key())?;
    // Restart the server: a resumed TLS session does not present the certificate again.
    etcd.restart(0).await?;
    let error = end(&mut events).await?;
    println!("{error}");
    assert!(error.is_retryable(), "{error}");
    assert!(error.to_string().contains("has expired") && error.to_string().contains(endpoint), "{error}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn passwords_and_permissions() -> Result<()> {
    let etcd = single().await?;
    let admin = etcd.admin().await?;
    admin.add_user("worker", "s3cret+", "/election/").await?;
    admin.add_user("narrow", "s3cret", "/elsewhere/").await?;
    admin.enable_auth("root").await?;
    let host = &etcd.endpoints()[0];
    let coordinator = connect_to(&format!("etcd://worker:s3cret+@{host}?ttl=5s")).await?;
    let leadership = win(&coordinator, "billing", "w-1").await?;
    assert!(!format!("{coordinator:?}").contains("s3cret"));
    let mut events = coordinator.elector("billing")?.observe();
    assert_eq!(event(&mut events).await?.leader().unwrap().token, leadership.token());
    renewed(&leadership).await?;
    leadership.resign().await?;
    event(&mut events).await?;

    for user in ["worker:wrong@", "nobody:s3cret@", ""] {
        let error = within(async {
            let coordinator = connect_to(&format!("etcd://{user}{host}?timeout=10s")).await?;
            coordinator.elector("billing")?.campaign(candidate("w-1")).await
        });
        let error = error.await?.unwrap_err();
        println!("{error}");
        assert_eq!(error.kind(), ErrorKind::PermissionDenied, "{user}: {error}");
        assert!(!format!("{error} {error:?}").contains("wrong"), "{error:?}");
    }

    let narrow = connect_to(&format!("etcd://narrow:s3cret@{host}?ttl=2s")).await?;
    let elector = narrow.elector("billing")?;
    let error = within(elector.campaign(candidate("w-1"))).await?.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::PermissionDenied, "{error}");
    let seen = tokio::time::timeout(TIMEOUT, elector.observe().next()).await?.unwrap();
    assert_eq!(seen.unwrap_err().kind(), ErrorKind::PermissionDenied);
    narrow.close().await?;
    // The only delete is from the resignation above: a campaign whose create was denied has no record to
    // delete.
    assert_eq!(started(&etcd, "DeleteRange").await?, 1.0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn campaigns_succeed_while_users_are_added() -> Result<()> {
    let etcd = with_worker("/election/").await?;
    let url = format!("etcd://worker:s3cret@{}?ttl=10s&timeout=30s", etcd.endpoints()[0]);
    let coordinator = connect_to(&url).await?;
    let root = etcd.admin_as("root", "root").await?;
    let adding = tokio::spawn(async move {
        for i in 0..10 {
            root.add_user(&format!("u{i}"), "s3cret", "/elsewhere/").await?;
            // Each change of users makes the auth token stale. Without this pause, every retry on a busy
            // server would be rejected too.
            tokio::time::sleep(std::time::Duration::from_millis(200)).await;
        }
        anyhow::Ok(())
    });
    // Requests in flight are rejected because of their stale token, and retried.
    while !adding.is_finished() {
        win(&coordinator, "billing", "w-1").await?.resign().await?;
    }
    adding.await?
}

/// Enables authentication, and grants `worker:s3cret` access to the keys under `prefix`.
async fn enable_auth_for_worker(etcd: &Etcd, prefix: &str) -> Result<()> {
    let admin = etcd.admin().await?;
    admin.add_user("worker", "s3cret", prefix).await?;
    admin.enable_auth("root").await
}

/// Like [`single`], followed by [`enable_auth_for_worker`].
async fn with_worker(prefix: &str) -> Result<Etcd> {
    let etcd = single().await?;
    enable_auth_for_worker(&etcd, prefix).await?;
    Ok(etcd)
}

/// Connects as `root`, for permission changes that testkit's admin client does not support.
async fn root(etcd: &Etcd) -> Result<Client> {
    let options = ConnectOptions::new().with_user("root", "root");
    Ok(Client::connect([format!("http://{}", etcd.endpoints()[0])], Some(options)).await?)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revoked_permission_ends_only_the_affected_leadership() -> Result<()> {
    let etcd = with_worker("/election/e-").await?;
    let mut auth = root(&etcd).await?.auth_client();
    let billing = "/election/billing/";
    auth.role_grant_permission("worker", Permission::read_write(billing).with_prefix()).await?;
    let url = format!("etcd://worker:s3cret@{}?ttl=5s", etcd.endpoints()[0]);
    let coordinator = connect_to(&url).await?;
    let forbidden = win(&coordinator, "billing", "w-1").await?;
    let held = win_many(&coordinator, 5).await?;
    let all = RoleRevokePermissionOptions::new().with_prefix();
    auth.role_revoke_permission("worker", billing, Some(all)).await?;
    assert_eq!(loss(&forbidden).await?, Loss::Deposed);
    renewed(&held[0]).await?;
    held.iter().try_for_each(|leadership| leadership.check().map(drop)).unwrap();
    Ok(())
}

/// Runs the `etcdctl` command that the error message recommends.
fn follow_advice(etcd: &Etcd, error: &Error) -> Result<()> {
    assert_eq!(error.kind(), ErrorKind::PermissionDenied, "{error}");
    let text = error.to_string();
    let command = text.find("etcdctl").zip(text.rfind('\'')).map(|(start, end)| &text[start..=end]);
    let command = command.with_context(|| format!("no advice: {text}"))?.replace("ROLE", "worker");
    let command = format!("{command} --user root:root --endpoints {}", etcd.endpoints()[0]);
    let output = Command::new("sh").args(["-c", &command]).output()?;
    assert!(output.status.success(), "{command}: {output:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_permission_for_one_election_suffices_to_campaign_and_errors_name_the_others() -> Result<()> {
    let etcd = single().await?;
    need::require(Tool::Etcdctl)?;
    enable_auth_for_worker(&etcd, "/election/billing/").await?;
    let url = format!("etcd://worker:s3cret@{}?{LONG_TIMEOUTS}", etcd.endpoints()[0]);
    let coordinator = connect_to(&url).await?;
    let first = win(&coordinator, "billing", "w-1").await?;
    let waiting = spawn_campaign(&coordinator.elector("billing")?, "w-2");
    watches(&etcd, 3.0).await?;
    first.resign().await?;
    let leadership = within(waiting).await???;
    assert_eq!(
        started(&etcd, "Watch").await?,
        1.0,
        "TIMING: the denied watch on the mailbox replaced the stream"
    );

    follow_advice(&etcd, &leadership.save_checkpoint("7").await.unwrap_err())?;
    leadership.save_checkpoint("7").await?;
    assert_eq!(
        leadership.load_checkpoint().await?.value,
        "7",
        "SAFETY BROKEN: an acknowledged save was lost"
    );
    leadership.resign().await?;

    testkit::until("a record that names no mailbox", TIMEOUT, || async {
        let leadership = win(&coordinator, "billing", "w-2").await?;
        let yields = coordinator.candidates("billing").await?[0].yields();
        leadership.resign().await?;
        Ok((!yields).then_some(()))
    })
    .await?;

    let root = connect_to(&url.replace("worker:s3cret", "root:root")).await?;
    let leadership = win(&root, "billing", "w-3").await?;
    let _next = spawn_campaign(&root.elector("billing")?, "w-4");
    one_waits(&root).await?;
    // The user lacks three permissions that a transfer needs, and each error names one of them: to read the
    // transfer lock (a hidden election), to campaign for that lock, and to write to a mailbox.
    for _ in 0..3 {
        follow_advice(&etcd, &coordinator.transfer("billing", None, TIMEOUT).await.unwrap_err())?;
    }
    follow_advice(&etcd, &coordinator.leaders("").await.unwrap_err())?;
    assert_eq!(coordinator.leaders("").await?.len(), 1);
    leadership.check()?;
    Ok(())
}

/// Returns the number of logins that the server has handled.
async fn logins(etcd: &Etcd) -> Result<f64> {
    started(etcd, "Authenticate").await
}

/// Checks that a leader, a waiting candidate and an observer all keep working after `rotate` has changed the
/// credentials.
async fn survives(config: Config, rotate: impl Future<Output = Result<()>>) -> Result<()> {
    let coordinator = Coordinator::connect(config).await?;
    let elector = coordinator.elector("billing")?;
    let leadership = win(&coordinator, "billing", "w-1").await?;
    let waiting = spawn_campaign(&elector, "w-2");
    one_waits(&coordinator).await?;
    let mut events = elector.observe();
    event(&mut events).await?;
    rotate.await?;
    win(&coordinator, "other", "w-1").await?.resign().await?;
    renewed(&leadership).await?;
    leadership.resign().await?;
    let _next = within(waiting).await???;
    event_where(&mut events, |event| event.leader().is_some_and(|leader| leader.id == "w-2")).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_login_uses_the_new_password() -> Result<()> {
    // etcd rejects the old token as invalid, or as stale if it is a JWT.
    let jwt = concat!("jwt,sign-method=HS256,priv-key=", env!("CARGO_MANIFEST_DIR"), "/Cargo.toml");
    for (token, breaks) in [("simple", false), ("simple", true), (jwt, false), (jwt, true)] {
        let options = EtcdOptions::new().flag(format!("--auth-token={token}"));
        let etcd = start_with(options).await?;
        enable_auth_for_worker(&etcd, "/election/").await?;
        let file = etcd.folder().join("password");
        fs::write(&file, "s3cret\n")?;
        let proxy = Proxy::to(&etcd.endpoints()[0]).await?;
        let url =
            format!("etcd://worker@{}?ttl=6s&timeout=15s&password_file={}", proxy.endpoint(), file.display());
        let rotate = async {
            fs::write(&file, "another\n")?;
            root(&etcd).await?.auth_client().user_change_password("worker", "another").await?;
            if breaks {
                proxy.cut().await?;
                proxy.heal().await?;
            }
            Ok(())
        };
        survives(url.parse()?, rotate).await.with_context(|| format!("{token}, {breaks}"))?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_connection_uses_the_new_certificates() -> Result<()> {
    let old = Certificates::new("worker")?;
    let new = Certificates::new("worker")?;
    let etcd = start_with(EtcdOptions::new().tls(&old)).await?;
    // Cover each kind of `Credential`: the CA is a fixed value, the certificate a file, and the key a
    // callback.
    let both = Credential::new([fs::read(old.authority())?, fs::read(new.authority())?].concat());
    let key = old.client_key();
    let key = Credential::callback(move || std::future::ready(fs::read(&key)));
    let mut config: Config = format!("etcd://{}?ttl=15s&timeout=15s", etcd.authority()).parse()?;
    config.tls = Some(TlsOptions::new(both).with_identity(Credential::file(old.client_certificate()), key));
    // After the rotation, the server no longer accepts the old client certificate.
    let rotate = async {
        for file in [
            Certificates::authority,
            Certificates::server_certificate,
            Certificates::server_key,
            Certificates::client_certificate,
            Certificates::client_key,
        ] {
            fs::copy(file(&new), file(&old))?;
        }
        etcd.restart(0).await
    };
    survives(config, rotate).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failing_callback_spares_a_client_that_works_and_is_no_refusal() -> Result<()> {
    let etcd = with_worker("/election/").await?;
    let file = etcd.folder().join("password");
    fs::write(&file, "s3cret")?;
    let proxy = Proxy::to(&etcd.endpoints()[0]).await?;
    let mut config: Config = format!("etcd://worker@{}?ttl=60s&timeout=8s", proxy.endpoint()).parse()?;
    let path = file.clone();
    config.password = Some(Credential::callback(move || std::future::ready(fs::read(&path))));
    let coordinator = Coordinator::connect(config).await?;
    let leadership = win(&coordinator, "billing", "w-1").await?;
    fs::remove_file(&file)?;
    proxy.cut().await?;
    coordinator.candidates("billing").await.unwrap_err();
    proxy.heal().await?;
    coordinator.candidates("billing").await?;

    root(&etcd).await?.auth_client().user_change_password("worker", "another").await?;
    let error = coordinator.candidates("billing").await.unwrap_err();
    assert!(error.is_retryable(), "{error}");
    fs::write(&file, "another")?;
    Ok(leadership.resign().await?)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_applications_client_is_used_with_its_own_credentials() -> Result<()> {
    let etcd = with_worker("/election/").await?;
    let coordinator = Coordinator::connect(Config::default().with_client(root(&etcd).await?)).await?;
    Ok(win(&coordinator, "billing", "w-1").await?.resign().await?)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_observation_outlasts_a_changed_password_with_few_login_attempts() -> Result<()> {
    let etcd = with_worker("/election/").await?;
    let proxy = Proxy::to(&etcd.endpoints()[0]).await?;
    let coordinator = connect_to(&format!("etcd://worker:s3cret@{}", proxy.endpoint())).await?;
    let mut events = coordinator.elector("billing")?.observe();
    assert_eq!(event(&mut events).await?, LeaderEvent::Vacant);
    root(&etcd).await?.auth_client().user_change_password("worker", "another").await?;
    // An established watch would keep working, so force a reconnect.
    proxy.cut().await?;
    proxy.heal().await?;
    assert!(matches!(event(&mut events).await?, LeaderEvent::Disconnected { .. }));
    let before = logins(&etcd).await?;
    tokio::time::sleep(Duration::from_secs(3)).await;
    let more = logins(&etcd).await? - before;
    assert!(more <= 4.0, "TIMING: {more} logins in 3 s");
    root(&etcd).await?.auth_client().user_change_password("worker", "s3cret").await?;
    assert_eq!(event(&mut events).await?, LeaderEvent::Vacant);
    Ok(())
}

/// Each denied watch is tried five times, and each attempt reopens the stream that all watches share.
#[tokio::test(flavor = "multi_thread")]
async fn denied_watches_do_not_starve_the_others() -> Result<()> {
    let etcd = with_worker("/election/e-").await?;
    let mut auth = root(&etcd).await?.auth_client();
    let revoked = "/election/r-";
    auth.role_grant_permission("worker", Permission::read_write(revoked).with_prefix()).await?;
    let proxy = Proxy::to(&etcd.endpoints()[0]).await?;
    let worker = connect_to(&format!("etcd://worker:s3cret@{}?ttl=60s", proxy.endpoint())).await?;
    let mut observed = Vec::new();
    for election in 0..40 {
        let mut events = worker.elector(&format!("r-{election}"))?.observe();
        event(&mut events).await?;
        observed.push(events);
    }
    let leader = connect_to(&format!("etcd://root:root@{}?ttl=60s", etcd.endpoints()[0])).await?;
    let leadership = win(&leader, "e-x", "leader").await?;
    let waiting = spawn_campaign(&worker.elector("e-x")?, "waiter");
    let root = etcd.admin_as("root", "root").await?;
    let queued = || async { Ok((root.records("/election/e-x/").await?.len() == 2).then_some(())) };
    testkit::until("the waiter's record", TIMEOUT, queued).await?;
    let all = RoleRevokePermissionOptions::new().with_prefix();
    auth.role_revoke_permission("worker", revoked, Some(all)).await?;
    proxy.cut().await?;
    proxy.heal().await?;
    leadership.resign().await?;
    within(waiting).await???.check()?;
    for events in &mut observed {
        event_where(events, |event| matches!(event, LeaderEvent::Disconnected { .. })).await?;
    }
    // The observers keep trying, but must stop reopening the stream.
    testkit::until("a stream that stays open", TIMEOUT, || async {
        let before = started(&etcd, "Watch").await?;
        tokio::time::sleep(Duration::from_secs(3)).await;
        Ok((started(&etcd, "Watch").await? == before).then_some(()))
    })
    .await?;
    auth.role_grant_permission("worker", Permission::read_write(revoked).with_prefix()).await?;
    for events in &mut observed {
        event_where(events, |event| *event == LeaderEvent::Vacant).await?;
    }
    Ok(())
}

/// etcd's gRPC proxy assigns its own watch ids, so the backend cannot route events to their watchers.
#[tokio::test(flavor = "multi_thread")]
async fn waiting_and_observing_through_a_grpc_proxy_fail() -> Result<()> {
    let etcd = single().await?;
    let port = Port::lease()?;
    let mut program = Command::new("etcd");
    program.args(["grpc-proxy", "start", "--endpoints", &etcd.endpoints()[0]]);
    program.args(["--listen-addr", &port.address().to_string()]);
    let _proxy = Process::start(&program, |_| {})?;
    let url = format!("etcd://{}?timeout=10s", port.address());
    let connect = || connect_to(&url);
    let coordinator = testkit::until("the proxy", TIMEOUT, || async { Ok(connect().await.ok()) }).await?;
    let leadership = win(&coordinator, "billing", "w-1").await?;
    let other = connect().await?;
    let elector = other.elector("billing")?;
    let error = within(elector.campaign(candidate("w-2"))).await?.unwrap_err();
    assert!(error.kind() == ErrorKind::InvalidConfig && error.to_string().contains("grpc-proxy"), "{error}");
    let mut events = elector.observe();
    event(&mut events).await?;
    let error = within(events.next()).await?.context("no error")?.unwrap_err();
    assert!(error.kind() == ErrorKind::InvalidConfig && error.to_string().contains("grpc-proxy"), "{error}");
    leadership.check()?;
    Ok(())
}

#[test]
fn a_coordinator_outlives_the_runtime_that_created_it() -> Result<()> {
    let [servers, first, second] = [(); 3].map(|()| tokio::runtime::Runtime::new());
    let servers = servers?;
    let first = first?;
    let second = second?;
    let etcd = servers.block_on(single())?;
    let (coordinator, leadership) = first.block_on(async {
        let url = format!("etcd://{}?ttl=60s&timeout=15s", etcd.endpoints()[0]);
        let coordinator = connect_to(&url).await?;
        let leadership = win(&coordinator, "held", "w-1").await?;
        anyhow::Ok((coordinator, leadership))
    })?;
    // One campaign is waiting for a response when the runtime shuts down, and another starts afterwards.
    etcd.pause(0)?;
    let elector = coordinator.elector("billing")?;
    let waiting = second.spawn(async move { elector.campaign(candidate("w-1")).await });
    std::thread::sleep(Duration::from_millis(100));
    drop(first);
    etcd.resume(0)?;
    second.block_on(async {
        within(waiting).await???.resign().await?;
        win(&coordinator, "billing", "w-1").await?.resign().await?;
        leadership.resign().await?;
        Ok(())
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_with_a_stale_auth_token_share_one_login() -> Result<()> {
    // Every change to etcd's users or roles makes existing JWTs stale. Any file can serve as the signing key.
    let key = concat!(env!("CARGO_MANIFEST_DIR"), "/Cargo.toml");
    let token = format!("--auth-token=jwt,sign-method=HS256,priv-key={key}");
    let etcd = start_with(EtcdOptions::new().flag(token)).await?;
    enable_auth_for_worker(&etcd, "/election/").await?;
    let mut auth = root(&etcd).await?.auth_client();
    let url = format!("etcd://worker:s3cret@{}?ttl=60s&timeout=10s", etcd.endpoints()[0]);
    let coordinator = connect_to(&url).await?;
    auth.role_add("other").await?;
    let before = logins(&etcd).await?;
    let names: Vec<_> = (0..30).map(|election| format!("e-{election}")).collect();
    let campaigns = names.iter().map(|election| win(&coordinator, election, "w-1"));
    let held = futures::future::try_join_all(campaigns).await?;
    let used = logins(&etcd).await? - before;
    // Expect one login for the requests and one for the watch stream. A busy machine may need a few more.
    assert!((1.0..=5.0).contains(&used), "{used} logins for {} campaigns", held.len());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn authentication_is_switched_on_and_off_without_an_outage() -> Result<()> {
    let etcd = single().await?;
    switch_authentication(etcd).await
}

/// etcd 3.4 grants leases without a login, and rejects auth tokens while authentication is off.
#[tokio::test(flavor = "multi_thread")]
async fn on_the_oldest_etcd_authentication_is_switched_without_an_outage() -> Result<()> {
    switch_authentication(Etcd::start(EtcdOptions::new().oldest()).await?).await
}

async fn switch_authentication(etcd: Etcd) -> Result<()> {
    let url = format!("etcd://worker:s3cret@{}?ttl=10s&timeout=15s", etcd.endpoints()[0]);
    let processes = [connect_to(&url).await?, connect_to(&url).await?];
    let mut events = connect_to(&url).await?.elector("billing")?.observe();
    let mut leader = win(&processes[0], "billing", "w-0").await?;
    for switch in 1..=3 {
        let id = format!("w-{switch}");
        let next = spawn_campaign(&processes[switch % 2].elector("billing")?, &id);
        one_waits(&processes[0]).await?;
        match switch {
            1 => enable_auth_for_worker(&etcd, "/election/").await?,
            2 => _ = root(&etcd).await?.auth_disable().await?,
            _ => _ = Client::connect(etcd.endpoints(), None).await?.auth_enable().await?,
        }
        renewed(&leader).await?;
        renewed(&leader).await?;
        leader.save_checkpoint(id.clone()).await?;
        leader.resign().await?;
        leader = within(next).await???;
        event_where(&mut events, |event| event.leader().is_some_and(|leader| leader.id == id)).await?;
    }
    let without_login = async {
        let coordinator = connect_to(&url.replace("worker:s3cret@", "")).await?;
        coordinator.elector("billing")?.campaign(candidate("w-4")).await
    };
    let error = within(without_login).await?.unwrap_err();
    assert!(!error.is_retryable() && error.to_string().contains("`user:password@`"), "{error}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_password_that_turns_out_to_be_wrong_is_tried_with_a_pause() -> Result<()> {
    let etcd = single().await?;
    let coordinator =
        connect_to(&format!("etcd://worker:wrong@{}?ttl=2s&timeout=15s", etcd.endpoints()[0])).await?;
    let elector = coordinator.elector("billing")?;
    let leader = elector.campaign(candidate("w-1")).await?;
    enable_auth_for_worker(&etcd, "/election/").await?;
    let began = tokio::time::Instant::now();
    let before = logins(&etcd).await?;
    loss(&leader).await?;
    for _ in 0..30 {
        let error = coordinator.candidates("billing").await.unwrap_err();
        assert!(error.is_retryable() && error.to_string().contains("authentication failed"), "{error}");
    }
    let tried = logins(&etcd).await? - before;
    assert!(tried <= began.elapsed().as_secs_f64() / 2.0 + 2.0, "{tried} logins in {:?}", began.elapsed());
    Ok(())
}
