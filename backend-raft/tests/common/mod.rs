//! Shared test helpers, mainly [`Cluster`]: a group of `raft-node` processes that are killed when the test
//! ends.

#![allow(dead_code, reason = "each test file uses its part of this")]

pub(crate) mod admin;
pub(crate) mod raw_client;
pub(crate) mod worker;
pub(crate) mod workloads;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::str::FromStr;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use election_core::clock::Instant;
use election_core::{
    Candidate, Coordinator, Elector, Error, ErrorKind, Leader, LeaderEvent, LeaderEvents, Leadership,
};
use election_raft::{Config, Profile};
use futures::StreamExt;
use futures::future::try_join_all;
use rustix::process::Signal;
use tempfile::TempDir;
use testkit::ports::Port;
use testkit::proxy::{Direction, Proxy};

use election_embedded::testing::certificates::{Authority, Files};

/// The timeout of every wait in these tests.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);

/// Awaits `future`, and panics after [`PATIENCE`].
pub(crate) async fn soon<T>(what: &str, future: impl Future<Output = T>) -> T {
    testkit::within(what, PATIENCE, future).await.unwrap()
}

/// Polls `probe` until it returns a value.
pub(crate) async fn eventually<T>(what: &str, mut probe: impl AsyncFnMut() -> Option<T>) -> T {
    soon(what, async {
        loop {
            match probe().await {
                Some(value) => return value,
                None => tokio::time::sleep(Duration::from_millis(10)).await,
            }
        }
    })
    .await
}

/// Blocks until `probe` returns a value. Returns `None` after [`PATIENCE`].
pub(crate) fn block_until<T>(mut probe: impl FnMut() -> Option<T>) -> Option<T> {
    let started = Instant::now();
    while elapsed(started) < PATIENCE {
        match probe() {
            None => std::thread::sleep(Duration::from_millis(5)),
            found => return found,
        }
    }
    None
}

pub(crate) fn elapsed(since: Instant) -> Duration {
    Instant::now().saturating_duration_since(since)
}

/// An environment variable, or `default` if it is not set.
pub(crate) fn env_or<T: FromStr<Err: Debug>>(name: &str, default: T) -> T {
    std::env::var(name).map_or(default, |text| text.parse().unwrap())
}

/// Skips events until the observer reports a leader, and returns it.
pub(crate) async fn next_leader(events: &mut LeaderEvents) -> Leader {
    soon("a leader to be observed", async {
        loop {
            if let LeaderEvent::Elected(leader) = events.next().await.unwrap().unwrap() {
                return leader;
            }
        }
    })
    .await
}

/// A session TTL that is long enough for a busy machine.
pub(crate) const TTL: Duration = Duration::from_secs(8);

/// A candidate without a value.
pub(crate) fn candidate(name: &str) -> Candidate {
    Candidate::new(name).unwrap()
}

/// Campaigns until elected, and retries after retryable errors, as `lead` does.
pub(crate) async fn elect(elector: &dyn Elector, candidate: Candidate) -> Leadership {
    soon("to be elected", async {
        loop {
            match elector.campaign(candidate.clone()).await {
                Ok(leadership) => return leadership,
                Err(error) => assert!(error.is_retryable(), "{error}"),
            }
        }
    })
    .await
}

/// Campaigns for `election` until elected.
pub(crate) async fn win(client: &Coordinator, election: &str) -> Leadership {
    elect(&*client.elector(election).unwrap(), candidate("c")).await
}

/// Wins `election` as the candidate `name`. Unlike [`win`], this panics on any error instead of retrying.
pub(crate) async fn win_at_once(client: &Coordinator, election: &str, name: &str) -> Leadership {
    soon("won", client.elector(election).unwrap().campaign(candidate(name))).await.unwrap()
}

/// Asserts that `error` has the given `kind`, and that its message contains `says`.
#[track_caller]
pub(crate) fn assert_error(error: &Error, kind: ErrorKind, says: &str) {
    assert!(error.kind() == kind && error.to_string().contains(says), "{:?}: {error}", error.kind());
}

