//! Builds the candidate programs of other libraries, for `cargo xtask faults` and the benchmarks.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    sync::atomic::{AtomicBool, Ordering},
};

use anyhow::{Context, Result, ensure};

use crate::{Backend, interop, need};

/// Where `cargo xtask faults` unpacks the other libraries, and where their programs are built.
const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../target/peers");

/// The cargo project of the Rust candidates, which is not in the workspace.
const PROJECT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../peers");

/// Another way to elect a leader in Rust.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RustPeer {
    /// The crate kube-lease-manager. Its TTL is in whole seconds, at least two.
    KubeLeaseManager,
    /// The crate kube-leader-election. Its TTL is in whole seconds.
    KubeLeaderElection,
    /// An advisory lock of PostgreSQL, through sqlx.
    AdvisoryLock,
    /// `SET NX PX` on Redis, through the crate redis.
    SetNx,
}

impl RustPeer {
    /// The first argument of [the program](Self::program).
    pub fn name(self) -> &'static str {
        match self {
            Self::KubeLeaseManager => "kube-lease-manager",
            Self::KubeLeaderElection => "kube-leader-election",
            Self::AdvisoryLock => "advisory-lock",
            Self::SetNx => "set-nx",
        }
    }

    /// The service that it uses.
    pub fn backend(self) -> Backend {
        match self {
            Self::KubeLeaseManager | Self::KubeLeaderElection => Backend::Kubernetes,
            Self::AdvisoryLock => Backend::Postgres,
            Self::SetNx => Backend::Redis,
        }
    }

    /// The name and the version of its crate: `sqlx 0.9.1`.
    ///
    /// # Errors
    /// When the program's lock file lacks that crate.
    pub fn version(self) -> Result<String> {
        let name = match self {
            Self::KubeLeaseManager | Self::KubeLeaderElection => self.name(),
            Self::AdvisoryLock => "sqlx",
            Self::SetNx => "redis",
        };
        let lock = fs::read_to_string(format!("{PROJECT}/Cargo.lock"))?;
        let entry = lock.split_once(&format!("name = \"{name}\"\nversion = \""));
        let version = entry.and_then(|(_, rest)| rest.split('"').next());
        Ok(format!("{name} {}", version.with_context(|| format!("the peers' Cargo.lock has no {name}"))?))
    }

    /// The program of all four: `peer KIND [--act] [--ttl-ms N] ADDRESS ELECTION ID`. The first call builds it, which can take
    /// minutes.
    ///
    /// # Errors
    /// When it does not compile.
    pub fn program() -> Result<PathBuf> {
        static IS_BUILT: AtomicBool = AtomicBool::new(false);
        if !IS_BUILT.load(Ordering::Relaxed) {
            let mut cargo = Command::new(env!("CARGO"));
            // Cargo's package variables differ from caller to caller, and ring would be built again for each.
            for (name, _) in std::env::vars_os() {
                if ["CARGO_PKG_", "CARGO_MANIFEST_"].iter().any(|it| name.to_string_lossy().starts_with(it)) {
                    cargo.env_remove(name);
                }
            }
            cargo
                .args(["build", "--release", "--locked", "--target-dir", &path("rust")])
                .current_dir(PROJECT);
            ensure!(
                cargo.status().context("cannot start cargo")?.success(),
                "verification/peers does not compile"
            );
            IS_BUILT.store(true, Ordering::Relaxed);
        }
        Ok(path("rust/release/peer").into())
    }
}

/// Builds `program` from a file of Go with the unpacked toolchain and packages, without downloading anything.
///
/// # Errors
/// When they are not unpacked, or it does not compile.
pub fn go_build(source: &Path, program: &Path) -> Result<()> {
    let mut go = Command::new(path("usr/lib/go-1.24/bin/go"));
    go.env("GOROOT", path("usr/lib/go-1.24")).env("GOPATH", path("usr/share/gocode"));
    go.env("GOCACHE", path("cache")).envs([("GO111MODULE", "off"), ("GOTOOLCHAIN", "local")]);
    go.args(["build", "-o"]).args([program, source]);
    let output = go.output().context("no Go to compile with: cargo xtask setup")?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{} does not compile:\n{said}", source.display());
    Ok(())
}

/// Compiles a Java file into `directory`.
///
/// # Errors
/// If `javac` is missing, or the file does not compile.
pub fn javac(source: &Path, class_path: &str, directory: &Path) -> Result<()> {
    let mut javac = Command::new("javac");
    javac.args(["-Xlint:all,-path", "-proc:none", "-cp", class_path, "-d"]).args([directory, source]);
    let output = javac.output().context("cannot start javac")?;
    ensure!(output.status.success(), "javac failed:\n{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

/// The name and the version of an unpacked package: `kazoo 2.11.0`.
///
/// # Errors
/// When it is not unpacked.
pub fn package_version(package: &str) -> Result<String> {
    let versions = fs::read_to_string(path("versions")).context("no other libraries: cargo xtask setup")?;
    let line = versions.lines().find(|line| line.split(' ').next() == Some(package));
    line.map(str::to_owned).with_context(|| format!("target/peers/versions has no {package}"))
}

/// Returns the jars of the unpacked current Curator, or else the distribution's.
pub(crate) fn curator_jars() -> Vec<PathBuf> {
    let jar = |part| {
        let unpacked = PathBuf::from(path(&format!("usr/share/java/curator-{part}.jar")));
        Some(unpacked).filter(|jar| jar.is_file()).or_else(|| need::jar(&format!("curator-{part}")))
    };
    ["recipes", "framework", "client"].into_iter().filter_map(jar).collect()
}

/// Returns a class path with the current ZooKeeper and Curator, followed by the distribution's jars, which
/// supply their dependencies.
///
/// # Errors
/// If a jar is missing.
pub fn java_class_path() -> Result<String> {
    let zookeeper = need::require_current_zookeeper()?;
    let jars = zookeeper.into_iter().chain(curator_jars()).map(|jar| jar.display().to_string());
    Ok(jars.chain([interop::class_path()?]).collect::<Vec<_>>().join(":"))
}

/// Returns a path in `target/peers`.
pub fn path(relative: &str) -> String {
    format!("{FOLDER}/{relative}")
}
