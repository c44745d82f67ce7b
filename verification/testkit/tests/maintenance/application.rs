//! The application under test, and the journal in which its processes record what they do.

use std::{collections::BTreeMap, env, fs, io::Write, path::Path, time::Duration};

use anyhow::{Result, bail};
use election::{
    LeadershipHandle,
    schedule::{Job, Schedule},
    shards::ShardGroup,
};
use futures::TryStreamExt;
use serde::{Deserialize, Serialize};
use testkit::{Launch, Node, net::Host};
use tokio::time::sleep;

/// The elections of the worker and of the shards.
pub(crate) const ELECTIONS: [&str; 4] = ["worker", "shard-0", "shard-1", "shard-2"];

/// A period in which a process did `what`: it led that election, or it was `ready`, or it has `started` or `finished` a tick.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Span {
    pub(crate) what: String,
    pub(crate) process: u32,
    pub(crate) from: Duration,
    pub(crate) to: Duration,
}

/// The time on a clock that all processes share.
pub(crate) fn now() -> Duration {
    Duration::from_nanos(history::Stamp::now().mono_ns)
}

/// Starts process number `i`, with its log and the shared journal in `directory`.
pub(crate) fn start(directory: &Path, url: &str, i: usize) -> Result<Node> {
    let journal = directory.join("journal").display().to_string();
    Node::start(Launch {
        name: format!("process-{i}"),
        program: env::current_exe()?,
        args: ["--ignored", "--nocapture", "application::main"].map(String::from).into(),
        env: vec![("APPLICATION_URL".into(), url.into()), ("JOURNAL".into(), journal)],
        log: directory.join(format!("{i}.log")),
        host: Host::loopback(),
    })
}

/// Returns the spans in the order in which they began. A later line about a span replaces an earlier line.
pub(crate) fn journal(directory: &Path) -> Vec<Span> {
    let text = fs::read_to_string(directory.join("journal")).unwrap_or_default();
    let spans = text.lines().filter_map(|line| serde_json::from_str::<Span>(line).ok());
    spans.map(|span| ((span.from, span.process), span)).collect::<BTreeMap<_, _>>().into_values().collect()
}

fn record(what: &str, from: Duration, to: Duration) -> Result<()> {
    let line =
        serde_json::to_string(&Span { what: what.into(), process: std::process::id(), from, to })? + "\n";
    Ok(fs::File::options()
        .create(true)
        .append(true)
        .open(env::var("JOURNAL")?)?
        .write_all(line.as_bytes())?)
}

async fn lead(election: String, leadership: LeadershipHandle) -> Result<()> {
    let from = now();
    // The clock is read before the check, so the leadership was certainly valid throughout the span.
    while let (to, Ok(_)) = (now(), leadership.check()) {
        record(&election, from, to)?;
        sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}

#[tokio::test]
#[ignore = "the entry point of a child process"]
async fn main() -> Result<()> {
    tracing_subscriber::fmt().with_ansi(false).init();
    testkit::tls::install_default_provider();
    let coordinator = election::connect(&env::var("APPLICATION_URL")?).await?;
    let workers = [
        coordinator.spawn("worker", |leadership| lead("worker".into(), leadership))?,
        ShardGroup::new(&coordinator, "shards", 3)?
            .spawn(|shard, leadership| lead(format!("shard-{shard}"), leadership))?,
        Job::new(&coordinator, "job", Schedule::every(Duration::from_secs(10))?)?.spawn(
            |run| async move {
                record(&format!("started {}", run.tick()), now(), now())?;
                run.sleep(Duration::from_secs(1)).await?;
                record(&format!("finished {}", run.tick()), now(), now())
            },
        )?,
    ];
    let report_readiness = async {
        while !workers.iter().all(|worker| worker.status().is_ready())
            || record("ready", now(), now()).is_ok()
        {
            sleep(Duration::from_millis(500)).await;
        }
    };
    let elector = coordinator.elector("worker")?;
    let observe = async {
        loop {
            match elector.observe().try_all(async |_| true).await {
                Err(error) if error.is_retryable() => sleep(Duration::from_secs(1)).await,
                ended => break ended,
            }
        }
    };
    tokio::select! {
        _ = futures::future::select_all(workers.iter().map(|worker| Box::pin(worker.stopping()))) => {}
        () = report_readiness => {}
        ended = observe => bail!("the observer has ended: {ended:?}"),
    }
    bail!(
        "a worker has ended: {:?}",
        futures::future::join_all(workers.map(|worker| worker.shutdown())).await
    )
}
