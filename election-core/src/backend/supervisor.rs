//! Finds a deadlock: a process that campaigns in the election that its supervisor leads on its behalf.

use std::env;
use std::future::pending;
use std::sync::Arc;

use tokio::time::sleep;

use super::Backend;
use super::shared::Shared;
use crate::candidate::ElectionName;
use crate::error::{Error, ErrorExt};
use crate::util::backoff::Backoff;

/// Returns only if the leadership that the environment names is that of `election`. It lasts until this process has ended.
pub(super) async fn leads<B: Backend>(shared: &Arc<Shared<B>>, election: &ElectionName) -> Error {
    let is = |variable, value: &str| env::var_os(variable).is_some_and(|found| found == value);
    if !is("ELECT_ELECTION", election.as_str()) {
        return pending().await;
    }
    // The supervisor may use that name in another service.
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
        "the `elect` that has started this process leads {election} until the process ends, so this campaign cannot \
         win: start a program that campaigns by itself with `elect revoke -- PROGRAM`, or use another election"
    ))
}
