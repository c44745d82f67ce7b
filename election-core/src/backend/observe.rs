//! Observers: one task watches an election on behalf of all its observers in the process.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt, unfold};
use tokio::time::sleep;

use super::shared::Shared;
use super::{Backend, LeaderFeed};
use crate::backoff::Backoff;
use crate::candidate::ElectionName;
use crate::elector::LeaderEvents;
use crate::error::{Error, Kind, Operation};
use crate::log_throttle::log_due;

/// Implements [`Elector::observe`](crate::Elector::observe). The stream keeps the coordinator alive.
pub(super) fn observe<B: Backend>(coordinator: Arc<Shared<B>>, election: ElectionName) -> LeaderEvents {
    if let Err(error) = coordinator.sessions.check_process() {
        return stream::iter([Err(error.within(B::BACKEND, Operation::Observe, election.as_str()))]).boxed();
    }
    let begin = async move {
        let (observer, new_feed) = coordinator.observers.join(&election);
        if let Some(feed) = new_feed {
            coordinator.runtime.spawn(watch(coordinator.clone(), election.clone(), feed));
        }
        unfold(Some((coordinator, election, observer)), |observation| async {
            let (coordinator, election, mut observer) = observation?;
            match observer.next().await {
                Ok(event) => Some((Ok(event), Some((coordinator, election, observer)))),
                Err(error) => {
                    Some((Err(error.within(B::BACKEND, Operation::Observe, election.as_str())), None))
                }
            }
        })
    };
    stream::once(begin).flatten().boxed()
}

/// Serves the observers of an election until the last one is dropped.
async fn watch<B: Backend>(coordinator: Arc<Shared<B>>, election: ElectionName, mut feed: LeaderFeed) {
    let error = tokio::select! {
        biased;
        () = coordinator.sessions.closed() => Error::new(Kind::Closed, Operation::Observe),
        () = feed.unobserved() => return,
        error = follow(&coordinator, &election, &mut feed) => error,
    };
    feed.end(error);
}

/// Follows an election across outages, and returns the error that ends the observation.
async fn follow<B: Backend>(
    coordinator: &Shared<B>,
    election: &ElectionName,
    feed: &mut LeaderFeed,
) -> Error {
    let Shared { backend, sessions, clock, .. } = coordinator;
    let longest = (backend.options().ttl / 6).min(Duration::from_secs(1));
    let mut backoff = Backoff::new(longest / 64, longest);
    loop {
        let followed = backend.follow(sessions, election, feed).await;
        if std::mem::take(&mut feed.has_published) {
            backoff.reset();
        }
        let is_outage = followed.is_err();
        if let Err(error) = followed {
            if !error.is_retryable() || feed.has_failed {
                return error;
            }
            // By reason, not by election: an outage affects all elections.
            if log_due(&format!("observe: {}", error.reason())) {
                let error = error.within(B::BACKEND, Operation::Observe, election.as_str());
                tracing::warn!(%error, "cannot observe, retrying");
            }
            feed.disconnected(clock.now());
        }
        tokio::select! {
            () = sleep(backoff.next_delay()) => {}
            // The service may be back, so try before a new observer is told anything.
            () = feed.read_requested(), if is_outage => {}
        }
    }
}
