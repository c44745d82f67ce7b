//! TLS, through clients that the application opens.

use std::fs::read_to_string;
use std::sync::Arc;
use std::time::Duration;

use crate::common::{campaign, elector, within};
use crate::ensemble_identity::assert_names_both;
use crate::observer_errors::end;
use election_core::{Kind, Result};
use election_zk::{Clients, Config, ZkCoordinator};
use testkit::need::{self, Tool};
use testkit::tls::Certificates;
use testkit::zk::{Zk, ZkOptions};
use zookeeper_client::{Client, TlsOptions};

async fn connect(zks: &[&Zk], authority: &Certificates, own: &Certificates) -> Result<Arc<ZkCoordinator>> {
    // The build may contain several rustls providers, so choose one.
    let _ = tokio_rustls::rustls::crypto::ring::default_provider().install_default();
    let [authority, certificate, key] = [authority.authority(), own.client_certificate(), own.client_key()]
        .map(|file| read_to_string(file).unwrap());
    let ttl = Duration::from_secs(20);
    let clients: Clients = Arc::new(move |servers| {
        let tls = TlsOptions::default().with_pem_ca(&authority).unwrap();
        let tls = tls.with_pem_identity(&certificate, &key).unwrap();
        let connector = Client::connector().with_tls(tls).with_session_timeout(ttl).with_fail_eagerly();
        Box::pin(async move { connector.secure_connect(&servers).await })
    });
    let endpoints = zks.iter().flat_map(|zk| zk.secure_endpoints()).collect();
    ZkCoordinator::with_clients(clients, Config { endpoints, ttl, ..Config::default() }).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_with_tls_must_be_one_ensemble_too() {
    if !need::has(Tool::ZooKeeper) {
        return;
    }
    let certificates = Certificates::new("worker").unwrap();
    let start = || Zk::start(ZkOptions::new().tls(&certificates));
    let (one, other) = (start().await.unwrap(), start().await.unwrap());
    let coordinator = connect(&[&one], &certificates, &certificates).await.unwrap();
    campaign(&elector(&coordinator, "tls"), "a").await.check().unwrap();
    let error = within("the refusal", async {
        loop {
            match connect(&[&one, &other], &certificates, &certificates).await {
                Err(error) => return error,
                // On a busy machine a server may respond too late for the first check.
                Ok(_) => println!("again"),
            }
        }
    })
    .await;
    assert_eq!(error.kind(), Kind::InvalidConfig, "{error}");
    assert_names_both(
        &error,
        [&one, &other].map(|zk| zk.secure_endpoints().remove(0)).each_ref().map(String::as_str),
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_observation_ends_when_the_certificate_is_rejected() {
    if !need::has(Tool::ZooKeeper) {
        return;
    }
    let certificates = Certificates::new("worker").unwrap();
    let zk = Zk::start(ZkOptions::new().tls(&certificates)).await.unwrap();
    let untrusted = Certificates::new("stranger").unwrap();
    let coordinator = connect(&[&zk], &certificates, &untrusted).await.unwrap();
    let error = end(&mut elector(&coordinator, "refused").observe()).await;
    assert!(
        error.is_retryable() && error.to_string().contains("certificates that have not expired"),
        "{error}"
    );
}
