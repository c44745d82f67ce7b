//! Tests of `elect transfer`, priorities and health checks. The queueing rules are tested in the library.

use std::fs;

use anyhow::{Context, Result};
use rustix::process::Signal;
use serde_json::{Value, json};
use zookeeper_client::Permission;

use crate::{
    run::{UNTIL_GO, shell, wrapped},
    supervised::{death_of, ensure_dead, has, lines, ticker, ticker_with, ticking},
    support::{Running, Site, finish, on_backends},
};

/// A COMMAND that appends its id and the loaded checkpoint to the file `led`. On SIGTERM, it saves its id as
/// the checkpoint.
const WORKER: &str = r#"trap '"$ELECT" check && "$ELECT" checkpoint --save $ELECT_ID; exit' TERM
    echo $ELECT_ID after "$("$ELECT" checkpoint)" >> led; while [ -d "$PWD" ]; do sleep 0.02; done"#;

/// Starts a worker, and waits until it is the last of `count` candidates.
async fn worker(site: &Site, options: &[&str], count: usize) -> Result<Running> {
    let worker = Running::start(&shell(site, options, WORKER))?;
    site.candidates(&site.election("e"), count).await.with_context(|| worker.stderr())?;
    Ok(worker)
}

/// Waits until `count` workers have started leading, and returns the lines that they have written.
async fn led(site: &Site, count: usize) -> Result<Vec<String>> {
    has(site, "led", count, "").await
}

on_backends!(a_transfer_stops_the_command_which_saves_and_its_machine_waits_again);
async fn a_transfer_stops_the_command_which_saves_and_its_machine_waits_again(site: Site) -> Result<()> {
    let election = site.election("e");
    let first = worker(&site, &["--id", "a"], 1).await?;
    led(&site, 1).await?;
    let _others = [worker(&site, &["--id", "b"], 2).await?, worker(&site, &["--id", "c"], 3).await?];
    let transfer = async |to| finish(&site.elect(&["transfer", &election, "--to", to])).await;

    transfer("typo").await?.assert_logs(1, "typo");
    for (to, count) in [("c", 2), ("a", 3)] {
        site.candidates(&election, 3).await?;
        let moved = transfer(to).await?;
        assert!(moved.stdout.starts_with(&format!("{election}: {to} leads with token")), "{moved:?}");
        led(&site, count).await?;
    }
    assert_eq!(lines(&site, "led"), ["a after ", "c after a", "a after c"]);
    first.logs("transferred").await?;
    Ok(())
}

// ZooKeeper can refuse the campaigns of one election and still allow its transfers.
on_backends!(after_a_step_down_a_refused_campaign_is_retried: zk = Zk);
async fn after_a_step_down_a_refused_campaign_is_retried(site: Site) -> Result<()> {
    let election = site.election("e");
    let first = worker(&site, &["--id", "a"], 1).await?;
    led(&site, 1).await?;
    let _second = worker(&site, &["--id", "b"], 2).await?;
    let all_but_create = Permission::READ | Permission::WRITE | Permission::DELETE | Permission::ADMIN;
    site.set_zk_permissions(&election, all_but_create).await?;
    finish(&site.elect(&["transfer", &election])).await?.assert_code(0);
    first.logs("refuses it now").await?;
    site.set_zk_permissions(&election, Permission::ALL).await?;
    site.candidates(&election, 2).await.map(drop)
}

#[tokio::test]
async fn a_command_that_does_not_step_down_is_killed_before_the_successor_starts() -> Result<()> {
    let site = Site::any().await?;
    let election = site.election("e");
    let first = ticker_with(&site, &["--url", &site.lasting_url(), "--id", "a", "--stop-timeout", "100ms"])?;
    let leader = ticking(&site, 0).await?;
    let _second = ticker(&site, &site.lasting_url(), "b")?;
    site.candidates(&election, 2).await?;
    let transfer = Running::start(&site.elect(&["transfer", "--json", &election]))?;
    ticking(&site, leader.token).await?;
    ensure_dead(&leader.pids).context("SAFETY BROKEN")?;
    assert_eq!(serde_json::from_str::<Value>(&transfer.ended().await?.stdout)?["leader"]["id"], "b");
    first.logs("did not exit within `--stop-timeout`").await?;
    site.candidates(&election, 2).await?;
    Ok(())
}