/// Returns the number that follows `name` in `/proc/<pid>/<file>`.
pub(crate) fn proc_field(pid: u32, file: &str, name: &str) -> u64 {
    let text = std::fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap();
    let line = text.lines().find_map(|line| line.strip_prefix(name)).unwrap();
    line.split_whitespace().next().unwrap().parse().unwrap()
}

/// Returns `config` with TLS enabled, using the certificates in `files`.
pub(crate) fn secured(mut config: Config, files: &Files) -> Config {
    config.tls = Some(files.options());
    config
}

/// Returns the configuration for a client of `servers`, with the `fast` profile.
pub(crate) fn config_of(servers: impl IntoIterator<Item = impl Into<String>>) -> Config {
    let mut config = Config::default().with_profile(Profile::Fast);
    config.servers = servers.into_iter().map(Into::into).collect();
    config
}

pub(crate) trait WithTtl {
    fn with_ttl(self, ttl: Duration) -> Self;
}

impl WithTtl for Config {
    fn with_ttl(mut self, ttl: Duration) -> Self {
        self.session.ttl = ttl;
        self
    }
}

/// Copies a data directory, which must not be in use.
pub(crate) fn copy_data(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for file in std::fs::read_dir(from).unwrap() {
        let name = file.unwrap().file_name();
        if name != "lock" {
            std::fs::copy(from.join(&name), to.join(&name))
                .unwrap_or_else(|error| panic!("{name:?}: {error}"));
        }
    }
}

/// Separates the runs of a node in its log.
const STARTED: &str = "--- started ---";

/// Returns whether a node's log shows that its latest run is the Raft leader.
pub(crate) fn is_raft_leader(log: &Path) -> bool {
    let log = std::fs::read_to_string(log).unwrap_or_default();
    let last_run = log.rsplit(STARTED).next().unwrap_or_default();
    let count = |text: &str| last_run.matches(text).count();
    count("this node is the Raft leader") > count("no longer serves as Raft leader")
}

/// A child process with a log file. It is killed when dropped, or when the test process dies.
pub(crate) struct Process {
    child: testkit::process::Process,
    lines: Receiver<String>,
    log: PathBuf,
}

impl Process {
    /// Starts `raft-node` with these arguments.
    pub(crate) fn node(arguments: &[&str], log: PathBuf) -> Self {
        Self::start(Command::new(env!("CARGO_BIN_EXE_raft-node")).args(arguments), "debug", log)
    }

    /// Starts `command`, and appends its standard error to `log`.
    fn start(command: &mut Command, level: &str, log: PathBuf) -> Self {
        let mut output = File::options().create(true).append(true).open(&log).unwrap();
        writeln!(output, "{STARTED}").unwrap();
        command.env(
            "RUST_LOG",
            format!("election_core=info,election_raft={level},election_embedded={level},openraft=warn"),
        );
        let child = testkit::process::Process::start(command, |command| {
            command.stdout(Stdio::piped()).stderr(output);
        });
        let child = child.unwrap();
        let stdout = child.take(|child| child.stdout.take()).unwrap();
        let (sender, lines) = channel();
        std::thread::spawn(move || {
            for line in BufReader::new(stdout).lines().map_while(Result::ok) {
                sender.send(line).ok();
            }
        });
        Self { child, lines, log }
    }

    /// Sends SIGKILL.
    pub(crate) fn kill(&mut self) {
        self.child.kill().unwrap();
    }

    /// Sends SIGSTOP. Returns false if the process has exited.
    pub(crate) fn pause(&self) -> bool {
        self.child.pause().is_ok()
    }

    /// Sends SIGCONT.
    pub(crate) fn resume(&self) -> bool {
        self.child.resume().is_ok()
    }

