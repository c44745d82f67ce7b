//! [`LockService`]: an administrator's view of the locks that other libraries take on PostgreSQL and Redis.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use async_trait::async_trait;
use election_core::ElectionName;

use crate::{Record, postgres, server::Servers, service::Service};

/// The connections that hold or wait for an advisory lock, in the order of the queue.
const QUEUE: &str = "SELECT pid, application_name FROM pg_locks JOIN pg_stat_activity USING (pid) \
                     WHERE locktype = 'advisory' ORDER BY granted DESC, waitstart";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lock {
    /// On PostgreSQL. Each candidate's connection is its record and its session.
    Advisory,
    /// On Redis. The key that is named after the election is the only record.
    Key,
}

/// The servers of another [`Service`], with a lock on the first one in place of this library's records.
pub(super) struct LockService {
    pub(super) lock: Lock,
    pub(super) servers: Box<dyn Service>,
}

impl LockService {
    async fn sql(&self, statement: &str) -> Result<String> {
        let url = self.url(&self.endpoints()[0], "");
        postgres::run("psql", &["-XAtq", "-d", &url, "-c", statement]).await
    }

    /// Returns Redis's answer as it is on the wire.
    async fn redis(&self, command: &str) -> Result<String> {
        let address = self.endpoints()[0].parse()?;
        let answer = crate::ask(address, &format!("{command}\r\nQUIT\r\n")).await?;
        ensure!(!answer.starts_with('-'), "{command}: {answer}");
        Ok(answer.trim_end_matches("+OK\r\n").to_owned())
    }
}

/// An identity begins with the candidate's id and an underscore.
fn record(identity: &str, session: i64) -> Record {
    let id = identity.split('_').next().unwrap_or_default();
    Record { key: format!("{identity}/{session}"), value: id.into(), session, order: 0 }
}

#[async_trait]
impl Service for LockService {
    fn servers(&self) -> &Servers {
        self.servers.servers()
    }

    fn url(&self, authority: &str, _root: &str) -> String {
        match self.lock {
            Lock::Advisory => format!("postgres://postgres@{authority}/postgres"),
            Lock::Key => format!("redis://{authority}"),
        }
    }

    async fn leader(&self) -> Result<usize> {
        self.servers.leader().await
    }

    async fn ready(&self) -> Result<()> {
        self.servers.ready().await
    }

    fn ttl(&self) -> Duration {
        self.servers.ttl()
    }

    fn failover_bound(&self) -> Duration {
        self.servers.failover_bound()
    }

    async fn records(&self, _root: &str, election: &ElectionName) -> Result<Vec<Record>> {
        if self.lock == Lock::Key {
            let answer = self.redis(&format!("GET {election}")).await?;
            // The value, if there is one, follows a line with its length.
            return Ok(answer.lines().skip(1).map(|value| record(value, 0)).collect());
        }
        let mut records = Vec::new();
        for row in self.sql(QUEUE).await?.lines() {
            let (pid, identity) = row.split_once('|').context("a row without an application's name")?;
            records.push(record(identity, pid.parse()?));
        }
        Ok(records)
    }

    async fn delete(&self, election: &ElectionName, _record: &Record) -> Result<bool> {
        ensure!(self.lock == Lock::Key, "an advisory lock cannot be deleted");
        Ok(self.redis(&format!("DEL {election}")).await?.starts_with(":1"))
    }

    async fn remove(&self, _root: &str, _election: &ElectionName) -> Result<()> {
        bail!("a lock has no elections")
    }

    async fn end_session(&self, session: i64) -> Result<()> {
        ensure!(self.lock == Lock::Advisory, "a key has no session");
        let answer = self.sql(&format!("SELECT pg_terminate_backend({session})")).await?;
        ensure!(answer == "t", "there is no session {session}");
        Ok(())
    }

    async fn watches(&self) -> Result<usize> {
        Ok(0)
    }
}
