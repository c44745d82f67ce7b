//! Tests of the guide's pages that need only PostgreSQL.

use anyhow::{Context, Result};
use rustix::process::Signal;
use testkit::postgres::Postgres;
use testkit::{READY_WITHIN, until, within};
use tokio::process::Child;

use super::Reader;
use crate::end;

/// Starts a server and puts its address into the page.
pub(super) async fn on_postgres(page: &str, program: &'static str) -> Result<(Reader, Postgres)> {
    let postgres = Postgres::start().await?;
    let mut reader = Reader::of(page, program)?;
    reader.replace("postgres://postgres:secret@localhost/postgres", &postgres.url());
    Ok((reader, postgres))
}

/// Waits until a query returns true.
pub(super) async fn holds(postgres: &Postgres, query: &str) -> Result<()> {
    // Ignore errors, because the queried table may not have been created yet.
    let is_true = || async { Ok(postgres.sql(0, query).await.ok().filter(|answer| answer.trim() == "t")) };
    until(query, READY_WITHIN, is_true).await.map(drop)
}

pub(super) async fn candidates(postgres: &Postgres, count: usize) -> Result<()> {
    holds(postgres, &format!("SELECT count(*) = {count} FROM election.candidates")).await
}

/// Starts a leader and a standby, and stops the leader once it has printed. Returns the output up to the
/// standby's first line, and the standby's process.
async fn hand_over(reader: &Reader, postgres: &Postgres) -> Result<(Vec<String>, Child)> {
    let mut leader = reader.start(0)?;
    reader.lines(1).await?;
    let standby = reader.start(0)?;
    candidates(postgres, 2).await?;
    reader.lines(reader.output()?.len() + 1).await?;
    end(&mut leader, Signal::INT).await;
    Ok((reader.lines(reader.output()?.len() + 1).await?, standby))
}

async fn all_succeed(processes: Vec<Child>) -> Result<()> {
    for mut process in processes {
        assert!(within("an exit", READY_WITHIN, process.wait()).await??.success());
    }
    Ok(())
}

#[cfg(feature = "sqlx")]
#[tokio::test]
async fn the_service_hands_over_its_task_and_leaves_nothing() -> Result<()> {
    let (mut reader, postgres) = on_postgres("service.md", env!("CARGO_BIN_EXE_service")).await?;
    reader.lease("127.0.0.1:8081")?;
    reader.lease("127.0.0.1:8082")?;
    let mut leader = reader.start(0)?;
    reader.lines(1).await?;
    let mut standby = reader.start(1)?;
    candidates(&postgres, 2).await?;
    end(&mut leader, Signal::TERM).await;
    reader.lines(reader.output()?.len() + 1).await?;
    end(&mut standby, Signal::INT).await;
    assert_eq!(postgres.sql(0, "SELECT count(*) FROM election.sessions").await?.trim(), "0");
    Ok(())
}

#[tokio::test]
async fn the_leader_on_postgres_writes_under_its_fence_and_hands_over() -> Result<()> {
    let (reader, postgres) = on_postgres("postgres.md", env!("CARGO_BIN_EXE_invoices")).await?;
    let (lines, _leader) = hand_over(&reader, &postgres).await?;
    for (number, line) in (1..).zip(lines) {
        assert_eq!(line, format!("wrote invoice {number}"));
    }

    // Block the leader's next write. During the write, the leader's record must be locked, so that the leader
    // cannot be replaced.
    let (client, connection) = tokio_postgres::connect(&postgres.url(), tokio_postgres::NoTls).await?;
    tokio::spawn(connection);
    client.batch_execute("BEGIN; LOCK invoices").await?;
    holds(
        &postgres,
        "SELECT count(*) > 0 FROM pg_locks WHERE relation = 'invoices'::regclass AND NOT granted",
    )
    .await?;
    let unlocked = client.query("SELECT FROM election.candidates FOR UPDATE SKIP LOCKED", &[]).await?;
    assert!(unlocked.is_empty(), "the write is not fenced");
    Ok(())
}