    /// Waits for the `ready` line, and returns the Raft leader that it names.
    pub(crate) fn ready(&self) -> u64 {
        let line = self.lines.recv_timeout(PATIENCE);
        let line = line.unwrap_or_else(|error| panic!("a node is not ready: {error}\n{}", self.log()));
        line.rsplit_once("leader=").unwrap().1.parse().unwrap()
    }

    pub(crate) fn is_ready_within(&self, patience: Duration) -> bool {
        self.lines.recv_timeout(patience).is_ok()
    }

    pub(crate) fn wait(&mut self) -> ExitStatus {
        let status = block_until(|| self.child.exit_status().unwrap());
        status.unwrap_or_else(|| panic!("timed out waiting for a node to exit:\n{}", self.log()))
    }

    /// Waits until the process has logged `text`.
    pub(crate) async fn logs(&self, text: &str) {
        let what = format!("{text:?} in {}", self.log.display());
        eventually(&what, async || self.log().contains(text).then_some(())).await;
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns what the process has written to standard error.
    pub(crate) fn log(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(&self.log).unwrap_or_default()).into_owned()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let ended = self.child.exit_status();
            eprintln!("--- {}, ended: {ended:?}\n{}", self.log.display(), self.log());
        }
    }
}

/// A Raft group of three initial nodes and any nodes that join later. Each node runs in its own process.
pub(crate) struct Cluster {
    // Dropped before `dir`: a failing test prints the nodes' logs from there.
    nodes: Vec<Option<Process>>,
    pub(crate) dir: TempDir,
    pub(crate) members: Vec<String>,
    /// Reserved for the lifetime of the cluster, so that a stopped node can restart on the same port.
    ports: Vec<Port>,
    parameters: String,
    /// URLs that override a node's default URL, by node id.
    joined: BTreeMap<u64, String>,
    /// The nodes that joined later, as `id@host:port`.
    newcomers: Vec<String>,
    /// Whether a joining node's member list includes the nodes that joined before it.
    pub(crate) lists_newcomers: bool,
    /// The certificate authority, if the cluster uses TLS.
    authority: Option<Authority>,
}

impl Cluster {
    /// Starts three nodes, and waits until the group is formed.
    pub(crate) fn start(parameters: &str) -> Self {
        let mut cluster = Self::prepare(parameters);
        cluster.form();
        cluster
    }

    /// Like [`start`](Self::start), but with TLS.
    pub(crate) fn start_secure(parameters: &str) -> Self {
        let mut cluster = Self::prepare_secure(parameters);
        (1..=3).for_each(|id| drop(cluster.authority().node(id, "election")));
        cluster.form();
        cluster
    }

    /// Routes the nodes' connections to each other through throttled proxies. Returns the direct addresses,
    /// for clients, and the proxies.
    pub(crate) async fn throttle(&mut self, bytes_per_second: usize) -> (Vec<String>, Vec<Proxy>) {
        let (direct, proxies) = self.behind_proxies().await;
        proxies.iter().for_each(|proxy| proxy.throttle(Direction::ToServer, bytes_per_second));
        (direct, proxies)
    }

    /// Starts a proxy in front of each member's address.
    pub(crate) async fn proxies(&self) -> Vec<Proxy> {
        try_join_all(self.members.iter().map(|address| Proxy::to(address))).await.unwrap()
    }

    /// Like [`throttle`](Self::throttle), but without a bandwidth limit.
    pub(crate) async fn behind_proxies(&mut self) -> (Vec<String>, Vec<Proxy>) {
        let proxies = self.proxies().await;
        let own = std::mem::replace(&mut self.members, proxies.iter().map(Proxy::endpoint).collect());
        for (id, address) in (1..).zip(&own) {
            self.joined.insert(id, format!("{}&listen={address}", self.url(id, &self.data(id))));
        }
        (own, proxies)
    }

    /// Starts all nodes and waits until the group is formed.
    pub(crate) fn form(&mut self) {
        (1..=3).for_each(|id| self.start_node(id));
        for node in self.nodes.iter().flatten() {
            node.ready();
        }
    }

