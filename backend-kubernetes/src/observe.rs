//! Observes leaders, lists and watches candidates, and lists leaders. These operations need only read permissions.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use election_core::backend::{LeaderFeed, ListedQueue};
use election_core::clock::RawInstant;
use election_core::{CandidateStatus, ElectionName, FencingToken, Leader, Result};
use tokio::sync::Notify;
use tokio::time::sleep;

use crate::api::retry;
use crate::clock::sleep_until;
use crate::election::{Election, View};
use crate::lease::{ElectionLease, Holder, Record};
use crate::shared::Kubernetes;
use crate::{session_leases, waiters};

/// How often a read of many elections lists the Leases while it waits for renewals.
const READS_PER_TTL: u32 = 8;

/// Returns the holder as a leader. Returns `None` if the holder has expired, or if it has only been named as
/// the successor and has no token yet.
///
/// A crashed leader without a successor stays in the Lease. That leader counts as expired only if a read
/// shows no renewal, and the read was sent after the leader's TTL had run out. A lack of watch events is not
/// enough, because the watch itself may be stuck.
fn leader(view: &View, read_sent: RawInstant) -> Option<Leader> {
    match view.lease.holder.as_ref().filter(|_| read_sent < view.expires)? {
        Holder::Ours(record) => {
            let value = record.value.clone().unwrap_or_default().0;
            Some(Leader::new(record.id.clone(), Bytes::from(value), record.token?))
        }
        // Another client's holder, such as client-go's, has no token. Report `holder_since - 1`, which lies
        // between the tokens of this library's previous and next leaders. A token is the version that a
        // leader's first write replaced. The previous leader's first write created a version below
        // `holder_since`, so its token is below `holder_since - 1`. The next leader's token is at least
        // `holder_since`.
        Holder::Foreign(identity) => {
            let token = FencingToken::new(view.holder_since.saturating_sub(1));
            Some(Leader::new(identity.clone(), Bytes::new(), token))
        }
    }
}

/// Returns whether candidates are waiting while no live holder exists to remove dead candidates from the
/// queue.
fn is_unattended(view: &View, now: RawInstant) -> bool {
    !view.lease.queue.is_empty() && (view.lease.holder_record().is_none() || now >= view.expires)
}

/// Brings the view up to date. Returns an instant before the read was sent.
pub(crate) async fn read(backend: &Kubernetes, election: &Election) -> Result<RawInstant> {
    let sent = RawInstant::now();
    backend.retried(|| election.read()).await?;
    Ok(sent)
}

pub(crate) async fn list(backend: &Kubernetes, name: &ElectionName) -> Result<Vec<CandidateStatus>> {
    let election = backend.elections.peek(name);
    let sent = read(backend, &election).await?;
    candidates(backend, &election, &election.view(), sent).await
}

/// Like [`list`], for many elections. Leaves out those that would need further requests.
///
/// Each Lease is renewed by itself, so one leader says nothing about the others of its session. This therefore reads all
/// Leases until each leader has been seen alive, or has expired. It gives up after about two TTLs.
pub(crate) async fn queues(
    backend: &Kubernetes,
    names: &[ElectionName],
) -> Result<HashMap<ElectionName, ListedQueue>> {
    let mut queues = HashMap::new();
    let mut unconfirmed = Vec::from_iter(names);
    for _ in 0..READS_PER_TTL * 2 {
        let sent = RawInstant::now();
        let _all = backend.retried(|| backend.elections.read_all()).await?;
        let mut shortest_ttl = Duration::MAX;
        for name in std::mem::take(&mut unconfirmed) {
            let election = backend.elections.peek(name);
            let view = election.view();
            if RawInstant::now() >= view.confirmed_until && leader(&view, sent).is_some() {
                shortest_ttl = shortest_ttl.min(election.expiry_wait(&view.lease));
                unconfirmed.push(name);
            } else if !is_unattended(&view, sent) && view.lease.records().all(|record| record.value.is_some())
            {
                let candidates = candidates(backend, &election, &view, sent).await?;
                queues.insert(name.clone(), ListedQueue { candidates, leader_session: None });
            }
        }
        if unconfirmed.is_empty() {
            break;
        }
        sleep(shortest_ttl.min(backend.timing.ttl) / READS_PER_TTL).await;
    }
    Ok(queues)
}

/// Returns the candidates in a view, which has been brought up to date by a read that was `sent` at this time.
async fn candidates(
    backend: &Kubernetes,
    election: &Arc<Election>,
    view: &View,
    sent: RawInstant,
) -> Result<Vec<CandidateStatus>> {
    let api = &backend.api;
    let mut listed = Vec::new();
    if let Some(leader) = leader(view, sent) {
        let status = CandidateStatus::new(leader.id, leader.value, Some(leader.token));
        listed.push(with_key(status, view.lease.holder_record()));
    }
    let named = view.lease.holder_record().filter(|holder| holder.token.is_none() && sent < view.expires);
    let waiting = if is_unattended(view, sent) {
        waiters::alive(backend, election, &view.lease.queue).await?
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
    // Watch the whole namespace, because the caller may be a member of a shard group, in which each shard has
    // its own Lease. When another member dies, this one can take over its shards promptly only if it has
    // already been timing their Leases.
    let _namespace = backend.elections.widen();
    let election = backend.elections.get(name);
    let mut views = election.views();
    let mut failures = backend.elections.failures();
    read(backend, &election).await?;
    // Ignore watch failures from before this read.
    failures.mark_unchanged();
    let mut last: Option<(Arc<ElectionLease>, bool)> = None;
    let mut next_check = RawInstant::now();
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
            // With no live holder, a waiting candidate's death causes no write. Make the caller list the candidates
            // periodically, which detects it.
            () = sleep_until(next_check), if is_unattended(&view, RawInstant::now()) => {
                next_check = RawInstant::now() + backend.timing.ttl / 2;
                changed.notify_one();
            }
            _ = failures.changed() => failures.borrow().clone().map_or(Ok(()), Err)?,
            _ = views.changed() => {}
        }
    }
}

pub(crate) async fn leaders(backend: &Kubernetes, prefix: &str) -> Result<BTreeMap<ElectionName, Leader>> {
    let sent = RawInstant::now();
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
            // This Lease may be the temporary lock of a leadership transfer whose requester was killed. If
            // so, delete it, or each later check would have to wait for its expiry again.
            election.delete_if_unused(Some(sent)).await;
            return Ok(false);
        }
        if RawInstant::now() < view.confirmed_until {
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
