//! Candidates of other libraries, for interoperability tests: `etcdctl elect` and Curator's `LeaderLatch`.

use std::{
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use tokio::{sync::OnceCell, task::spawn_blocking};

use crate::{WorkDir, need, process::LineProcess, until};

/// Debian's jars list their dependencies in their manifests, so only a logger has to be added.
const JARS: [&str; 5] =
    ["curator-recipes", "curator-framework", "curator-client", "zookeeper", "slf4j-simple"];

/// How long a JVM may take to start and to connect, on a machine whose two cores are busy.
const START_WITHIN: Duration = Duration::from_secs(60);

/// A candidate of `etcdctl elect`: Go's `concurrency.Election`. Its session has a TTL of a minute, so a killed one holds its
/// place that long.
#[derive(Debug)]
pub struct Elect(LineProcess);

impl Elect {
    /// Joins the election `prefix` (ours are called `<root>/<election>`) with a value.
    ///
    /// # Errors
    /// When `etcdctl` cannot be started.
    pub fn join(endpoints: &[String], prefix: &str, value: &str) -> Result<Self> {
        etcdctl(endpoints, &["elect", prefix, value]).map(Self)
    }

    /// Waits until it leads, and returns the key of its record.
    ///
    /// # Errors
    /// When that takes longer than `bound`, or it has ended.
    pub async fn leads(&mut self, bound: Duration) -> Result<String> {
        // It prints the leader's key and value once it is the leader itself.
        let key = self.0.read(bound).await?;
        self.0.read(bound).await?;
        Ok(key)
    }

    /// Whether it has reported leadership so far.
    pub fn leads_now(&mut self) -> bool {
        matches!(self.0.try_read(), Ok(Some(_)))
    }

    /// SIGINT: it resigns, or withdraws while it waits, and ends.
    ///
    /// # Errors
    /// When it does not end in time.
    pub async fn resign(self) -> Result<()> {
        self.0.interrupt()?;
        let end = || async { Ok(self.0.exit_status()?.map(drop)) };
        until("etcdctl to end", Duration::from_secs(10), end).await
    }
}

/// An observer: `etcdctl elect --listen`.
#[derive(Debug)]
pub struct Listen(LineProcess);

impl Listen {
    /// Begins to observe the election `prefix`.
    ///
    /// # Errors
    /// When `etcdctl` cannot be started.
    pub fn to(endpoints: &[String], prefix: &str) -> Result<Self> {
        etcdctl(endpoints, &["elect", "--listen", prefix]).map(Self)
    }

    /// Waits for the next leader and returns its value.
    ///
    /// # Errors
    /// When that takes longer than `bound`, or it has ended.
    pub async fn next_leader(&mut self, bound: Duration) -> Result<String> {
        let key = self.0.read(bound).await?;
        ensure!(key.starts_with('/'), "{key:?} is not the key of a record");
        self.0.read(bound).await
    }
}

fn etcdctl(endpoints: &[String], args: &[&str]) -> Result<LineProcess> {
    let mut command = Command::new("etcdctl");
    // Before 3.4, etcdctl defaults to the v2 API, which has no elections.
    command.env("ETCDCTL_API", "3").arg("--endpoints").arg(endpoints.join(",")).args(args);
    LineProcess::start(&command)
}

/// A candidate of Curator's `LeaderLatch`. Dropping it kills it: its znode stays until the session expires.
#[derive(Debug)]
pub struct Latch(LineProcess);

impl Latch {
    /// Joins the latch at `path` (our elections are at `<root>/<election>`) as `id`, which is also the data of its
    /// znode: the value that our observers see.
    ///
    /// # Errors
    /// When the program cannot be compiled or does not reach ZooKeeper.
    pub async fn join(connect: &str, path: &str, id: &str, session: Duration) -> Result<Self> {
        // Compile once per test process. A static is never dropped; the next test process removes the directory.
        static CLASSES: OnceCell<WorkDir> = OnceCell::const_new();
        let compile = || -> Result<WorkDir> {
            let folder = WorkDir::new("java-")?;
            compile_latch(&class_path()?, folder.path())?;
            Ok(folder)
        };
        let classes = CLASSES.get_or_try_init(|| async { spawn_blocking(compile).await? }).await?;
        let mut command = Command::new("java");
        command.args(["-Xmx128m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-cp"]);
        command.arg(format!("{}:{}", classes.path().display(), class_path()?));
        command.args(["Latch", connect, path, id, &session.as_millis().to_string()]);
        let mut latch = Self(LineProcess::start(&command)?);
        latch.answer("joined").await?;
        Ok(latch)
    }

    /// Waits until it reports leadership.
    ///
    /// # Errors
    /// When that takes longer than `bound`, or it has ended.
    pub async fn leads(&mut self, bound: Duration) -> Result<()> {
        self.0.find(bound, |line| Ok((line == "leads").then_some(()))).await
    }

    /// Whether it has reported leadership so far.
    pub fn leads_now(&mut self) -> bool {
        std::iter::from_fn(|| self.0.try_read().ok().flatten()).any(|line| line == "leads")
    }

    /// The id of the leader that it sees; `None` for a vacancy.
    ///
    /// # Errors
    /// When it does not answer.
    pub async fn sees(&mut self) -> Result<Option<String>> {
        self.0.write("who")?;
        let id = self.answer("sees").await?;
        Ok((!id.is_empty()).then_some(id))
    }

    /// Resigns or leaves the queue, and continues as an observer.
    ///
    /// # Errors
    /// When it does not answer.
    pub async fn resign(&mut self) -> Result<()> {
        self.0.write("resign")?;
        self.answer("resigned").await.map(drop)
    }

    /// Waits for a line that begins with `word`, and returns the rest of it.
    async fn answer(&mut self, word: &str) -> Result<String> {
        let rest = |line: &str| Ok(line.strip_prefix(word).map(|rest| rest.trim().to_owned()));
        self.0.find(START_WITHIN, rest).await.with_context(|| format!("waited for {word:?}"))
    }
}

/// Compiles the Java program `Latch` into that folder.
pub(crate) fn compile_latch(class_path: &str, folder: &Path) -> Result<()> {
    const SOURCE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src/comparison/Latch.java");
    crate::peers::javac(SOURCE.as_ref(), class_path, folder)
}

/// The class path of the distribution's Curator.
pub(crate) fn class_path() -> Result<String> {
    let jar = |name| need::jar(name).with_context(|| format!("{name}.jar is missing"));
    let jars = JARS.into_iter().map(jar).collect::<Result<Vec<PathBuf>>>()?;
    Ok(jars.iter().map(|jar| jar.display().to_string()).collect::<Vec<_>>().join(":"))
}