#[cfg(feature = "schedule")]
#[tokio::test]
async fn the_scheduled_job_goes_on_with_the_next_tick_in_another_process() -> Result<()> {
    let program = env!("CARGO_BIN_EXE_scheduler");
    let (mut reader, postgres) = on_postgres("scheduled-job.md", program).await?;
    let schedules = reader.page.lines().filter_map(|line| line.strip_prefix("| `")?.split_once('`'));
    for (schedule, _) in schedules {
        schedule.parse::<election::schedule::Schedule>()?;
    }
    reader.replace("@every 10s", "@every 1s");
    let (lines, _leader) = hand_over(&reader, &postgres).await?;
    let is_first_attempt = |line: &String| line.starts_with("attempt 1 ");
    assert!(lines.iter().all(is_first_attempt) && lines.is_sorted_by(|a, b| a < b), "{lines:?}");
    Ok(())
}

#[tokio::test]
async fn the_synchronous_worker_finishes_its_file_before_the_next_one_starts() -> Result<()> {
    let program = env!("CARGO_BIN_EXE_synchronous");
    let (reader, postgres) = on_postgres("synchronous.md", program).await?;
    let mut leader = reader.start(0)?;
    let first = reader.lines(1).await?.remove(0);
    let _standby = reader.start(0)?;
    candidates(&postgres, 2).await?;
    // The worker prints two lines per file, so wait for the next odd-numbered line, which starts a file.
    reader.lines((reader.output()?.len() + 1) | 1).await?;
    end(&mut leader, Signal::INT).await;
    let lines = reader.lines(reader.output()?.len() + 2).await?;
    assert!(lines.iter().skip(1).step_by(2).all(|line| line == "imported"), "{lines:?}");
    assert!(lines.iter().step_by(2).any(|line| *line > first), "{lines:?}");
    Ok(())
}

#[tokio::test]
async fn of_four_processes_that_start_together_one_migrates() -> Result<()> {
    let program = env!("CARGO_BIN_EXE_migration");
    let (reader, _postgres) = on_postgres("migration-lock.md", program).await?;
    all_succeed((0..4).map(|_| reader.start(0)).collect::<Result<_>>()?).await?;
    let lines = reader.output()?;
    assert_eq!(lines[..2], ["applying migration 1", "applying migration 2"]);
    assert_eq!(lines[2..], ["the schema is up to date"; 4]);
    Ok(())
}

#[tokio::test]
async fn of_five_exports_at_most_three_run_at_a_time() -> Result<()> {
    let program = env!("CARGO_BIN_EXE_at_most_three");
    let (reader, _postgres) = on_postgres("at-most-three.md", program).await?;
    let words = reader.arguments("$ for i in 1 2 3 4 5; do target/debug/demo ", 0)?;
    let start = |_| Ok(reader.command(&words[..1])?.spawn()?);
    all_succeed((0..5).map(start).collect::<Result<_>>()?).await?;

    let lines = reader.output()?;
    assert_eq!(lines.len(), 10, "each export runs once: {lines:?}");
    let mut running = Vec::new();
    for line in &lines {
        let (permit, event) = line.split_once(": ").context("no permit")?;
        assert_eq!(running.contains(&permit), event == "done", "{lines:?}");
        running.retain(|other| *other != permit);
        running.extend((event == "exporting").then_some(permit));
        assert!(running.len() <= 3, "{lines:?}");
    }
    Ok(())
}

#[cfg(feature = "web")]
#[tokio::test]
async fn a_request_is_forwarded_to_the_leader_until_that_stops() -> Result<()> {
    let (mut reader, postgres) = on_postgres("routing.md", env!("CARGO_BIN_EXE_web")).await?;
    let (first, second) = (reader.lease("127.0.0.1:8081")?, reader.lease("127.0.0.1:8082")?);
    let url = reader.arguments("$ curl -X POST ", 0)?[0];
    let client = reqwest::Client::builder().no_proxy().build()?;
    let refreshed_at = async |address: &str| {
        let answer = until("a response", READY_WITHIN, || async {
            let answer = client.post(url).send().await.and_then(reqwest::Response::error_for_status);
            Ok(answer.ok())
        });
        let answer = answer.await?.text().await?;
        assert!(answer.contains(address), "{answer}");
        reader.expect(answer.trim_end())
    };
    let mut leader = reader.start(0)?;
    candidates(&postgres, 1).await?;
    let mut standby = reader.start(1)?;
    refreshed_at(&first).await?;
    end(&mut leader, Signal::INT).await;
    refreshed_at(&second).await?;
    end(&mut standby, Signal::TERM).await;
    Ok(())
}
