//! `lead`, dropped: the work stops first, and nothing is left behind.

use std::future::pending;
use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::oneshot;
use tokio::task::yield_now;

use super::fixture::Fixture;
use super::helpers::{
    Campaign, MANY, PATIENCE, QUIET, Stage, candidate, cycle, drop_at_poll, elector, eventually, records,
    setup,
};
use crate::{ElectorExt, Kind, LeadershipHandle};

/// Sees the work begin and end.
#[derive(Clone, Default)]
struct Witness(Arc<Mutex<Option<Seen>>>);

#[derive(Clone)]
struct Seen {
    leadership: LeadershipHandle,
    /// Whether the leadership still held when the work was dropped, once it was.
    led: Option<bool>,
}

impl Witness {
    fn begin(&self, leadership: &LeadershipHandle) -> Working {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) =
            Some(Seen { leadership: leadership.clone(), led: None });
        Working(self.clone())
    }

    /// Panics unless the claim is over, and the work was over before.
    fn work_ended_first(&self, polls: usize) {
        let seen = self.0.lock().unwrap_or_else(PoisonError::into_inner).clone();
        if let Some(Seen { leadership, led }) = seen {
            assert_eq!(led, Some(true), "dropped after {polls} polls: the work outlived the leadership");
            assert!(leadership.check().is_err(), "dropped after {polls} polls: the claim outlived lead");
        }
    }
}

/// Held by the work.
struct Working(Witness);

impl Drop for Working {
    fn drop(&mut self) {
        if let Some(seen) = &mut *self.0.0.lock().unwrap_or_else(PoisonError::into_inner) {
            seen.led = Some(seen.leadership.check().is_ok());
        }
    }
}

/// Dropped at every await point of campaign, work and resign.
pub async fn a_lead_dropped_anywhere_leaves_nothing(fixture: &dyn Fixture) {
    let ([process, other], election) = setup(fixture).await;
    cycle(&*process, &election).await;
    cycle(&*other, &election).await;
    let elector = elector(&*process, &election);
    for polls in 0..MANY {
        let witness = Witness::default();
        let work = {
            let witness = witness.clone();
            move |leadership: LeadershipHandle| async move {
                let _working = witness.begin(&leadership);
                for _ in 0..3 {
                    yield_now().await;
                }
            }
        };
        let stage = drop_at_poll(elector.lead(candidate("dropped"), work), polls, PATIENCE).await;
        witness.work_ended_first(polls);
        records(fixture, &election, 0, fixture.prompt()).await;
        // What was still on its way, and was not taken back, would stand before this one.
        let after = Campaign::start(&*other, &election).wins(fixture.prompt()).await;
        after.resign().await.expect("confirmed");
        if let Stage::Done(led) = stage {
            led.expect("led");
            break;
        }
        assert!(polls + 1 < MANY, "the work never ended");
    }
    records(fixture, &election, 0, fixture.prompt()).await;
}

/// The work ends with the leadership, not at the old deadline. Dropped at every await point after the loss.
pub async fn lead_drops_the_work_on_loss_and_leaves_nothing(fixture: &dyn Fixture) {
    let ([process, other], election) = setup(fixture).await;
    let elector = elector(&*process, &election);
    for polls in 1..MANY {
        let (tell, told) = oneshot::channel();
        let work = |leadership: LeadershipHandle| async move {
            // Dropped with the work: whoever asks then learns that it is over.
            let (working, stopped) = oneshot::channel::<()>();
            let _ = tell.send((leadership, stopped));
            pending::<()>().await;
            drop(working);
        };
        let mut leading = Box::pin(elector.lead(candidate("dropped"), work));
        let (leadership, mut stopped) = tokio::select! {
            end = &mut leading => panic!("{end:?} before the work began"),
            told = told => told.expect("the work begins"),
        };
        // It rests in its work, with its signal of a loss set up.
        assert!(!matches!(drop_at_poll(&mut leading, 2, QUIET).await, Stage::Done(_)));
        fixture.delete_record(&election, leadership.token()).await;
        let deposed = || async { leadership.check().is_err() };
        eventually(fixture.prompt(), "the loss of a deleted record", deposed).await;
        let stage = drop_at_poll(&mut leading, polls, PATIENCE).await;
        assert!(
            stopped.try_recv() == Err(oneshot::error::TryRecvError::Closed),
            "the work outlived the leadership"
        );
        drop(leading);
        records(fixture, &election, 0, fixture.prompt()).await;
        Campaign::start(&*other, &election).wins(fixture.prompt()).await.resign().await.expect("confirmed");
        if let Stage::Done(end) = stage {
            assert_eq!(end.expect_err("the work was dropped").kind(), Kind::SessionLost);
            return;
        }
    }
    panic!("it never ended");
}
