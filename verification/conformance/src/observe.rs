//! Observers see the current leader first, then later leaders in order, and learn when the service is unreachable.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use election_core::{ElectionName, ErrorKind, FencingToken, Leader, LeaderEvent, LeaderEvents};
use futures::future::join_all;
use futures::{FutureExt, StreamExt};

use super::fixture::{Fixture, Process};
use super::helpers::{
    Campaign, HANG_TIMEOUT, PollOutcome, QUIET, cycle, drop_at_poll, elector, expires, lead,
    on_temporary_runtime, setup, within,
};
use crate::assert_safe;

/// An observer that asserts the invariants of its stream on every item.
pub(super) struct Observer {
    events: LeaderEvents,
    last: Option<LeaderEvent>,
    highest: Option<FencingToken>,
}

impl Observer {
    pub(super) fn new(process: &dyn Process, election: &ElectionName) -> Self {
        Self { events: elector(process, election).observe(), last: None, highest: None }
    }

    /// Returns the next state. Skips `Disconnected`, which a busy machine can cause.
    pub(super) async fn next(&mut self) -> LeaderEvent {
        self.until("a state", |event| !matches!(event, LeaderEvent::Disconnected { .. })).await
    }

    async fn item(&mut self) -> LeaderEvent {
        let item = within(HANG_TIMEOUT, "an observer's next item", self.events.next()).await;
        let event = item.expect("the stream does not end").expect("no final error");
        if let Some(leader) = event.leader() {
            assert_safe!(self.highest <= Some(leader.token), "{} after {:?}", leader.token, self.highest);
            self.highest = Some(leader.token);
        }
        assert_ne!(self.last.as_ref(), Some(&event), "the same state twice in a row");
        self.last = Some(event.clone());
        event
    }

    /// Skips to the first item that matches.
    pub(super) async fn until(&mut self, what: &str, matches: impl Fn(&LeaderEvent) -> bool) -> LeaderEvent {
        within(HANG_TIMEOUT, what, async {
            loop {
                let event = self.item().await;
                if matches(&event) {
                    return event;
                }
            }
        })
        .await
    }

    pub(super) async fn sees(&mut self, token: FencingToken) -> Leader {
        let seen = |event: &LeaderEvent| event.leader().is_some_and(|leader| leader.token == token);
        let event = self.until(&format!("the leader with token {token}"), seen).await;
        event.leader().expect("just matched").clone()
    }

    pub(super) async fn sees_vacancy(&mut self) {
        self.until("a vacancy", |event| *event == LeaderEvent::Vacant).await;
    }

    pub(super) async fn sees_disconnection(&mut self) -> Option<Leader> {
        let gone = |event: &LeaderEvent| matches!(event, LeaderEvent::Disconnected { .. });
        match self.until("a disconnection", gone).await {
            LeaderEvent::Disconnected { last, .. } => last,
            LeaderEvent::Elected(_) | LeaderEvent::Vacant => unreachable!("just matched"),
        }
    }
}

/// The first item is the current state, without waiting for a change.
pub async fn the_current_state_comes_first(fixture: &dyn Fixture) {
    let ([process, watching], election) = setup(fixture).await;
    assert_eq!(Observer::new(&*watching, &election).next().await, LeaderEvent::Vacant);
    let leader = lead(&*process, &election).await;
    let first = Observer::new(&*watching, &election).next().await;
    let seen = first.leader().expect("the leader is there");
    assert_eq!((seen.id.as_str(), seen.token), (leader.candidate().id().as_str(), leader.token()));
    // Also in the leader's own process, and while another candidate waits.
    let _waiting = Campaign::queued(fixture, &*watching, &election, 2).await;
    for process in [&process, &watching] {
        let first = Observer::new(&**process, &election).next().await;
        assert_eq!(first.leader().expect("the leader is there").token, leader.token());
    }
    leader.resign().await.expect("confirmed");
}

/// An observation that starts after a leader's successful `check` never reports an earlier leader as current.
pub async fn an_observation_is_never_older_than_a_claim_before_it(fixture: &dyn Fixture) {
    let ([first, second, watching], election) = setup(fixture).await;
    for _ in 0..10 {
        for process in [&first, &second] {
            let leader = lead(&**process, &election).await;
            leader.check().expect("valid");
            // Start a new observation each time, because on a cluster it may connect to any server.
            let event = Observer::new(&*watching, &election).next().await;
            let seen = event.leader().expect("there is a leader").token;
            assert_eq!(seen, leader.token(), "SAFETY BROKEN: the previous leader is reported as current");
            leader.resign().await.expect("confirmed");
            assert_eq!(Observer::new(&*watching, &election).next().await, LeaderEvent::Vacant);
        }
    }
}

