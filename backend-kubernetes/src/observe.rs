//! Observers, the list of candidates and its watch, and the list of leaders. They need only the right to read.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use election_core::backend::LeaderFeed;
use election_core::clock::Instant;
use election_core::{CandidateStatus, ElectionName, FencingToken, Leader, Result};
use tokio::sync::Notify;

use crate::api::retry;
use crate::backend::Kubernetes;
use crate::clock::sleep_until;
use crate::election::{Election, View};
use crate::lease::{ElectionLease, Holder, Record};
use crate::{session_leases, waiters};

/// Returns the holder as a leader, unless it has only been named, or has expired.
///
/// A crashed leader without a successor is never removed. It counts as gone once a read, sent after its TTL, has shown no
/// renewal: silence alone could be the watch's fault.
fn leader(view: &View, read_sent: Instant) -> Option<Leader> {
    match view.lease.holder.as_ref().filter(|_| read_sent < view.expires)? {
        Holder::Ours(record) => {
            let value = record.value.clone().unwrap_or_default().0;
            Some(Leader::new(record.id.clone(), Bytes::from(value), record.token?))
        }
        // A foreign holder has no token, so report `holder_since - 1`. Each earlier token is below the version that its
        // grant wrote, which is below `holder_since`. The next token is at least `holder_since`.
        Holder::Foreign(identity) => {
            let token = FencingToken::new(view.holder_since.saturating_sub(1));
            Some(Leader::new(identity.clone(), Bytes::new(), token))
        }
    }
}

/// Returns whether there are waiting candidates, but no live holder that would remove the dead among them.
fn is_unattended(view: &View, now: Instant) -> bool {
    !view.lease.queue.is_empty() && (view.lease.holder_record().is_none() || now >= view.expires)
}

/// Brings the view up to date. Returns an instant before the read was sent.
pub(crate) async fn read(backend: &Kubernetes, election: &Election) -> Result<Instant> {
    let sent = Instant::now();
    backend.retried(|| election.read()).await?;
    Ok(sent)
}

pub(crate) async fn list(backend: &Kubernetes, name: &ElectionName) -> Result<Vec<CandidateStatus>> {
    let api = &backend.api;
    let election = backend.elections.peek(name);
    let sent = read(backend, &election).await?;
    let view = election.view();
    let mut listed = Vec::new();
    if let Some(leader) = leader(&view, sent) {
        let status = CandidateStatus::new(leader.id, leader.value, Some(leader.token));
        listed.push(with_key(status, view.lease.holder_record()));
    }
    let named = view.lease.holder_record().filter(|holder| holder.token.is_none() && sent < view.expires);
    let waiting = if is_unattended(&view, sent) {
        waiters::alive(backend, &election, &view.lease.queue).await?
    } else {
        view.lease.queue.iter().collect()
    };
    for record in named.into_iter().chain(waiting) {
        if let Some(value) = retry(api.timeout).run(|| session_leases::value(api, record)).await? {
            listed.push(with_key(
                CandidateStatus::new(record.id.clone(), Bytes::from(value), None),
                Some(record),
            ));
        }
    }
    Ok(listed)
}

fn with_key(status: CandidateStatus, record: Option<&Record>) -> CandidateStatus {
    match record {
        Some(record) => status.with_key(record.key(), &record.attributes),
        None => status,
    }
}

pub(crate) async fn watch_queue(backend: &Kubernetes, name: &ElectionName, changed: &Notify) -> Result<()> {
    // A member of a shard group may own no shard yet, and must have timed them all when another member dies.
    let _namespace = backend.elections.widen();
    let election = backend.elections.get(name);
    let mut views = election.views();
    let mut failures = backend.elections.failures();
    read(backend, &election).await?;
    // Ignore watch failures from before this read.
    failures.mark_unchanged();
    let mut last: Option<(Arc<ElectionLease>, bool)> = None;
    let mut next_check = Instant::now();
    loop {
        let view = views.borrow_and_update().clone();
        let is_free = view.is_free();
        if last.is_none_or(|(lease, was_free)| was_free != is_free || !lease.has_same_candidates(&view.lease))
        {
            changed.notify_one();
        }
        last = Some((view.lease.clone(), is_free));
        tokio::select! {
            biased;
            () = sleep_until(view.expires), if !is_free => changed.notify_one(),
            // No write will show that a waiting candidate has died, but listing finds out.
            () = sleep_until(next_check), if is_unattended(&view, Instant::now()) => {
                next_check = Instant::now() + backend.timing.ttl / 2;
                changed.notify_one();
            }
            _ = failures.changed() => failures.borrow().clone().map_or(Ok(()), Err)?,
            _ = views.changed() => {}
        }
    }
}

pub(crate) async fn leaders(backend: &Kubernetes, prefix: &str) -> Result<BTreeMap<ElectionName, Leader>> {
    let sent = Instant::now();
    let elections = backend.retried(|| backend.elections.read_all()).await?;
    let entry = |election: &Arc<Election>| {
        let view = election.view();
        let name = view.lease.election().filter(|name| name.as_str().starts_with(prefix))?;
        Some((name, leader(&view, sent)?))
    };
    Ok(elections.iter().filter_map(entry).collect())
}

pub(crate) async fn confirm_leader(backend: &Kubernetes, name: &ElectionName) -> Result<bool> {
    let election = backend.elections.get(name);
    let mut views = election.views();
    loop {
        let sent = read(backend, &election).await?;
        let view = views.borrow_and_update().clone();
        if leader(&view, sent).is_none() {
            // The lock of a transfer whose requester was killed. Each later check would have to time it again.
            election.delete_if_unused(Some(sent)).await;
            return Ok(false);
        }
        if Instant::now() < view.confirmed_until {
            return Ok(true);
        }
        tokio::select! {
            _ = views.changed() => {}
            () = sleep_until(view.expires) => {}
        }
    }
}

/// Publishes each change of the leader, until a read or the watch fails.
pub(crate) async fn follow(backend: &Kubernetes, name: &ElectionName, feed: &mut LeaderFeed) -> Result<()> {
    let election = backend.elections.get(name);
    let mut views = election.views();
    let mut failures = backend.elections.failures();
    loop {
        let ticket = feed.begin_read();
        let sent = read(backend, &election).await?;
        // Ignore watch failures from before this read.
        failures.mark_unchanged();
        loop {
            let view = views.borrow_and_update().clone();
            let leader = leader(&view, sent);
            let has_leader = leader.is_some();
            feed.publish_read(ticket, leader)?;
            tokio::select! {
                _ = views.changed() => {}
                _ = failures.changed() => failures.borrow().clone().map_or(Ok(()), Err)?,
                () = feed.read_requested() => break,
                () = sleep_until(view.expires), if has_leader => break,
            }
        }
    }
}
