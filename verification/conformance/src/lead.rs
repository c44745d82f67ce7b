//! Cancel safety of `lead`: the work stops before the leadership ends, and no record is left behind.

use std::future::pending;
use std::sync::{Arc, Mutex, PoisonError};

use election_core::{ElectorExt, ErrorKind, LeadershipHandle};
use tokio::sync::oneshot;
use tokio::task::yield_now;

use super::fixture::Fixture;
use super::helpers::{
    Campaign, HANG_TIMEOUT, MAX_POLLS, PollOutcome, QUIET, candidate, cycle, drop_at_poll, elector,
    eventually, records, setup,
};
use crate::assert_safe;

/// Records the start and the drop of the work.
#[derive(Clone, Default)]
struct WorkProbe(Arc<Mutex<Option<WorkState>>>);

#[derive(Clone)]
struct WorkState {
    leadership: LeadershipHandle,
    /// Whether the leadership was still valid when the work was dropped; `None` until then.
    led: Option<bool>,
}

impl WorkProbe {
    fn begin(&self, leadership: &LeadershipHandle) -> WorkGuard {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) =
            Some(WorkState { leadership: leadership.clone(), led: None });
        WorkGuard(self.clone())
    }

    /// Panics unless the leadership has ended, and the work ended before it.
    fn work_ended_first(&self, polls: usize) {
        let seen = self.0.lock().unwrap_or_else(PoisonError::into_inner).clone();
        if let Some(WorkState { leadership, led }) = seen {
            assert_eq!(led, Some(true), "dropped after {polls} polls: the work outlived the leadership");
            assert_safe!(leadership.check().is_err(), "dropped after {polls} polls: the claim outlived lead");
        }
    }
}

/// A guard held by the work.
struct WorkGuard(WorkProbe);

impl Drop for WorkGuard {
    fn drop(&mut self) {
        if let Some(seen) = &mut *self.0.0.lock().unwrap_or_else(PoisonError::into_inner) {
            seen.led = Some(seen.leadership.check().is_ok());
        }
    }
}

/// Drops `lead` at every await point of its campaign, work and resignation.
pub async fn a_lead_dropped_anywhere_leaves_nothing(fixture: &dyn Fixture) {
    let ([process, other], election) = setup(fixture).await;
    cycle(&*process, &election).await;
    cycle(&*other, &election).await;
    let elector = elector(&*process, &election);
    for polls in 0..MAX_POLLS {
        let probe = WorkProbe::default();
        let work = {
            let probe = probe.clone();
            move |leadership: LeadershipHandle| async move {
                let _working = probe.begin(&leadership);
                for _ in 0..3 {
                    yield_now().await;
                }
            }
        };
        let outcome = drop_at_poll(elector.lead(candidate("dropped"), work), polls, HANG_TIMEOUT).await;
        probe.work_ended_first(polls);
        records(fixture, &election, 0, fixture.prompt()).await;
        // A record created by a request that was still in flight would block this campaign.
        let after = Campaign::start(&*other, &election).wins(fixture.prompt()).await;
        after.resign().await.expect("confirmed");
        if let PollOutcome::Done(led) = outcome {
            led.expect("led");
            break;
        }
        assert!(polls + 1 < MAX_POLLS, "the work never ended");
    }
    records(fixture, &election, 0, fixture.prompt()).await;
}

/// `lead` drops the work as soon as the leadership is lost, without waiting for the deadline. The `lead`
/// future is then dropped at every await point after the loss, and must leave no record.
pub async fn lead_drops_the_work_on_loss_and_leaves_nothing(fixture: &dyn Fixture) {
    let ([process, other], election) = setup(fixture).await;
    let elector = elector(&*process, &election);
    for polls in 1..MAX_POLLS {
        let (sender, receiver) = oneshot::channel();
        let work = |leadership: LeadershipHandle| async move {
            // The channel closes when the work is dropped.
            let (working, stopped) = oneshot::channel::<()>();
            let _ = sender.send((leadership, stopped));
            pending::<()>().await;
            drop(working);
        };
        let mut leading = Box::pin(elector.lead(candidate("dropped"), work));
        let (leadership, mut stopped) = tokio::select! {
            end = &mut leading => panic!("{end:?} before the work began"),
            receiver = receiver => receiver.expect("the work begins"),
        };
        // Poll `lead` until the work is blocked and `lead` is waiting for a loss.
        assert!(!matches!(drop_at_poll(&mut leading, 2, QUIET).await, PollOutcome::Done(_)));
        fixture.delete_record(&election, leadership.token()).await;
        let deposed = || async { leadership.check().is_err() };
        eventually(fixture.prompt(), "the loss of a deleted record", deposed).await;
        let outcome = drop_at_poll(&mut leading, polls, HANG_TIMEOUT).await;
        assert_safe!(
            stopped.try_recv() == Err(oneshot::error::TryRecvError::Closed),
            "the work outlived the leadership"
        );
        drop(leading);
        records(fixture, &election, 0, fixture.prompt()).await;
        Campaign::start(&*other, &election).wins(fixture.prompt()).await.resign().await.expect("confirmed");
        if let PollOutcome::Done(end) = outcome {
            assert_eq!(end.expect_err("the work was dropped").kind(), ErrorKind::SessionLost);
            return;
        }
    }
    panic!("it never ended");
}
