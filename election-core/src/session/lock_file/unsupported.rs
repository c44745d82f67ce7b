//! Lock files need Linux. On other systems, the session of a dead process expires with its TTL.

use std::{io, path::Path, time::Duration};

pub(crate) enum LockFile {}

#[expect(clippy::unused_self, clippy::unused_async, reason = "the signatures must match those on Linux")]
impl LockFile {
    pub(crate) fn create(_: &Path, _: &str) -> io::Result<Self> {
        Err(io::ErrorKind::Unsupported.into())
    }

    pub(crate) fn share_with(&self, _: &Path) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    pub(crate) fn prune(&self) {}

    pub(crate) fn record(&self, _: Duration, _: &[String]) {}

    pub(crate) fn delete(&self) {}

    pub(crate) fn release(&self) {}

    pub(crate) async fn end_dead_sessions<F>(&self, _: impl Fn(String) -> F) {}
}
