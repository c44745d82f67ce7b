//! Provides the current ZooKeeper release. Debian 12 and Ubuntu 24.04 ship older releases, so this module
//! unpacks the package of a newer Debian without installing it.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};

use super::apt;

/// The directory in which the testkit looks for `zookeeper.jar` and `zookeeper-jute.jar`. The distribution's ZooKeeper
/// package provides their dependencies.
pub(crate) const FOLDER: &str = "target/zookeeper";

/// The Debian release that has the current ZooKeeper. Debian 13 has 3.9.3, which loses transactions (ZOOKEEPER-4925).
const RELEASE: &str = "forky";

pub(super) fn is_here() -> bool {
    ["zookeeper.jar", "zookeeper-jute.jar"].iter().all(|jar| Path::new(FOLDER).join(jar).is_file())
}

/// Downloads and unpacks the package, which needs no root permissions.
pub(super) fn unpack() -> Result<()> {
    get().with_context(|| {
        format!(
            "cannot download ZooKeeper from Debian {RELEASE}. Outside CI, the distribution's ZooKeeper is used instead. \
             To use a newer one, put zookeeper.jar and zookeeper-jute.jar of ZooKeeper 3.9.4 or later into {FOLDER}"
        )
    })
}

fn get() -> Result<()> {
    let unpacked = PathBuf::from(format!("{FOLDER}.part"));
    apt::unpack(&["libzookeeper-java"], RELEASE, &unpacked)?;
    // Move the directory into place only after unpacking, so that it is complete if it exists.
    let _ = fs::remove_dir_all(FOLDER);
    fs::rename(unpacked.join("usr/share/java"), FOLDER)?;
    fs::remove_dir_all(unpacked)?;
    ensure!(is_here(), "its package has other files than expected");
    Ok(())
}