    /// Like [`prepare`](Self::prepare), but also creates a certificate authority. The caller must issue each
    /// node's certificate before starting the node.
    pub(crate) fn prepare_secure(parameters: &str) -> Self {
        let mut cluster = Self::prepare(parameters);
        cluster.authority = Some(Authority::new(cluster.dir.path(), "ca"));
        cluster
    }

    pub(crate) fn authority(&self) -> &Authority {
        self.authority.as_ref().unwrap()
    }

    /// Reserves three addresses without starting any node.
    pub(crate) fn prepare(parameters: &str) -> Self {
        let mut cluster = Self {
            dir: tempfile::tempdir().unwrap(),
            members: Vec::new(),
            ports: Vec::new(),
            parameters: parameters.into(),
            nodes: (0..3).map(|_| None).collect(),
            joined: BTreeMap::new(),
            newcomers: Vec::new(),
            lists_newcomers: false,
            authority: None,
        };
        cluster.members = cluster.free_addresses(3);
        cluster
    }

    /// Reserves an unused address.
    pub(crate) fn free_address(&mut self) -> String {
        let port = Port::lease().unwrap();
        let address = port.address().to_string();
        self.ports.push(port);
        address
    }

    pub(crate) fn free_addresses(&mut self, count: usize) -> Vec<String> {
        (0..count).map(|_| self.free_address()).collect()
    }

    /// A node's data directory.
    pub(crate) fn data(&self, id: u64) -> PathBuf {
        self.dir.path().join(format!("node-{id}"))
    }

    pub(crate) fn log_path(&self, id: u64) -> PathBuf {
        self.dir.path().join(format!("node-{id}.log"))
    }

    /// A node's URL.
    pub(crate) fn url(&self, id: u64, data: &Path) -> String {
        let (members, data) = (self.members.join(","), data.display());
        let rest = format!("{members}?node={id}&data={data}&{}", self.parameters);
        let dir = self.dir.path();
        match &self.authority {
            None => format!("raft://{rest}"),
            Some(authority) => {
                let file = |end: &str| dir.join(format!("node-{id}.election.{end}"));
                let files = Files { ca: authority.ca.clone(), cert: file("pem"), key: file("key") };
                format!("rafts://{rest}&{}", files.query())
            }
        }
    }

    /// Adds a URL parameter for nodes that start later.
    pub(crate) fn add_parameter(&mut self, parameter: &str) {
        self.parameters = format!("{}&{parameter}", self.parameters);
    }

    pub(crate) fn start_node(&mut self, id: u64) {
        let url = self.joined.get(&id).cloned().unwrap_or_else(|| self.url(id, &self.data(id)));
        let process = Process::node(&[&url], self.log_path(id));
        self.nodes[id as usize - 1] = Some(process);
    }

    /// Starts a node and waits until it is ready.
    pub(crate) fn restart(&mut self, id: u64) {
        self.start_node(id);
        self.node(id).ready();
    }

    /// Starts a new node with the URL parameters `how`, and returns its address. The node's member list
    /// contains the initial members, the node itself and, if `lists_newcomers` is set, the nodes that joined
    /// earlier.
    pub(crate) fn join(&mut self, id: u64, how: &str) -> String {
        let address = self.free_address();
        if let Some(authority) = &self.authority {
            authority.node(id, "election");
        }
        let url = self.url(id, &self.data(id));
        let newcomers = self.newcomers.iter().filter(|_| self.lists_newcomers).cloned();
        let all: Vec<String> = self.members.iter().cloned().chain(newcomers).collect();
        let with_own = format!("{},{id}@{address}", all.join(","));
        self.newcomers.push(format!("{id}@{address}"));
        let url = url.replacen(&self.members.join(","), &with_own, 1) + "&" + how;
        self.joined.insert(id, url);
        self.nodes.resize_with(self.nodes.len().max(id as usize), || None);
        self.start_node(id);
        address
    }

