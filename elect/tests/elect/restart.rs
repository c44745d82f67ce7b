//! Tests of restarts after a crash, with real processes and the default lock directory.

use std::{fs, time::Duration};

use anyhow::Result;
use election::clock::Instant;
use election_conformance::assert_safe;
use rustix::process::Signal;
use testkit::{need::Tool, process::children, until};
use tokio::time::sleep;

use crate::{
    run::wrapped,
    supervised::{child_of, death_of, send, service, watchdog_of},
    support::{ELECT, PATIENCE, Running, Site},
};

/// Arguments for `env` that start a command with the default settings, as PID 1 of a new PID namespace.
const CONTAINER: [&str; 6] =
    ["-uELECT_LOCK_DIR", "-uELECT_SESSION_FILE", "unshare", "-pf", "--kill-child", "--mount-proc"];

/// Like [`CONTAINER`], but with `elect revoke` as PID 1. Its temporary files are in the test's directory, because a
/// killed process cannot remove them.
fn revoke_container(options: &[&'static str]) -> Vec<&'static str> {
    [&CONTAINER[..], &["env", "TMPDIR=.", ELECT, "revoke"], options, &["--"]].concat()
}

/// Returns a URL whose sessions cannot expire during a test.
fn url_with_default_linger(site: &Site) -> String {
    site.url() + "&ttl=5m&margin=10ms"
}

/// Like [`url_with_default_linger`], but with `lock_linger=0s`. The default delay would hide a session that is ended
/// too early.
fn url(site: &Site) -> String {
    url_with_default_linger(site) + "&lock_linger=0s"
}

/// Waits until a session other than `previous` leads, and returns its id.
async fn next_leader(site: &Site, previous: Option<i64>) -> Result<Option<i64>> {
    until("another leader", PATIENCE, || async {
        let leader = site.records(&site.election("e")).await?.first().map(|record| record.session);
        Ok((leader.is_some() && leader != previous).then_some(leader))
    })
    .await
}

/// Starts a service, and checks that its search for dead processes does not end the session of `leader`.
async fn harmless_successor(site: &Site, leader: Option<i64>) -> Result<Running> {
    let successor = service(site, &url(site), "b", &CONTAINER)?;
    site.candidates(&site.election("e"), 2).await?;
    sleep(Duration::from_millis(1200)).await;
    assert_eq!(next_leader(site, None).await?, leader, "SAFETY BROKEN: a live session was ended");
    Ok(successor)
}

#[tokio::test]
async fn a_new_container_ends_the_session_of_a_killed_one_but_not_of_a_paused_one() -> Result<()> {
    let site = Site::needing(&[Tool::Namespaces]).await?;
    let first = service(&site, &url(&site), "a", &CONTAINER)?;
    let leader = next_leader(&site, None).await?;
    send(child_of(first.id())?, Signal::STOP)?;
    let _standby = harmless_successor(&site, leader).await?;
    first.kill()?;
    let _restarted = service(&site, &url(&site), "a", &CONTAINER)?;
    next_leader(&site, leader).await.map(drop)
}

#[tokio::test]
async fn by_default_a_restart_does_not_overtake_a_request_of_one_second() -> Result<()> {
    let site = Site::needing(&[Tool::Namespaces]).await?;
    let url = url_with_default_linger(&site);
    let first = service(&site, &url, "a", &CONTAINER)?;
    let leader = next_leader(&site, None).await?;
    let last_request_lands = Instant::now() + Duration::from_secs(1);
    first.kill()?;
    let _restarted = service(&site, &url, "a", &CONTAINER)?;
    next_leader(&site, leader).await?;
    assert_safe!(Instant::now() >= last_request_lands, "the restart has overtaken the request");
    Ok(())
}

#[tokio::test]
async fn the_session_of_a_killed_elect_run_stays_while_an_orphan_may_run() -> Result<()> {
    let site = Site::needing(&[Tool::Namespaces]).await?;
    // Like Python's `subprocess`, the orphan closes the descriptors that it has inherited.
    let script = r#"(for fd in {3..99}; do eval "exec $fd<&-"; done; echo $BASHPID; exec sleep 60) & wait"#;
    let run = site.elect(&["run", "--url", &url(&site), &site.election("e"), "--", "bash", "-c", script]);
    let run = Running::start(&wrapped(&CONTAINER[..1], &run))?;
    let (orphan, leader) = (run.prints("").await?.parse()?, next_leader(&site, None).await?);
    let watchdog = watchdog_of(run.id())?;
    let (guardian, shell) = (child_of(run.id())?, child_of(watchdog)?);
    run.pause()?;
    send(guardian, Signal::STOP)?;
    [watchdog, guardian].into_iter().try_for_each(|pid| send(pid, Signal::KILL))?;
    run.kill()?;
    death_of(&[watchdog, shell]).await?;
    let spared = harmless_successor(&site, leader).await;
    send(orphan, Signal::KILL).and(spared.map(drop))
}

#[tokio::test]
async fn a_restarted_elect_container_waits_for_the_work_of_its_predecessor() -> Result<()> {
    for command in [
        "run --linger 1s ELECTION -- sleep 60",
        "serve --campaign --valid-for 1s --listen 127.0.0.1:0 ELECTION",
    ] {
        let site = Site::needing(&[Tool::Namespaces]).await?;
        let command = format!("--url {} {}", url(&site), command.replace("ELECTION", &site.election("e")));
        let command = wrapped(&CONTAINER, &site.elect(&command.split(' ').collect::<Vec<_>>()));
        let first = Running::start(&command)?;
        let (leader, killed) = (next_leader(&site, None).await?, Instant::now());
        let has_lock = |pid| {
            let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
            descriptors
                .flat_map(|it| fs::read_link(it.path()))
                .any(|it| it.starts_with("/dev/shm/election-0"))
        };
        // The kernel releases the lock of PID 1 before it kills the watchdog, so the watchdog must hold the
        // lock too.
        assert_safe!(children(child_of(first.id())?).into_iter().flat_map(children).all(has_lock));
        first.kill()?;
        let _restarted = Running::start(&command)?;
        next_leader(&site, leader).await?;
        assert_safe!(Instant::now() >= killed + Duration::from_secs(1), "{command:?}");
    }
    Ok(())
}

#[tokio::test]
async fn a_restarted_elect_revoke_container_ends_the_session_after_its_linger() -> Result<()> {
    let site = Site::needing(&[Tool::Namespaces]).await?;
    let container = revoke_container(&["--linger", "2s"]);
    let first = service(&site, &url(&site), "a", &container)?;
    let leader = next_leader(&site, None).await?;
    let killed = Instant::now();
    first.kill()?;
    let _restarted = service(&site, &url(&site), "a", &container)?;
    next_leader(&site, leader).await?;
    assert_safe!(Instant::now() >= killed + Duration::from_secs(2), "it did not wait for --linger");
    Ok(())
}

/// The service is dead, but the paused `elect revoke` has not yet killed the service's descendants.
#[tokio::test]
async fn the_session_of_a_dead_service_stays_until_its_elect_revoke_container_is_dead() -> Result<()> {
    let site = Site::needing(&[Tool::Namespaces]).await?;
    let container = revoke_container(&[]);
    let first = service(&site, &url(&site), "a", &container)?;
    let leader = next_leader(&site, None).await?;
    let elect = child_of(first.id())?;
    let dead = child_of(elect)?;
    send(elect, Signal::STOP)?;
    send(dead, Signal::KILL)?;
    death_of(&[dead]).await?;
    let _standby = harmless_successor(&site, leader).await?;
    first.kill()?;
    let _restarted = service(&site, &url(&site), "a", &container)?;
    next_leader(&site, leader).await.map(drop)
}
