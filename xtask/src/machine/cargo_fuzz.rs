//! Provides cargo-fuzz.

use std::path::PathBuf;

use anyhow::Result;

use crate::run::{Run, target_dir};

/// Returns the folder for cargo-fuzz, and for everything that it builds and finds.
pub(crate) fn folder() -> PathBuf {
    target_dir().join("fuzz")
}

pub(crate) fn program() -> PathBuf {
    folder().join("bin/cargo-fuzz")
}

pub(super) fn install() -> Result<()> {
    // Not optimised: it only starts cargo.
    Run::cargo()
        .args(["install", "--debug", "--locked", "cargo-fuzz@0.13.2", "--root"])
        .args([folder()])
        .install()
}
