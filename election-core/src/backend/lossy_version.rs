//! The refusal of a server whose version is known to lose acknowledged writes.

use crate::error::{Error, ErrorExt};

/// Returns the error for a `server` whose `version` has the `bug`, which the version `fixed` no longer has. Do not
/// refuse a server if the settings [accept the risk](crate::SessionOptions::accept_data_loss).
#[must_use]
pub fn lossy_version(server: &str, version: &str, bug: &str, fixed: &str) -> Error {
    Error::invalid_config(format!(
        "{server} runs version {version}, which can lose acknowledged writes ({bug}), and so cause two leaders or an outdated \
         checkpoint: upgrade the servers to {fixed} or later, or add `accept_data_loss=yes` to the URL to accept the risk"
    ))
}
