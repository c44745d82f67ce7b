//! Which errors end an observation.

use std::fs;

use crate::common::{ROOT, campaign, elector, next_leader, open, single, start_with, within};
use election_core::{Error, LeaderEvent, LeaderEvents};
use futures::StreamExt;
use testkit::log;
use testkit::proxy::Proxy;
use testkit::tls::Certificates;
use testkit::zk::ZkOptions;
use zookeeper_client::{Acl, Acls, AuthId, Client, Permission};

pub(crate) async fn end(events: &mut LeaderEvents) -> Error {
    within("the end of the stream", async {
        loop {
            match events.next().await.expect("an error comes before the end") {
                Ok(event) => println!("{event:?}"),
                Err(error) => return error,
            }
        }
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_observation_ends_when_the_service_has_lost_its_data() {
    let zk = start_with(ZkOptions::new().fast()).await;
    let coordinator = open(&format!("zk://{}?ttl=2s", zk.authority())).await;
    let elector = elector(&coordinator, "restored");
    for _ in 0..20 {
        campaign(&elector, "a").await.resign().await.unwrap();
    }
    let before = campaign(&elector, "a").await;
    let mut events = elector.observe();
    assert_eq!(next_leader(&mut events).await.token, before.token());

    zk.kill(0).unwrap();
    fs::remove_dir_all(zk.folder().join("n0/data/version-2")).unwrap();
    zk.restart(0).await.unwrap();
    drop(before);
    let leader = campaign(&elector, "b").await;
    let error = end(&mut events).await;
    assert!(error.is_retryable() && error.to_string().contains("restored from a backup"), "{error}");
    assert_eq!(next_leader(&mut elector.observe()).await.token, leader.token());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_observation_outlasts_a_revoked_read_permission() {
    let zk = single().await;
    let coordinator = open(&format!("zk://{}?ttl=4s", zk.authority())).await;
    let elector = elector(&coordinator, "closed");
    let leader = campaign(&elector, "a").await;
    let mut events = elector.observe();
    assert_eq!(next_leader(&mut events).await.token, leader.token());
    let admin = Client::connect(&zk.authority()).await.unwrap();
    let acl = [Acl::new(Permission::ADMIN, AuthId::anyone())];
    admin.set_acl(&format!("{ROOT}/closed"), &acl, None).await.unwrap();
    let event = within("the refusal", events.next()).await.unwrap().unwrap();
    assert!(matches!(event, LeaderEvent::Disconnected { .. }), "{event:?}");
    admin.set_acl(&format!("{ROOT}/closed"), &Acls::anyone_all(), None).await.unwrap();
    assert_eq!(next_leader(&mut events).await.token, leader.token());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_observation_outlasts_a_port_that_requires_tls_for_a_while() {
    log::record();
    let certificates = Certificates::new("worker").unwrap();
    let zk = start_with(ZkOptions::new().fast().tls(&certificates)).await;
    let port = Proxy::to(&zk.authority()).await.unwrap();
    let coordinator = open(&format!("zk://{}?ttl=2s&timeout=1s", port.endpoint())).await;
    let elector = elector(&coordinator, "tls");
    let before = campaign(&elector, "a").await;
    let mut events = elector.observe();
    assert_eq!(next_leader(&mut events).await.token, before.token());

    port.redirect(&zk.secure_endpoints()[0]).await.unwrap();
    port.cut().await.unwrap();
    port.heal().await.unwrap();
    log::line(&["cannot observe the election, retrying", &port.endpoint(), "`zks://`"]).await.unwrap();
    port.redirect(&zk.authority()).await.unwrap();
    let other = open(&format!("zk://{}", zk.authority())).await;
    let after = campaign(&crate::common::elector(&other, "tls"), "b").await;
    assert_eq!(next_leader(&mut events).await.token, after.token());
}
