//! Observers: one task watches an election's leader on behalf of all its observers in the process.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt, unfold};
use tokio::time::sleep;

use super::shared::Shared;
use crate::backend::{Backend, LeaderFeed};
use crate::candidate::ElectionName;
use crate::elector::LeaderEvents;
use crate::error::{Error, ErrorExt, ErrorKind, Operation, Result};
use crate::util::backoff::Backoff;
use crate::util::log_throttle::should_log;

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
        () = coordinator.sessions.closed() => Error::new(ErrorKind::Closed, Operation::Observe),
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
    let tracker = coordinator.registry.tracker(election);
    let mut backoff = reconnection_backoff(&**backend);
    let mut is_refused = false;
    loop {
        let follow = async {
            check_readable(coordinator, election, is_refused).await?;
            backend.follow(sessions, election, feed).await
        };
        let followed = follow.await;
        is_refused = followed.as_ref().is_err_and(|error| !error.is_retryable());
        if std::mem::take(&mut feed.has_published) {
            sessions.outage.accepted();
            tracker.observed();
            // The service may allow the read and refuse only the watch.
            if !is_refused {
                backoff.reset();
            }
        }
        let is_outage = followed.is_err();
        if let Err(error) = followed {
            let must_end = std::mem::take(&mut feed.has_failed) && error.is_retryable();
            let error = coordinator.classify(error, Operation::Observe, Some(election));
            if must_end || !error.is_retryable() {
                return error;
            }
            // Rate-limit the log per reason rather than per election, because an outage affects all
            // elections.
            if should_log(&format!("observe: {}", error.reason())) {
                tracing::warn!(%error, "cannot observe the election, retrying");
            }
            feed.disconnected(clock.now());
        }
        tokio::select! {
            () = sleep(backoff.next_delay()) => {}
            // A new observer has arrived. The service may be back, so retry now, before the observer gets an
            // event.
            () = feed.read_requested(), if is_outage => {}
        }
    }
}

/// After a refusal, tries a read before the next watch. A refused watch can disturb the other elections: on
/// etcd, it restarts the stream that all watches share.
pub(super) async fn check_readable<B: Backend>(
    coordinator: &Shared<B>,
    election: &ElectionName,
    is_refused: bool,
) -> Result<()> {
    if is_refused {
        coordinator.backend.list(&coordinator.sessions, election).await?;
    }
    Ok(())
}

pub(super) fn reconnection_backoff(backend: &impl Backend) -> Backoff {
    let longest = (backend.options().ttl / 6).min(Duration::from_secs(1));
    Backoff::new(longest / 64, longest)
}
