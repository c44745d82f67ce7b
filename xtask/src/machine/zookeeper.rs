//! Provides the current ZooKeeper release. Debian 12 and Ubuntu 24.04 ship older releases, so this module
//! unpacks the package of a newer Debian without installing it.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};

use super::apt;

/// Where the testkit looks for `zookeeper.jar` and `zookeeper-jute.jar`. What else they need comes with the machine's own
/// ZooKeeper.
pub(crate) const FOLDER: &str = "target/zookeeper";

/// The Debian release that has it. Debian 13 has 3.9.3, which loses transactions (ZOOKEEPER-4925).
const RELEASE: &str = "forky";

pub(super) fn is_here() -> bool {
    ["zookeeper.jar", "zookeeper-jute.jar"].iter().all(|jar| Path::new(FOLDER).join(jar).is_file())
}

/// Downloads and unpacks it; needs no root.
pub(super) fn unpack() -> Result<()> {
    get().with_context(|| {
        format!(
            "no ZooKeeper from Debian {RELEASE}; to continue, put zookeeper.jar and zookeeper-jute.jar of ZooKeeper 3.9.4 \
             or later into {FOLDER}, under these names"
        )
    })
}

fn get() -> Result<()> {
    let unpacked = PathBuf::from(format!("{FOLDER}.part"));
    apt::unpack(&["libzookeeper-java"], RELEASE, &unpacked)?;
    // Renamed last, so that the folder is complete if it exists.
    let _ = fs::remove_dir_all(FOLDER);
    fs::rename(unpacked.join("usr/share/java"), FOLDER)?;
    fs::remove_dir_all(unpacked)?;
    ensure!(is_here(), "its package has other files than expected");
    Ok(())
}
