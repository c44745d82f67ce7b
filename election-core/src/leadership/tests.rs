mod margin;

use std::any::Any;
use std::future::pending;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use election_conformance::{assert_lost, assert_safe};
use futures::future::BoxFuture;
use tokio::sync::oneshot;
use tokio::time::sleep;

use super::*;
use crate::checkpoint::Checkpoint;
use crate::clock::{Instant, ManualClock};
use crate::session::timing::{Timing, TimingExt};
use crate::stop_reason::StepDown;

const START: Instant = Instant::from_nanos(1_000_000_000);
const SECOND: Duration = Duration::from_secs(1);

/// A record that calls a closure when it is removed.
struct Record(Box<dyn FnOnce() + Send + Sync>);

impl Record {
    fn boxed(remove: impl FnOnce() + Send + Sync + 'static) -> Box<dyn LeaderRecord> {
        Box::new(Self(Box::new(remove)))
    }
}

impl LeaderRecord for Record {
    fn delay_close(&self) -> Result<BoxFuture<'static, Arc<Hold>>> {
        Ok(Box::pin(std::future::pending()))
    }

    fn set_value(&self, _: Bytes) -> BoxFuture<'static, Result<()>> {
        unreachable!("set_value is covered by the conformance suite")
    }

    fn load_checkpoint(&self) -> BoxFuture<'static, Result<Checkpoint>> {
        unreachable!("the checkpoint is covered by the conformance suite")
    }

    fn save_checkpoint(&self, _: FencingToken, _: u64, _: Bytes) -> BoxFuture<'static, Result<()>> {
        unreachable!("the checkpoint is covered by the conformance suite")
    }

    fn check_durable(&self) -> BoxFuture<'static, Result<()>> {
        unreachable!("the checkpoint is covered by the conformance suite")
    }

    fn step_down_requested(&self) -> BoxFuture<'static, StepDown> {
        Box::pin(pending())
    }

    fn as_any(&self) -> Arc<dyn Any + Send + Sync> {
        Arc::new(())
    }

    fn remove(self: Box<Self>) -> Removed {
        (self.0)();
        let (sender, receiver) = oneshot::channel();
        sender.send(Ok(())).unwrap();
        receiver
    }
}

struct Fixture {
    clock: Arc<ManualClock>,
    session: Arc<SessionState>,
    released: Arc<AtomicUsize>,
}

impl Fixture {
    fn new() -> Self {
        let clock = Arc::new(ManualClock::new(START));
        let session = {
            let timing = Timing { drift: 0.0, margin: Duration::ZERO, ..Timing::for_ttl(SECOND) };
            SessionState::new(clock.clone(), timing, START)
        };
        Self { clock, session, released: Arc::default() }
    }

    fn win(&self) -> Result<Leadership> {
        let released = self.released.clone();
        Leadership::new(
            ElectionName::new("e").unwrap(),
            Candidate::new("c").unwrap(),
            FencingToken::new(7),
            self.session.clone(),
            Record::boxed(move || {
                released.fetch_add(1, Ordering::SeqCst);
            }),
        )
    }

    fn released(&self) -> usize {
        self.released.load(Ordering::SeqCst)
    }
}

#[test]
fn the_first_check_after_a_pause_past_the_deadline_fails_and_so_does_every_later_one() {
    let fixture = Fixture::new();
    let leadership = fixture.win().unwrap();
    assert_eq!(leadership.check(), Ok(FencingToken::new(7)));
    fixture.clock.advance(SECOND);
    assert_lost(leadership.check(), Loss::Unproven);
    assert!(fixture.session.prove(START + SECOND).is_err(), "a late proof revives nothing");
    assert_lost(leadership.check(), Loss::Unproven);
}

#[test]
fn a_dropped_leadership_removes_its_record_once_and_its_handles_report_resigned() {
    let fixture = Fixture::new();
    let leadership = fixture.win().unwrap();
    let handle = leadership.handle();
    drop(leadership);
    assert_eq!(fixture.released(), 1);
    assert_lost(handle.check(), Loss::Resigned);
}

#[test]
fn metrics_count_leaderships_and_loss_reasons() {
    let recorder = metrics_exporter_prometheus::PrometheusBuilder::new().build_recorder();
    let shown = recorder.handle();
    metrics::with_local_recorder(&recorder, || {
        let fixture = Fixture::new();
        let (resigned, deposed, lost) =
            (fixture.win().unwrap(), fixture.win().unwrap(), fixture.win().unwrap());
        drop(resigned);
        depose(&deposed);
        assert!(shown.render().contains("election_leading 1"));
        fixture.clock.advance(SECOND);
        assert_safe!(lost.check().is_err() && deposed.check().is_err());
    });
    for line in [
        "election_leading 0",
        "election_won_total 3",
        "election_ended_total{why=\"resigned\"} 1",
        "election_ended_total{why=\"deposed\"} 1",
        "election_ended_total{why=\"unproven\"} 1",
    ] {
        assert!(shown.render().contains(line), "no {line} in\n{}", shown.render());
    }
}

