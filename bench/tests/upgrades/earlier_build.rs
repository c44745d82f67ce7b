//! Builds the `driver` binary of the revision in `UPGRADE_FROM`, which `cargo xtask test upgrades` sets from
//! its `--from` option. Before a release, pass the previous release. The default is `HEAD`, which checks that
//! the test itself still works.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use anyhow::{Context, Result, ensure};
use testkit::need;

/// Returns the path of the earlier revision's driver.
pub(crate) fn driver() -> Result<&'static Path> {
    static DRIVER: OnceLock<Option<PathBuf>> = OnceLock::new();
    let driver = DRIVER
        .get_or_init(|| commit().map(|commit| build(&commit).expect("the driver of the earlier revision")));
    driver.as_deref().ok_or_else(|| need::missing("a git repository", "run the tests in a clone"))
}

/// Resolves the revision to a commit in this checkout, because the earlier build's worktree has a different
/// `HEAD`. Panics if `UPGRADE_FROM` names an unknown revision.
fn commit() -> Option<String> {
    let given = env::var("UPGRADE_FROM").ok();
    let revision = given.as_deref().unwrap_or("HEAD");
    let mut git = Command::new("git");
    git.args(["rev-parse", "--verify"]).arg(format!("{revision}^{{commit}}"));
    let found = git.current_dir(env!("CARGO_MANIFEST_DIR")).output().ok().filter(|it| it.status.success());
    assert!(found.is_some() || given.is_none(), "this clone has no revision {revision}: fetch it");
    Some(String::from_utf8_lossy(&found?.stdout).trim().to_owned())
}

/// Builds the driver at `commit`, reusing the compiled dependencies of a whole-workspace build.
fn build(commit: &str) -> Result<PathBuf> {
    let target = Path::new(env!("CARGO_TARGET_TMPDIR")).parent().context("no target directory")?;
    let folder = target.join("earlier");
    let mut checkout = Command::new("git");
    if folder.exists() {
        checkout.args(["checkout", "--quiet", "--force", "--detach", commit]).current_dir(&folder);
    } else {
        checkout.args(["worktree", "add", "--quiet", "--force", "--detach"]).arg(&folder).arg(commit);
        checkout.current_dir(env!("CARGO_MANIFEST_DIR"));
    }
    run(checkout)?;
    let mut cargo = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo.current_dir(&folder).args([
        "build",
        "--locked",
        "--workspace",
        "--all-features",
        "--bin",
        "driver",
    ]);
    // Also build a test target, so that the dependencies get the same features as in the test build.
    cargo.args(["--test", "upgrades"]);
    cargo.env("CARGO_TARGET_DIR", folder.join("target")).env("CARGO_BUILD_BUILD_DIR", target);
    // The wrapper changes the crates' hashes, so that the two workspaces' identically named
    // crates do not collide.
    cargo.env("RUSTC_WORKSPACE_WRAPPER", "env");
    cargo.env("CARGO_INCREMENTAL", "0").env("CARGO_PROFILE_DEV_DEBUG", "0");
    run(cargo)?;
    Ok(folder.join("target/debug/driver"))
}

fn run(mut command: Command) -> Result<()> {
    let status = command.status().with_context(|| format!("cannot start {command:?}"))?;
    ensure!(status.success(), "{command:?} failed ({status})");
    Ok(())
}
