//! One connection, with well-behaved, silent and malicious peers.

use proptest::prelude::*;
use tokio::io::AsyncReadExt;

use super::*;
use crate::network::Status;
use crate::network::limits::{MAX_CLIENT_FRAME, READ_TIMEOUT};

#[tokio::test(start_paused = true)]
async fn a_slow_request_does_not_delay_others_on_its_connection() {
    let connection = &Server::new().connect(1).await;
    let calls = (20..120).rev().map(|millis| async move {
        match connection.send(read(millis)).await.unwrap().0 {
            Response::View(view) => assert_eq!(view.at, millis as u64),
            other => panic!("{other:?}"),
        }
        millis
    });
    let order: Vec<usize> = calls.collect::<stream::FuturesUnordered<_>>().collect::<Vec<_>>().await;
    assert!(order.is_sorted(), "the fast ones must finish first: {order:?}");
}

#[tokio::test(start_paused = true)]
async fn a_rejected_peer_cannot_keep_the_server_reading() {
    let (mut pipe, _served) = Server::new().pipe(1);
    write(&mut pipe, &Hello::new("wrong", Sender::Client, 1)).await.unwrap();
    pipe.write_all(&vec![0; 1024 * 1024]).await.unwrap_err();
}

#[tokio::test]
async fn a_failed_request_leaves_the_connection_open() {
    let connection = Server::new().connect(1).await;
    for request in [Request::Confirm, Request::WatchMembers] {
        let error = connection.send(request).await.err().unwrap();
        assert!(matches!(error, CallError::Failure(Failure::NotLeader { leader: Some(2) })));
    }
    connection.send(read(1)).await.unwrap();
}

#[tokio::test]
async fn a_stream_delivers_its_items_and_ends() {
    let (_, mut items) = Server::new().connect(1).await.send(observe("five")).await.unwrap();
    for at in 0..5 {
        assert_eq!(items.next().await, Some(Item::View(view(at))));
    }
    assert_eq!((items.next().await, items.next().await), (None, None));
}

#[tokio::test]
async fn an_unread_stream_ends_and_blocks_no_request() {
    let connection = Server::new().connect(1).await;
    let (_, mut items) = connection.send(observe("endless")).await.unwrap();
    for _ in 0..100 {
        connection.send(read(1)).await.unwrap();
    }
    let mut count = 0;
    while items.next().await.is_some() {
        count += 1;
    }
    assert!(count > 0);
    connection.send(read(1)).await.unwrap();
}

#[tokio::test]
async fn a_rejected_client_learns_the_reason() {
    let rejected =
        async |hello| open(Box::new(Server::new().pipe(1).0), &hello).await.err().unwrap().to_string();
    assert_eq!(
        rejected(Hello { cluster: "wrong".into(), ..hello() }).await,
        "the node belongs to cluster \"right\", not \"wrong\": correct the address or the cluster name"
    );
    let ours = hello().version;
    for version in [ours - 1, ours + 1] {
        let error = rejected(Hello { version, ..hello() }).await;
        assert!(error.contains(&format!("speaks version {ours}")) && error.contains("upgrade"), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_handshake_with_a_silent_peer_times_out() {
    let (ours, _silent_server) = tokio::io::duplex(64);
    let error = open(Box::new(ours), &hello()).await.err().unwrap();
    assert!(error.to_string().contains("silent"), "{error}");
    // A client that sends nothing, or only a part of its `Hello`.
    for bytes in [0, 5] {
        let (mut ours, _) = Server::new().pipe(1);
        ours.write_all(&frame::encode(&hello()).unwrap()[..bytes]).await.unwrap();
        let mut rest = Vec::new();
        tokio::time::timeout(READ_TIMEOUT * 2, ours.read_to_end(&mut rest)).await.unwrap().unwrap();
        assert!(rest.is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn an_idle_connection_stays_open_and_a_dead_one_fails_its_requests() {
    let (ours, served) = Server::new().pipe(1);
    let connection = open(Box::new(ours), &hello()).await.unwrap();
    tokio::time::sleep(READ_TIMEOUT * 10).await;
    connection.send(read(1)).await.unwrap();
    let crash = async {
        tokio::task::yield_now().await;
        served.abort();
    };
    let (result, ()) = tokio::join!(connection.send(Request::Status), crash);
    assert!(matches!(result, Err(CallError::Connection(_))));
    assert!(connection.is_closed());
}

#[tokio::test]
async fn an_oversized_frame_closes_the_connection() {
    let connection = Server::new().connect(1).await;
    let error = connection.send(read(MAX_CLIENT_FRAME + 1)).await.err().unwrap();
    assert!(matches!(error, CallError::Connection(_)), "{error}");
    assert!(error.to_string().contains("is larger than 131072 bytes"), "{error}");
}

#[tokio::test]
async fn garbage_closes_the_connection() {
    for garbage in [&b"GET / HTTP/1.1\r\n\r\n"[..], &[0xff; 64], &[0, 0, 0, 3, 1, 2, 3], &[0, 0, 0, 0]] {
        let (mut ours, _) = Server::new().pipe(1);
        ours.write_all(garbage).await.unwrap();
        let mut rest = Vec::new();
        // The pipe may break or end cleanly, but it must not hang.
        tokio::time::timeout(READ_TIMEOUT * 2, ours.read_to_end(&mut rest)).await.unwrap().ok();
        assert!(rest.len() < 64, "the server responded to garbage");
    }
}

proptest! {
    #[test]
    fn decoders_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        frame::decode::<Hello>(&bytes).ok();
        frame::decode::<HandshakeResult>(&bytes).ok();
        frame::decode::<ClientMessage>(&bytes).ok();
        frame::decode::<ServerMessage>(&bytes).ok();
    }

    #[test]
    fn a_frame_round_trips(id in any::<u64>(), applied in any::<u64>(), formed in any::<bool>()) {
        let status = Status { formed, leader: Some(id), applied, ..Status::default() };
        let frame = frame::encode(&ServerMessage::Reply { id, result: Ok(Response::Status(status.clone())) }).unwrap();
        prop_assert_eq!(frame[..4].to_vec(), ((frame.len() - 4) as u32).to_be_bytes().to_vec());
        match frame::decode(&frame[4..]).unwrap() {
            ServerMessage::Reply { id: found, result: Ok(Response::Status(read)) } => {
                prop_assert_eq!(found, id);
                prop_assert_eq!(read, status);
            }
            other => prop_assert!(false, "{:?}", other),
        }
    }
}
