//! Downloads the other libraries that `cargo xtask faults` and the benchmarks compare with this one.
//!
//! They come from Debian's stable release and from PyPI. They are unpacked instead of installed, because the
//! machine may have older versions.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::Result;

use super::apt;
use crate::run::Run;

/// Where the testkit looks for the libraries. The file `versions` in it is written last, and marks it as complete.
const FOLDER: &str = "target/peers";

const RELEASE: &str = "trixie";

/// The Debian packages of three of the libraries, of the Go toolchain, and of the Go libraries' dependencies.
const PACKAGES: &[&str] = &[
    "golang-etcd-server-dev",
    "golang-github-hashicorp-raft-dev",
    "libcurator-recipes-java",
    "libcurator-framework-java",
    "libcurator-client-java",
    "golang-1.24-go",
    "golang-1.24-src",
    "golang-github-armon-go-metrics-dev",
    "golang-github-boltdb-bolt-dev",
    "golang-github-coreos-go-semver-dev",
    "golang-github-coreos-go-systemd-dev",
    "golang-github-fatih-color-dev",
    "golang-github-gogo-protobuf-dev",
    "golang-github-golang-protobuf-1-5-dev",
    "golang-github-hashicorp-go-hclog-dev",
    "golang-github-hashicorp-go-immutable-radix-dev",
    "golang-github-hashicorp-go-msgpack-dev",
    "golang-github-hashicorp-golang-lru-dev",
    "golang-github-hashicorp-raft-boltdb-dev",
    "golang-github-mattn-go-colorable-dev",
    "golang-github-mattn-go-isatty-dev",
    "golang-go.uber-atomic-dev",
    "golang-go.uber-multierr-dev",
    "golang-go.uber-zap-dev",
    "golang-golang-x-net-dev",
    "golang-golang-x-sys-dev",
    "golang-golang-x-text-dev",
    "golang-google-genproto-dev",
    "golang-google-grpc-dev",
    "golang-google-protobuf-dev",
];

const KAZOO: (&str, &str) = ("kazoo", "2.11.0");

pub(super) fn are_here() -> bool {
    Path::new(FOLDER).join("versions").is_file()
}

pub(super) fn has_pip() -> bool {
    Run::new("python3").args(["-m", "pip", "--version"]).try_quietly()
}

/// Downloads and unpacks them; needs no root.
pub(super) fn unpack() -> Result<()> {
    let folder = PathBuf::from(FOLDER);
    let mut versions = apt::unpack(PACKAGES, RELEASE, &folder)?;
    let (name, version) = KAZOO;
    let python = folder.join("python").display().to_string();
    let pip = ["-m", "pip", "install", "--quiet", "--no-deps", "--only-binary=:all:", "--target", &python];
    Run::new("python3").args(pip).args([format!("{name}=={version}")]).install()?;
    versions.push(format!("{name} {version}"));
    fs::create_dir_all(folder.join("bin"))?;
    fs::write(folder.join("versions"), versions.join("\n") + "\n")?;
    Ok(())
}
