//! [`StoreService`]: an administrator's view of the keys ("cells") that `election-store` keeps on Redis or
//! MinIO.

use std::{collections::HashMap, ops::Deref, time::Duration};

use anyhow::{Context, Result, bail};
use async_trait::async_trait;
use election_core::ElectionName;
use serde_json::Value;
use tokio::sync::Mutex;

use crate::{
    ProbedServers, Record, Servers,
    service::{Service, Used, slowed},
};

/// One server, and the cells under each of its roots.
#[async_trait]
pub trait Cells: Deref<Target = ProbedServers> + Send + Sync + 'static {
    /// The URL for a backend that reaches the server at `authority`. It ends with a parameter.
    fn url(&self, authority: &str, root: &str, ttl: Duration) -> String;

    /// A cell's version and value.
    async fn get(&self, root: &str, key: &str) -> Result<Option<(String, Vec<u8>)>>;

    /// Replaces a cell if it has that version.
    async fn swap(&self, root: &str, key: &str, version: &str, value: Vec<u8>) -> Result<bool>;

    /// Deletes a cell.
    async fn delete(&self, root: &str, key: &str) -> Result<()>;

    /// Ends the session that has this cell.
    async fn end_session(&self, root: &str, key: &str) -> Result<()> {
        self.delete(root, key).await
    }

    /// As [`Service::prepare`].
    async fn prepare(&self, _root: &str, _ttl: Duration) -> Result<()> {
        Ok(())
    }

    /// As [`Service::flush`].
    async fn flush(&self) -> Result<()> {
        bail!("a store without generations must not lose data")
    }

    /// How many connections are sent hints.
    async fn subscribers(&self) -> Result<usize> {
        Ok(0)
    }
}

/// A server with cells, and sessions on it.
pub struct StoreService<C> {
    server: Used<C>,
    ttl: Duration,
    /// The root and the key of each session that a [`Record`] has named.
    sessions: Mutex<HashMap<i64, (String, String)>>,
}

impl<C: Cells> StoreService<C> {
    /// This server, with sessions of that TTL.
    pub fn over(server: impl Into<Used<C>>, ttl: Duration) -> Self {
        Self { server: server.into(), ttl, sessions: Mutex::default() }
    }

    /// The server.
    pub fn server(&self) -> &C {
        &self.server
    }
}

/// Splits a cell into its first line and the values that follow.
pub(crate) fn decode(cell: &[u8]) -> Result<(Value, &[u8])> {
    let end = cell.iter().position(|byte| *byte == b'\n').context("a cell without a first line")?;
    Ok((serde_json::from_slice(&cell[..end])?, &cell[end + 1..]))
}

pub(crate) fn encode(mut line: Value, values: &[u8]) -> Vec<u8> {
    line["nonce"] = rand::random::<u64>().into();
    [line.to_string().as_bytes(), b"\n", values].concat()
}

/// The records in an election's cell, each with the key of its session.
fn queue(root: &str, cell: &[u8]) -> Result<Vec<(Record, String)>> {
    let (line, mut values) = decode(cell)?;
    let record = |entry: &Value| {
        let session = entry["session"].as_str()?;
        let record = Record {
            key: format!("{root} {session}-{}", entry["serial"]),
            value: values.split_off(..usize::try_from(entry["value"].as_u64()?).ok()?)?.to_vec(),
            session: u64::from_str_radix(session.split_once('-')?.0, 16).ok()?.cast_signed(),
            // A waiting candidate has no token.
            order: entry["token"].as_i64().unwrap_or(0),
        };
        Some((record, format!("session.{session}")))
    };
    let entries = line["queue"].as_array().context("an election without a queue")?;
    entries.iter().map(record).collect::<Option<Vec<_>>>().context("a malformed record")
}

#[async_trait]
impl<C: Cells> Service for StoreService<C> {
    fn url(&self, authority: &str, root: &str) -> String {
        // One request may take half of it.
        let timeout = slowed(Duration::from_secs(2)).as_millis();
        format!("{}&timeout={timeout}ms", self.server.url(authority, root, self.ttl))
    }

    fn servers(&self) -> &Servers {
        &self.server
    }

    async fn leader(&self) -> Result<usize> {
        Ok(0)
    }

    async fn ready(&self) -> Result<()> {
        self.server.wait_ready().await
    }

    async fn prepare(&self, root: &str) -> Result<()> {
        self.server.prepare(root, self.ttl).await
    }

    async fn flush(&self) -> Result<()> {
        self.server.flush().await
    }

    fn ttl(&self) -> Duration {
        self.ttl
    }

    fn failover_bound(&self) -> Duration {
        // A poll sees the last renewal up to a tenth of the TTL late. The drift and a few round trips are added.
        self.ttl.mul_f64(1.11) + Duration::from_millis(200)
    }

    /// Leaves out those of ended sessions, which stay in the cell until its next write.
    async fn records(&self, root: &str, election: &ElectionName) -> Result<Vec<Record>> {
        let Some((_, cell)) = self.server.get(root, &format!("election.{election}")).await? else {
            return Ok(Vec::new());
        };
        let mut records = Vec::new();
        for (record, key) in queue(root, &cell)? {
            let Some((_, session)) = self.server.get(root, &key).await? else { continue };
            if decode(&session)?.0["ended"] == false {
                self.sessions.lock().await.insert(record.session, (root.to_owned(), key));
                records.push(record);
            }
        }
        Ok(records)
    }

    async fn delete(&self, election: &ElectionName, record: &Record) -> Result<bool> {
        let (root, _) = record.key.split_once(' ').context("malformed record key")?;
        let key = format!("election.{election}");
        while let Some((version, cell)) = self.server.get(root, &key).await? {
            let records = queue(root, &cell)?;
            let Some(place) = records.iter().position(|(other, _)| other.key == record.key) else { break };
            let start: usize = records[..place].iter().map(|(other, _)| other.value.len()).sum();
            let (mut line, values) = decode(&cell)?;
            line["queue"].as_array_mut().context("an election without a queue")?.remove(place);
            let values = [&values[..start], &values[start + records[place].0.value.len()..]].concat();
            if self.server.swap(root, &key, &version, encode(line, &values)).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn remove(&self, root: &str, election: &ElectionName) -> Result<()> {
        self.server.delete(root, &format!("election.{election}")).await
    }

    async fn end_session(&self, session: i64) -> Result<()> {
        let (root, key) =
            self.sessions.lock().await.get(&session).cloned().context("no record has named it")?;
        self.server.end_session(&root, &key).await
    }

    async fn watches(&self) -> Result<usize> {
        self.server.subscribers().await
    }
}
