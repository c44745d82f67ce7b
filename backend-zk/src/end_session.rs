//! Deletes the records of a dead process's session.
//!
//! Closing the session itself would need its password, which the client library does not reveal. Without records it
//! blocks no election, and expires with its timeout.

use election_core::backend::malformed_handle;
use election_core::{Operation, Result};
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt, stream};
use tokio::time::{Instant, sleep, timeout_at};
use zookeeper_client as zk;

use crate::config::Config;
use crate::diagnosis::connect_timeout_error;
use crate::ensemble_check::connector;
use crate::error::{BACKEND, ClientError, is_transient};
use crate::session::request_backoff;
use crate::znode_name;

/// How many elections are searched at once.
const CONCURRENT_ELECTIONS: usize = 64;

/// Deletes the records of the session `handle` in all elections under the root, retrying until the timeout.
pub(crate) async fn delete_records(config: &Config, handle: &str) -> Result<()> {
    let session = handle.parse().map_err(|_| malformed_handle(BACKEND))?;
    let (deadline, mut backoff) = (Instant::now() + config.timeout, request_backoff());
    let retried = async {
        loop {
            match attempt(config, session).await {
                Err(error) if is_transient(&error) => sleep(backoff.next_delay()).await,
                done => return done,
            }
        }
    };
    match timeout_at(deadline, retried).await {
        Ok(done) => done.map_err(|error| ClientError(Operation::Close, error).into()),
        Err(_) => Err(connect_timeout_error(config, None).await.during(Operation::Close)),
    }
}

async fn attempt(config: &Config, session: i64) -> Result<(), zk::Error> {
    // Opening a session is a committed write, so this server already has all records that were created before.
    let client = connector(config, config.ttl).connect(&config.endpoints.join(",")).await?;
    let elections = or_nothing(client.list_children(&config.root).await)?;
    let paths: Vec<String> = elections
        .iter()
        .filter(|name| !name.starts_with('.'))
        .map(|name| format!("{}/{name}", config.root))
        .collect();
    let search = |election| delete_in(&client, election, session);
    stream::iter(paths).map(search).buffer_unordered(CONCURRENT_ELECTIONS).try_collect().await
}

async fn delete_in(client: &zk::Client, election: String, session: i64) -> Result<(), zk::Error> {
    let children = or_nothing(client.list_children(&election).await)?;
    let mut deletions = Vec::new();
    for child in children.iter().filter(|child| znode_name::without_sequence(child).is_some()) {
        deletions.push(delete_if_owned(client, format!("{election}/{child}"), session));
    }
    try_join_all(deletions).await.map(drop)
}

/// A record's name is never used again, so its owner cannot change between the two requests.
async fn delete_if_owned(client: &zk::Client, path: String, session: i64) -> Result<(), zk::Error> {
    if or_nothing(client.check_stat(&path).await)?.is_some_and(|stat| stat.ephemeral_owner == session) {
        or_nothing(client.delete(&path, None).await)?;
    }
    Ok(())
}

/// Ignores a znode that has gone, or that belongs to other credentials than the session's.
fn or_nothing<T: Default>(response: Result<T, zk::Error>) -> Result<T, zk::Error> {
    match response {
        Err(zk::Error::NoNode | zk::Error::NoAuth) => Ok(T::default()),
        response => response,
    }
}
