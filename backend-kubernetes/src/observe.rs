//! Observers, and the list of candidates. Both only read.

use std::sync::Arc;

use bytes::Bytes;
use election_core::backend::LeaderFeed;
use election_core::clock::Instant;
use election_core::{CandidateStatus, ElectionName, FencingToken, Leader, Result};

use crate::api::retry;
use crate::backend::Kubernetes;
use crate::clock::sleep_until;
use crate::election::{Election, View};
use crate::lease::Holder;
use crate::names::lease_name;
use crate::session_leases;
use crate::watch::LINGER;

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

/// Brings the view up to date. Returns an instant before the read was sent.
async fn read(backend: &Kubernetes, election: &Arc<Election>) -> Result<Instant> {
    let sent = Instant::now();
    retry(backend.api.timeout).run(|| backend.limited(election.read())).await?;
    Ok(sent)
}

pub(crate) async fn list(backend: &Kubernetes, name: &ElectionName) -> Result<Vec<CandidateStatus>> {
    let api = &backend.api;
    let name = lease_name(name.as_str());
    // Only an election that is in use has timed its holder.
    let used = backend.elections.find(&name);
    let election = used.unwrap_or_else(|| Election::new(name, api.clone(), backend.timing));
    let sent = read(backend, &election).await?;
    let view = election.view();
    let mut listed = Vec::new();
    if let Some(leader) = leader(&view, sent) {
        listed.push(CandidateStatus::new(leader.id, leader.value, Some(leader.token)));
    }
    let named = view.lease.holder_record().filter(|holder| holder.token.is_none() && sent < view.expires);
    for record in named.into_iter().chain(&view.lease.queue) {
        if let Some(value) = retry(api.timeout).run(|| session_leases::value(api, record)).await? {
            listed.push(CandidateStatus::new(record.id.clone(), Bytes::from(value), None));
        }
    }
    Ok(listed)
}

pub(crate) async fn confirm_leader(backend: &Kubernetes, name: &ElectionName) -> Result<bool> {
    let election = backend.elections.get(name.as_str());
    let mut views = election.views();
    loop {
        let sent = read(backend, &election).await?;
        let view = views.borrow_and_update().clone();
        let has_leader = leader(&view, sent).is_some();
        if !has_leader || Instant::now() < view.confirmed_until {
            // For the list or the campaign that follows.
            election.keep_until(Instant::now() + LINGER);
            return Ok(has_leader);
        }
        tokio::select! {
            _ = views.changed() => {}
            () = sleep_until(view.expires) => {}
        }
    }
}

pub(crate) async fn follow(backend: &Kubernetes, name: &ElectionName, feed: &mut LeaderFeed) -> Result<()> {
    let election = backend.elections.get(name.as_str());
    let failed = publish(backend, &election, feed).await;
    // Keep the view for the next call. A new one would show a dead leader for another TTL.
    election.keep_until(Instant::now() + LINGER);
    failed
}

/// Publishes each change of the leader, until a read or the watch fails.
async fn publish(backend: &Kubernetes, election: &Arc<Election>, feed: &mut LeaderFeed) -> Result<()> {
    let mut views = election.views();
    let mut failures = backend.elections.failures();
    loop {
        let ticket = feed.begin_read();
        let sent = read(backend, election).await?;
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
