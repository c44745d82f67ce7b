//! Tests the migration from PostgreSQL to etcd. At each step, processes of two releases run side by side.

use anyhow::{Context, Result};
use rustix::process::Signal;
use testkit::etcd::Etcd;
use testkit::postgres::Postgres;
use testkit::{READY_WITHIN, until};
use tokio::process::Child;

use super::Reader;
use super::on_postgres::{candidates, holds, on_postgres};
use crate::{end, send};

// Indices of the page's `cargo run` commands.
const OLD: usize = 0;
const BOTH: usize = 1;
const NEW: usize = 2;

async fn page() -> Result<(Reader, Postgres)> {
    on_postgres("changing-backends.md", env!("CARGO_BIN_EXE_changing_backends")).await
}

/// Waits until the process has taken three more steps, and returns its name.
async fn works(postgres: &Postgres, process: &Child) -> Result<String> {
    let is_its = format!("worker LIKE '%-{}-______'", process.id().context("it has ended")?);
    holds(postgres, "SELECT count(*) > 0 FROM steps").await?;
    let last = postgres.sql(0, "SELECT max(id) FROM steps").await?;
    let query = format!("SELECT count(*) >= 3 FROM steps WHERE id > {} AND {is_its}", last.trim());
    holds(postgres, &query).await?;
    Ok(postgres.sql(0, &format!("SELECT min(worker) FROM steps WHERE {is_its}")).await?.trim().to_owned())
}

#[tokio::test]
async fn a_move_to_another_backend_and_back_never_has_two_leaders() -> Result<()> {
    let (mut reader, postgres) = page().await?;
    let etcd = Etcd::single().await?;
    let url = format!("etcd://{}", etcd.endpoints().join(","));
    reader.replace("etcd://localhost:2379", &url);
    let on_etcd = election::connect(&url).await?;
    let waits_on_etcd = || {
        let waits = || async { Ok((on_etcd.candidates("billing-2").await?.len() == 2).then_some(())) };
        until("a second candidate on etcd", READY_WITHIN, waits)
    };

    let mut old = reader.start(OLD)?;
    works(&postgres, &old).await?;
    let mut both = reader.start(BOTH)?;
    candidates(&postgres, 2).await?;
    let mut leaders = vec![works(&postgres, &old).await?];
    end(&mut old, Signal::TERM).await;
    works(&postgres, &both).await?;
    assert_eq!(postgres.sql(0, "SELECT count(*) FROM election_fence").await?.trim(), "2");

    let mut new = reader.start(NEW)?;
    waits_on_etcd().await?;
    leaders.push(works(&postgres, &both).await?);
    // Pause `both` until its successor has started working. When it resumes, it campaigns again, which is
    // also the first step of a rollback.
    send(&both, Signal::STOP);
    works(&postgres, &new).await?;
    send(&both, Signal::CONT);
    waits_on_etcd().await?;
    leaders.push(works(&postgres, &new).await?);
    end(&mut new, Signal::TERM).await;
    works(&postgres, &both).await?;

    let old = reader.start(OLD)?;
    candidates(&postgres, 2).await?;
    leaders.push(works(&postgres, &both).await?);
    end(&mut both, Signal::TERM).await;
    leaders.push(works(&postgres, &old).await?);

    let rows = postgres.sql(0, "SELECT worker, step FROM steps ORDER BY id").await?;
    let (mut workers, mut steps): (Vec<_>, Vec<_>) =
        rows.lines().filter_map(|row| row.split_once('|')).unzip();
    workers.dedup();
    assert_eq!(workers, leaders, "{rows}");
    let taken = steps.len();
    steps.dedup();
    assert!(taken - steps.len() <= 1, "only the paused leader's step may be repeated: {rows}");
    assert!(steps.iter().zip(0..).all(|(step, expected)| step.parse() == Ok(expected)), "{rows}");
    reader.output().map(drop)
}

#[tokio::test]
async fn a_release_that_cannot_reach_the_new_backend_lets_the_old_one_lead() -> Result<()> {
    let (mut reader, postgres) = page().await?;
    reader.lease("localhost:2379")?;
    let _both = reader.start(BOTH)?;
    candidates(&postgres, 1).await?;
    works(&postgres, &reader.start(OLD)?).await?;
    assert_eq!(postgres.sql(0, "SELECT count(DISTINCT worker) FROM steps").await?.trim(), "1");
    Ok(())
}
