use std::time::Duration;

use election_conformance::assert_lost;

use super::*;
use crate::clock::ManualClock;
use crate::session::timing::TimingExt;

const START: Instant = Instant::from_nanos(1_000_000_000);
const SECOND: Duration = Duration::from_secs(1);

/// A session that is valid for one second.
fn session() -> (Arc<ManualClock>, Arc<SessionState>) {
    let clock = Arc::new(ManualClock::new(START));
    let timing = Timing { drift: 0.0, margin: Duration::ZERO, ..Timing::for_ttl(SECOND) };
    (clock.clone(), SessionState::new(clock, timing, START))
}

#[test]
fn each_loss_maps_to_its_error_kind() {
    for (loss, kind) in [
        (Loss::SessionExpired, ErrorKind::SessionLost),
        (Loss::Deposed, ErrorKind::SessionLost),
        (Loss::Unproven, ErrorKind::SessionLost),
        (Loss::Stalled, ErrorKind::SessionLost),
        (Loss::Closed, ErrorKind::Closed),
        (Loss::Resigned, ErrorKind::Closed),
        (Loss::Stopped(StopReason::Shutdown), ErrorKind::Closed),
        (Loss::Stopped(StopReason::TimedOut), ErrorKind::Timeout),
    ] {
        assert_eq!(ErrorKind::from(loss), kind);
    }
}

#[test]
fn a_proof_extends_and_an_older_one_does_not_shorten() {
    let (clock, session) = session();
    clock.advance(SECOND / 2);
    assert_eq!(session.prove(START + SECOND / 2), Ok(START + SECOND * 3 / 2));
    assert_eq!(session.prove(START), Ok(START + SECOND * 3 / 2));
}

#[test]
fn the_deadline_counts_from_when_the_renewal_was_sent() {
    let (clock, session) = session();
    clock.advance(SECOND * 9 / 10);
    assert_eq!(session.prove(START + SECOND / 10), Ok(START + SECOND * 11 / 10));
}

#[test]
fn a_proof_that_comes_after_the_deadline_revives_nothing() {
    let (clock, session) = session();
    clock.advance(SECOND);
    assert_eq!(session.prove(START + SECOND), Err(Loss::Unproven));
    assert_lost(session.valid(), Loss::Unproven);
}

#[test]
fn the_first_check_after_a_suspend_ends_the_session() {
    let (clock, session) = session();
    clock.advance(SECOND * 3600);
    assert_lost(session.valid(), Loss::Unproven);
}

#[test]
fn the_first_loss_is_kept() {
    let (_clock, session) = session();
    session.end(Loss::SessionExpired);
    session.end(Loss::Closed);
    assert_lost(session.valid(), Loss::SessionExpired);
    assert_eq!(session.prove(START), Err(Loss::SessionExpired));
}

#[tokio::test]
async fn ended_wakes_on_an_early_end_and_answers_at_once_afterwards() {
    let (_clock, session) = session();
    let waiting = tokio::spawn({
        let session = session.clone();
        async move { session.ended().await }
    });
    tokio::task::yield_now().await;
    session.end(Loss::SessionExpired);
    assert_eq!(waiting.await.unwrap(), Loss::SessionExpired);
    assert_eq!(session.ended().await, Loss::SessionExpired);
}