#[tokio::test]
async fn told_to_stop_while_it_steps_down_it_exits() -> Result<()> {
    let site = Site::any().await?;
    let script = format!("trap 'echo got TERM' TERM; trap 'echo got INT' INT; {UNTIL_GO}; exit 3");
    let run = Running::started(&wrapped(&["--default-signal"], &shell(&site, &[], &script))).await?;
    let _next = worker(&site, &["--id", "b"], 2).await?;
    let _transfer = Running::start(&site.elect(&["transfer", &site.election("e")]))?;
    run.prints("got TERM").await?;
    run.signal(Signal::INT)?;
    run.prints("got INT").await?;
    site.go()?;
    assert_eq!(run.ended().await?.code, Some(3));
    Ok(())
}

#[tokio::test]
async fn after_a_signal_that_the_command_survives_it_steps_down_as_usual() -> Result<()> {
    let site = Site::any().await?;
    let script = format!("trap 'echo got QUIT' QUIT; {UNTIL_GO}");
    let run = shell(&site, &["--stop-timeout", "1h"], &script);
    let run = Running::started(&wrapped(&["--default-signal"], &run)).await?;
    run.signal(Signal::QUIT)?;
    run.prints("got QUIT").await?;
    let _next = worker(&site, &["--id", "b"], 2).await?;
    let _transfer = Running::start(&site.elect(&["transfer", &site.election("e")]))?;
    led(&site, 1).await?;
    site.candidates(&site.election("e"), 2).await?;
    Ok(())
}

#[tokio::test]
async fn status_lists_all_elections_with_priorities_and_preemption_is_a_choice() -> Result<()> {
    let site = Site::any().await?.on_own_server().await?;
    let election = site.election("e");
    let first = worker(&site, &["--id", "a", "--priority", "1"], 1).await?;
    led(&site, 1).await?;
    let _patient = worker(&site, &["--id", "b", "--priority", "2"], 2).await?;
    let all = finish(&site.elect(&["status", "--json"])).await?;
    let line = all.stdout.lines().find(|line| line.contains(&format!("\"{election}\"")));
    let report: Value = serde_json::from_str(line.with_context(|| format!("{all:?}"))?)?;
    assert!(all.code == Some(0) && report["leader"]["priority"] == 1, "{all:?}");
    assert_eq!(report["waiting"], json!([{ "id": "b", "value": "", "priority": 2 }]));

    let eager = ["--id", "c", "--priority", "3", "--preempt-after", "0s"];
    let _eager = Running::start(&shell(&site, &eager, WORKER))?;
    assert_eq!(led(&site, 2).await?, ["a after ", "c after a"]);
    first.logs("preempted").await?;
    Ok(())
}

#[tokio::test]
async fn an_unfit_machine_steps_down_and_stays_out_until_it_is_fit() -> Result<()> {
    let site = Site::any().await?;
    let (election, sick) = (site.election("e"), site.path("sick"));
    let health = ["--health-interval", "50ms", "--health-hold-down", "100ms", "--health-cmd"];
    let hanging = [&health[..], &["sleep 5", "--health-timeout", "100ms", "--id", "hangs"]].concat();
    let hanging = Running::start(&shell(&site, &hanging, WORKER))?;
    hanging.logs("--health-timeout").await?;

    let options = [&health[..], &["test ! -e sick", "--health-timeout", "1m", "--id", "a"]].concat();
    let first = worker(&site, &options, 1).await?;
    led(&site, 1).await?;
    let _second = worker(&site, &["--id", "b"], 2).await?;
    fs::write(&sick, "")?;
    assert_eq!(led(&site, 2).await?, ["a after ", "b after a"]);
    first.logs("unfit").await?;
    assert_eq!(site.queue_length().await?, 1);
    fs::remove_file(&sick)?;
    site.candidates(&election, 2).await?;
    Ok(())
}

#[tokio::test]
async fn no_process_of_a_health_check_outlives_the_check_or_elect() -> Result<()> {
    let site = Site::any().await?;
    let leaves = "setsid sleep 100 & echo $! >> pids";
    let pids = async |count| {
        let pids = has(&site, "pids", count, "").await?;
        anyhow::Ok(pids.iter().flat_map(|pid| pid.parse()).collect::<Vec<u32>>())
    };
    let start = |script: &str, timeout| {
        let options = ["--health-cmd", script, "--health-interval", "10ms", "--health-timeout", timeout];
        Running::start(&shell(&site, &options, UNTIL_GO))
    };
    // The first check succeeds, and the second still runs when `elect` exits.
    let run = start(&format!("{leaves}; if [ -e once ]; then wait; fi; touch once"), "1h")?;
    let started = pids(2).await?;
    ensure_dead(&started[..1])?;
    site.go()?;
    assert_eq!(run.ended().await?.code, Some(0));
    death_of(&started).await?;

    let _overdue = start(&format!("{leaves}; wait"), "1s")?;
    death_of(&pids(3).await?).await
}
