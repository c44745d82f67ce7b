//! `cargo xtask package` builds `elect` as a static binary and as a Debian package. `cargo xtask crates`
//! checks that each published crate builds from its package.

use anyhow::{Result, ensure};
use clap::Args;

use crate::{
    machine::{self, Provided},
    run::{Run, on_path, target_dir},
};

/// How to build `elect`.
#[derive(Debug, Args)]
pub(crate) struct PackageArguments {
    /// The cargo profile to build with
    #[arg(long, default_value = "release")]
    pub(crate) profile: String,
    /// Include every backend instead of only the default backends. Installs protoc for etcd
    #[arg(long)]
    pub(crate) all_features: bool,
}

pub(crate) fn all(PackageArguments { profile, all_features }: &PackageArguments) -> Result<()> {
    let provided = if *all_features { machine::provide(machine::needs::BUILD)? } else { Provided::default() };
    let build = Run::cargo().args([
        "rustc",
        "--locked",
        "--package",
        "elect",
        "--bin",
        "elect",
        "--profile",
        profile,
    ]);
    // The flag concerns only the final link, so the libraries are shared with other builds of this profile.
    let build =
        build.args(all_features.then_some("--all-features")).args(["--", "-Ctarget-feature=+crt-static"]);
    provided.to(build).succeed()?;

    let built = target_dir().join(if profile == "dev" { "debug" } else { profile }).join("elect");
    let folder = target_dir().join("package");
    let program = folder.join("elect");
    Run::new("install").args(["-D", "--strip"]).args([&built, &program]).succeed()?;
    let headers = Run::new("readelf").args(["--program-headers"]).args([&program]).output()?;
    ensure!(!headers.contains("INTERP"), "{} is not static", program.display());
    println!("{}", program.display());

    if on_path("dpkg-deb").is_none() {
        println!("no Debian package: dpkg-deb is not installed");
        return Ok(());
    }
    Run::new("elect/packaging/make-deb").args([program, folder]).succeed()
}

pub(crate) fn crates() -> Result<()> {
    let dry_run = ["publish", "--dry-run", "--workspace", "--all-features", "--locked"];
    // Cargo caches our packages by their folder and version, and would verify against those of an earlier commit.
    let commit = Run::new("git").args(["rev-parse", "--short", "HEAD"]).output()?;
    let folder = target_dir().join(format!("crates-{}", commit.trim()));
    let dry_run = Run::cargo().args(dry_run).args(["--target-dir"]).args([&folder]);
    let verified = machine::provide(machine::needs::BUILD)?.to(dry_run).succeed();
    let _ = std::fs::remove_dir_all(folder);
    verified
}
