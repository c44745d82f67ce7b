//! Peers that a node must refuse. The peer is told the reason, the node logs the refusal, and elections are
//! not disrupted.

use std::time::Duration;

use crate::common::raw_client::{self, Greeting, Hello, Refused, Request, Sender, Up};
use crate::common::workloads::MonitoredLeadership;
use crate::common::{Cluster, assert_error, elapsed, eventually, secured};
use election_embedded::testing::certificates::{Authority, EXPIRED, Files, VALID};

use election_core::clock::Instant;
use election_core::{Coordinator, ErrorKind};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;

/// Long enough for a busy machine, but short enough that the session would expire during a test if renewals
/// failed.
const TTL: Duration = Duration::from_secs(6);
/// A generous bound on how long a node keeps a silent connection open.
const SOON: Duration = Duration::from_secs(15);

async fn monitored(cluster: &Cluster) -> MonitoredLeadership {
    MonitoredLeadership::lead(cluster, cluster.client(TTL).await).await
}

/// A TLS connection to node 1 with the certificate in `files`. Retries, because the node closes the
/// connection if a busy machine delays the handshake by two seconds.
async fn to_node_1(cluster: &Cluster, files: &Files) -> TlsStream<TcpStream> {
    eventually("a TLS handshake", async || {
        let stream = TcpStream::connect(&cluster.members[0]).await.unwrap();
        raw_client::tls(stream, &cluster.authority().ca, Some(files), "node-1.election").await.ok()
    })
    .await
}

/// Node 1's response to `hello`.
async fn greeting(cluster: &Cluster, files: &Files, hello: &Hello) -> Greeting {
    eventually("a response", async || {
        raw_client::greet(&mut to_node_1(cluster, files).await, hello).await.ok()
    })
    .await
}

/// A client's connection to node 1 after a successful handshake.
async fn accepted(cluster: &Cluster, files: &Files) -> TlsStream<TcpStream> {
    let mut stream = to_node_1(cluster, files).await;
    raw_client::greet(&mut stream, &Hello::new(Sender::Client, 1)).await.unwrap().unwrap();
    stream
}

/// The next message that is not a pong.
async fn next_message(stream: &mut TlsStream<TcpStream>) -> raw_client::Down {
    eventually("a message", async || match raw_client::read(stream).await.unwrap() {
        raw_client::Down::Pong => None,
        other => Some(other),
    })
    .await
}

