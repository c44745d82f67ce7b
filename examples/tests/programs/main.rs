//! End-to-end tests of the example programs, other than the billing demo.
#![cfg(target_os = "linux")]
#![cfg(feature = "raft")]

#[cfg(feature = "kubernetes")]
mod applications;
#[cfg(all(feature = "kubernetes", feature = "postgres", feature = "sqlx"))]
mod coming_from;
#[cfg(feature = "kubernetes")]
mod controller;
mod flag;
mod guide;

use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use election::{Candidate, Coordinator, Elector, ElectorExt};
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::{Child, ChildStdout, Command};

struct Program {
    process: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Program {
    fn start(path: &str, args: &[&str]) -> Self {
        Self::spawn(Command::new(path).args(args))
    }

    fn spawn(command: &mut Command) -> Self {
        let mut process = command.stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
        let lines = BufReader::new(process.stdout.take().unwrap()).lines();
        Self { process, lines }
    }

    /// Reads output until a line contains one of `words`.
    async fn wait_for_line(&mut self, words: &[&str]) -> String {
        let mut output = Vec::new();
        let found = async {
            while let Some(line) = self.lines.next_line().await.unwrap() {
                if words.iter().any(|word| line.contains(word)) {
                    return Some(line);
                }
                output.push(line);
            }
            None
        };
        let found = tokio::time::timeout(Duration::from_secs(30), found).await;
        let found = found.unwrap_or_else(|_| panic!("timed out waiting for {words:?} after {output:?}"));
        found.unwrap_or_else(|| panic!("not {words:?} but {output:?}"))
    }

    /// Returns the address on which the observer listens.
    async fn listen_address(&mut self) -> String {
        let line = self.wait_for_line(&["forwarding"]).await;
        line.split("forwarding ").nth(1).unwrap().split(' ').next().unwrap().to_owned()
    }

    async fn end(mut self, signal: Signal) {
        end(&mut self.process, signal).await;
    }
}

fn send(process: &Child, signal: Signal) {
    kill_process(Pid::from_raw(process.id().unwrap().cast_signed()).unwrap(), signal).unwrap();
}

/// Sends the signal, and waits for a successful exit.
async fn end(process: &mut Child, signal: Signal) {
    send(process, signal);
    let status = tokio::time::timeout(Duration::from_secs(20), process.wait()).await;
    assert!(status.expect("it did not exit").unwrap().success());
}

/// Returns the client URL and the member URL of a single-node Raft group.
fn single_node(data: &std::path::Path) -> (String, String) {
    let port = testkit::ports::Port::lease().unwrap();
    // The TTL and the timeout are long enough for a busy disk.
    let members = format!("raft://{}?profile=fast&ttl=3s&timeout=30s", port.address());
    let node = format!("{members}&node=1&data={}", data.display());
    (members, node)
}

#[tokio::test]
async fn the_worker_leads_and_hands_over_on_a_signal() {
    for signal in [Signal::INT, Signal::TERM] {
        hands_over(signal).await;
    }
}

async fn hands_over(signal: Signal) {
    let data = tempfile::tempdir().unwrap();
    let (members, node) = single_node(data.path());
    let mut worker = Program::start(env!("CARGO_BIN_EXE_synchronous"), &[&node]);
    worker.wait_for_line(&["with token"]).await;
    let mut observer = Program::start(env!("CARGO_BIN_EXE_observer"), &[&members, "importer"]);
    let seen = observer.wait_for_line(&["leads with token"]).await;
    assert!(seen.contains(&format!("-{}-", worker.process.id().unwrap())), "{seen}");
    worker.end(signal).await;
    // The single-node group stops right after the resignation, so the observer may miss the vacancy.
    observer.wait_for_line(&["no leader:", "unreachable"]).await;
    observer.end(Signal::INT).await;
}

/// Starts a single-node group and an observer that proxies to the leader. The last element of the result is
/// the observer's address.
async fn routed(data: &std::path::Path) -> (Coordinator, Arc<dyn Elector>, Program, String) {
    let (members, node) = single_node(data);
    let coordinator = election::connect(&node).await.unwrap();
    let elector = coordinator.elector("routed").unwrap();
    let mut observer = Program::start(env!("CARGO_BIN_EXE_observer"), &[&members, "routed", "127.0.0.1:0"]);
    let front = observer.listen_address().await;
    (coordinator, elector, observer, front)
}

#[tokio::test]
async fn the_observer_forwards_to_the_current_leader() {
    let data = tempfile::tempdir().unwrap();
    let (coordinator, elector, mut observer, front) = routed(data.path()).await;
    for greeting in [b"first!", b"second"] {
        let service = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = service.local_addr().unwrap().to_string();
        let candidate = Candidate::new("service").unwrap().with_value(address).unwrap();
        // The client connects before there is a leader, and waits.
        let client = tokio::spawn({
            let front = front.clone();
            async move {
                let mut answer = [0; 6];
                TcpStream::connect(front).await.unwrap().read_exact(&mut answer).await.unwrap();
                answer
            }
        });
        let answer = elector.lead(candidate, |_| async {
            let (mut connection, _) = service.accept().await.unwrap();
            connection.write_all(greeting).await.unwrap();
            client.await.unwrap()
        });
        let answer =
            tokio::time::timeout(Duration::from_secs(30), answer).await.expect("not routed").unwrap();
        assert_eq!(&answer, greeting);
        // Skip any vacancy that was logged before the election.
        observer.wait_for_line(&["service leads"]).await;
        observer.wait_for_line(&["no leader:"]).await;
    }
    observer.end(Signal::INT).await;
    coordinator.close().await.unwrap();
}

#[tokio::test]
async fn a_connection_that_a_dying_leader_refuses_goes_to_the_next() {
    let data = tempfile::tempdir().unwrap();
    let (coordinator, elector, mut observer, front) = routed(data.path()).await;
    let gone = testkit::ports::Port::lease().unwrap();
    let candidate = Candidate::new("gone").unwrap().with_value(gone.address().to_string()).unwrap();
    let dying = elector.campaign(candidate).await.unwrap();
    observer.wait_for_line(&["gone leads"]).await;

    let mut client = TcpStream::connect(front).await.unwrap();
    let mut answer = [0; 4];
    // The leader refuses the connection, but the proxy must keep the client's connection open.
    let early = tokio::time::timeout(Duration::from_millis(300), client.read(&mut answer)).await;
    assert!(early.is_err(), "{early:?}");
    dying.resign().await.unwrap();
    let service = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = service.local_addr().unwrap().to_string();
    let next = elector.campaign(Candidate::new("next").unwrap().with_value(address).unwrap()).await.unwrap();
    let served = async {
        service.accept().await.unwrap().0.write_all(b"next").await.unwrap();
        client.read_exact(&mut answer).await.unwrap();
    };
    tokio::time::timeout(Duration::from_secs(20), served).await.expect("not routed");
    assert_eq!(&answer, b"next");
    next.resign().await.unwrap();
    observer.end(Signal::INT).await;
    coordinator.close().await.unwrap();
}

#[cfg(feature = "schedule")]
#[tokio::test]
async fn the_scheduler_runs_no_period_twice_when_its_leader_changes() {
    use election::schedule::Tick;

    let data = tempfile::tempdir().unwrap();
    let (members, node) = single_node(data.path());
    let group = election::connect(&node).await.unwrap();
    let start = || Program::start(env!("CARGO_BIN_EXE_scheduler"), &[&members, "@every 1s"]);
    let mut leader = start();
    let mut before = None;
    let mut was_killed = false;
    for signal in [Signal::TERM, Signal::TERM, Signal::KILL, Signal::TERM] {
        let output = leader.wait_for_line(&["the report of"]).await;
        let tick: Tick = output.rsplit(' ').next().unwrap().parse().unwrap();
        // A tick may be repeated after a kill, because the kill may come before the outcome is saved.
        let is_repeat = was_killed && Some(tick) == before && output.starts_with("attempt 2 ");
        assert!(Some(tick) > before || is_repeat, "{output} after {before:?}");
        before = Some(tick);
        was_killed = signal == Signal::KILL;
        // After a clean exit, the next process can be elected before the next tick. It must not repeat the
        // tick that has just run.
        let next = start();
        if signal == Signal::KILL {
            leader.process.kill().await.unwrap();
        } else {
            leader.end(signal).await;
        }
        leader = next;
    }
    drop(leader);
    group.close().await.unwrap();
}

#[cfg(feature = "web")]
#[tokio::test]
async fn every_process_of_the_web_service_answers_with_its_leader() {
    let data = tempfile::tempdir().unwrap();
    let (members, node) = single_node(data.path());
    let group = election::connect(&node).await.unwrap();
    let ports = [testkit::ports::Port::lease().unwrap(), testkit::ports::Port::lease().unwrap()];
    let addresses = ports.each_ref().map(|port| port.address().to_string());
    let start = |address| Program::start(env!("CARGO_BIN_EXE_web"), &[&members, address]);
    let processes = addresses.each_ref().map(|address| start(address));
    let refresh = async |address: &str| loop {
        let answer = reqwest::Client::new().post(format!("http://{address}/refresh")).send().await;
        if let Ok(answer) = answer.and_then(reqwest::Response::error_for_status) {
            return answer.text().await.unwrap();
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    };
    let answers = async { [refresh(&addresses[0]).await, refresh(&addresses[1]).await] };
    let answers = tokio::time::timeout(Duration::from_secs(30), answers).await.expect("no answer");
    assert!(answers[0] == answers[1] && answers[0].contains("refreshed at"), "{answers:?}");
    for process in processes {
        process.end(Signal::TERM).await;
    }
    group.close().await.unwrap();
}

#[cfg(feature = "opentelemetry")]
#[tokio::test]
async fn a_collector_gets_the_metrics_and_traces_of_a_leadership() {
    use axum::{body::Bytes, http::Uri};

    let (sender, mut received) = tokio::sync::mpsc::unbounded_channel();
    let collector = axum::Router::new()
        .fallback(async move |uri: Uri, body: Bytes| drop(sender.send((uri.path().to_owned(), body))));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(axum::serve(listener, collector).into_future());
    let mut gets = async |path: &str, word: &str| {
        let found = async {
            while let Some((to, body)) = received.recv().await {
                if to == path && body.windows(word.len()).any(|bytes| bytes == word.as_bytes()) {
                    return;
                }
            }
        };
        tokio::time::timeout(Duration::from_secs(30), found)
            .await
            .unwrap_or_else(|_| panic!("timed out waiting for {word}"));
    };

    let data = tempfile::tempdir().unwrap();
    let port = testkit::ports::Port::lease().unwrap();
    let address = format!("127.0.0.1:{}", port.number());
    let worker = Program::spawn(
        Command::new(env!("CARGO_BIN_EXE_opentelemetry"))
            .arg(single_node(data.path()).1)
            .arg(&address)
            .env("OTEL_EXPORTER_OTLP_ENDPOINT", endpoint),
    );
    gets("/v1/traces", "unit").await;
    let metrics = reqwest::get(format!("http://{address}/metrics")).await.unwrap().text().await.unwrap();
    assert!(metrics.contains("\nelection_leading 1\n"), "{metrics}");
    worker.end(Signal::TERM).await;
    gets("/v1/traces", "leadership").await;
}
