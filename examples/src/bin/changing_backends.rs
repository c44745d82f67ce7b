//! A worker that holds one election, or two on different backends. See `docs/guide/changing-backends.md`.

use std::time::Duration;

use election::fencing::SqlFence;
use election::{Elector, LeadershipHandle, shutdown_signal};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let args: Vec<String> = std::env::args().skip(1).collect();
    let ([database, name, url] | [database, name, url, _, _]) = &args[..] else {
        anyhow::bail!("usage: changing_backends DATABASE ELECTION URL [NEW_ELECTION NEW_URL]");
    };
    let coordinator = election::connect(url).await?;
    let worker = coordinator.worker(name).stop_on(shutdown_signal());

    if let [new_name, new_url] = &args[3..] {
        let new_coordinator = election::connect(new_url).await?;
        let new = new_coordinator.elector(new_name)?;
        worker.run(|old| hold_both(old, &*new, database)).await?;
        if let Err(error) = new_coordinator.close().await {
            eprintln!("warning: {error}"); // harmless: the session expires by itself
        }
    } else {
        worker.run(|only| work(vec![only], database)).await?;
    }
    if let Err(error) = coordinator.close().await {
        eprintln!("warning: {error}"); // harmless: the session expires by itself
    }
    Ok(())
}

/// Wins the new election too, and works until either leadership ends. Dropping `new` ends it, after the linger.
async fn hold_both(old: LeadershipHandle, new: &dyn Elector, database: &str) -> anyhow::Result<()> {
    let new = old.idle(new.campaign(old.candidate().clone())).await??;
    tokio::select! {
        done = work(vec![old, new.handle()], database) => done,
        loss = new.cancelled() => Err(loss.into()),
    }
}

/// Does the leader's work, using the watchdog, checkpoint and fence of every leadership in `held`.
async fn work(held: Vec<LeadershipHandle>, database: &str) -> anyhow::Result<()> {
    for leadership in &held {
        leadership.restart_watchdog(Duration::from_secs(30)); // connecting can hang too
    }
    let (mut database, connection) = tokio_postgres::connect(database, tokio_postgres::NoTls).await?;
    tokio::spawn(connection);
    database.batch_execute("SET idle_in_transaction_session_timeout = '5s'").await?;
    database.batch_execute(SqlFence::CREATE_TABLE).await?;
    database.batch_execute("CREATE TABLE IF NOT EXISTS steps (id serial, step bigint, worker text)").await?;

    // The previous leader may have saved in only one election, so resume from the later checkpoint.
    let mut step = 0i64;
    for leadership in &held {
        let saved = leadership.load_checkpoint().await?.value;
        if !saved.is_empty() {
            step = step.max(str::from_utf8(&saved)?.parse()?);
        }
    }
    println!("starting at step {step}");
    loop {
        for leadership in &held {
            leadership.restart_watchdog(Duration::from_secs(30));
            leadership.save_checkpoint(step.to_string()).await?;
        }
        held[0].sleep(Duration::from_millis(100)).await?;

        let transaction = database.transaction().await?;
        for leadership in &held {
            SqlFence::new(&transaction).check_token(leadership.election(), leadership.token()).await?;
        }
        let worker = held[0].candidate().id().as_str();
        transaction.execute("INSERT INTO steps (step, worker) VALUES ($1, $2)", &[&step, &worker]).await?;
        transaction.commit().await?;
        step += 1;
    }
}
