//! Deletes the records of a dead process's session.
//!
//! Closing the session itself would need its password, which the client library does not reveal. Without records it
//! blocks no election, and expires with its timeout.

use election_core::backend::malformed_handle;
use election_core::{Operation, Result};
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt, stream};
use tokio::time::timeout;
use zookeeper_client as zk;

use crate::connect::SessionFactory;
use crate::connector::Connector;
use crate::diagnosis::connect_timeout_error;
use crate::error::{BACKEND, ClientError};
use crate::session::request_retry;
use crate::znode_name;

/// How many elections are searched at once.
const CONCURRENT_ELECTIONS: usize = 64;

/// Deletes the records of the session `handle` in all elections under the root, retrying until the timeout.
pub(crate) async fn delete_records(factory: &SessionFactory, handle: &str) -> Result<()> {
    let session = handle.parse().map_err(|_| malformed_handle(BACKEND))?;
    let connector = factory.connector().await?;
    let retried = request_retry().run(|| async {
        let done = attempt(&connector, factory.provided.as_ref(), session).await;
        done.map_err(|error| ClientError(Operation::Close, error).into())
    });
    let limit = factory.config.session.timeout;
    match timeout(limit, retried).await {
        Ok(done) => done,
        Err(_) if factory.provided.is_some() => Err(factory.config.unanswered(Operation::Close)),
        Err(_) => Err(connect_timeout_error(&connector, limit, None).await.during(Operation::Close)),
    }
}

async fn attempt(
    connector: &Connector,
    provided: Option<&zk::Client>,
    session: i64,
) -> Result<(), zk::Error> {
    let config = &connector.config;
    let client = match provided {
        Some(client) => client.sync(&config.root).await.map(|()| client.clone())?,
        // Opening a session is a committed write, so this server already has all records that were created before.
        None => connector.connect(&config.servers, config.session.ttl).await?,
    };
    let elections = or_nothing(client.list_children(&config.root).await)?;
    let paths: Vec<String> = elections
        .iter()
        .filter(|name| ![znode_name::SESSIONS, znode_name::CHECKPOINTS].contains(&name.as_str()))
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
