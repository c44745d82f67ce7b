//! Exercises the features that build on elections, using the adapter in `sql_store.rs`. The argument is the
//! URL of an empty database.

mod adapter;

use std::collections::BTreeSet;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result};
use election::revoke::Revoker;
use election::schedule::{Job, Run};
use election::shards::ShardGroup;
use election::{Candidate, Coordinator, ErrorKind, LeadershipHandle};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;
use tokio::sync::mpsc::unbounded_channel;
use tokio::time::{sleep, timeout};

const PATIENCE: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(100);

type Pair = [Coordinator; 2];

#[tokio::main]
async fn main() -> Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    sqlx::any::install_default_drivers();
    let url = std::env::args().nth(1).context("missing URL")?;
    if std::env::args().any(|argument| argument == "hold") {
        return hold(&url).await;
    }

    assert_eq!(connect(&url).await.unwrap_err().kind(), ErrorKind::InvalidConfig, "without the table");
    adapter::create_table(&url).await?;
    if url.starts_with("mysql:") {
        assert_eq!(
            connect(&url.replace('@', "wrong@")).await.unwrap_err().kind(),
            ErrorKind::PermissionDenied
        );
    }
    let pair: Pair = [connect(&url).await?, connect(&url).await?];
    timeout(PATIENCE, transfer(&pair)).await.context("the transfer")??;
    timeout(PATIENCE, job(&pair)).await.context("the job")??;
    timeout(PATIENCE, shards(&pair)).await.context("the shards")??;
    timeout(PATIENCE, end_session(&url, &pair[0])).await.context("the end of a session")??;
    for coordinator in pair {
        coordinator.close().await?;
    }
    Ok(())
}

/// No session expires while this program waits.
async fn connect(url: &str) -> election::Result<Coordinator> {
    let mut config = adapter::config(url);
    config.session.ttl = 2 * PATIENCE;
    config.poll = Some(POLL);
    Coordinator::connect(config).await
}

/// The leadership moves by a transfer, and back by a resignation. The checkpoint goes with it.
async fn transfer(pair: &Pair) -> Result<()> {
    let (elected, mut leaders) = unbounded_channel();
    let start = |index: usize, id: &'static str| {
        let elected = elected.clone();
        pair[index].worker("moved").candidate(Candidate::new(id)?).spawn(
            move |leadership: LeadershipHandle| {
                let elected = elected.clone();
                async move {
                    let loaded = leadership.load_checkpoint().await?.value;
                    leadership.save_checkpoint(id).await?;
                    elected
                        .send((format!("{id} loads {:?}", str::from_utf8(&loaded)?), leadership.token()))?;
                    leadership.cancelled().await;
                    anyhow::Ok(())
                }
            },
        )
    };
    let a = start(0, "a")?;
    let first = leaders.recv().await.unwrap();
    let b = start(1, "b")?;
    while pair[0].candidates("moved").await?.len() < 2 {
        sleep(POLL).await;
    }
    assert_eq!(pair[1].transfer("moved", Some("b"), PATIENCE).await?.id, "b");
    let second = leaders.recv().await.unwrap();
    b.shutdown().await?;
    let third = leaders.recv().await.unwrap();
    assert_eq!([first.0, second.0, third.0], [r#"a loads """#, r#"b loads "a""#, r#"a loads "b""#]);
    assert!(first.1 < second.1 && second.1 < third.1);
    Ok(a.shutdown().await?)
}

/// Each coordinator runs ticks, and no tick runs twice.
async fn job(pair: &Pair) -> Result<()> {
    let (ran, mut runs) = unbounded_channel();
    let mut workers = Vec::new();
    for (index, coordinator) in pair.iter().enumerate() {
        let ran = ran.clone();
        let work = move |run: Run| std::future::ready(ran.send((index, run.tick().to_string())));
        workers.push(Some(Job::new(coordinator, "job", "@every 1s".parse()?)?.spawn(work)?));
    }
    let mut ticks = BTreeSet::new();
    while workers.iter().any(Option::is_some) {
        let (index, tick) = runs.recv().await.unwrap();
        assert!(ticks.insert(tick), "a tick ran twice");
        if let Some(worker) = workers[index].take() {
            worker.shutdown().await?;
        }
    }
    Ok(())
}

async fn shards(pair: &Pair) -> Result<()> {
    let start = |index: usize| {
        let group = ShardGroup::new(&pair[index], "shards", 8)?.settling_time(Duration::from_secs(1));
        group.candidate(Candidate::new(format!("member-{index}"))?).spawn(
            |_, leadership: LeadershipHandle| async move {
                leadership.cancelled().await;
                anyhow::Ok(())
            },
        )
    };
    let (a, b) = (start(0)?, start(1)?);
    until_shares(&pair[0], &[4, 4]).await?;
    a.shutdown().await?;
    until_shares(&pair[0], &[8]).await?;
    Ok(b.shutdown().await?)
}

async fn until_shares(coordinator: &Coordinator, expected: &[usize]) -> Result<()> {
    let group = ShardGroup::new(coordinator, "shards", 8)?;
    loop {
        let mut owners: Vec<String> = group.owners().await?.into_iter().flatten().map(|it| it.id).collect();
        owners.sort();
        if owners.chunk_by(|a, b| a == b).map(<[String]>::len).eq(expected.iter().copied()) {
            return Ok(());
        }
        sleep(POLL).await;
    }
}

/// A killed leader is replaced before its TTL has passed.
async fn end_session(url: &str, coordinator: &Coordinator) -> Result<()> {
    let mut command = Command::new(std::env::current_exe()?);
    let mut leader = command.args([url, "hold"]).stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
    let session = BufReader::new(leader.stdout.take().unwrap()).lines().next_line().await?;
    leader.kill().await?;
    assert_eq!(coordinator.candidates("held").await?.len(), 1);
    Revoker::new(adapter::config(url)).await?.end(&session.context("it did not lead")?).await?;
    Ok(coordinator.elector("held")?.campaign(Candidate::default()).await?.resign().await?)
}

/// Leads, prints its session, and waits to be killed.
async fn hold(url: &str) -> Result<()> {
    let coordinator = connect(url).await?;
    let _leadership = coordinator.elector("held")?.campaign(Candidate::default()).await?;
    println!("{}", coordinator.session_id().context("no session")?);
    sleep(PATIENCE).await;
    Ok(())
}
