//! How a renewal proves that the session is alive.

use std::io;

use crate::common::{ROOT, campaign, connect, elector, eventually, records, single, successor, within};
use election_conformance::{assert_lost, assert_safe};
use election_core::Loss;
use testkit::log;
use testkit::ports::Port;
use testkit::proxy::Proxy;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

/// A renewal must be a write, because a server without a quorum still answers pings and reads.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_renewal_is_a_committed_write() {
    let zk = single().await;
    let admin = zk.admin().await.unwrap();
    let coordinator = connect(&zk.authority(), 4000).await;
    let leader = campaign(&elector(&coordinator, "renewed"), "a").await;
    let session = records(&admin, "renewed", 1).await[0].session;
    let heartbeat = format!("{ROOT}/.sessions/{session:016x}");
    let before = admin.client().check_stat(&heartbeat).await.unwrap().map(|stat| stat.mzxid);
    // Wait for two renewals, because the first may already have been in flight.
    for _ in 0..2 {
        let deadline = leader.valid_until().unwrap();
        eventually("a renewal", async || leader.valid_until().unwrap() != deadline).await;
    }
    let after = admin.client().check_stat(&heartbeat).await.unwrap().map(|stat| stat.mzxid);
    leader.check().unwrap();
    assert_safe!(after > before, "the deadline has moved without a write");
}

/// Starts a relay that makes `server` behave like a server that cannot resume sessions: a client that
/// reconnects gets a new session, without its watches.
async fn relay_without_resumption(server: String) -> Port {
    let port = Port::lease().unwrap();
    let listener = TcpListener::bind(port.address()).await.unwrap();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(relay(client, server.clone()));
        }
    });
    port
}

async fn relay(mut client: TcpStream, server: String) -> io::Result<()> {
    let mut server = TcpStream::connect(server).await?;
    let (from_client, mut to_client) = client.split();
    let (mut from_server, to_server) = server.split();
    tokio::select! {
        relayed = relay_requests(from_client, to_server) => relayed,
        relayed = tokio::io::copy(&mut from_server, &mut to_client) => relayed.map(drop),
    }
}

async fn relay_requests(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) -> io::Result<()> {
    const SET_WATCHES_XID: [u8; 4] = (-8_i32).to_be_bytes();
    let mut is_connect_request = true;
    loop {
        let length = from.read_u32().await?;
        let mut request = vec![0; length as usize];
        from.read_exact(&mut request).await?;
        if is_connect_request {
            // Erase the session id and the password.
            request[16..24].fill(0);
            request[28..44].fill(0);
        } else if request.starts_with(&SET_WATCHES_XID) {
            // Empty the lists of paths, which follow the header and a zxid.
            request[16..].fill(0);
        }
        is_connect_request = false;
        to.write_all(&[length.to_be_bytes().as_slice(), request.as_slice()].concat()).await?;
    }
}

/// The client library accepts the new session silently. Writes on the new session succeed, while the old
/// session expires and takes the leader's record with it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_stops_if_a_reconnect_replaces_its_session() {
    log::record();
    let zk = single().await;
    let admin = zk.admin().await.unwrap();
    let relay = relay_without_resumption(zk.authority()).await;
    let proxy = Proxy::to(&relay.address().to_string()).await.unwrap();
    let relayed = connect(&proxy.endpoint(), 9000).await;
    let direct = connect(&zk.authority(), 20_000).await;
    let first = campaign(&elector(&relayed, "replaced"), "a").await;
    let waiting = successor(&elector(&direct, "replaced"), "b");
    let session = records(&admin, "replaced", 2).await[0].session;

    proxy.cut().await.unwrap();
    proxy.heal().await.unwrap();
    let second = within("the successor", waiting).await.unwrap();
    assert_safe!(first.check().is_err(), "two leaders");
    assert_lost(first.check(), Loss::SessionExpired);
    let heartbeat = admin.client().check_stat(&format!("{ROOT}/.sessions/{session:016x}")).await.unwrap();
    assert!(heartbeat.is_some(), "TIMING: the old record blocked the election until its session expired");
    let id = format!("{session:#x}");
    log::line(&["WARN", "answered a reconnect with a new session", id.as_str()]).await.unwrap();

    let waiting = successor(&elector(&relayed, "replaced"), "a");
    let queue = records(&admin, "replaced", 2).await;
    assert_ne!(queue[1].session, session);
    second.resign().await.unwrap();
    within("the first leader's return", waiting).await.unwrap().check().unwrap();
}
