//! Tests of the in-memory backend, in paused time.

use std::time::Duration;

use election_conformance::{assert_lost, assert_safe};
use tokio::time::{sleep, timeout};

use super::Service;
use crate::clock::TokioClock;
use crate::{Candidate, Checkpoint, Coordinator, ElectorExt, ErrorKind, Leadership, Loss, Result, memory};

const TTL: Duration = Duration::from_secs(10);

pub(super) fn service() -> Service {
    Service::builder().ttl(TTL).clock(TokioClock::new()).build().unwrap()
}

fn candidate() -> Candidate {
    Candidate::new("c").unwrap()
}

async fn campaign(process: &Coordinator, election: &str) -> Result<Leadership> {
    process.elector(election)?.campaign(candidate()).await
}

/// Spawns a campaign, and waits until it has joined the queue.
async fn queued(
    service: &Service,
    process: &Coordinator,
    election: &str,
) -> tokio::task::JoinHandle<Result<Leadership>> {
    let elector = process.elector(election).unwrap();
    let before = service.records(elector.election());
    let task = tokio::spawn({
        let elector = elector.clone();
        async move { elector.campaign(candidate()).await }
    });
    while service.records(elector.election()) == before {
        tokio::task::yield_now().await;
    }
    task
}

/// Runs all tasks until they are idle.
async fn settle() {
    sleep(Duration::from_millis(1)).await;
}

#[tokio::test(start_paused = true)]
async fn a_partitioned_leader_stops_before_its_session_expires() {
    let service = service();
    let (first, second) = (service.connect(), service.connect());
    let leader = campaign(&first, "e").await.unwrap();
    let successor = queued(&service, &second, "e").await;
    memory::sever(&first);
    // Sample the first leader's check at the timer's resolution.
    let severed = service.clock().now();
    let mut last_claim = severed;
    while !successor.is_finished() {
        if leader.check().is_ok() {
            last_claim = service.clock().now();
        }
        sleep(Duration::from_millis(1)).await;
    }
    let successor = successor.await.unwrap().unwrap();
    assert_safe!(last_claim < successor.now());
    assert_lost(leader.check(), Loss::Unproven);
    assert_safe!(successor.token() > leader.token());
    // The leadership lasted more than half of the TTL.
    assert!(last_claim.saturating_duration_since(severed) > TTL / 2);
}

#[tokio::test(start_paused = true)]
async fn a_campaign_in_a_process_whose_task_has_ended_is_refused() {
    let process = service().connect();
    memory::crash(&process);
    settle().await;
    let refused = tokio::time::timeout(Duration::from_secs(60), campaign(&process, "e")).await;
    assert_eq!(refused.unwrap().unwrap_err().kind(), ErrorKind::Closed);
}

#[tokio::test(start_paused = true)]
async fn a_stopped_service_rejects_campaigns_and_keeps_sessions() {
    let service = service();
    let (first, second, third) = (service.connect(), service.connect(), service.connect());
    let leader = campaign(&first, "e").await.unwrap();
    let waiting = queued(&service, &second, "e").await;
    service.stop();
    assert_eq!(campaign(&third, "e").await.unwrap_err().kind(), ErrorKind::Unavailable);
    sleep(TTL / 2).await;
    service.start();
    sleep(TTL / 2).await;
    assert!(leader.check().is_ok());
    leader.resign().await.unwrap();
    assert!(waiting.await.unwrap().unwrap().check().is_ok());
}

#[tokio::test(start_paused = true)]
async fn an_unreachable_service_is_an_error_within_an_attempts_time() {
    let service = service();
    let process = service.connect();
    memory::sever(&process);
    let error = timeout(service.timing().attempt_timeout * 2, campaign(&process, "e")).await.unwrap();
    assert_eq!(error.unwrap_err().kind(), ErrorKind::Timeout);
    let led = tokio::spawn({
        let elector = process.elector("e").unwrap();
        async move { elector.lead(candidate(), |leadership| async move { leadership.check().is_ok() }).await }
    });
    sleep(TTL * 3).await;
    assert!(!led.is_finished());
    memory::heal(&process);
    assert!(led.await.unwrap().unwrap());
}

#[tokio::test(start_paused = true)]
async fn one_handover_wakes_one_waiter() {
    let service = service();
    let processes: Vec<_> = (0..20).map(|_| service.connect()).collect();
    let leader = campaign(&processes[0], "e").await.unwrap();
    let mut waiting = Vec::new();
    for process in &processes {
        waiting.push(queued(&service, process, "e").await);
    }
    leader.resign().await.unwrap();
    settle().await;
    assert_eq!(waiting.iter().filter(|task| task.is_finished()).count(), 1);
    assert!(waiting[0].is_finished());
}

#[tokio::test(start_paused = true)]
async fn a_checkpoint_that_was_rolled_back_has_an_age_until_it_is_saved() {
    let service = service();
    let process = service.connect();
    for age in [TTL * 2, TTL] {
        service.roll_back_checkpoint(&"e".parse().unwrap(), Checkpoint::default());
        sleep(age).await;
        assert_eq!(process.checkpoint("e").await.unwrap().epoch_age, age);
    }
    let leader = campaign(&process, "e").await.unwrap();
    leader.save_checkpoint("new").await.unwrap();
    assert_eq!(leader.load_checkpoint().await.unwrap(), Checkpoint::new("new", leader.token()));
}

#[tokio::test]
async fn a_url_names_a_service_of_the_process_and_warns() -> crate::Result<()> {
    let attempt = async |url: &str| {
        let coordinator = Coordinator::connect(url.parse::<Service>()?).await?;
        coordinator.elector("e")?.try_campaign(candidate()).await
    };
    crate::util::test_log::start();
    let leader = attempt("memory://?ttl=10m").await?.unwrap();
    crate::util::test_log::assert_logged("every process with this URL leads, and forgets");
    assert!(attempt("memory://").await?.is_none());
    // A service with a new name simulates a process restart.
    assert_safe!(attempt("memory://new").await?.unwrap().token() > leader.token());
    for (url, says) in [
        ("memory://?ttl=5s", "already uses memory:// with a TTL of 600s"),
        ("memory://short?ttl=1ms", "ttl is 1ms"),
        ("memory://?create=yes", "unknown parameter"),
        ("memory://app:secret@db", "has no server"),
    ] {
        let error = attempt(url).await.unwrap_err().to_string();
        assert!(error.contains(says) && !error.contains("secret"), "{error}");
    }
    Ok(())
}
