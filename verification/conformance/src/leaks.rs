//! Resource leaks in the service. These laws count service-wide resources, so they need a dedicated service.

use futures::StreamExt;

use super::fixture::Fixture;
use super::helpers::{
    HANG_TIMEOUT, MAX_POLLS, PollOutcome, QUIET, cycle, drop_at_poll, elector, eventually, setup,
};

/// A dropped observer stream leaves no watch in the service. The stream is dropped at every await point up to
/// its first item, and while it waits for the second item.
pub async fn an_observation_dropped_anywhere_leaves_nothing(fixture: &dyn Fixture) {
    let ([process, watching], election) = setup(fixture).await;
    // Count the watches before any campaign. A leader watches its own record, and that watch may remain for a
    // moment after the leader's resignation is confirmed.
    let before = fixture.watches().await;
    let gone = || async { fixture.watches().await == before };
    cycle(&*process, &election).await;
    // Open the observer's connections and session first, so that only observations change the count.
    cycle(&*watching, &election).await;
    eventually(HANG_TIMEOUT, "the end of the former leaders' watches", gone).await;
    let elector = elector(&*watching, &election);
    for polls in 0..MAX_POLLS {
        let mut events = elector.observe();
        let first = drop_at_poll(events.next(), polls, HANG_TIMEOUT).await;
        if let PollOutcome::Done(item) = first {
            item.expect("an item").expect("no error");
            let second = drop_at_poll(events.next(), MAX_POLLS, QUIET).await;
            assert!(matches!(second, PollOutcome::Waiting), "nothing has changed");
            if election_core::recipe::profile(watching.coordinator()).expect("no fork").polls {
                assert!(gone().await, "a backend that polls has added a watch");
                break;
            }
            // Make sure that there is a watch that could leak.
            let watched = || async { fixture.watches().await > before };
            eventually(HANG_TIMEOUT, "a watch of an observer", watched).await;
            break;
        }
        assert!(polls + 1 < MAX_POLLS, "the first item never came");
    }
    eventually(HANG_TIMEOUT, "the end of the watches of dropped observers", gone).await;
}
