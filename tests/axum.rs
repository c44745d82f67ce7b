//! Tests of `LeaderLayer` on two simulated processes, with real HTTP on loopback and the memory backend.
#![forbid(unsafe_code)]

#[path = "axum/websocket.rs"]
mod websocket;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::{Query, State};
use axum::routing::{get, post};
use axum::{Extension, Router};
use election::axum::{LeaderLayer, NotLeader};
use election::memory::Service;
use election::shards::ShardGroup;
use election::{Candidate, Coordinator, Leadership, LeadershipGuard, memory};
use election_conformance::assert_safe;
use futures::{StreamExt, stream};
use reqwest::{Client, Response, StatusCode, redirect};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, oneshot};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

const TIMEOUT: Duration = Duration::from_secs(20);

/// A web service that campaigns for leadership.
struct Process {
    coordinator: Coordinator,
    address: SocketAddr,
    worker: JoinHandle<election::Result<()>>,
    shutdown: oneshot::Sender<()>,
    requests: Arc<Requests>,
}

/// Observes and controls the slow handler.
#[derive(Default)]
struct Requests {
    begun: Notify,
    may_end: Notify,
    dropped: AtomicBool,
}

struct SetWhenDropped<'a>(&'a AtomicBool);

impl Drop for SetWhenDropped<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

async fn slow(State(requests): State<Arc<Requests>>) -> &'static str {
    let dropped = SetWhenDropped(&requests.dropped);
    requests.begun.notify_one();
    requests.may_end.notified().await;
    std::mem::forget(dropped);
    "done"
}

/// Returns an endless response that sends as fast as the client reads. It holds a guard, so the leader cannot
/// resign until the body is dropped.
async fn flood(Extension(guard): Extension<LeadershipGuard>) -> Body {
    let chunks = stream::repeat(Bytes::from(vec![0; 1 << 16]));
    Body::from_stream(chunks.map(move |chunk| {
        let _held = &guard;
        Ok::<_, axum::Error>(chunk)
    }))
}

/// A response that sends one event, and then stays open.
async fn events() -> Body {
    Body::from_stream(stream::iter([Ok::<_, axum::Error>("data: 1\n\n")]).chain(stream::pending()))
}

async fn whoami(
    Extension(id): Extension<&'static str>,
    leadership: Option<Extension<LeadershipGuard>>,
    Query(query): Query<Vec<(String, String)>>,
    body: String,
) -> String {
    let leads = leadership.is_some_and(|leadership| leadership.check().is_ok());
    format!("{id} leads: {leads}, {query:?} {body:?}")
}

async fn start(service: &Service, id: &'static str, not_leader: NotLeader) -> Process {
    serve(loopback().await, service, id, not_leader).await
}

async fn loopback() -> TcpListener {
    TcpListener::bind("127.0.0.1:0").await.unwrap()
}

async fn serve(listener: TcpListener, service: &Service, id: &'static str, not_leader: NotLeader) -> Process {
    let coordinator = service.connect();
    let address = listener.local_addr().unwrap();
    let (shutdown, on_shutdown) = oneshot::channel::<()>();
    let me = Candidate::new(id).unwrap().with_value(address.to_string()).unwrap();
    let worker = coordinator.worker("e").candidate(me).stop_on(on_shutdown).flag_pause(Duration::ZERO);
    let worker = worker.spawn_flag().unwrap();
    let requests = Arc::<Requests>::default();
    let app = Router::new()
        .route("/slow", get(slow))
        .route("/flood", get(flood))
        .route("/events", get(events))
        .route("/socket", get(websocket::socket))
        .nest("/api", Router::new().route("/whoami", post(whoami)))
        .with_state(requests.clone())
        .layer(Extension(id));
    let app = app.layer(LeaderLayer::new(&worker, not_leader));
    tokio::spawn(axum::serve(listener, app).into_future());
    Process { coordinator, address, worker: tokio::spawn(worker.join()), shutdown, requests }
}

/// Starts a leader, and a second process with the given policy.
async fn leader_and(not_leader: NotLeader) -> (Process, Process) {
    let service = Service::default();
    let leader = start(&service, "a", NotLeader::Refuse).await;
    until_it_leads(&leader).await;
    (leader, start(&service, "b", not_leader).await)
}

