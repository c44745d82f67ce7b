//! What a service keeps for those who have gone: nothing. These laws count what is in all of it, and have it alone.

use futures::StreamExt;

use super::fixture::Fixture;
use super::helpers::{MANY, PATIENCE, QUIET, Stage, cycle, drop_at_poll, elector, eventually, setup};

/// An observation that is dropped, at every await point up to its first item and while it waits for the second,
/// leaves no watch at the service.
pub async fn an_observation_dropped_anywhere_leaves_nothing(fixture: &dyn Fixture) {
    let ([process, watching], election) = setup(fixture).await;
    // Before anybody has stood: the watch on a leader's own record may end after its resign was confirmed.
    let Some(before) = fixture.watches().await else { return };
    let gone = || async { fixture.watches().await == Some(before) };
    cycle(&*process, &election).await;
    // With its connections open and its session begun, so that only the observations come and go.
    cycle(&*watching, &election).await;
    eventually(PATIENCE, "the end of the watches of those who led", gone).await;
    let elector = elector(&*watching, &election);
    for polls in 0..MANY {
        let mut events = elector.observe();
        let first = drop_at_poll(events.next(), polls, PATIENCE).await;
        if let Stage::Done(item) = first {
            item.expect("an item").expect("no error");
            let second = drop_at_poll(events.next(), MANY, QUIET).await;
            assert!(matches!(second, Stage::Waiting), "nothing has changed");
            // It was there to be left behind.
            let watched = || async { fixture.watches().await > Some(before) };
            eventually(PATIENCE, "a watch of an observer", watched).await;
            break;
        }
        assert!(polls + 1 < MANY, "the first item never came");
    }
    eventually(PATIENCE, "the end of the watches of dropped observers", gone).await;
}