/// An observer promptly sees each election and each vacancy.
pub async fn a_vacancy_is_seen(fixture: &dyn Fixture) {
    let ([process, watching], election) = setup(fixture).await;
    let mut observer = Observer::new(&*watching, &election);
    assert_eq!(observer.next().await, LeaderEvent::Vacant);
    for _ in 0..3 {
        let leader = lead(&*process, &election).await;
        within(fixture.prompt(), "the event of an election", observer.sees(leader.token())).await;
        leader.resign().await.expect("confirmed");
        within(fixture.prompt(), "the event of a vacancy", observer.sees_vacancy()).await;
    }
}

/// After a leader's crash, an observer sees the successor or the vacancy.
pub async fn a_takeover_is_seen(fixture: &dyn Fixture) {
    let ([first, second, watching], election) = setup(fixture).await;
    let leader = lead(&*first, &election).await;
    let waiting = Campaign::queued(fixture, &*second, &election, 2).await;
    let mut observer = Observer::new(&*watching, &election);
    observer.sees(leader.token()).await;
    first.crash();
    let successor = waiting.wins(fixture.failover_bound()).await;
    within(fixture.prompt(), "the event of a takeover", observer.sees(successor.token())).await;
    second.crash();
    within(fixture.failover_bound(), "the event of a vacancy after a crash", observer.sees_vacancy()).await;
}

/// However fast leaders change, every observer reaches the final state and never goes backwards.
pub async fn the_final_state_is_never_lost(fixture: &dyn Fixture) {
    let ([first, second, watching], election) = setup(fixture).await;
    let mut observers: Vec<_> = (0..5).map(|_| Observer::new(&*watching, &election)).collect();
    for observer in &mut observers {
        observer.next().await;
    }
    for round in 0..4 {
        for _ in 0..10 {
            cycle(&*first, &election).await;
            drop(lead(&*second, &election).await);
        }
        let last = lead(if round % 2 == 0 { &*first } else { &*second }, &election).await;
        let seen = join_all(observers.iter_mut().map(|observer| observer.sees(last.token())));
        within(HANG_TIMEOUT, "the final leader, at every observer", seen).await;
        last.resign().await.expect("confirmed");
        let seen = join_all(observers.iter_mut().map(Observer::sees_vacancy));
        within(HANG_TIMEOUT, "the final vacancy, at every observer", seen).await;
    }
}

/// A hundred observers in one process all see a change, and dropping some does not affect the others.
pub async fn a_hundred_observers_see_a_change(fixture: &dyn Fixture) {
    let ([process, watching], election) = setup(fixture).await;
    let mut observers: Vec<_> = (0..100).map(|_| Observer::new(&*watching, &election)).collect();
    for observer in &mut observers {
        assert_eq!(observer.next().await, LeaderEvent::Vacant);
    }
    let leader = lead(&*process, &election).await;
    let all = join_all(observers.iter_mut().map(|observer| observer.sees(leader.token())));
    within(HANG_TIMEOUT, "an election, at a hundred observers", all).await;
    observers.truncate(50);
    leader.resign().await.expect("confirmed");
    let all = join_all(observers.iter_mut().map(Observer::sees_vacancy));
    within(HANG_TIMEOUT, "a vacancy, at the fifty that are left", all).await;
}

/// Observers that start simultaneously on two threads both get the current state.
pub async fn concurrent_observers_all_get_the_current_state(fixture: &dyn Fixture) {
    let ([watching], election) = setup(fixture).await;
    // This observer keeps the shared watch alive for the other observers.
    let mut first = Observer::new(&*watching, &election);
    assert_eq!(first.next().await, LeaderEvent::Vacant);
    for _ in 0..200 {
        let arrived = Arc::new(AtomicUsize::new(0));
        let threads = [(); 2].map(|()| {
            let (elector, arrived) = (elector(&*watching, &election), arrived.clone());
            tokio::task::spawn_blocking(move || {
                let mut events = elector.observe();
                // Spin instead of using a barrier: a parked thread would wake too late to race.
                arrived.fetch_add(1, Ordering::SeqCst);
                while arrived.load(Ordering::SeqCst) < 2 {
                    std::hint::spin_loop();
                }
                let item = events.next().now_or_never();
                (events, item)
            })
        });
        for thread in threads {
            let (mut events, item) = thread.await.expect("no panic");
            let item = match item {
                Some(item) => item,
                None => within(HANG_TIMEOUT, "the first item of one of two observers", events.next()).await,
            };
            assert_eq!(item.expect("the stream does not end").expect("no final error"), LeaderEvent::Vacant);
        }
    }
}