async fn until_it_leads(process: &Process) {
    while !whoami_at(process, "").await.text().await.unwrap().contains("leads: true") {
        sleep(Duration::from_millis(5)).await;
    }
}

/// Returns an HTTP client that does not follow redirects.
fn client() -> Client {
    Client::builder().redirect(redirect::Policy::none()).timeout(TIMEOUT).build().unwrap()
}

async fn whoami_at(process: &Process, query: &str) -> Response {
    let url = format!("http://{}/api/whoami{query}", process.address);
    client().post(url).body("7").send().await.unwrap()
}

/// Repeats a request until the process has observed the leader.
async fn answer(process: &Process) -> Response {
    loop {
        let response = whoami_at(process, "?x=1&x=2").await;
        let knows = response.headers().contains_key("election-leader");
        if response.status() != StatusCode::SERVICE_UNAVAILABLE || knows {
            return response;
        }
        sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test]
async fn a_request_is_passed_to_the_handler_without_a_leadership() {
    let (_leader, other) = leader_and(NotLeader::Pass).await;
    let text = answer(&other).await.text().await.unwrap();
    assert_eq!(text, r#"b leads: false, [("x", "1"), ("x", "2")] "7""#);
}

#[tokio::test]
async fn a_request_is_refused_with_the_address_of_the_leader() {
    let (leader, other) = leader_and(NotLeader::Refuse).await;
    let response = answer(&other).await;
    assert_eq!(response.status(), StatusCode::SERVICE_UNAVAILABLE);
    let url = format!("http://{}", leader.address);
    assert_eq!(response.headers()["election-leader"], url);
    assert_eq!(response.headers()["retry-after"], "1");
    assert!(response.text().await.unwrap().contains(&url));
}

#[tokio::test]
async fn a_request_is_redirected_to_the_same_path_at_the_leader() {
    let (leader, other) = leader_and(NotLeader::Redirect).await;
    let response = answer(&other).await;
    assert_eq!(response.status(), StatusCode::TEMPORARY_REDIRECT);
    let expected = format!("http://{}/api/whoami?x=1&x=2", leader.address);
    assert_eq!(response.headers()["location"], expected);
}

#[tokio::test]
async fn a_request_is_forwarded_to_the_leader_with_its_path_query_and_body() {
    let (_leader, other) = leader_and(NotLeader::Forward).await;
    let text = answer(&other).await.text().await.unwrap();
    assert_eq!(text, r#"a leads: true, [("x", "1"), ("x", "2")] "7""#);
}

#[tokio::test]
async fn only_requests_for_a_route_are_forwarded() {
    let inner = loopback().await;
    let address = inner.local_addr().unwrap().to_string();
    let routes = Router::new().route("/api/whoami", post("public")).route("/admin", post("secret"));
    tokio::spawn(axum::serve(inner, routes).into_future());
    let (process, _leadership) = behind(address, loopback().await, NotLeader::Forward).await;
    assert_eq!(answer(&process).await.text().await.unwrap(), "public");
    let response = client().post(format!("http://{}/admin", process.address)).send().await.unwrap();
    assert_eq!(response.status(), StatusCode::NOT_FOUND);
}

/// Starts a process that waits behind a leader with the given value.
async fn behind(value: String, listener: TcpListener, not_leader: NotLeader) -> (Process, Leadership) {
    let service = Service::default();
    let leader = Candidate::new("leader").unwrap().with_value(value).unwrap();
    let leadership = service.connect().elector("e").unwrap().campaign(leader).await.unwrap();
    (serve(listener, &service, "b", not_leader).await, leadership)
}

/// Panics unless, for a while, the process refuses requests to `host` without naming a leader.
async fn names_no_leader(address: SocketAddr, host: &str) {
    for _ in 0..10 {
        let request = client().post(format!("http://{address}/api/whoami")).header("host", host);
        let response = request.send().await.unwrap();
        assert_eq!(response.status(), StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(response.headers()["retry-after"], "1");
        assert_eq!(response.headers().get("election-leader"), None);
        sleep(Duration::from_millis(10)).await;
    }
}

/// The leader's record has this process's address, like a record left over from before a restart.
#[tokio::test]
async fn requests_are_not_forwarded_or_redirected_in_a_loop() {
    for not_leader in [NotLeader::Forward, NotLeader::Redirect, NotLeader::Refuse] {
        let listener = loopback().await;
        let own = listener.local_addr().unwrap().to_string();
        let (process, _leadership) = behind(own, listener, not_leader).await;
        names_no_leader(process.address, "billing.example").await;
    }
    // The leader's value is an alias of this process's address, so it differs from the candidate's own value.
    for (not_leader, asked_by_that_name) in [(NotLeader::Forward, false), (NotLeader::Redirect, true)] {
        let listener = loopback().await;
        let alias = format!("localhost:{}", listener.local_addr().unwrap().port());
        let (process, _leadership) = behind(alias.clone(), listener, not_leader).await;
        names_no_leader(process.address, if asked_by_that_name { &alias } else { "billing.example" }).await;
    }
}

#[tokio::test]
async fn the_owner_of_some_shard_is_not_treated_as_the_leader() {
    let group = ShardGroup::new(&Service::default().connect(), "e", 1).unwrap().settling_time(Duration::ZERO);
    let worker = group.spawn(|_, _| std::future::pending::<election::Result<()>>()).unwrap();
    assert_eq!(worker.status().changed().await, Some(true));
    let app =
        Router::new().route("/", get(async || "served")).layer(LeaderLayer::new(&worker, NotLeader::Refuse));
    let listener = loopback().await;
    let url = format!("http://{}/", listener.local_addr().unwrap());
    tokio::spawn(axum::serve(listener, app).into_future());
    assert_eq!(client().get(url).send().await.unwrap().status(), StatusCode::SERVICE_UNAVAILABLE);
}

#[tokio::test]
async fn an_unreachable_leader_yields_503_with_retry_after() {
    let unused = loopback().await.local_addr().unwrap().to_string();
    for (value, known) in [(&*unused, true), ("no address", false), ("shards=2&limit=9", false), ("", false)]
    {
        let (process, _leadership) = behind(value.to_owned(), loopback().await, NotLeader::Forward).await;
        let response = if known { answer(&process).await } else { whoami_at(&process, "").await };
        assert_eq!(response.status(), StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(response.headers()["retry-after"], "1");
        assert_eq!(response.headers().contains_key("election-leader"), known);
    }
}

#[tokio::test]
async fn an_unusable_leader_address_is_logged() {
    let log = tempfile::NamedTempFile::new().unwrap();
    tracing_subscriber::fmt().with_ansi(false).with_writer(log.reopen().unwrap()).init();
    for (host, why) in [
        ("0.0.0.0", "wildcard"),
        ("[::]", "wildcard"),
        ("https://localhost", "cannot connect"),
        ("127.0.0.1", "this process's address"),
        ("localhost", "is not the leader"),
    ] {
        let listener = loopback().await;
        let value = format!("{host}:{}", listener.local_addr().unwrap().port());
        let (process, _leadership) = behind(value.clone(), listener, NotLeader::Forward).await;
        let is_warning = |line: &str| line.contains(&value) && line.contains(why);
        let logged = async {
            while !std::fs::read_to_string(log.path()).unwrap().lines().any(is_warning) {
                whoami_at(&process, "").await;
            }
        };
        timeout(TIMEOUT, logged).await.expect(host);
    }
}

#[tokio::test]
async fn a_request_to_a_leader_that_hangs_ends_when_another_one_leads() {
    let hangs = loopback().await;
    let address = hangs.local_addr().unwrap().to_string();
    let (process, leadership) = behind(address, loopback().await, NotLeader::Forward).await;
    let (response, _connection) = tokio::join!(answer(&process), async {
        let connection = hangs.accept().await.unwrap();
        leadership.resign().await.unwrap();
        connection
    });
    assert_eq!(response.status(), StatusCode::BAD_GATEWAY);
    until_it_leads(&process).await;
}

/// Sends a request, and waits until it is blocked in the leader's handler.
async fn request_in_flight(leader: &Process) -> JoinHandle<Response> {
    let request = client().get(format!("http://{}/slow", leader.address)).send();
    let request = tokio::spawn(async { request.await.unwrap() });
    leader.requests.begun.notified().await;
    request
}

#[tokio::test]
async fn the_handler_is_dropped_when_the_leadership_is_lost() {
    let (leader, _other) = leader_and(NotLeader::Refuse).await;
    let request = request_in_flight(&leader).await;
    assert!(memory::expire(&leader.coordinator));
    let response = request.await.unwrap();
    assert_eq!(response.status(), StatusCode::SERVICE_UNAVAILABLE);
    assert!(!response.headers().contains_key("retry-after"), "it may have been partly processed");
    assert!(leader.requests.dropped.load(Ordering::SeqCst));
}

#[tokio::test]
async fn the_leader_resigns_after_its_last_response() {
    let (leader, other) = leader_and(NotLeader::Refuse).await;
    let request = request_in_flight(&leader).await;
    leader.shutdown.send(()).unwrap();
    sleep(Duration::from_millis(200)).await;
    assert!(!leader.worker.is_finished(), "it has resigned in the middle of a request");
    names_no_leader(leader.address, "billing.example").await;
    leader.requests.may_end.notify_one();
    assert_eq!(request.await.unwrap().text().await.unwrap(), "done");
    leader.worker.await.unwrap().unwrap();
    timeout(TIMEOUT, until_it_leads(&other)).await.unwrap();
}

/// Sends the head of a request, and reads the head of the first response, which must have this status.
async fn open(process: &Process, request: &str, status: &str) -> TcpStream {
    let mut stream = TcpStream::connect(process.address).await.unwrap();
    stream.write_all(format!("{request}\r\nhost: test\r\n\r\n").as_bytes()).await.unwrap();
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        head.push(stream.read_u8().await.unwrap().into());
    }
    assert!(head.starts_with(&format!("HTTP/1.1 {status}")), "{head}");
    stream
}

/// Reads until the server closes the connection.
async fn rest(mut stream: TcpStream) -> String {
    let mut rest = Vec::new();
    timeout(TIMEOUT, stream.read_to_end(&mut rest)).await.expect("timed out waiting for the close").unwrap();
    String::from_utf8_lossy(&rest).into_owned()
}

#[tokio::test]
async fn clients_that_stop_sending_or_reading_do_not_hold_up_a_handover() {
    let (leader, other) = leader_and(NotLeader::Refuse).await;
    let head = "POST /api/whoami HTTP/1.1\r\ncontent-length: 8\r\nexpect: 100-continue";
    let mut sender = open(&leader, head, "100").await;
    sender.write_all(b"half").await.unwrap();
    let _reader = open(&leader, "GET /flood HTTP/1.1", "200").await;
    let _slow = request_in_flight(&leader).await;
    leader.shutdown.send(()).unwrap();
    timeout(TIMEOUT, until_it_leads(&other)).await.unwrap();
    assert_safe!(
        leader.requests.dropped.load(Ordering::SeqCst),
        "it has resigned in the middle of a request"
    );
    assert!(rest(sender).await.contains("partly processed"));
}

#[tokio::test]
async fn streams_and_sockets_end_with_the_leadership() {
    for is_transfer in [true, false] {
        let (leader, other) = leader_and(NotLeader::Forward).await;
        answer(&other).await;
        let upgrade = "GET /socket HTTP/1.1\r\nconnection: upgrade\r\nupgrade: websocket\r\n\
                       sec-websocket-version: 13\r\nsec-websocket-key: AAAAAAAAAAAAAAAAAAAAAA==";
        let mut streams = Vec::new();
        for process in [&leader, &other] {
            streams.push(open(process, "GET /events HTTP/1.1", "200").await);
            streams.push(open(process, upgrade, "101").await);
        }
        if is_transfer {
            other.coordinator.transfer("e", Some("b"), TIMEOUT).await.unwrap();
        } else {
            assert!(memory::expire(&leader.coordinator));
        }
        for stream in streams {
            assert!(
                !rest(stream).await.ends_with("0\r\n\r\n"),
                "a response that was cut short looks complete"
            );
        }
    }
}

#[tokio::test]
async fn a_stream_from_a_leader_that_hangs_ends_when_another_one_leads() {
    let hangs = loopback().await;
    let address = hangs.local_addr().unwrap().to_string();
    tokio::spawn(axum::serve(hangs, Router::new().fallback(events)).into_future());
    let (process, leadership) = behind(address, loopback().await, NotLeader::Forward).await;
    let response = answer(&process).await;
    leadership.resign().await.unwrap();
    assert!(!response.text().await.unwrap_err().is_timeout());
}
