//! Three replicas elect a leader, which charges 300 invoices through a payment provider and records the payments in
//! a database. Meanwhile leaders are killed, paused and shut down. The provider's own count decides the verdict.
//!
//! `../replica` is the program that you would write. This directory starts the replicas, injects the faults and
//! prints what happens.

mod demo;
#[allow(dead_code, reason = "`run_replica` replaces its `main`, to choose the database")]
#[path = "../replica/main.rs"]
mod replica;
mod sqlite;
mod tables;

use std::io::Write;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, bail};
use demo::{Demo, REPLICAS};
use election::clock::Instant;
use examples::process::{free_addresses, told_to_stop};
use tables::Tables;

/// The notice that is printed on Raft and Paxos. The times are from `docs/measurements.md`.
const TUNED_TIMINGS: &str =
    "This demo uses tuned timings. With the defaults, a failover after a kill or pause takes 2 to 3 s.";

const USAGE: &str = "\
usage: cargo demo [--features BACKEND] -- [URL | --backend NAME] [--database URL] [--no-idempotency-key]

Three replicas elect a leader, which charges 300 invoices through a payment provider and records the
payments in a database. Leaders are killed, paused and shut down between a charge and its record.

  URL                   The election's backend, such as etcd://127.0.0.1:2379, zk://127.0.0.1:2181 or
                        postgres://user@127.0.0.1/database?create=yes.
  --backend NAME        raft (the default) and paxos are embedded in the replicas. Paxos takes 5 s to start.
                        etcd, zk and postgres connect to the default port on 127.0.0.1. postgres uses
                        DATABASE_URL if set, and creates the schema `election`.
  --database URL        Keep the invoices in a temporary schema of this PostgreSQL database, such as
                        postgres://user@127.0.0.1/database. The default is a temporary SQLite file.
  --no-idempotency-key  Discard the key of every request, so that customers are charged twice.

Each backend except raft needs its feature, as in `cargo demo --features etcd -- --backend etcd`.
The exit code is 0 if every invoice was charged and recorded once.";

/// The backend on which the replicas hold their election.
enum Backend {
    Raft,
    Paxos,
    At(String),
}

struct Arguments {
    backend: Backend,
    database: Option<String>,
    has_keys: bool,
}

// The replicas are spawned from the main thread, because Linux sends the parent-death signal when the thread that
// spawned a process exits.
#[tokio::main(worker_threads = 2)]
async fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    if arguments.iter().any(|argument| argument == "--help" || argument == "-h") {
        println!("{USAGE}");
        return ExitCode::SUCCESS;
    }
    let outcome = if arguments == ["replica"] {
        run_replica().await.map(|()| ExitCode::SUCCESS)
    } else {
        match parse(arguments) {
            Ok(arguments) => run(arguments).await,
            Err(error) => {
                eprintln!("error: {error}\n\n{USAGE}");
                return ExitCode::from(2);
            }
        }
    };
    outcome.unwrap_or_else(|error| {
        eprintln!("error: {error:#}");
        ExitCode::FAILURE
    })
}

fn parse(arguments: Vec<String>) -> Result<Arguments> {
    let mut parsed = Arguments { backend: Backend::Raft, database: None, has_keys: true };
    let mut arguments = arguments.into_iter();
    while let Some(argument) = arguments.next() {
        let mut value = || arguments.next().ok_or_else(|| anyhow::anyhow!("`{argument}` needs a value"));
        match argument.as_str() {
            "--no-idempotency-key" => parsed.has_keys = false,
            "--database" => parsed.database = Some(value()?),
            "--backend" => parsed.backend = backend_named(&value()?)?,
            url if url.contains("://") && !url.starts_with('-') => parsed.backend = Backend::At(argument),
            _ => bail!("unknown argument `{argument}`"),
        }
    }
    Ok(parsed)
}

fn backend_named(name: &str) -> Result<Backend> {
    Ok(match name {
        "raft" => Backend::Raft,
        "paxos" => Backend::Paxos,
        "etcd" => Backend::At("etcd://127.0.0.1:2379".into()),
        "zk" => Backend::At("zk://127.0.0.1:2181".into()),
        "postgres" => {
            let url = std::env::var("DATABASE_URL");
            let url = url.as_deref().unwrap_or("postgres://postgres@127.0.0.1/postgres");
            Backend::At(format!("{url}{}create=yes", if url.contains('?') { '&' } else { '?' }))
        }
        _ => bail!("unknown backend `{name}`"),
    })
}

async fn run_replica() -> Result<()> {
    // A paused replica could not notice by itself that the demo has died.
    #[cfg(target_os = "linux")]
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))?;
    if tables::is_postgres(&std::env::var("DATABASE_URL")?) {
        replica::run::<replica::database::Postgres, _>(told_to_stop).await
    } else {
        replica::run::<sqlite::Sqlite, _>(told_to_stop).await
    }
}

async fn run(Arguments { backend, database, has_keys }: Arguments) -> Result<ExitCode> {
    let interrupted = election::shutdown_signal();
    let directory = tempfile::tempdir()?;
    let addresses = free_addresses(2 * REPLICAS)?;
    let (members, status_addresses) = addresses.split_at(REPLICAS);
    let urls = election_urls(backend, &members.join(","), directory.path())?;
    let tables = match database {
        Some(url) => Tables::on_postgres(&url).await?,
        None => Tables::on_sqlite(directory.path())?,
    };
    let demo = async {
        Demo::start(&tables, &urls, status_addresses, has_keys, directory.path()).await?.run().await
    };
    let outcome = tokio::select! {
        biased;
        () = interrupted => Ok(ExitCode::from(130)),
        outcome = demo => outcome,
    };
    if let Err(error) = tables.remove().await {
        eprintln!("warning: {error:#}");
    }
    outcome.inspect_err(|_| eprintln!("The replicas' logs are in {}.", directory.keep().display()))
}

/// Returns each replica's `ELECTION_URL`.
fn election_urls(backend: Backend, members: &str, directory: &Path) -> Result<Vec<String>> {
    let timings = match backend {
        Backend::At(url) => return Ok(vec![url; REPLICAS]),
        // A heartbeat of 10 ms is too short for Wine, and for Windows' default timer tick of 15.6 ms.
        _ if cfg!(windows) => "profile=fast",
        Backend::Raft => raft_profile(directory)?,
        Backend::Paxos => "heartbeat=10ms&ttl=100ms",
    };
    println!("{TUNED_TIMINGS}");
    let url = |node| match backend {
        Backend::Paxos => format!("paxos://{members}?node={node}&{timings}"),
        _ => format!("raft://{members}?node={node}&data={}/{node}&{timings}", directory.display()),
    };
    Ok((1..=REPLICAS).map(url).collect())
}

/// Returns the fastest Raft profile that the disk supports. With `profile=lan`, Raft cannot elect a leader
/// unless a vote is synced to disk within 20 ms.
fn raft_profile(data: &Path) -> Result<&'static str> {
    let mut file = tempfile::tempfile_in(data)?;
    let began = Instant::now();
    for _ in 0..5 {
        file.write_all(b"vote")?;
        file.sync_all()?;
    }
    let write = Instant::now().saturating_duration_since(began) / 5;
    if write < Duration::from_millis(4) {
        return Ok("profile=lan");
    }
    println!(
        "A write to this disk takes {} ms, so Raft runs with its slower profile=fast.",
        write.as_millis()
    );
    Ok("profile=fast")
}
