//! Whether the servers of a coordinator are one ensemble.
//!
//! If they are not, each of them elects a leader of its own. No answer of ZooKeeper names the ensemble. But all servers of an
//! ensemble know its sessions, and those of another one do not, not even if it was started from a copy of the data. So
//! every server is asked for the znode of our session, again until it has answered: when the session has been opened, and
//! after each reconnect, as a server that has left its ensemble still knows the sessions of before.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use election_core::{Backoff, Error, Result};
use futures::future::{BoxFuture, join, join_all};
use tokio::net::lookup_host;
use tokio::time::{sleep, timeout};
use zookeeper_client as zk;

use crate::config::Config;
use crate::error::invalid;
use crate::session::Session;

/// Opens a client with a session of its own, on these servers (`host:port`, with commas between several): see
/// [`ZkCoordinator::with_clients`](crate::ZkCoordinator::with_clients).
pub type Clients = Arc<dyn Fn(String) -> BoxFuture<'static, Result<zk::Client, zk::Error>> + Send + Sync>;

/// The servers, and which of them have shown that they know the present session.
pub(crate) struct Ensemble {
    config: Arc<Config>,
    /// The application's, if it opens its own.
    clients: Option<Clients>,
    /// Empty if they are not known.
    servers: Vec<String>,
    /// Those that have not yet answered.
    unverified: Vec<String>,
    /// One that knows the session.
    member: Option<String>,
    /// What was wrong. Until all servers have answered, it may still be.
    conflict: Option<String>,
}

impl Ensemble {
    pub(crate) fn new(config: Arc<Config>, clients: Option<Clients>, servers: Vec<String>) -> Self {
        Self { config, clients, servers, unverified: Vec::new(), member: None, conflict: None }
    }

    /// Makes sure that a new session is known to all servers that answer soon; to all of them, if they were not one ensemble
    /// before.
    ///
    /// # Errors
    /// [`InvalidConfig`](election_core::Kind::InvalidConfig) if one of them does not know it.
    pub(crate) async fn verify(&mut self, session: &Session) -> Result<()> {
        self.member = None;
        self.unverified.clone_from(&self.servers);
        // The first renewal must not have to wait.
        self.ask(session, session.timing.renew_every / 4).await?;
        if self.unverified.is_empty() {
            self.conflict = None;
        }
        self.conflict.as_ref().map_or(Ok(()), |conflict| Err(invalid(conflict)))
    }

    /// Asks again and again until all have answered, and anew after each reconnect. Returns only if one of them is of another
    /// ensemble.
    pub(crate) async fn find_stranger(&mut self, session: &Session) -> Error {
        let mut states = session.client.state_watcher();
        loop {
            let mut backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(10));
            while !self.unverified.is_empty() {
                if let Err(error) = self.ask(session, session.timing.ttl).await {
                    return error;
                }
                sleep(backoff.next_delay()).await;
            }
            while states.changed().await != zk::SessionState::SyncConnected {}
            self.unverified.clone_from(&self.servers);
        }
    }

    /// Asks all of them at the same time, and waits for each answer no longer than `patience`.
    async fn ask(&mut self, session: &Session, patience: Duration) -> Result<()> {
        let addresses = self.unverified.iter().map(|server| self.addresses(server, patience));
        let addresses: Vec<BTreeSet<String>> = join_all(addresses).await;
        let all: BTreeSet<&String> = addresses.iter().flatten().collect();
        if self.servers.len() == 1 && all.len() == 1 {
            // It has opened the session.
            self.unverified.clear();
            return Ok(());
        }
        let answers = join_all(all.into_iter().map(async |address| {
            let known = timeout(patience, self.knows(address, session)).await;
            Some((address, known.ok()?.ok()?))
        }));
        let answers: Vec<(&String, bool)> = answers.await.into_iter().flatten().collect();
        let first = |known| answers.iter().find(|answer| answer.1 == known).map(|answer| answer.0.clone());
        self.member = first(true).or(self.member.take());
        if let Some(stranger) = first(false) {
            let conflict = self.not_one_ensemble(&stranger);
            return Err(invalid(self.conflict.insert(conflict).as_str()));
        }
        let mut addresses = addresses.iter();
        self.unverified.retain(|_| {
            let addresses = addresses.next();
            !answers.iter().any(|(address, _)| addresses.is_some_and(|all| all.contains(*address)))
        });
        Ok(())
    }

    /// A name can stand for several servers. Not for the application's clients: a certificate may be for the name only.
    async fn addresses(&self, server: &str, patience: Duration) -> BTreeSet<String> {
        if self.clients.is_some() {
            return BTreeSet::from([server.to_owned()]);
        }
        let found = timeout(patience, lookup_host(server)).await;
        found.into_iter().flatten().flatten().map(|address| address.to_string()).collect()
    }

    /// Whether that server knows the session.
    async fn knows(&self, address: &str, session: &Session) -> Result<bool, zk::Error> {
        // An administrator may have deleted the znode in between.
        for _ in 0..2 {
            let written = session.write_mark().await?;
            let client = match &self.clients {
                Some(clients) => clients(address.to_owned()).await?,
                None => connector(&self.config, session.timing.ttl).connect(address).await?,
            };
            // A server whose sessions are local may lag behind without the `sync`.
            let (synced, found) = join(client.sync(session.mark()), client.check_stat(session.mark())).await;
            synced?;
            // In a copy of the data the znode is an old one.
            if found?.is_some_and(|found| found.mzxid >= written) {
                return Ok(true);
            }
        }
        // The session still lives, so the znode was there.
        session.write_mark().await.map(|_| false)
    }

    fn not_one_ensemble(&self, stranger: &str) -> String {
        let member = self.member.as_deref().unwrap_or("the server that opened it");
        format!(
            "the servers {} are not one ensemble: {member} knows our session, and {stranger} does not. Each ensemble would \
             have a leader of its own: give the servers of one",
            self.config.servers()
        )
    }
}

/// For clients that try each server once.
pub(crate) fn connector(config: &Config, timeout: Duration) -> zk::Connector {
    let connector = zk::Client::connector()
        .with_session_timeout(timeout)
        // A silent server is given up after a quarter of the timeout instead of two fifths: then another one has
        // proven the session before a deadline that is one renewal behind.
        .with_connection_timeout(timeout / 4)
        // Else the client goes on for a whole session timeout before it says that no server answers.
        .with_fail_eagerly();
    match &config.credentials {
        Some(credentials) => {
            let identity = format!("{}:{}", credentials.user, credentials.password);
            connector.with_auth("digest", identity.as_bytes())
        }
        None => connector,
    }
}
