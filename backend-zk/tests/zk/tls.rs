//! TLS.

use std::fs;

use crate::common::{ROOT, assert_error, campaign, elector, open, records, start_with, try_open, within};
use crate::ensemble_identity::assert_url_rejected;
use crate::observer_errors::end;
use election_conformance::assert_safe;
use election_core::{Coordinator, Credential, ErrorKind, Result, TlsOptions};
use election_zk::Config;
use testkit::tls::Certificates;
use testkit::zk::{Zk, ZkOptions};
use zookeeper_client::{Acl, Acls, AuthId, Client, CreateMode, Permission};

fn url(servers: &str, authority: &Certificates, own: &Certificates) -> String {
    let _ = tokio_rustls::rustls::crypto::aws_lc_rs::default_provider().install_default();
    format!(
        "zks://{servers}?ttl=40s&ca={}&cert={}&key={}",
        authority.authority().display(),
        own.client_certificate().display(),
        own.client_key().display()
    )
}

async fn connect(zk: &Zk, authority: &Certificates, own: &Certificates) -> Result<Coordinator> {
    try_open(&url(&zk.secure_endpoints()[0], authority, own)).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_with_tls_must_be_one_ensemble_too() {
    let certificates = Certificates::new("worker").unwrap();
    let one = start_with(ZkOptions::new().tls(&certificates)).await;
    let other = Zk::start(ZkOptions::new().tls(&certificates)).await.unwrap();
    let coordinator = connect(&one, &certificates, &certificates).await.unwrap();
    campaign(&elector(&coordinator, "tls"), "a").await.check().unwrap();
    let [a, b] = [&one, &other].map(|zk| zk.secure_endpoints().remove(0));
    let both = url(&format!("{a},{b}"), &certificates, &certificates);
    assert_url_rejected(&both, [a.as_str(), b.as_str()]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_observation_ends_when_the_certificate_of_the_applications_client_is_rejected() {
    let certificates = Certificates::new("worker").unwrap();
    let zk = start_with(ZkOptions::new().tls(&certificates)).await;
    let untrusted = Certificates::new("stranger").unwrap();
    // `connect` installs the rustls crypto provider, which the `with_clients` callback needs too.
    connect(&zk, &certificates, &certificates).await.unwrap();
    let [authority, certificate, key] =
        [certificates.authority(), untrusted.client_certificate(), untrusted.client_key()]
            .map(|file| fs::read_to_string(file).unwrap());
    let config: Config = format!("zk://{}?ttl=20s", zk.secure_endpoints()[0]).parse().unwrap();
    let ttl = config.session.ttl;
    let config = config.with_clients(move |servers| {
        let tls = zookeeper_client::TlsOptions::default().with_pem_ca(&authority).unwrap();
        let tls = tls.with_pem_identity(&certificate, &key).unwrap();
        let connector = Client::connector().with_tls(tls).with_session_timeout(ttl).with_fail_eagerly();
        async move { connector.secure_connect(&servers).await }
    });
    let coordinator = Coordinator::connect(config).await.unwrap();
    let error = end(&mut elector(&coordinator, "refused").observe()).await;
    assert!(
        error.is_retryable() && error.to_string().contains("certificates that have not expired"),
        "{error}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connect_says_why_the_handshake_fails() {
    let certificates = Certificates::new("worker").unwrap();
    let zk = start_with(ZkOptions::new().tls(&certificates)).await;
    let other = Certificates::new("stranger").unwrap();
    for (authority, own, says) in
        [(&other, &certificates, "invalid peer certificate"), (&certificates, &other, "alert")]
    {
        let error = within("the refusal", async {
            loop {
                match connect(&zk, authority, own).await {
                    Err(error) => return error,
                    // On a busy machine, `connect` may time out while diagnosing the handshake failure. It then
                    // returns a coordinator without a session, so try again.
                    Ok(coordinator) => assert_eq!(coordinator.session_id(), None),
                }
            }
        })
        .await;
        assert_error(&error, ErrorKind::PermissionDenied, says);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reconnect_within_a_session_uses_the_new_certificates() {
    let old = Certificates::new("worker").unwrap();
    let new = Certificates::new("worker").unwrap();
    let zk = start_with(ZkOptions::new().tls(&old)).await;
    let mut config: Config = url(&zk.secure_endpoints()[0], &old, &old).parse().unwrap();
    // Cover each kind of `Credential`: the CA is a fixed value, the certificate a file, and the key a
    // callback.
    let key = old.client_key();
    let key = Credential::callback(move || std::future::ready(fs::read(&key)));
    let tls = TlsOptions::new(Credential::new(fs::read(old.authority()).unwrap()));
    config.tls = Some(tls.with_identity(Credential::file(old.client_certificate()), key));
    let coordinator = Coordinator::connect(config).await.unwrap();
    let leader = campaign(&elector(&coordinator, "before"), "a").await;

    // From now on the server does not accept the old certificate.
    fs::copy(new.client_certificate(), old.client_certificate()).unwrap();
    fs::copy(new.client_key(), old.client_key()).unwrap();
    fs::copy(new.authority(), old.authority()).unwrap();
    zk.kill(0).unwrap();
    zk.restart(0).await.unwrap();
    campaign(&elector(&coordinator, "after"), "a").await.check().unwrap();
    leader.check().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_revoker_uses_tls_and_the_password() {
    let certificates = Certificates::new("worker").unwrap();
    let zk = start_with(ZkOptions::new().tls(&certificates)).await;
    let url = url(&format!("bob:secret@{}", zk.secure_endpoints()[0]), &certificates, &certificates)
        + "&timeout=20s";
    let coordinator = open(&url).await;
    let _leader = campaign(&elector(&coordinator, "ended"), "a").await;
    let admin = zk.admin_as("bob", "secret").await.unwrap();
    let session = records(&admin, "ended", 1).await[0].session;
    let revoker = election_core::backend::Revoker::new(url.parse::<Config>().unwrap()).await.unwrap();
    let (nonce, _) = admin.client().get_data(&format!("{ROOT}/.sessions/{session:016x}")).await.unwrap();
    revoker.end(&format!("{session} {}", String::from_utf8_lossy(&nonce))).await.unwrap();
    records(&admin, "ended", 0).await;
}

/// A server with TLS enabled sometimes responds to the authentication request before the session request,
/// even on its plaintext port. The client library then reports that no server is available.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_connect_with_a_password_opens_a_session() {
    let certificates = Certificates::new("worker").unwrap();
    let zk = start_with(ZkOptions::new().tls(&certificates)).await;
    // Use the plaintext port, to avoid a hundred TLS handshakes.
    let url = format!("zk://bob:secret@{}?ttl=40s&timeout=20s", zk.authority());
    for _ in 0..100 {
        let coordinator = try_open(&url).await.unwrap();
        assert!(coordinator.session_id().is_some(), "timed out waiting for a session");
        zk.admin_as("bob", "secret").await.unwrap();
    }
}

/// The processes of an election may have different certificates, so only the root's ACL can say who they are.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_certificate_login_creates_no_open_znode_under_a_protected_root() {
    let certificates = Certificates::new("worker").unwrap();
    let zk = start_with(ZkOptions::new().tls(&certificates)).await;
    let stranger = zk.admin().await.unwrap();
    let ordinary = Permission::CREATE | Permission::READ | Permission::WRITE | Permission::DELETE;
    let acl = [
        Acl::new(ordinary, AuthId::new("x509", "CN=worker")),
        Acl::new(Permission::READ, AuthId::anyone()),
        // The server hides this digest from the worker.
        Acl::new(Permission::ALL, AuthId::new("digest", "admin:c2VjcmV0")),
    ];
    stranger.client().create(ROOT, b"", &CreateMode::Persistent.with_acls(Acls::new(&acl))).await.unwrap();
    for value in ["creates the znodes", "uses them"] {
        let coordinator = connect(&zk, &certificates, &certificates).await.unwrap();
        let leader = campaign(&elector(&coordinator, "e"), "a").await;
        leader.save_checkpoint(value).await.unwrap();
        let record = records(&stranger, "e", 1).await.remove(0);
        let heartbeat = format!("{ROOT}/.sessions/{:016x}", record.session);
        for path in [format!("{ROOT}/.checkpoints/e"), format!("{ROOT}/e"), record.key, heartbeat] {
            let written = stranger.client().set_data(&path, b"", None).await;
            assert_safe!(written == Err(zookeeper_client::Error::NoAuth), "{path}: {written:?}");
        }
        leader.resign().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_certificate_login_protects_its_checkpoints_under_an_open_root() {
    let certificates = Certificates::new("worker").unwrap();
    let zk = start_with(ZkOptions::new().tls(&certificates)).await;
    let stranger = zk.admin().await.unwrap();
    for (root, has_open_sessions) in [("/unused", false), ("/used", true)] {
        stranger.create(root, b"").await.unwrap();
        if has_open_sessions {
            stranger.create(&format!("{root}/.sessions"), b"").await.unwrap();
        }
        let url = url(&zk.secure_endpoints()[0], &certificates, &certificates) + "&root=" + root;
        let coordinator = open(&url).await;
        let leader = campaign(&elector(&coordinator, "e"), "a").await;
        leader.save_checkpoint("saved").await.unwrap();
        let deleted = stranger.client().delete(&format!("{root}/.checkpoints/e"), None).await;
        assert_safe!(deleted.is_err(), "{root}: {deleted:?}");
        match try_open(&format!("zk://{}?ttl=40s&root={root}", zk.authority())).await {
            Ok(_) => assert!(has_open_sessions),
            Err(error) if has_open_sessions => panic!("{error}"),
            Err(error) => assert_error(&error, ErrorKind::PermissionDenied, "To share a root"),
        }
    }
}