/// Removal must wait for the margin: an action checked just before the deadline may still be in progress.
#[tokio::test]
async fn after_the_deadline_removal_is_left_to_the_session() {
    let fixture = Fixture::new();
    let (dropped, resigned) = (fixture.win().unwrap(), fixture.win().unwrap());
    fixture.clock.advance(SECOND);
    drop(dropped);
    assert_eq!(resigned.resign().await.unwrap_err().kind(), ErrorKind::NotLeader);
    assert_eq!(fixture.released(), 0);
}

#[tokio::test]
async fn a_resign_ends_the_claim_before_the_record_is_touched() {
    let fixture = Fixture::new();
    let leadership = fixture.win().unwrap();
    let handle = leadership.handle();
    let seen = Arc::new(std::sync::Mutex::new(None));
    let inner = leadership.handle.claim.record.lock().take().unwrap();
    let (seen_by_record, handle_in_record) = (seen.clone(), handle.clone());
    *leadership.handle.claim.record.lock() = Some(Record::boxed(move || {
        *seen_by_record.lock().unwrap() = Some(handle_in_record.check());
        drop(inner.remove());
    }));
    leadership.resign().await.unwrap();
    assert_eq!(*seen.lock().unwrap(), Some(Err(Loss::Resigned)));
    assert_eq!(fixture.released(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_late_resign_is_not_leader_and_still_removes_the_record() {
    let fixture = Fixture::new();
    let leadership = fixture.win().unwrap();
    depose(&leadership);
    let error = leadership.resign().await.unwrap_err();
    sleep(SECOND).await;
    assert_eq!((error.kind(), fixture.released()), (ErrorKind::NotLeader, 1));
}

#[test]
fn a_win_on_an_ended_session_is_no_leadership_and_leaves_no_record() {
    let fixture = Fixture::new();
    fixture.session.end(Loss::SessionExpired);
    assert_eq!(fixture.win().unwrap_err().kind(), ErrorKind::SessionLost);
    assert_eq!(fixture.released(), 1);
}

#[test]
fn one_deposed_leadership_leaves_the_others_of_its_session_alone() {
    let fixture = Fixture::new();
    let (one, other) = (fixture.win().unwrap(), fixture.win().unwrap());
    depose(&one);
    assert_lost(one.check(), Loss::Deposed);
    assert_eq!(other.check(), Ok(FencingToken::new(7)));
}

#[tokio::test]
async fn cancelled_returns_when_the_session_ends_and_immediately_afterwards() {
    let fixture = Fixture::new();
    let leadership = fixture.win().unwrap();
    let waiting = tokio::spawn({
        let handle = leadership.handle();
        async move { handle.cancelled().await }
    });
    tokio::task::yield_now().await;
    fixture.session.end(Loss::SessionExpired);
    assert_eq!(waiting.await.unwrap(), Loss::SessionExpired);
    assert_eq!(leadership.cancelled().await, Loss::SessionExpired);
}

#[test]
fn a_record_removed_with_its_session_reports_the_session_loss() {
    let fixture = Fixture::new();
    let leadership = fixture.win().unwrap();
    fixture.session.end(Loss::Closed);
    // The watch reports the deletion before any check has noticed the end of the session.
    depose(&leadership);
    assert_lost(leadership.check(), Loss::Closed);
}

#[tokio::test]
async fn a_watchdog_that_is_not_restarted_ends_the_leadership_for_good() {
    let fixture = Fixture::new();
    let leadership = fixture.win().unwrap();
    for _ in 0..3 {
        leadership.restart_watchdog(SECOND / 4);
        fixture.clock.advance(SECOND / 5);
        assert!(leadership.check().is_ok());
    }
    assert_eq!(leadership.valid_until(), Ok(leadership.now() + SECOND / 20));
    fixture.clock.advance(SECOND / 20);
    assert_lost(leadership.check(), Loss::Stalled);
    leadership.restart_watchdog(SECOND);
    assert_lost(leadership.check(), Loss::Stalled);
    assert!(fixture.session.valid().is_ok(), "the session lives on");
}
