//! Installs kube-apiserver, kubectl and client-go into the user's cache directory, where they survive
//! `cargo clean`.
//!
//! Debian does not package the API server, so the binaries come from conda-forge. They are statically linked.

use std::{fs, path::PathBuf};

use anyhow::{Result, ensure};

use super::{apt::Archive, conda};
use crate::run::on_path;

/// A program in a package of conda-forge.
pub(super) struct Program {
    /// The name under which the testkit looks for it.
    name: &'static str,
    package: &'static str,
    file: &'static str,
}

pub(super) const API_SERVER: Program =
    Program { name: "kube-apiserver", package: "kubernetes-server=1.34.3", file: "bin/kube-apiserver" };
pub(super) const PREVIOUS_API_SERVER: Program =
    Program { name: "kube-apiserver-previous", package: "kubernetes-server=1.33.4", ..API_SERVER };
pub(super) const KUBECTL: Program =
    Program { name: "kubectl", package: "kubernetes-client=1.34.3", file: "bin/kubectl" };

/// The Debian release that client-go comes from, with the Go compiler that it needs.
const CLIENT_GO_RELEASE: &str = "trixie";

/// The folder with client-go. The file `versions` in it is written last, and marks it as complete.
const CLIENT_GO: &str = "client-go";

fn cache() -> Result<PathBuf> {
    conda::cache("kubernetes")
}

fn is_cached(file: &str) -> bool {
    cache().is_ok_and(|cache| cache.join(file).is_file())
}

impl Program {
    pub(super) fn is_here(&self) -> bool {
        is_cached(self.name)
    }

    /// Needs no root.
    pub(super) fn get(&self) -> Result<()> {
        let (program, work) = (cache()?.join(self.name), cache()?.join("part"));
        ensure!(
            on_path("micromamba").is_some(),
            "install micromamba, which gets {} from conda-forge, or copy the program to {}",
            self.package,
            program.display()
        );
        conda::install(&["--no-deps", self.package], &work)?;
        fs::rename(work.join(self.file), program)?;
        Ok(fs::remove_dir_all(work)?)
    }
}

pub(super) fn has_client_go() -> bool {
    is_cached(&format!("{CLIENT_GO}/versions"))
}

/// Unpacks client-go, the Go libraries that it depends on, and a Go compiler; needs no root.
pub(super) fn get_client_go() -> Result<()> {
    let folder = cache()?.join(CLIENT_GO);
    let archive = Archive::of_packages(CLIENT_GO_RELEASE, &folder)?;
    let mut packages = archive.with_dependencies("golang-k8s-client-go-dev")?;
    packages.retain(|package| package.starts_with("golang-"));
    let versions = archive.unpack(&packages.iter().map(String::as_str).collect::<Vec<_>>())?;
    Ok(fs::write(folder.join("versions"), versions.join("\n") + "\n")?)
}
