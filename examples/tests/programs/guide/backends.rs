//! Runs the `worker` and `elector` examples without arguments, and on each backend that their page shows.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use election_conformance::assert_safe;
use examples::process::{Fault, Process, free_addresses};
use rustix::process::Signal;
use testkit::{READY_WITHIN, until, within};

use super::Reader;

/// Starts a worker for each index in `commands`, using that command of the page. Then runs `elector`, and
/// stops the leading worker.
async fn run_examples(commands: &[usize], server: Option<(&str, &str)>) -> Result<()> {
    let mut reader = Reader::of("backends.md", env!("CARGO_BIN_EXE_worker"))?;
    if let Some((shown, actual)) = server {
        reader.replace(shown, actual);
    }
    for port in 7001..=7003 {
        reader.lease(&format!("127.0.0.1:{port}"))?;
    }
    let (mut workers, mut client_url) = (Vec::new(), None);
    for &n in commands {
        let url = reader.arguments("$ cargo run -p examples --bin worker", n)?.pop();
        workers.push(reader.command(url.as_slice())?.env("TMPDIR", reader.folder.path()).spawn()?);
        client_url = url.and_then(|url| url.split('?').next());
    }
    let client = election::connect(client_url.unwrap_or("raft://127.0.0.1:7100")).await?;
    until("all workers to join one election", READY_WITHIN, || async {
        Ok(client.candidates("example-worker").await.ok().filter(|all| all.len() == commands.len()))
    })
    .await?;

    let mut elector = tokio::process::Command::new(env!("CARGO_BIN_EXE_elector"));
    elector.args(client_url).env("TMPDIR", reader.folder.path()).kill_on_drop(true);
    let output = within("`elector` to exit", READY_WITHIN, elector.output()).await??;
    let printed = str::from_utf8(&output.stdout)?;
    ensure!(output.status.success() && printed.lines().count() == 6, "{output:?}");
    ensure!(super::shape(&reader.page).contains(&super::shape(printed)), "the page lacks {printed}");

    let pid = |line: &String| line.split(' ').nth(1).and_then(|pid| pid.parse::<u32>().ok());
    let leader = reader.lines(1).await?.last().and_then(pid);
    let process = workers.iter_mut().find(|worker| worker.id() == leader).context("no leader")?;
    crate::end(process, Signal::INT).await;
    let lines = reader.lines(reader.output()?.len() + 1).await?;
    let tokens = lines.iter().map(|line| line.rsplit(' ').next()?.parse::<u64>().ok());
    assert_safe!(tokens.is_sorted(), "two workers led at once: {lines:?}");
    Ok(())
}

#[tokio::test]
async fn the_first_examples_run_without_arguments_and_on_raft() -> Result<()> {
    run_examples(&[0, 0], None).await?;
    run_examples(&[3, 4, 5], None).await
}

#[cfg(feature = "etcd")]
#[tokio::test]
async fn the_first_example_runs_on_etcd() -> Result<()> {
    let etcd = testkit::etcd::Etcd::single().await?;
    run_examples(&[1, 1], Some(("127.0.0.1:2379", etcd.endpoints()[0].as_str()))).await
}

#[cfg(feature = "zk")]
#[tokio::test]
async fn the_first_example_runs_on_zookeeper() -> Result<()> {
    let zk = testkit::zk::Zk::single().await?;
    run_examples(&[2, 2], Some(("127.0.0.1:2181", zk.endpoints()[0].as_str()))).await
}

/// The last member is the Raft leader, whose requests to the other members are pending when it stops.
#[tokio::test]
async fn the_last_raft_worker_explains_the_missing_quorum_and_exits_cleanly() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let members = free_addresses(3)?.join(",");
    let start = |node| {
        let mut command = tokio::process::Command::new(env!("CARGO_BIN_EXE_worker"));
        command.arg(format!("raft://{members}?node={node}&data={node}")).current_dir(&directory);
        Process::start(&format!("worker-{node}"), command, directory.path())
    };
    let mut workers = (1..=3).map(start).collect::<Result<Vec<_>>>()?;
    let client = election::connect(&format!("raft://{members}")).await?;
    until("all workers to join", READY_WITHIN, || async {
        Ok(client.candidates("example-worker").await.ok().filter(|all| all.len() == 3))
    })
    .await?;
    let logs = workers.iter().map(Process::log).collect::<Result<Vec<_>>>()?;
    let raft_leader = logs.iter().position(|log| log.contains("this node is the Raft leader"));
    let mut last = workers.remove(raft_leader.context("no Raft leader")?);
    drop(workers);

    let explanation = "only 1 of 3 members is reachable, and 2 are needed";
    until(explanation, READY_WITHIN, || async { Ok(last.log()?.contains(explanation).then_some(())) })
        .await?;
    last.inject(Fault::Shutdown).await?;
    let status = last.exited().await?;
    let log = last.log()?;
    ensure!(
        status.success() && log.contains("warning: raft: close") && !log.contains("ERROR"),
        "{status}: {log}"
    );
    Ok(())
}

#[tokio::test]
async fn the_first_examples_report_a_wrong_port() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let port = testkit::ports::Port::lease()?;
    let backends = [("raft", true), ("etcd", cfg!(feature = "etcd")), ("zk", cfg!(feature = "zk"))];
    for (scheme, _) in backends.into_iter().filter(|(_, is_built)| *is_built) {
        for (name, path) in
            [("elector", env!("CARGO_BIN_EXE_elector")), ("worker", env!("CARGO_BIN_EXE_worker"))]
        {
            let mut command = tokio::process::Command::new(path);
            command.arg(format!("{scheme}://{}", port.address()));
            let process = Process::start(&format!("{name}-{scheme}"), command, directory.path())?;
            until(format!("a warning from `{name}` on {scheme}"), Duration::from_secs(15), || async {
                Ok(process.log()?.contains("cannot open a session").then_some(()))
            })
            .await?;
        }
    }
    Ok(())
}
