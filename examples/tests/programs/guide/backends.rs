//! Runs the `worker` and `elector` examples without arguments, and on each backend that their page shows.

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use testkit::{Backend, READY_WITHIN, etcd::Etcd, until, within, zk::Zk};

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
    ensure!(tokens.is_sorted(), "two workers led at once: {lines:?}");
    Ok(())
}

#[tokio::test]
async fn the_first_examples_run_without_arguments_and_on_raft() -> Result<()> {
    run_examples(&[0, 0], None).await?;
    run_examples(&[3, 4, 5], None).await
}

#[tokio::test]
async fn the_first_examples_run_on_etcd_and_zookeeper() -> Result<()> {
    if cfg!(feature = "etcd") && Backend::Etcd.is_installed() {
        let etcd = Etcd::single().await?;
        run_examples(&[1, 1], Some(("127.0.0.1:2379", etcd.endpoints()[0].as_str()))).await?;
    }
    if cfg!(feature = "zk") && Backend::Zk.is_installed() {
        let zk = Zk::single().await?;
        run_examples(&[2, 2], Some(("127.0.0.1:2181", zk.endpoints()[0].as_str()))).await?;
    }
    Ok(())
}
