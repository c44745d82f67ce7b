//! Observers of a whole queue: one task watches and lists an election's queue for all of them in the process.

use std::sync::Arc;

use futures::stream::{self, BoxStream, StreamExt, unfold};
use tokio::sync::{Notify, watch};
use tokio::time::sleep;

use super::observe::{check_readable, reconnection_backoff};
use super::shared::Shared;
use crate::backend::Backend;
use crate::candidate::ElectionName;
use crate::elector::CandidateStatus;
use crate::error::{Error, ErrorKind, Operation, Result};
use crate::util::weak_map::{Entry, WeakMap};

/// The queues that are observed through one coordinator.
#[derive(Default)]
pub(super) struct QueueObservers(WeakMap<ElectionName, QueueWatch>);

/// What the observers of one queue share. Its task ends when the last of them is dropped.
struct QueueWatch {
    /// Counts the observers so far. The first item of each must come from a listing that began after it.
    observers: watch::Sender<u64>,
    latest: watch::Receiver<Latest>,
    _entry: Entry<ElectionName, Self>,
}

#[derive(Default)]
struct Latest {
    listed: Option<Result<Vec<CandidateStatus>>>,
    /// Increases with each error and each change of the queue.
    version: u64,
    /// How many observers there had been when the latest listing began.
    fresh_for: u64,
}

/// The task's end of a [`QueueWatch`].
struct Feed {
    observers: watch::Receiver<u64>,
    latest: watch::Sender<Latest>,
}

impl Feed {
    fn publish(&self, fresh_for: u64, listed: Result<Vec<CandidateStatus>>) {
        self.latest.send_if_modified(|latest| {
            let is_new = !matches!((&latest.listed, &listed), (Some(Ok(known)), Ok(queue)) if known == queue);
            let is_fresher = latest.fresh_for != fresh_for;
            *latest = Latest { listed: Some(listed), version: latest.version + u64::from(is_new), fresh_for };
            is_new || is_fresher
        });
    }
}

/// Implements [`Coordinator::observe_candidates`](crate::Coordinator::observe_candidates).
pub(super) fn observe_candidates<B: Backend>(
    coordinator: Arc<Shared<B>>,
    election: ElectionName,
) -> BoxStream<'static, Result<Vec<CandidateStatus>>> {
    if let Err(error) = coordinator.sessions.check_process() {
        return stream::iter([Err(error.within(B::BACKEND, Operation::Observe, election.as_str()))]).boxed();
    }
    let mut new_feed = None;
    // A watch that has failed is replaced, because a new one may succeed.
    let is_running = |shared: &QueueWatch| !shared.observers.is_closed();
    let shared = coordinator.queue_observers.0.get_or_create(&election, is_running, |entry| {
        let ((observers, counted), (sender, latest)) = (watch::channel(0), watch::channel(Latest::default()));
        new_feed = Some(Feed { observers: counted, latest: sender });
        Arc::new(QueueWatch { observers, latest, _entry: entry })
    });
    let mut number = 0;
    shared.observers.send_modify(|observers| {
        *observers += 1;
        number = *observers;
    });
    if let Some(feed) = new_feed {
        coordinator.runtime.clone().spawn(serve(coordinator, election, feed));
    }
    let observer = (shared.latest.clone(), 0, shared);
    unfold(observer, move |(mut latest, seen, shared)| async move {
        let next = latest.wait_for(|latest| latest.fresh_for >= number && latest.version > seen).await.ok();
        let (listed, seen) = next.map(|next| (next.listed.clone(), next.version))?;
        Some((listed?, (latest, seen, shared)))
    })
    .boxed()
}

/// Serves the observers of a queue until the last one is dropped.
async fn serve<B: Backend>(coordinator: Arc<Shared<B>>, election: ElectionName, feed: Feed) {
    let error = tokio::select! {
        biased;
        () = coordinator.sessions.closed() => Error::new(ErrorKind::Closed, Operation::Observe),
        () = feed.latest.closed() => return,
        error = follow(&coordinator, &election, &feed) => error,
    };
    feed.publish(u64::MAX, Err(error.within(B::BACKEND, Operation::Observe, election.as_str())));
}

/// Lists the queue after each change and for each new observer, across outages. Returns the error that ends the
/// observation.
async fn follow<B: Backend>(coordinator: &Shared<B>, election: &ElectionName, feed: &Feed) -> Error {
    let Shared { backend, sessions, .. } = coordinator;
    let tracker = coordinator.registry.tracker(election);
    let mut backoff = reconnection_backoff(&**backend);
    let mut observers = feed.observers.clone();
    let mut is_refused = false;
    loop {
        let changed = Notify::new();
        let mut has_listed = false;
        let watch = async {
            check_readable(coordinator, election, is_refused).await?;
            backend.watch_queue(sessions, election, &changed).await
        };
        let list = async {
            changed.notified().await;
            loop {
                let fresh_for = *observers.borrow_and_update();
                let queue = backend.list(sessions, election).await?;
                tracker.observed();
                has_listed = true;
                feed.publish(fresh_for, Ok(queue));
                tokio::select! {
                    biased;
                    () = changed.notified() => {}
                    Ok(()) = observers.changed() => {}
                }
            }
        };
        let followed: Result<()> = tokio::select! {
            biased;
            watched = watch => watched,
            listed = list => listed,
        };
        is_refused = followed.as_ref().is_err_and(|error| !error.is_retryable());
        if has_listed && !is_refused {
            backoff.reset();
        }
        match followed.map_err(|error| coordinator.classify(error, Operation::Observe, Some(election))) {
            Ok(()) => {}
            Err(error) if error.is_retryable() => {
                let fresh_for = *observers.borrow();
                feed.publish(fresh_for, Err(error));
            }
            Err(error) => return error,
        }
        sleep(backoff.next_delay()).await;
    }
}

#[cfg(test)]
mod tests;
