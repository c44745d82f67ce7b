//! [`ClientGo`]: a candidate process that uses client-go's real `leaderelection` package.

use std::{
    fs::{self, File},
    hash::{DefaultHasher, Hash, Hasher},
    path::PathBuf,
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use tokio::task::spawn_blocking;

use super::access::Access;
use crate::{READY_WITHIN, need, process::LineProcess};

const SOURCE: &str = include_str!("../comparison/client_go.go");

/// A process that campaigns for a Lease, and again after each loss. Dropping it kills it.
#[derive(Debug)]
pub struct ClientGo {
    process: LineProcess,
    identity: String,
}

impl ClientGo {
    /// The default `LeaseDuration` of the Kubernetes components and of controller-runtime.
    pub const DEFAULT_LEASE: Duration = Duration::from_secs(15);

    /// Starts a candidate that releases the Lease when it resigns. `lease` is in whole seconds; the renew deadline and the
    /// retry period are in the same proportion to it as by default.
    ///
    /// # Errors
    /// When the program cannot be built or started.
    pub async fn join(access: &Access, name: &str, id: &str, lease: Duration) -> Result<Self> {
        let mut command = Command::new(spawn_blocking(Self::program).await??);
        for (flag, time) in [("lease", lease), ("renew", lease * 2 / 3), ("retry", Self::retry_period(lease))]
        {
            command.arg(format!("-{flag}={}ms", time.as_millis()));
        }
        command.arg("-release").arg(access.kubeconfig()?).args([name, id]).env("NO_PROXY", "*");
        let process = LineProcess::start(&command)?;
        Ok(Self { identity: format!("{id}_{}", process.id()), process })
    }

    /// The `RetryPeriod` that goes with a lease duration.
    pub fn retry_period(lease: Duration) -> Duration {
        lease * 2 / 15
    }

    /// Its `holderIdentity`.
    pub fn identity(&self) -> &str {
        &self.identity
    }

    /// Waits until it leads, and returns when that was, in nanoseconds of `CLOCK_MONOTONIC`.
    ///
    /// # Errors
    /// When it does not within a minute.
    pub async fn leads(&mut self) -> Result<u64> {
        self.process.find(READY_WITHIN, |line| Ok(line.parse().ok())).await
    }

    /// Whether it has begun to lead since its output was last read.
    pub fn has_led(&mut self) -> bool {
        std::iter::from_fn(|| self.process.try_read().ok().flatten()).any(|line| line == "leads")
    }

    /// Waits until it reports a holder whose identity begins with `id`.
    ///
    /// # Errors
    /// When it does not within a minute, or leads before.
    pub async fn sees(&mut self, id: &str) -> Result<()> {
        let seen = |line: &str| {
            ensure!(line != "leads", "SAFETY BROKEN: client-go leads instead of {id}");
            Ok(line.strip_prefix("sees ").is_some_and(|holder| holder.starts_with(id)).then_some(()))
        };
        self.process.find(READY_WITHIN, seen).await
    }

    /// SIGINT: it releases the Lease if it holds it, and ends.
    ///
    /// # Errors
    /// When it fails, or does not end within a minute.
    pub async fn resign(mut self) -> Result<()> {
        self.process.interrupt()?;
        self.process.ended(READY_WITHIN).await
    }

    /// Its process, whose output `client_go.go` describes.
    pub fn into_process(self) -> LineProcess {
        self.process
    }

    /// The version of Debian's package.
    ///
    /// # Errors
    /// When `cargo xtask setup` has not unpacked it.
    pub fn version() -> Result<String> {
        let versions = fs::read_to_string(folder()?.join("versions"))?;
        let line = versions.lines().find(|line| line.starts_with("golang-k8s-client-go-dev "));
        Ok(line.context("client-go is not among the unpacked packages")?.to_owned())
    }

    /// The program. The first call for each version of its source builds it, which takes minutes, and keeps it in the cache.
    ///
    /// # Errors
    /// If client-go is not unpacked, or the program does not compile.
    pub fn program() -> Result<PathBuf> {
        let (folder, mut hasher) = (folder()?, DefaultHasher::new());
        SOURCE.hash(&mut hasher);
        let program = folder.join(format!("candidate-{:016x}", hasher.finish()));
        let lock = File::create(folder.join("build.lock"))?;
        lock.lock()?;
        if program.is_file() {
            return Ok(program);
        }
        let (source, built, root) =
            (folder.join("candidate.go"), folder.join("candidate.part"), folder.join("usr/lib/go-1.24"));
        fs::write(&source, SOURCE)?;
        // At low priority, so that the tests that run meanwhile keep their deadlines.
        let mut go = Command::new("nice");
        go.arg(root.join("bin/go"));
        go.env("GOROOT", &root)
            .env("GOPATH", folder.join("usr/share/gocode"))
            .env("GOCACHE", folder.join("cache"));
        // GOPATH mode finds the unpacked packages and downloads nothing.
        go.envs([("GO111MODULE", "off"), ("GOTOOLCHAIN", "local"), ("CGO_ENABLED", "0")]);
        let output = go.args(["build", "-o"]).args([&built, &source]).output().context("cannot start Go")?;
        ensure!(output.status.success(), "client_go.go: {}", String::from_utf8_lossy(&output.stderr));
        fs::rename(built, &program)?;
        Ok(program)
    }
}

fn folder() -> Result<PathBuf> {
    need::kubernetes("client-go").context("no client-go: cargo xtask setup")
}