/// The TLS alert for a rejected certificate. In TLS 1.3 it arrives after the client's handshake has
/// completed.
async fn alert(cluster: &Cluster, files: Option<&Files>) -> String {
    let stream = TcpStream::connect(&cluster.members[0]).await.unwrap();
    let opened = raw_client::tls(stream, &cluster.authority().ca, files, "node-1.election").await;
    match opened {
        Err(error) => error.to_string(),
        Ok(mut stream) => raw_client::read_frame(&mut stream).await.unwrap_err().to_string(),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_certificates_are_refused() {
    let mut cluster = Cluster::start_secure("profile=wan");
    let monitored = monitored(&cluster).await;
    let authority = cluster.authority();
    let stranger = Authority::new(cluster.dir.path(), "stranger");

    let said = alert(&cluster, Some(&stranger.client("x", "election"))).await;
    assert!(said.contains("UnknownCA"), "{said}");
    let said = alert(&cluster, Some(&authority.issue("old", &["x.client.election"], EXPIRED))).await;
    assert!(said.contains("CertificateExpired"), "{said}");
    let said = alert(&cluster, None).await;
    assert!(said.contains("CertificateRequired"), "{said}");

    // Now use the library's client. It trusts both authorities, but its certificate is from the wrong
    // authority.
    let both = cluster.dir.path().join("both.pem");
    let pem = |files: &Files| std::fs::read_to_string(&files.ca).unwrap();
    let foreign = stranger.client("y", "election");
    std::fs::write(&both, pem(&foreign) + &pem(&authority.client("z", "election"))).unwrap();
    let config = secured(cluster.client_config(), &Files { ca: both, ..foreign.clone() });
    let error = Coordinator::connect(config).await.unwrap_err();
    let says = "does not accept this process's certificate (UnknownCA)";
    assert_error(&error, ErrorKind::PermissionDenied, says);
    // The reverse case: a client that does not trust the node's certificate.
    let error = Coordinator::connect(secured(cluster.client_config(), &foreign)).await.unwrap_err();
    assert_error(&error, ErrorKind::PermissionDenied, "the node's certificate is not accepted");
    assert!(error.to_string().contains("UnknownIssuer"), "{error}");

    let node = cluster.node(1);
    for line in ["UnknownIssuer", "certificate expired", "peer sent no certificates"] {
        node.logs(line).await;
    }
    monitored.assert_held(&cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificates_for_another_identity_are_refused() {
    let mut cluster = Cluster::start_secure("profile=wan");
    let monitored = monitored(&cluster).await;
    let authority = cluster.authority();
    let (two, three) = (authority.node(2, "election"), authority.node(3, "election"));
    let client = authority.client("x", "election");
    let member = |id| Hello::new(Sender::Member { id, incarnation: 1, nonce: 1, commits: 0 }, 1);
    let identity =
        |shown: &str, claimed: &str| Err(Refused::Identity { shown: shown.into(), claimed: claimed.into() });

    // A client, an administrator, another member and another group's member each claim to be member 2.
    for (files, shown) in [
        (client.clone(), "x.client.election"),
        (authority.client("node-2", "election"), "node-2.client.election"),
        (authority.admin("ops", "election"), "ops.admin.election"),
        (three.clone(), "node-3.election"),
        (authority.node(2, "other"), "node-2.other"),
        (authority.issue("all", &["*.election"], VALID), "no DNS name other than wildcards"),
        (
            authority.issue("both", &["node-2.election", "node-3.election"], VALID),
            "node-2.election, node-3.election",
        ),
    ] {
        assert_eq!(greeting(&cluster, &files, &member(2)).await, identity(shown, "node-2.election"));
    }
    // Node 1 has recorded none of these impostors. It still knows the real node 2's data directory, and
    // refuses any other directory.
    assert_eq!(greeting(&cluster, &two, &member(2)).await, Err(Refused::Incarnation { id: 2 }));
    // An unknown id with a valid certificate is accepted, because the other members may have added that node
    // in the meantime.
    assert!(greeting(&cluster, &authority.node(4, "election"), &member(4)).await.is_ok());
    assert_eq!(
        greeting(&cluster, &authority.client("x", "other"), &Hello::new(Sender::Client, 1)).await,
        identity("x.client.other", "NAME.client.election")
    );
    // A `Hello` with the wrong cluster name, target node or protocol version is refused.
    let mut hello = Hello::new(Sender::Client, 1);
    hello.cluster = "other".into();
    let refused = greeting(&cluster, &client, &hello).await;
    assert_eq!(refused, Err(Refused::Cluster { theirs: "election".into(), ours: "other".into() }));
    let refused = greeting(&cluster, &client, &Hello::new(Sender::Client, 2)).await;
    assert_eq!(refused, Err(Refused::Node { theirs: 1, ours: 2 }));
    for version in [raw_client::VERSION - 1, raw_client::VERSION + 1] {
        let hello = Hello { version, ..Hello::new(Sender::Client, 1) };
        assert_eq!(
            greeting(&cluster, &client, &hello).await,
            Err(Refused::Version { theirs: raw_client::VERSION })
        );
    }
    assert!(greeting(&cluster, &client, &Hello::new(Sender::Client, 1)).await.is_ok());

    // With the list in another order, each member presents an unexpected name.
    let mut config = cluster.client_config();
    config.servers.rotate_left(1);
    let error = Coordinator::connect(config).await.unwrap_err();
    assert_error(&error, ErrorKind::PermissionDenied, "not valid for name \"node-");

    cluster.node(1).logs("rejects this process's certificate, which is for ").await;
    monitored.assert_held(&cluster).await;
    cluster.terminate(2);
    cluster.restart(2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn garbage_closes_the_connection() {
    let mut cluster = Cluster::start_secure("profile=wan");
    let monitored = monitored(&cluster).await;
    let client = cluster.authority().client("x", "election");

    // Send garbage instead of the TLS handshake.
    for garbage in [&b"GET / HTTP/1.1\r\nHost: x\r\n\r\n"[..], &[0; 4096], &[0xff; 64], &[0x16; 4096]] {
        let mut stream = TcpStream::connect(&cluster.members[0]).await.unwrap();
        stream.write_all(garbage).await.unwrap();
        raw_client::read_until_closed(&mut stream, SOON).await;
    }
    // Send garbage instead of `Hello`.
    for garbage in [&b"GET / HTTP/1.1\r\n\r\n"[..], &[0, 0, 0, 3, 1, 2, 3], &[0, 0, 0, 0], &[0xff; 64]] {
        let mut stream = to_node_1(&cluster, &client).await;
        stream.write_all(garbage).await.unwrap();
        let said = raw_client::read_until_closed(&mut stream, SOON).await;
        assert!(said.is_empty(), "{said:?}");
    }
    // Send garbage instead of a request. The node's final message states why it closes the connection.
    for (garbage, why) in [
        (&[0, 0, 0, 2, 0xff, 0xff][..], "malformed message"),
        (&[0, 0x7f, 0xff, 0xff], "is larger than 131072 bytes"),
        (&[0xff, 0xff, 0xff, 0xff], "is larger than 131072 bytes"),
    ] {
        let mut stream = accepted(&cluster, &client).await;
        stream.write_all(garbage).await.unwrap();
        let last = next_message(&mut stream).await;
        assert!(matches!(&last, raw_client::Down::Bye { why: said } if said.contains(why)), "{last:?}");
    }
    // Half a message, then end of stream.
    let mut stream = accepted(&cluster, &client).await;
    stream.write_all(&[0, 0, 1, 0, 1, 2, 3]).await.unwrap();
    stream.shutdown().await.unwrap();
    raw_client::read_until_closed(&mut stream, SOON).await;
    // A well-formed request with an invalid TTL gets a response, and does not close the connection.
    let mut stream = accepted(&cluster, &client).await;
    let open = Up::Call { id: 1, request: Request::Open { key: 1, ttl_ms: 1 } };
    stream.write_all(&raw_client::frame(&open)).await.unwrap();
    let answer = next_message(&mut stream).await;
    assert!(matches!(answer, raw_client::Down::Reply), "{answer:?}");

    let node = cluster.node(1);
    node.logs("an incoming connection was rejected or failed").await;
    monitored.assert_held(&cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn silent_and_slow_connections_are_closed() {
    let mut cluster = Cluster::start_secure("profile=wan");
    let monitored = monitored(&cluster).await;
    let client = cluster.authority().client("x", "election");

    // Silence before the TLS handshake, and after it.
    let mut silent = TcpStream::connect(&cluster.members[0]).await.unwrap();
    raw_client::read_until_closed(&mut silent, SOON).await;
    cluster.node(1).logs("the handshake timed out").await;
    let mut silent = to_node_1(&cluster, &client).await;
    raw_client::read_until_closed(&mut silent, SOON).await;
    // Silence after `Hello`, as if the host had died.
    let mut silent = accepted(&cluster, &client).await;
    raw_client::read_until_closed(&mut silent, SOON).await;
    cluster.node(1).logs("read timed out: the peer is silent").await;
    // Slowloris: trickling a TLS handshake or a `Hello` does not keep the connection open.
    let mut hand = TcpStream::connect(&cluster.members[0]).await.unwrap();
    trickle(&mut hand, &[0x16, 3, 1, 2, 0, 1, 0, 1, 0xfc, 3, 3]).await;
    let mut greeting = to_node_1(&cluster, &client).await;
    trickle(&mut greeting, &raw_client::frame(&Hello::new(Sender::Client, 1))[..11]).await;
    // Trickling a request does not keep the connection open either.
    let mut stream = accepted(&cluster, &client).await;
    trickle(&mut stream, &[0, 0, 0, 200, 0, 1, 9, 200, 1, b'x', b'x']).await;
    monitored.assert_held(&cluster).await;
}

/// Sends the bytes slowly, and expects the node to close the connection.
async fn trickle(stream: &mut (impl tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin), bytes: &[u8]) {
    let pause = Duration::from_millis(300);
    let begun = Instant::now();
    for byte in bytes.iter().cycle() {
        if stream.write_all(&[*byte]).await.is_err() || stream.flush().await.is_err() {
            return;
        }
        // Ignore pongs.
        let mut some = [0; 1024];
        if let Ok(Ok(0) | Err(_)) = tokio::time::timeout(pause, stream.read(&mut some)).await {
            return;
        }
        let took = elapsed(begun);
        assert!(took < SOON, "TIMING: the node listens for {took:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_is_relayed_only_to_another_member() {
    let cluster = Cluster::start_secure("profile=wan");
    let files = cluster.authority().client("x", "election");
    let relay = async |to| {
        greeting(&cluster, &files, &Hello { relay_to: Some(to), ..Hello::new(Sender::Client, 1) }).await
    };
    eventually("a relay", async || relay(2).await.ok()).await;
    for to in [0, 1, 4] {
        let refused = relay(to).await.unwrap_err();
        assert!(
            matches!(&refused, Refused::Unable { why } if why.contains("not another member")),
            "{refused:?}"
        );
    }
}