    /// Waits for a node to exit by itself. Returns whether it succeeded, and the log of its last run.
    pub(crate) fn ended(&mut self, id: u64) -> (bool, String) {
        let mut process = self.nodes[id as usize - 1].take().unwrap();
        let status = process.wait();
        let log = process.log();
        (status.success(), log.rsplit(STARTED).next().unwrap_or_default().to_owned())
    }

    /// Waits for a node to fail with `says` in the log of its last run, and returns that log.
    #[track_caller]
    pub(crate) fn exits_with(&mut self, id: u64, says: &str) -> String {
        let (success, log) = self.ended(id);
        assert!(!success && log.contains(says), "no failure with {says:?} in:\n{log}");
        log
    }

    /// Returns how many times `text` appears in the logs of all nodes.
    pub(crate) fn count(&self, text: &str) -> usize {
        let logs = std::fs::read_dir(self.dir.path()).unwrap().map(|entry| entry.unwrap().path());
        let logs = logs.filter(|path| path.extension().is_some_and(|end| end == "log"));
        logs.map(|path| {
            String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).matches(text).count()
        })
        .sum()
    }

    /// Waits until `text` appears more than `seen` times in the logs of all nodes.
    pub(crate) async fn logs_more(&self, text: &str, seen: usize) {
        // Polls fast, because callers want to interrupt the step that the log line announces.
        let logged = async {
            while self.count(text) <= seen {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        };
        soon(&format!("another {text:?} in a log"), logged).await;
    }

    /// Waits until a node has logged `text`.
    pub(crate) async fn logs_somewhere(&self, text: &str) {
        self.logs_more(text, 0).await;
    }

    /// The ids of the running nodes.
    pub(crate) fn running(&self) -> Vec<u64> {
        (1..).zip(&self.nodes).filter_map(|(id, node)| node.as_ref().map(|_| id)).collect()
    }

    /// Starts a node from any URL, logging to the file `name`.
    pub(crate) fn start_url(&self, url: &str, name: &str) -> Process {
        Process::node(&[url], self.dir.path().join(name))
    }

    /// A node's process.
    pub(crate) fn node(&mut self, id: u64) -> &mut Process {
        self.nodes[id as usize - 1].as_mut().unwrap()
    }

    pub(crate) fn kill(&mut self, id: u64) {
        self.nodes[id as usize - 1].take().unwrap().kill();
    }

    /// Sends SIGTERM, and waits for the exit.
    pub(crate) fn terminate(&mut self, id: u64) -> ExitStatus {
        let mut process = self.nodes[id as usize - 1].take().unwrap();
        process.child.signal(Signal::TERM).unwrap();
        process.wait()
    }

    /// Sends SIGSTOP.
    pub(crate) fn pause(&mut self, id: u64) {
        assert!(self.node(id).pause());
    }

    /// Sends SIGCONT.
    pub(crate) fn resume(&mut self, id: u64) {
        assert!(self.node(id).resume());
    }

    /// A client's configuration.
    pub(crate) fn client_config(&self) -> Config {
        let mut config = config_of(self.members.clone()).with_profile(Profile::Wan);
        // Long enough that no request is retried, even on a busy machine.
        config.session.timeout = PATIENCE / 4;
        match &self.authority {
            None => config,
            Some(authority) => secured(config, &authority.client("test", "election")),
        }
    }

    /// A client whose session lives for `ttl`.
    pub(crate) async fn client(&self, ttl: Duration) -> Coordinator {
        soon("a client", Coordinator::connect(self.client_config().with_ttl(ttl))).await.unwrap()
    }

    /// Waits until a node's log shows that it is the Raft leader.
    pub(crate) fn raft_leader(&self) -> u64 {
        let leader =
            block_until(|| self.running().into_iter().find(|id| is_raft_leader(&self.log_path(*id))));
        leader.expect("timed out waiting for a Raft leader")
    }

    /// Returns node 1, or node 2 if node 1 is the Raft leader.
    pub(crate) fn follower(&self) -> u64 {
        if self.raft_leader() == 1 { 2 } else { 1 }
    }
}
