//! A flag for tasks that the service already has. See `docs/guide/service.md`.

use election::LeaderStatus;

/// A step of a task that runs in every process.
async fn send_reminders(status: &LeaderStatus) -> bool {
    let Some(_guard) = status.leadership() else { return false };
    // Send the reminders here. The next leader waits until the guard is dropped.
    true
}

#[tokio::test]
async fn only_the_leader_sends_reminders() -> election::Result<()> {
    let coordinator = election::connect("memory://").await?;
    let worker = coordinator.worker("reminders").spawn_flag()?;
    let mut status = worker.status(); // clone this into your tasks and handlers

    assert_eq!(status.changed().await, Some(true));
    assert!(status.is_leader() && send_reminders(&status).await);
    worker.shutdown().await?;
    assert!(!status.is_leader() && !send_reminders(&status).await);
    Ok(())
}
