//! Discovers scheduled jobs as they appear and disappear, for `elect serve` without election names.

use std::{
    collections::{BTreeMap, BTreeSet},
    future::pending,
    pin::pin,
    sync::Arc,
    time::Duration,
};

use anyhow::Result;
use election::{Coordinator, ElectionName, schedule::report, shards::group_of};
use election_core::{
    backend::{ErrorExt, should_log},
    recipe,
};
use futures::{
    StreamExt,
    future::{AbortHandle, abortable},
    stream::{self, FuturesUnordered},
};
use tokio::{sync::watch, time::sleep};

use super::{RETRY_AFTER, tracker::Tracker};
use crate::ticks::Ticks;

/// Number of `--refresh` intervals between searches. A search is expensive, because it lists all elections.
const REFRESHES_PER_SEARCH: u32 = 10;

/// Keeps a tracker for each job in `served`.
pub(super) async fn follow(
    coordinator: &Coordinator,
    refresh: Duration,
    served: &watch::Sender<Vec<Arc<Tracker>>>,
) -> Result<!> {
    let track = async |tracker: Arc<Tracker>| {
        while let Err(error) = tracker.run(coordinator, refresh, pending()).await {
            tracing::error!(election = tracker.election(), error = %format!("{error:#}"), "cannot serve this election");
            sleep(RETRY_AFTER).await;
        }
    };
    let pauses = stream::iter([Duration::ZERO]).chain(stream::repeat(refresh * REFRESHES_PER_SEARCH));
    let mut searches = pin!(pauses.then(sleep).then(|()| search(coordinator, served)));
    let mut tracked = BTreeMap::<ElectionName, (Arc<Tracker>, AbortHandle)>::new();
    let mut running = FuturesUnordered::new();
    let mut has_listed = false;
    loop {
        let found = tokio::select! {
            Some(found) = searches.next() => found,
            Some(_) = running.next() => continue,
        };
        has_listed |= found.is_ok();
        let found = match found {
            Err(error) if error.is_retryable() || (has_listed && !error.is_final()) => {
                if should_log(&error.reason()) {
                    tracing::warn!(%error, "cannot list the jobs, retrying");
                }
                continue;
            }
            Ok(found) if tracked.keys().eq(&found) => continue,
            found => found?,
        };
        for (election, (_, handle)) in tracked.iter().filter(|(election, _)| !found.contains(*election)) {
            handle.abort();
            report::nothing_due(election.as_str());
        }
        tracked.retain(|election, _| found.contains(election));
        for election in found {
            tracked.entry(election.clone()).or_insert_with(|| {
                let tracker = Arc::new(Tracker::new(election, None, Duration::ZERO));
                let (tracking, handle) = abortable(track(tracker.clone()));
                running.push(tracking);
                (tracker, handle)
            });
        }
        served.send_replace(tracked.values().map(|(tracker, _)| tracker.clone()).collect());
    }
}

/// Returns the elections that are jobs. Reads only the checkpoints that no tracker knows to belong to a job.
async fn search(
    coordinator: &Coordinator,
    served: &watch::Sender<Vec<Arc<Tracker>>>,
) -> election::Result<BTreeSet<ElectionName>> {
    let mut elections = coordinator.elections().await?;
    elections.retain(|election| group_of(election.as_str()).is_none());
    let jobs: BTreeSet<_> =
        served.borrow().iter().filter(|it| it.is_job()).map(|it| it.election().to_owned()).collect();
    let mut found: BTreeSet<_> =
        elections.extract_if(.., |election| jobs.contains(election.as_str())).collect();
    let checkpoints = recipe::checkpoints(coordinator, &elections).await?;
    for (election, checkpoint) in elections.into_iter().zip(checkpoints) {
        if Ticks::of(election.as_str(), checkpoint, Duration::ZERO)?.is_some() {
            found.insert(election);
        }
    }
    Ok(found)
}
