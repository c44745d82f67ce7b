//! Tests of a single worker process: real timestamps under faked clocks, and its handling of signals.

use std::process::{Command, Stdio};
use std::time::Duration;

use history::{Event, History, Stamp};
use testkit::process::Process;
use testkit::{READY_WITHIN, WorkDir, need, need::Tool, until};

const SOON: Duration = Duration::from_secs(20);

/// A worker whose service is unreachable, so it keeps retrying and records each attempt.
fn worker(folder: &WorkDir) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_testkit-worker"));
    command.args(["--url", "etcd://127.0.0.1:1", "--election", "e", "--id", "a"]);
    command.arg("--history").arg(folder.path().join("a.jsonl")).env("LD_PRELOAD", need::faketime().unwrap());
    command
}

#[tokio::test]
async fn stamps_are_true_in_a_process_whose_clocks_are_faked() -> anyhow::Result<()> {
    need::require(Tool::Faketime)?;
    let folder = WorkDir::new("faked-")?;
    let mut command = worker(&folder);
    command.env("FAKETIME", "+2h x3").env("FAKETIME_NO_CACHE", "1");
    let before = Stamp::now();
    let process = Process::start(&command, |command| {
        command.stdin(Stdio::null()).stderr(Stdio::null());
    })?;
    let history = until("three attempts", SOON, || async {
        let history = History::read_dir(folder.path())?;
        Ok((history.events.len() > 7).then_some(history))
    })
    .await;
    let after = Stamp::now();
    process.kill()?;
    for event in history?.events {
        assert!(event.mono_ns > before.mono_ns && event.mono_ns < after.mono_ns, "{event:?}");
        assert!(event.boot_ns > before.boot_ns && event.boot_ns < after.boot_ns, "{event:?}");
    }
    Ok(())
}

/// The mechanism of the `clock-step` fault, which would prove nothing if the process did not see the step.
#[tokio::test]
async fn a_step_of_the_wall_clock_is_seen_by_the_process_and_moves_no_stamp() -> anyhow::Result<()> {
    need::require(Tool::Faketime)?;
    let folder = WorkDir::new("faked-")?;
    let offset = folder.path().join("offset");
    std::fs::write(&offset, "+0\n")?;
    let mut command = worker(&folder);
    command.env("FAKETIME_TIMESTAMP_FILE", &offset).env("FAKETIME_CACHE_DURATION", "1");
    command.env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
    let process = Process::start(&command, |command| {
        command.stdin(Stdio::null()).stderr(Stdio::null());
    })?;
    // The distance between the two clocks tells by how much the wall clock was stepped.
    let apart = |event: &Event| event.wall_ns.map(|wall| (wall as f64 - event.boot_ns as f64) / 1e9);
    let last =
        || -> anyhow::Result<_> { Ok(History::read_dir(folder.path())?.events.last().and_then(apart)) };
    let start = until("a first line", SOON, || async { last() }).await?;
    for step in [3600.0, -3600.0] {
        std::fs::write(&offset, format!("{step:+}\n"))?;
        let seen = until("the step to be seen", SOON, || async {
            Ok(last()?.filter(|apart| (apart - start - step).abs() < 30.0))
        });
        seen.await?;
    }
    let stamps: Vec<u64> =
        History::read_dir(folder.path())?.events.iter().map(|event| event.boot_ns).collect();
    process.kill()?;
    assert!(stamps.is_sorted(), "a step of the wall clock has moved the stamps");
    assert!(stamps.last().zip(stamps.first()).is_some_and(|(last, first)| last - first < 60_000_000_000));
    Ok(())
}

/// The end of a run waits for every worker to stop campaigning, even one that cannot reach the service.
#[tokio::test]
async fn a_disconnected_worker_stops_campaigning_and_exits_on_signals() -> anyhow::Result<()> {
    let folder = WorkDir::new("rest-")?;
    let history = folder.path().join("alone.jsonl");
    let mut command = Command::new(env!("CARGO_BIN_EXE_testkit-worker"));
    command.args(["--url", "zk://127.0.0.1:1?ttl=2s", "--election", "chaos", "--id", "alone", "--history"]);
    let worker = Process::start(command.arg(&history), |_| {})?;
    let writes = async |what: &'static str| {
        until(what, READY_WITHIN, async || {
            let text = std::fs::read_to_string(&history).unwrap_or_default();
            Ok(text.contains(what).then_some(()))
        })
        .await
    };
    writes("connect").await?;
    worker.user_signal()?;
    writes("rests").await?;
    anyhow::ensure!(worker.exit_status()?.is_none(), "it has ended");
    worker.interrupt()?;
    let status = until("its end", READY_WITHIN, async || worker.exit_status()).await?;
    anyhow::ensure!(status.success(), "{status}");
    Ok(())
}