/// A partitioned observer reports `Disconnected` with the last leader, then recovers with the latest state.
pub async fn a_partitioned_observer_reports_disconnected_and_recovers(fixture: &dyn Fixture) {
    let ([process, watching], election) = setup(fixture).await;
    let leader = lead(&*process, &election).await;
    let mut observer = Observer::new(&*watching, &election);
    observer.sees(leader.token()).await;
    watching.sever();
    let known = observer.sees_disconnection().await.expect("it had seen a leader");
    assert_eq!(known.token, leader.token());
    leader.resign().await.expect("confirmed");
    let leader = lead(&*process, &election).await;
    watching.heal().await;
    observer.sees(leader.token()).await;
    // Check that the watch also delivers later changes.
    leader.resign().await.expect("confirmed");
    observer.sees_vacancy().await;
}

/// An observer outlives the session of its process.
pub async fn an_observer_outlives_its_process_session(fixture: &dyn Fixture) {
    let ([process, watching], election) = setup(fixture).await;
    let own = lead(&*watching, &fixture.election("own")).await;
    let mut observer = Observer::new(&*watching, &election);
    assert_eq!(observer.next().await, LeaderEvent::Vacant);
    watching.expire().await;
    expires(fixture.failover_bound(), &own).await;
    let leader = lead(&*process, &election).await;
    observer.sees(leader.token()).await;
    leader.resign().await.expect("confirmed");
    observer.sees_vacancy().await;
}

/// If `next()` is dropped after any number of polls, the next call returns the item.
pub async fn next_is_cancel_safe(fixture: &dyn Fixture) {
    let ([process, watching], election) = setup(fixture).await;
    for polls in 1..=4 {
        let leader = lead(&*process, &election).await;
        let mut events = elector(&*watching, &election).observe();
        let first = next_with_drops(&mut events, polls).await;
        assert_eq!(
            first.leader().map(|leader| leader.token),
            Some(leader.token()),
            "after {polls} polls each"
        );
        // Dropping an idle `next()` does not lose the following event either.
        assert!(!matches!(drop_at_poll(events.next(), polls, QUIET).await, PollOutcome::Done(_)));
        leader.resign().await.expect("confirmed");
        assert_eq!(
            next_with_drops(&mut events, polls).await,
            LeaderEvent::Vacant,
            "after {polls} polls each"
        );
    }
}

/// Returns the next state, using `next()` futures that are each dropped after `polls` polls.
async fn next_with_drops(events: &mut LeaderEvents, polls: usize) -> LeaderEvent {
    within(HANG_TIMEOUT, "a state despite dropped futures", async {
        loop {
            if let PollOutcome::Done(item) = drop_at_poll(events.next(), polls, QUIET).await {
                let event = item.expect("the stream does not end").expect("no final error");
                if !matches!(event, LeaderEvent::Disconnected { .. }) {
                    return event;
                }
            }
            // Sleep instead of yielding, because a yield would not let paused time advance.
            tokio::time::sleep(QUIET / 60).await;
        }
    })
    .await
}

/// An observation survives the shutdown of the runtime that first polled it, and so do other observations
/// that share its watch.
pub async fn an_observation_outlives_the_runtime_that_it_began_on(fixture: &dyn Fixture) {
    let ([process, watching], election) = setup(fixture).await;
    let mut first = Observer::new(&*watching, &election);
    let mut first = on_temporary_runtime(async move {
        assert_eq!(first.next().await, LeaderEvent::Vacant);
        first
    })
    .await;
    let mut second = Observer::new(&*watching, &election);
    assert_eq!(second.next().await, LeaderEvent::Vacant);
    let leader = lead(&*process, &election).await;
    first.sees(leader.token()).await;
    second.sees(leader.token()).await;
}

/// Closing the coordinator ends an observation with `Closed`.
pub async fn an_observation_ends_with_its_coordinator(fixture: &dyn Fixture) {
    let ([watching], election) = setup(fixture).await;
    let mut observer = Observer::new(&*watching, &election);
    assert_eq!(observer.next().await, LeaderEvent::Vacant);
    within(HANG_TIMEOUT, "close", watching.coordinator().close()).await.expect("confirmed");
    let end = within(HANG_TIMEOUT, "the end of an observation", observer.events.next()).await;
    let error = end.expect("an error before the end").expect_err("nothing but the final error");
    assert_eq!(error.kind(), ErrorKind::Closed, "{error}");
    assert!(within(HANG_TIMEOUT, "the end after the final error", observer.events.next()).await.is_none());
}
