//! Detects a deadlock: a process campaigns in an election that its supervisor, `elect`, already leads on its
//! behalf.

use std::env;
use std::future::pending;
use std::sync::Arc;

use tokio::time::sleep;

use super::shared::Shared;
use crate::backend::Backend;
use crate::candidate::ElectionName;
use crate::error::{Error, ErrorExt};
use crate::util::backoff::Backoff;

/// Returns an error if the `ELECT_*` environment variables show that this process's supervisor leads
/// `election`, and otherwise never returns. The supervisor leads until this process exits, so the campaign
/// could never win.
pub(super) async fn leads<B: Backend>(shared: &Arc<Shared<B>>, election: &ElectionName) -> Error {
    let is = |variable, value: &str| env::var_os(variable).is_some_and(|found| found == value);
    if !is("ELECT_ELECTION", election.as_str()) {
        return pending().await;
    }
    // The supervisor may lead an election of the same name in another service, so compare the id and the
    // token.
    let mut backoff = Backoff::default();
    let leader = loop {
        match shared.list(election).await {
            Ok(queue) => break queue.into_iter().next(),
            Err(_) => sleep(backoff.next_delay()).await,
        }
    };
    let is_supervisor = leader.is_some_and(|leader| {
        is("ELECT_ID", &leader.id)
            && leader.token.is_some_and(|token| is("ELECT_TOKEN", &token.get().to_string()))
    });
    if !is_supervisor {
        return pending().await;
    }
    Error::invalid_config(format!(
        "this campaign cannot win, because the `elect` command that started this process leads {election} until the process exits: \
         if the program campaigns by itself, start it with `elect revoke -- PROGRAM`, or use another election"
    ))
}
