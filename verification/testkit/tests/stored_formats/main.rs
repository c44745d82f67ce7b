//! Checks that this build opens the data that released builds have stored.
//!
//! Each directory in `fixtures` holds what one release left in every backend, as if its process had crashed while it
//! led. Never change these files. To add a release, run `cargo xtask test upgrades` on its commit, and copy
//! `target/tmp/stored_formats`.
#![cfg(target_os = "linux")]

mod application;
mod server;

use std::{fs, path::Path};

use anyhow::{Context, Result};
use testkit::Backend;

use crate::server::Server;

/// Restores the data in `directory` to a new server, and checks that the application continues from there.
async fn open(backend: Backend, directory: &Path) -> Result<()> {
    let expected = serde_json::from_slice(&fs::read(directory.join("expected.json"))?)?;
    let server = Server::restored(backend, directory).await?;
    let coordinator = election::connect(&server.url()).await?;
    application::check_records(&coordinator, &expected).await?;
    server.expire_sessions().await?;
    application::resume(&coordinator, &expected).await?;
    Ok(coordinator.close().await?)
}

async fn the_data_of_every_release_opens(backend: Backend) -> Result<()> {
    let releases = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/stored_formats/fixtures");
    let releases: Vec<_> = fs::read_dir(releases)?.collect::<Result<_, _>>()?;
    assert!(!releases.is_empty());
    for release in releases {
        open(backend, &release.path().join(backend.name())).await.with_context(|| format!("{release:?}"))?;
    }
    Ok(())
}

async fn the_data_of_this_build_opens(backend: Backend) -> Result<()> {
    let directory = Path::new(env!("CARGO_TARGET_TMPDIR")).join("stored_formats").join(backend.name());
    let _ = fs::remove_dir_all(&directory);
    fs::create_dir_all(&directory)?;
    let server = Server::empty(backend).await?;
    let coordinator = election::connect(&server.url()).await?;
    let (expected, running) = application::start(&coordinator).await?;
    fs::write(directory.join("expected.json"), serde_json::to_string_pretty(&expected)? + "\n")?;
    server.export(&directory).await?;
    drop((running, coordinator, server));
    open(backend, &directory).await
}

macro_rules! on_backends {
    ($($name:ident = $backend:ident),*) => {
        $(mod $name {
            #[tokio::test(flavor = "multi_thread")]
            async fn the_data_of_every_release_opens() -> anyhow::Result<()> {
                super::the_data_of_every_release_opens(testkit::Backend::$backend).await
            }

            #[tokio::test(flavor = "multi_thread")]
            #[ignore = "extended: writes the fixtures for the next release"]
            async fn the_data_of_this_build_opens() -> anyhow::Result<()> {
                super::the_data_of_this_build_opens(testkit::Backend::$backend).await
            }
        })*
    };
}

on_backends!(
    etcd = Etcd,
    kubernetes = Kubernetes,
    postgres = Postgres,
    raft = Raft,
    redis = Redis,
    s3 = S3,
    zk = Zk
);
