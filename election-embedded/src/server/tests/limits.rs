//! The server under overload: each limit is enforced, without affecting other requests or other clients.

use futures::FutureExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::*;
use crate::network::limits::*;
use crate::server::connections::{SMALL_FRAME, SendQueue};
use crate::server::quota::Quota;
use crate::state_machine::Command;

/// Sends `request` `times` times on each connection, and returns when all are in flight.
async fn flood(
    connections: &[Arc<Connection>],
    times: usize,
    request: &Request,
) -> JoinSet<Result<(), CallError>> {
    let mut calls = JoinSet::new();
    for connection in connections.iter().flat_map(|connection| std::iter::repeat_n(connection, times)) {
        let connection = connection.clone();
        let request = request.clone();
        calls.spawn(async move { connection.send(request).await.map(drop) });
    }
    tokio::time::sleep(Duration::from_millis(1)).await;
    calls
}

/// Opens `count` connections from one principal.
async fn connections(server: &Server, count: usize) -> Vec<Arc<Connection>> {
    stream::iter(0..count).then(|_| server.connect(1)).collect().await
}

async fn eventually(succeeds: impl AsyncFn() -> bool) {
    let retry = async {
        while !succeeds().await {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(EVENTUALLY, retry).await.unwrap();
}

fn quota(server: &Server, host: u8) -> Arc<Quota> {
    server.context.limiter.quota(&Principal::address([10, 0, 0, host].into()))
}

fn watch_session() -> Request {
    Request::WatchSession { session: 1, key: SessionKey::of(1) }
}

#[tokio::test(start_paused = true)]
async fn requests_beyond_the_in_flight_limit_wait_and_are_all_served() {
    let server = Server::new();
    let calls = flood(&[server.connect(1).await], 3 * MAX_IN_FLIGHT, &read(1)).await;
    calls.join_all().await.into_iter().for_each(Result::unwrap);
    assert_eq!(server.handler.peak.load(Ordering::SeqCst), MAX_IN_FLIGHT);
}

#[tokio::test(start_paused = true)]
async fn list_queries_are_limited_per_principal_and_delay_no_other_request() {
    let server = Server::new();
    let own = connections(&server, 3).await;
    let other = server.connect(2).await;
    let list = Request::Queue { election: "e".into(), after: 0 };
    let calls = flood(&own, 100, &list).await;
    assert_eq!(server.handler.active.load(Ordering::SeqCst), QUOTA_LISTS);
    tokio::try_join!(own[0].send(read(1)), other.send(list)).unwrap();
    assert_eq!(server.handler.active.load(Ordering::SeqCst), QUOTA_LISTS, "they waited for the lists");
    calls.join_all().await.into_iter().for_each(Result::unwrap);
    assert_eq!(server.handler.peak.load(Ordering::SeqCst), QUOTA_LISTS + 2);
}

#[tokio::test(start_paused = true)]
async fn readiness_checks_share_the_limit_of_list_queries() {
    let server = Server::new();
    let own = connections(&server, 1).await;
    // The fake handler never answers `Status`, so these requests hold all the list permits.
    let _calls = flood(&own, QUOTA_LISTS, &Request::Status).await;
    tokio::time::timeout(EVENTUALLY, own[0].send(Request::Confirm)).await.err().expect("it must wait");
    server.connect(2).await.send(Request::Confirm).await.err().expect("the fake has no leader");
}

#[tokio::test]
async fn an_excess_stream_is_refused_until_others_end() {
    let connection = Server::new().connect(1).await;
    let open = stream::iter(0..MAX_STREAMS).map(|_| connection.send(observe("e"))).buffered(100);
    let open: Vec<_> = open.map(Result::unwrap).collect().await;
    let refused = connection.send(observe("e")).await.err().unwrap();
    assert!(
        matches!(&refused, CallError::Failure(Failure::LimitExceeded { what }) if what.contains("16384 streams"))
    );
    connection.send(read(1)).await.unwrap();
    connection.send(watch_session()).await.expect("a session's watch is exempt");
    drop(open);
    eventually(async || connection.send(observe("e")).await.is_ok()).await;
}

/// Streams are counted by id, so two streams with the same id would count as one.
#[tokio::test(start_paused = true)]
async fn a_request_with_the_id_of_an_open_stream_closes_the_connection() {
    for (first, then) in [
        (vec![observe("e")], observe("e")),
        (vec![observe("e")], read(1)),
        // The first request finishes, but that must not free the id, which the stream now uses.
        (vec![read(1), observe("e")], observe("e")),
    ] {
        let (mut ours, served) = Server::new().pipe(1);
        write(&mut ours, &hello()).await.unwrap();
        for request in first {
            write(&mut ours, &ClientMessage::Call { id: 7, request }).await.unwrap();
        }
        tokio::time::sleep(READ_TIMEOUT / 4).await;
        write(&mut ours, &ClientMessage::Call { id: 7, request: then }).await.unwrap();
        let error = served.await.unwrap().unwrap_err();
        assert_eq!(error.to_string(), "request 7 has the id of an open stream");
    }
}

#[tokio::test(start_paused = true)]
async fn a_principal_beyond_its_memory_quota_is_refused_but_still_renews() {
    const BYTES: usize = 100_000;
    let server = Server::new();
    let own = connections(&server, 4).await;
    let other = server.connect(2).await;
    let calls = flood(&own, QUOTA_MEMORY / BYTES / 3, &read(BYTES)).await;
    for connection in &own {
        connection.send(renew()).await.unwrap();
    }
    other.send(read(BYTES)).await.unwrap();
    let results = calls.join_all().await;
    assert!(results.iter().any(Result::is_ok) && results.iter().any(Result::is_err));
    for error in results.into_iter().filter_map(Result::err) {
        let CallError::Failure(Failure::LimitExceeded { what }) = error else { panic!("{error}") };
        assert_eq!(what, "10.0.0.1 may have at most 128 MiB of requests and streams: send fewer at once");
    }
    let peak = server.handler.peak_bytes.load(Ordering::SeqCst);
    assert!(peak <= QUOTA_MEMORY - QUOTA_MEMORY_RESERVE + BYTES, "{peak}");
}

#[tokio::test(start_paused = true)]
async fn small_requests_streams_and_renewals_are_all_charged_to_the_memory_quota() {
    let server = Server::new();
    let own = server.connect(1).await;
    let other = server.connect(2).await;
    let refused = async |request| {
        matches!(own.send(request).await, Err(CallError::Failure(Failure::LimitExceeded { .. })))
    };
    // Leave room for two small requests, and open two streams.
    let quota = quota(&server, 1);
    let _used =
        quota.try_charge(QUOTA_MEMORY - QUOTA_MEMORY_RESERVE - 3 * REQUEST_OVERHEAD - 100, false).unwrap();
    let streams = [own.send(observe("e")).await.unwrap(), own.send(observe("e")).await.unwrap()];
    assert!(refused(observe("e")).await && refused(read(1)).await);
    own.send(renew()).await.unwrap();
    drop(streams);
    eventually(async || own.send(read(1)).await.is_ok()).await;
    // The reserve is finite too.
    let _reserve: Vec<_> = std::iter::from_fn(|| quota.try_charge(0, true)).collect();
    assert!(refused(renew()).await);
    tokio::try_join!(other.send(renew()), other.send(observe("e"))).unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_session_watch_is_charged_its_channel() {
    let server = Server::new();
    let own = server.connect(1).await;
    let _used = quota(&server, 1).try_charge(QUOTA_MEMORY - 12_000, true).unwrap();
    let _watch = own.send(watch_session()).await.unwrap();
    let error = own.send(watch_session()).await.err().expect("it must be refused");
    assert!(matches!(error, CallError::Failure(Failure::LimitExceeded { .. })), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_command_is_charged_its_decoded_size() {
    let server = Server::new();
    let own = server.connect(1).await;
    let _used = quota(&server, 1).try_charge(QUOTA_MEMORY - QUOTA_MEMORY_RESERVE - 20_000, false).unwrap();
    own.send(read(10_000)).await.unwrap();
    // Each id has one byte in the frame, and eight in memory.
    let command = Command::ExpireSessions { sessions: vec![0; 10_000] };
    let error = own.send(Request::Administer(command)).await.err().unwrap();
    assert!(matches!(error, CallError::Failure(Failure::LimitExceeded { .. })), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_client_that_reads_nothing_is_disconnected() {
    for (request, count) in [(read(1), u64::MAX), (observe("large"), 1000)] {
        let (mut ours, served) = Server::new().pipe(1);
        // The client keeps sending, so the server's read timeout never fires.
        let sending = tokio::spawn(async move {
            write(&mut ours, &hello()).await?;
            for id in 0..count {
                write(&mut ours, &ClientMessage::Call { id, request: request.clone() }).await?;
            }
            while write(&mut ours, &ClientMessage::Ping).await.is_ok() {
                tokio::time::sleep(READ_TIMEOUT / 4).await;
            }
            io::Result::Ok(())
        });
        let error = tokio::time::timeout(WRITE_TIMEOUT * 3, served).await.unwrap().unwrap().unwrap_err();
        assert!(error.to_string().contains("the peer is not reading"), "{error}");
        sending.await.unwrap().ok();
    }
}

/// Opens `count` streams of large items, and reads nothing.
async fn stalled_observer(server: &Server, count: u64) -> (DuplexStream, JoinHandle<io::Result<()>>) {
    let (mut ours, served) = server.pipe(1);
    write(&mut ours, &hello()).await.unwrap();
    for id in 0..count {
        write(&mut ours, &ClientMessage::Call { id, request: observe("large") }).await.unwrap();
    }
    (ours, served)
}

/// Each stream holds a separate value, as if the leader had changed its value each time that a stream was
/// opened.
#[tokio::test(start_paused = true)]
async fn values_that_wait_to_be_sent_are_charged_to_the_memory_quota() {
    let server = Server::new();
    let own = server.connect(1).await;
    // Leave room for all the streams, but for only a few of the values that overflow the send queue.
    let _used = quota(&server, 1).try_charge(QUOTA_MEMORY - QUOTA_MEMORY_RESERVE - 1_000_000, false).unwrap();
    let (mut stalled, _) = stalled_observer(&server, 0).await;
    for id in 0..100 {
        write(&mut stalled, &ClientMessage::Call { id, request: observe("large") }).await.unwrap();
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    let error = own.send(observe("large")).await.err().expect("it must be refused");
    assert!(matches!(error, CallError::Failure(Failure::LimitExceeded { .. })), "{error}");
    own.send(renew()).await.unwrap();
    drop(stalled);
    eventually(async || own.send(observe("large")).await.is_ok()).await;
}

#[tokio::test(start_paused = true)]
async fn a_slow_reader_gets_all_large_items_and_blocks_no_other_connection() {
    let server = Server::new();
    let (ours, _) = stalled_observer(&server, 1000).await;
    let other = server.connect(1).await;
    other.send(read(1)).await.unwrap();
    other.send(observe("large")).await.unwrap().1.next().await.unwrap();

    let (mut reader, mut writer) = frame::split(Box::new(ours), MAX_MEMBER_FRAME);
    tokio::spawn(async move {
        while writer.write(&frame::encode(&ClientMessage::Ping).unwrap()).await.is_ok() {
            tokio::time::sleep(READ_TIMEOUT / 4).await;
        }
    });
    reader.next::<HandshakeResult>(EVENTUALLY).await.unwrap().unwrap().unwrap();
    let mut received = std::collections::BTreeSet::new();
    while received.len() < 1000 {
        if let ServerMessage::Item { id, item } = reader.next(EVENTUALLY).await.unwrap().unwrap() {
            assert_eq!(item, Item::View(large_view()));
            assert!(received.insert(id));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn stalled_connections_share_their_principals_quota_of_queued_bytes() {
    let server = Server::new();
    let stalled =
        stream::iter(0..2 * QUOTA_QUEUED_BYTES / MAX_QUEUED_BYTES).then(|_| stalled_observer(&server, 100));
    let (_pipes, served): (Vec<_>, Vec<_>) = stalled.unzip().await;
    tokio::time::sleep(Duration::from_millis(1)).await;
    let own = quota(&server, 1);
    let other = quota(&server, 2);
    assert!(own.queued_bytes.available_permits() < election_core::MAX_VALUE_BYTES);
    assert_eq!(other.queued_bytes.available_permits(), QUOTA_QUEUED_BYTES);
    for served in served {
        tokio::time::timeout(WRITE_TIMEOUT * 3, served).await.unwrap().unwrap().unwrap_err();
    }
    eventually(async || own.queued_bytes.available_permits() == QUOTA_QUEUED_BYTES).await;
}

fn item(bytes: usize) -> ServerMessage {
    let leader = Some(LeaderRecord { id: "c".into(), value: vec![0; bytes].into(), token: 1 });
    ServerMessage::Item { id: 1, item: Item::View(View { at: 1, leader }) }
}

#[tokio::test(start_paused = true)]
async fn large_frames_wait_unencoded_and_small_frames_overtake_them() {
    const COUNT: usize = 1000;
    let (queue, mut frames) = SendQueue::new(&Quota::default());
    let mut sending = JoinSet::new();
    for _ in 0..COUNT {
        let queue = queue.clone();
        sending.spawn(async move { queue.send(item(64 * 1024)).await });
    }
    tokio::time::sleep(Duration::from_millis(1)).await;
    while sending.try_join_next().is_some() {}
    let length = frame::length(&item(64 * 1024)).unwrap();
    assert_eq!(frames.len(), MAX_QUEUED_BYTES / length);
    assert_eq!(sending.len(), COUNT - frames.len());

    queue.send(ServerMessage::Pong).now_or_never().unwrap().unwrap();
    let mut large = 0;
    for _ in 0..=COUNT {
        large += usize::from(frames.recv().await.unwrap().len() == length);
    }
    assert_eq!(large, COUNT);
}

#[tokio::test]
async fn a_frame_larger_than_the_budget_is_sent_alone() {
    let (queue, mut frames) = SendQueue::new(&Quota::default());
    queue.send(item(2 * SMALL_FRAME)).await.unwrap();
    let mut huge = std::pin::pin!(queue.send(item(2 * MAX_QUEUED_BYTES)));
    assert!(huge.as_mut().now_or_never().is_none());
    drop(frames.recv().await);
    huge.await.unwrap();
    assert!(queue.send(item(2 * SMALL_FRAME)).now_or_never().is_none());
    assert!(frames.recv().await.unwrap().len() > 2 * MAX_QUEUED_BYTES);
    queue.send(item(2 * SMALL_FRAME)).await.unwrap();
}

/// Serves on a TCP port. Returns the server, and a function that connects to it.
async fn listen(limits: ConnectionLimits) -> (Server, impl AsyncFn() -> Result<Arc<Connection>, CallError>) {
    let server = Server::with_limits(limits);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(crate::server::serve(listener.into(), server.context.clone(), CancellationToken::new()));
    (server, async move || open(Box::new(TcpStream::connect(address).await.unwrap()), &hello()).await)
}

#[tokio::test]
async fn an_excess_connection_learns_its_limit_and_is_admitted_when_another_closes() {
    let (_server, connect) = listen(ConnectionLimits { clients: 4, ..ConnectionLimits::default() }).await;
    let first = connect().await.unwrap();
    let _second = connect().await.unwrap();
    assert_eq!(
        connect().await.err().unwrap().to_string(),
        "too many connections: the limit for 127.0.0.1 is 2; close some, or try again later"
    );
    first.send(read(1)).await.unwrap();
    first.close("done".into());
    eventually(async || connect().await.is_ok()).await;
}

#[tokio::test]
async fn a_connection_closed_before_its_handshake_reports_the_likely_cause() {
    let (server, connect) = listen(ConnectionLimits { handshakes: 4, ..ConnectionLimits::default() }).await;
    let first = connect().await.unwrap();
    let _pending = server.context.limiter.begin_handshake([127, 0, 0, 1].into()).unwrap();
    let error = connect().await.err().unwrap();
    assert!(matches!(error, CallError::Connection(_)), "it must be retryable: {error:?}");
    assert!(error.to_string().contains("too many connections"), "{error}");
    first.send(read(1)).await.unwrap();
}
