//! Helpers that start servers for every backend, and `elect` processes that use those servers.

use std::{
    collections::HashMap,
    fs::{self, File},
    ops::Deref,
    os::unix::process::ExitStatusExt,
    path::PathBuf,
    process::{Command, Stdio},
    sync::{
        Arc, LazyLock, Weak,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, Result, bail};
use election_conformance::Stalls;
use rustix::process::Signal;
use testkit::{
    Backend, Record, WorkDir,
    etcd::Etcd,
    kubernetes::{Kubernetes, KubernetesOptions, KubernetesService},
    minio::{Minio, MinioService},
    need::{self, Tool},
    postgres::Postgres,
    process::Process,
    proxy::Proxy,
    raft::{RaftCluster, RaftOptions},
    redis::{Redis, RedisOptions, RedisService},
    service::{EtcdService, PostgresService, RaftService, Service, ZkService, slowed},
    until,
    zk::{Zk, ZkOptions},
};
use tokio::sync::Mutex;
use zookeeper_client::{Acl, Acls, AuthId, Client, CreateMode, Permission};

pub(crate) const ELECT: &str = env!("CARGO_BIN_EXE_elect");

/// How long a test waits for something that must happen.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);

/// Generates tests from `async fn NAME(Site) -> Result<()>`, one for every backend or for each listed
/// backend. The tests are named `NAME::etcd` and so on. Without a list, CI runs only the Raft test, and an
/// `#[ignore]` attribute before the name excludes that test too. With a list, all tests are extended tests.
macro_rules! on_backends {
    ($(#[$on_raft:meta])? $test:ident) => {
        mod $test {
            $crate::support::on_backends!(@test $test $(#[$on_raft])? raft = Raft);
            $crate::support::on_backends!(@extended $test etcd = Etcd, kubernetes = Kubernetes, paxos = Paxos, postgres = Postgres, redis = Redis, s3 = S3, zk = Zk);
        }
    };
    ($test:ident: $($name:ident = $backend:ident),+) => {
        mod $test {
            $crate::support::on_backends!(@extended $test $($name = $backend),+);
        }
    };
    (@extended $test:ident $($name:ident = $backend:ident),+) => {
        $($crate::support::on_backends!(@test $test #[ignore = "extended: CI runs `elect` only on Raft"] $name = $backend);)+
    };
    (@test $test:ident $(#[$ignore:meta])? $name:ident = $backend:ident) => {
        #[tokio::test]
        $(#[$ignore])?
        async fn $name() -> anyhow::Result<()> {
            super::$test($crate::support::Site::on(testkit::Backend::$backend).await?).await
        }
    };
}
pub(crate) use on_backends;

/// One test's namespace on a server that it shares with other tests. To partition a process from the server,
/// use [`Site::proxied`].
pub(crate) struct Site {
    pub(crate) service: Arc<dyn Service>,
    pub(crate) backend: Backend,
    pub(crate) root: String,
    /// A directory for the test's files.
    pub(crate) folder: WorkDir,
    stalls: Stalls,
}

impl Site {
    /// Creates a site on `backend`.
    pub(crate) async fn on(backend: Backend) -> Result<Self> {
        static RUNNING: LazyLock<Mutex<HashMap<Backend, Weak<dyn Service>>>> = LazyLock::new(Mutex::default);
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let mut running = RUNNING.lock().await;
        let service = match running.get(&backend).and_then(Weak::upgrade) {
            Some(service) => service,
            None => start(backend).await?,
        };
        running.insert(backend, Arc::downgrade(&service));
        let root = format!("test-{}", NEXT.fetch_add(1, Ordering::Relaxed));
        service.prepare(&root).await?;
        Ok(Self { backend, service, root, folder: WorkDir::new("elect-")?, stalls: Stalls::watch() })
    }

    /// Returns the same root on a new server that no other test uses.
    ///
    /// A test that lists all elections needs this: Raft and Paxos have no roots, so a listing on the shared
    /// server includes the elections of other tests.
    pub(crate) async fn on_own_server(&self) -> Result<Self> {
        let service = start(self.backend).await?;
        service.prepare(&self.root).await?;
        let (root, folder) = (self.root.clone(), WorkDir::new("elect-")?);
        Ok(Self { backend: self.backend, service, root, folder, stalls: Stalls::watch() })
    }

    /// Creates a site for a test that does not depend on the backend.
    pub(crate) async fn any() -> Result<Self> {
        Self::on(Backend::Raft).await
    }

    /// Like [`Site::any`], but fails if one of the tools is missing.
    pub(crate) async fn needing(tools: &[Tool]) -> Result<Self> {
        tools.iter().copied().try_for_each(need::require)?;
        Self::any().await
    }

    /// Returns the path of a file in the test's directory.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Creates the file `go`, which ends every `UNTIL_GO` script.
    pub(crate) fn go(&self) -> Result<()> {
        Ok(fs::write(self.path("go"), "")?)
    }

    pub(crate) fn url(&self) -> String {
        self.service.url(&self.service.endpoints().join(","), &self.root)
    }

    /// Returns a URL for a process whose session does not need to expire during the test. On
    /// Raft, the TTL is raised so that the session survives a stall. Other backends keep their
    /// TTL, because some of them limit it.
    pub(crate) fn lasting_url(&self) -> String {
        let url = self.url();
        if url.starts_with("raft") { url + "&ttl=15s&timeout=10s" } else { url }
    }

    /// Panics with a `TIMING` failure if the machine has stalled, because a stalled watchdog
    /// cannot meet a deadline.
    pub(crate) fn assert_no_stall(&self) {
        self.stalls.assert_below(Duration::from_millis(500));
    }

    /// Returns a proxy whose link can be severed, and a URL that connects through it.
    pub(crate) async fn proxied(&self) -> Result<(Proxy, String)> {
        let proxy = Proxy::to(&self.service.endpoints()[0]).await?;
        let url = self.service.url(&proxy.endpoint(), &self.root);
        Ok((proxy, url))
    }

    /// Returns an election name that no other test uses.
    pub(crate) fn election(&self, name: &str) -> String {
        format!("{}.{name}", self.root)
    }

    /// Builds an `elect` command that runs in the test's directory, with `ELECT_URL` set.
    pub(crate) fn elect(&self, arguments: &[&str]) -> Command {
        let mut command = elect(arguments);
        command
            .env("ELECT_URL", self.url())
            .env("TMPDIR", self.folder.path())
            .current_dir(self.folder.path());
        command
    }

    /// Returns the current records of an election, starting with the leader's.
    pub(crate) async fn records(&self, election: &str) -> Result<Vec<Record>> {
        let election = election.parse()?;
        // Retry, because the admin connection may have been closed when another test's runtime shut down.
        until("the records", PATIENCE, || async {
            Ok(self.service.records(&self.root, &election).await.ok())
        })
        .await
    }

    /// Waits until the election has `count` candidates, and returns their records, the leader's first.
    pub(crate) async fn candidates(&self, election: &str, count: usize) -> Result<Vec<Record>> {
        let election = election.parse()?;
        until(format!("{count} candidates in {election}"), PATIENCE, || async {
            let records = self.service.records(&self.root, &election).await.ok();
            Ok(records.filter(|records| records.len() == count))
        })
        .await
    }

    /// Starts a command, and waits until the election `e` has two candidates.
    pub(crate) async fn standby(&self, command: &Command) -> Result<Running> {
        let standby = Running::start(command)?;
        self.candidates(&self.election("e"), 2).await?;
        Ok(standby)
    }

    /// Returns the current number of candidates in the election `e`.
    pub(crate) async fn queue_length(&self) -> Result<usize> {
        Ok(self.records(&self.election("e")).await?.len())
    }

    /// Gives all clients exactly these permissions on the znode of `election`, which is created if necessary.
    pub(crate) async fn set_zk_permissions(&self, election: &str, permissions: Permission) -> Result<()> {
        let admin = Client::connect(&self.service.endpoints()[0]).await?;
        let znode = format!("/{}/{election}", self.root);
        admin.mkdir(&znode, &CreateMode::Persistent.with_acls(Acls::anyone_all())).await?;
        admin.set_acl(&znode, &[Acl::new(permissions, AuthId::anyone())], None).await?;
        Ok(())
    }
}

/// Starts a single server, with a TTL that is long enough for a busy machine.
async fn start(backend: Backend) -> Result<Arc<dyn Service>> {
    let ttl = slowed(Duration::from_secs(4));
    let service: Arc<dyn Service> = match backend {
        Backend::Etcd => Arc::new(EtcdService::over(Etcd::single().await?, ttl)),
        Backend::Kubernetes => {
            Arc::new(KubernetesService::over(Kubernetes::start(KubernetesOptions::new()).await?, ttl).await?)
        }
        Backend::Postgres => Arc::new(PostgresService::over(Postgres::start().await?, ttl)),
        Backend::Redis => Arc::new(RedisService::over(Redis::start(RedisOptions::new()).await?, ttl)),
        Backend::S3 => Arc::new(MinioService::over(Minio::start().await?, ttl)),
        Backend::Zk => {
            Arc::new(ZkService::over(Zk::start(ZkOptions::new().fast().tick(ttl / 10)).await?, ttl))
        }
        Backend::Raft | Backend::Paxos => {
            // Given a member's URL, `elect serve --campaign` runs that member of the group.
            let serve =
                ["serve", "--campaign", "--listen", "127.0.0.1:0", "nothing", "--url"].map(str::to_owned);
            let arguments = move |_, url| serve.iter().cloned().chain([url]).collect();
            let (options, ttl) = match backend {
                Backend::Paxos => (RaftOptions::paxos(ELECT), ttl.min(election::paxos::MAX_TTL)),
                _ => (RaftOptions::new(ELECT), ttl),
            };
            let member = options.nodes(1).embedded_in(ELECT.as_ref(), arguments);
            Arc::new(RaftService::over(RaftCluster::start(member).await?, ttl).await?)
        }
        other => bail!("{other} cannot be shared by processes"),
    };
    service.ready().await?;
    Ok(service)
}

/// Builds an `elect` command without `ELECT_URL`.
pub(crate) fn elect(arguments: &[&str]) -> Command {
    let mut command = Command::new(ELECT);
    command.args(arguments);
    for name in [
        "ELECT_URL",
        "RUST_LOG",
        "INVOCATION_ID",
        "JOURNAL_STREAM",
        "KUBERNETES_SERVICE_HOST",
        "SSH_CONNECTION",
    ] {
        command.env_remove(name);
    }
    command
}

/// A process whose output is captured. It is killed when dropped.
pub(crate) struct Running {
    process: Process,
    folder: WorkDir,
}

/// The exit status and output of a process that has ended.
#[derive(Debug)]
pub(crate) struct Ended {
    /// `None` if a signal terminated the process.
    pub(crate) code: Option<i32>,
    pub(crate) signal: Option<i32>,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

impl Ended {
    /// Asserts that the process has exited with `code`.
    #[track_caller]
    pub(crate) fn assert_code(&self, code: i32) {
        assert_eq!(self.code, Some(code), "{self:?}");
    }

    /// Asserts that the process has exited with `code`, and that its standard error contains `text`.
    #[track_caller]
    pub(crate) fn assert_logs(&self, code: i32, text: &str) {
        assert!(self.code == Some(code) && self.stderr.contains(text), "{self:?}");
    }
}

impl Running {
    pub(crate) fn start(command: &Command) -> Result<Self> {
        let folder = WorkDir::new("output-")?;
        let create = |name| File::create(folder.path().join(name));
        let (stdout, stderr) = (create("stdout")?, create("stderr")?);
        let process = Process::start(command, |command| {
            command.stdin(Stdio::null()).stdout(stdout).stderr(stderr);
        })?;
        Ok(Self { process, folder })
    }

    /// Starts a command, and waits until it prints `started`.
    pub(crate) async fn started(command: &Command) -> Result<Self> {
        let running = Self::start(command)?;
        running.prints("started").await?;
        Ok(running)
    }

    /// Returns the standard output so far.
    pub(crate) fn stdout(&self) -> String {
        fs::read_to_string(self.folder.path().join("stdout")).unwrap_or_default()
    }

    /// Returns the standard error so far.
    pub(crate) fn stderr(&self) -> String {
        fs::read_to_string(self.folder.path().join("stderr")).unwrap_or_default()
    }

    /// Waits until a line of its standard output contains `text`, and returns the first such line.
    pub(crate) async fn prints(&self, text: &str) -> Result<String> {
        self.line_with(text, Self::stdout).await
    }

    /// Like [`Running::prints`], but for standard error.
    pub(crate) async fn logs(&self, text: &str) -> Result<String> {
        self.line_with(text, Self::stderr).await
    }

    async fn line_with(&self, text: &str, output: fn(&Self) -> String) -> Result<String> {
        let found = until(format!("a line with {text:?}"), PATIENCE, || async {
            let output = output(self);
            let mut whole_lines = output.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n'));
            Ok(whole_lines.find(|line| line.contains(text)).map(str::to_owned))
        });
        found.await.with_context(|| self.output())
    }

    pub(crate) async fn ended(&self) -> Result<Ended> {
        let status = until("a process to end", PATIENCE, || async { self.process.exit_status() }).await;
        let status = status.with_context(|| self.output())?;
        Ok(Ended {
            code: status.code(),
            signal: status.signal(),
            stdout: self.stdout(),
            stderr: self.stderr(),
        })
    }

    /// Sends the signal, and waits until the process has ended.
    pub(crate) async fn ended_after(&self, signal: Signal) -> Result<Ended> {
        self.process.signal(signal)?;
        self.ended().await
    }

    fn output(&self) -> String {
        format!("stdout:\n{}\nstderr:\n{}", self.stdout(), self.stderr())
    }
}

impl Deref for Running {
    type Target = Process;

    fn deref(&self) -> &Process {
        &self.process
    }
}

/// Runs a command to completion.
pub(crate) async fn finish(command: &Command) -> Result<Ended> {
    Running::start(command)?.ended().await
}

/// Repeats a command until its result satisfies `accept`, and returns that result.
pub(crate) async fn finish_until(
    what: &str,
    command: &Command,
    accept: impl Fn(&Ended) -> bool,
) -> Result<Ended> {
    until(what, PATIENCE, || async { Ok(Some(finish(command).await?).filter(&accept)) }).await
}
