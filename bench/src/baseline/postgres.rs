//! The PostgreSQL baseline: inserts and deletes the same rows as a candidate, without an election. Like the backend, it
//! pipelines all requests on one connection.

use std::{future::poll_fn, sync::Arc, time::Duration};

use anyhow::{Context, Result, ensure};
use async_trait::async_trait;
use tokio::{sync::mpsc, time::sleep};
use tokio_postgres::{AsyncMessage, Client, NoTls, Statement};

use super::{CURSOR, Create, Raw};
use crate::{clock, throughput::time_tasks};

const TABLE: &str = "SET client_min_messages = warning;
    CREATE TABLE IF NOT EXISTS raw (session bigint, serial bigint, election text COLLATE \"C\", token bigserial,
        id text, value bytea, PRIMARY KEY (session, serial));
    CREATE INDEX IF NOT EXISTS raw_queue ON raw (election, token);
    CREATE TABLE IF NOT EXISTS raw_cursor (election text PRIMARY KEY, version bigint, value bytea);
    SET enable_seqscan = off";
const INSERT: &str = "INSERT INTO raw (session, serial, election, id, value) VALUES (1, $1::bigint, 'raw-' || $1, 'bench', '')";
const IS_FIRST: &str =
    "RETURNING NOT EXISTS (SELECT FROM raw r WHERE r.election = raw.election AND r.token < raw.token)";
const DELETE: &str = "DELETE FROM raw WHERE session = 1 AND serial = $1";

/// The PostgreSQL baseline: a client that writes, and a client that listens for notifications.
pub(crate) struct RawPostgres {
    writer: Arc<Client>,
    plain: Statement,
    asking: Statement,
    delete: Statement,
    delete_and_notify: Statement,
    _listener: Client,
    /// The arrival time of each notification.
    arrivals: mpsc::UnboundedReceiver<u64>,
}

impl RawPostgres {
    pub(crate) async fn connect(url: &str) -> Result<Self> {
        let (writer, connection) = tokio_postgres::connect(url, NoTls).await?;
        tokio::spawn(connection);
        writer.batch_execute(TABLE).await?;
        let (listener, mut connection) = tokio_postgres::connect(url, NoTls).await?;
        let (arrived, arrivals) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            while let Some(Ok(message)) = poll_fn(|context| connection.poll_message(context)).await {
                if matches!(message, AsyncMessage::Notification(_)) && arrived.send(clock::now_ns()).is_err()
                {
                    break;
                }
            }
        });
        listener.batch_execute("LISTEN raw").await?;
        Ok(Self {
            plain: writer.prepare(INSERT).await?,
            asking: writer.prepare(&format!("{INSERT} {IS_FIRST}")).await?,
            delete: writer.prepare(DELETE).await?,
            delete_and_notify: writer
                .prepare(&format!("{DELETE} RETURNING pg_notify('raw', election)"))
                .await?,
            writer: Arc::new(writer),
            _listener: listener,
            arrivals,
        })
    }
}

#[async_trait]
impl Raw for RawPostgres {
    async fn rounds(&mut self, create: Create, candidates: usize, iters: u64) -> Result<Duration> {
        let insert = if create == Create::Plain { &self.plain } else { &self.asking };
        let tasks = (0..i64::try_from(candidates)?).map(|serial| {
            let (client, insert, delete) = (self.writer.clone(), insert.clone(), self.delete.clone());
            async move {
                for _ in 0..iters {
                    client.execute(&insert, &[&serial]).await?;
                    client.execute(&delete, &[&serial]).await?;
                }
                Ok(())
            }
        });
        time_tasks(tasks).await
    }

    async fn conditional_writes(&mut self, iters: u64) -> Result<Duration> {
        let reset =
            "INSERT INTO raw_cursor VALUES ('bench', 0, '') ON CONFLICT (election) DO UPDATE SET version = 0";
        self.writer.execute(reset, &[]).await?;
        let update = "UPDATE raw_cursor SET version = version + 1, value = $2 WHERE election = 'bench' AND version = $1";
        let update = self.writer.prepare(update).await?;
        let start = clock::now_ns();
        for version in 0..i64::try_from(iters)? {
            let rows = self.writer.execute(&update, &[&version, &CURSOR.as_bytes()]).await?;
            ensure!(rows == 1, "the conditional write failed: another client modified the row");
        }
        Ok(clock::since(start))
    }

    async fn pushes(&mut self, iters: u64, rest: Duration) -> Result<Duration> {
        // Discard notifications that another baseline on the same server has sent since the last call.
        while self.arrivals.try_recv().is_ok() {}
        let mut sum = Duration::ZERO;
        for _ in 0..iters {
            self.writer.execute(&self.plain, &[&0_i64]).await?;
            sleep(rest).await;
            let start = clock::now_ns();
            self.writer.execute(&self.delete_and_notify, &[&0_i64]).await?;
            let arrival = self.arrivals.recv().await.context("the `LISTEN` connection was closed")?;
            sum += Duration::from_nanos(arrival.saturating_sub(start));
        }
        Ok(sum)
    }
}
