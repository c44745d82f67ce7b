//! Misconfigured servers: the errors that describe them, and failover to healthy ones.

use std::time::Duration;

use crate::common::{assert_error, campaign, candidate, elector, open, single, start_with, try_open, within};
use election_core::{ErrorKind, LeaderEvent};
use futures::StreamExt;
use testkit::log;
use testkit::ports::Port;
use testkit::proxy::Proxy;
use testkit::tls::Certificates;
use testkit::zk::{Zk, ZkOptions};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use zookeeper_client::{Acl, AuthId, Client, Permission};

/// Campaigns on this server until an error contains `says`.
async fn expect_error(server: &str, says: &str) {
    let url = format!("zk://{server}?ttl=8s&timeout=1s");
    let coordinator = within("connecting", try_open(&url)).await.unwrap();
    let elector = elector(&coordinator, "e");
    within(says, async {
        loop {
            // A server keeps serving briefly after it has lost its quorum.
            let Err(error) = elector.campaign(candidate("a")).await else { continue };
            assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
            println!("{error}");
            // On a busy machine the diagnosis may time out, so retry.
            if error.to_string().contains(says) {
                return;
            }
        }
    })
    .await;
}

const HTTP_404: &[u8] = b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n";

/// Starts a server that responds to any request with `answer`, and then closes the connection.
async fn answering(answer: &'static [u8]) -> Port {
    let port = Port::lease().unwrap();
    let listener = TcpListener::bind(port.address()).await.unwrap();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let _ = stream.read(&mut [0; 100]).await;
                let _ = stream.write_all(answer).await;
            });
        }
    });
    port
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connect_errors_diagnose_the_server() {
    let certificates = Certificates::new("worker").unwrap();
    let zk = start_with(ZkOptions::new().tls(&certificates)).await;
    expect_error(&zk.secure_endpoints()[0], "TLS port").await;
    expect_error(&answering(HTTP_404).await.address().to_string(), "is not a ZooKeeper server").await;
    expect_error("no-such-host.invalid", "cannot be resolved").await;

    let zk = Zk::start(ZkOptions::new().line("maxClientCnxns=1")).await.unwrap();
    // Occupy the only connection with a ZooKeeper client, because a client retries: the server may still be
    // counting the connection of the readiness check.
    let _only = within("the only connection", Client::connect(&zk.authority())).await.unwrap();
    expect_error(&zk.authority(), "maxClientCnxns").await;

    let zk = Zk::start(ZkOptions::new().nodes(3)).await.unwrap();
    zk.kill(0).unwrap();
    zk.kill(1).unwrap();
    expect_error(&zk.endpoints()[2], "has no quorum").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cause_of_an_outage_is_logged_before_the_connect_timeout() {
    log::record();
    let zk = single().await;
    let proxy = Proxy::to(&zk.endpoints()[0]).await.unwrap();
    let server = proxy.endpoint();
    let _coordinator = open(&format!("zk://{server}?ttl=4s&timeout=120s")).await;
    proxy.cut().await.unwrap();
    within("the warning", log::line(&["WARN", server.as_str(), "Connection refused"])).await.unwrap();
}

/// A proxy whose upstream server is down closes connections without an answer. If the backend mistook that
/// for a TLS rejection, it would end all observations.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn observers_outlast_a_port_that_closes_without_an_answer() {
    let port = answering(b"").await;
    let url = format!("zk://{}?ttl=8s&timeout=1s", port.address());
    let coordinator = within("connecting", try_open(&url)).await.unwrap();
    let mut events = elector(&coordinator, "e").observe();
    let first = within("the first event", events.next()).await;
    assert!(matches!(first, Some(Ok(LeaderEvent::Disconnected { .. }))), "{first:?}");
    let address = port.address().to_string();
    tokio::select! {
        event = events.next() => panic!("the observer did not go on waiting: {event:?}"),
        () = expect_error(&address, "closes the connection without an answer") => {}
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_root_that_cannot_be_created_is_reported() {
    let zk = single().await;
    let admin = Client::connect(&zk.authority()).await.unwrap();
    admin.set_acl("/", &[Acl::new(Permission::READ, AuthId::anyone())], None).await.unwrap();
    let error = try_open(&format!("zk://{}?root=/jobs", zk.authority())).await.unwrap_err();
    assert_error(&error, ErrorKind::PermissionDenied, "the root znode /jobs does not exist");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn local_sessions_that_cannot_be_upgraded_are_reported() {
    // Local sessions are a feature of ensembles.
    let options = ZkOptions::new().nodes(2).line("localSessionsEnabled=true");
    let zk = start_with(options.line("localSessionsUpgradingEnabled=false")).await;
    let url = format!("zk://{}?ttl=20s&timeout=20s", zk.authority());
    let error = within("the refusal", try_open(&url)).await.unwrap_err();
    assert_error(&error, ErrorKind::InvalidConfig, "EphemeralOnLocalSession");
    assert_error(&error, ErrorKind::InvalidConfig, "`localSessionsUpgradingEnabled=true`");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn misconfigured_servers_are_skipped() {
    // One server requires credentials, unlike the rest of its ensemble, and one endpoint is not ZooKeeper.
    let options = ZkOptions::new().nodes(3).tick(Duration::from_millis(500));
    let options = options.line_of(0, "enforce.auth.enabled=true").line_of(0, "enforce.auth.schemes=digest");
    let zk = start_with(options).await;
    let url = format!("zk://{},{}?ttl=10s", answering(HTTP_404).await.address(), zk.authority());
    for _ in 0..10 {
        let coordinator = within("connecting", try_open(&url)).await.unwrap();
        assert!(coordinator.session_id().is_some());
    }
    let coordinator = open(&url).await;
    campaign(&elector(&coordinator, "odd"), "a").await.check().unwrap();
}
