//! Observers, and the list of candidates. Both only read.

use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use election_core::backend::{LeaderFeed, Observe, Observers};
use election_core::clock::Instant;
use election_core::{Backoff, CandidateStatus, ElectionName, FencingToken, Leader, Operation, Result};
use tokio::time::sleep;

use crate::api::retry;
use crate::clock::sleep_until;
use crate::election::{Election, View};
use crate::error::BACKEND;
use crate::lease::Holder;
use crate::names::lease_name;
use crate::session_leases;
use crate::shared::Shared;

/// Returns the holder as a leader, unless it has only been named.
fn leader(view: &View) -> Option<Leader> {
    match view.lease.holder.as_ref()? {
        Holder::Ours(record) => {
            let value = record.value.clone().unwrap_or_default().0.into();
            Some(Leader { id: record.id.clone(), value, token: record.token? })
        }
        // A foreign holder has no token, so report `holder_since - 1`. Each earlier token is below the version that its
        // grant wrote, which is below `holder_since`. The next token is at least `holder_since`.
        Holder::Foreign(identity) => {
            let token = FencingToken::new(view.holder_since.saturating_sub(1));
            Some(Leader { id: identity.clone(), value: Bytes::new(), token })
        }
    }
}

async fn read(shared: &Shared, election: &Arc<Election>) -> Result<()> {
    retry(shared.api.timeout, || async {
        let permit = shared.limiter.acquire(shared.api.timeout).await?;
        election.read().await.inspect(|()| permit.answered())
    })
    .await
}

pub(crate) async fn candidates(shared: &Shared, name: &ElectionName) -> Result<Vec<CandidateStatus>> {
    shared.sessions.check_open(Operation::Observe)?;
    // Not from `shared.elections`, which would start a watch.
    let election = Election::new(lease_name(name.as_str()), shared.api.clone(), shared.timing);
    read(shared, &election).await?;
    let (view, mut listed) = (election.view(), Vec::new());
    if let (Some(Holder::Foreign(_)), Some(Leader { id, value, token })) = (&view.lease.holder, leader(&view))
    {
        listed.push(CandidateStatus { id, value, token: Some(token) });
    }
    for record in view.lease.records() {
        if let Some(value) = retry(shared.api.timeout, || session_leases::value(&shared.api, record)).await? {
            listed.push(CandidateStatus { id: record.id.clone(), value: value.into(), token: record.token });
        }
    }
    Ok(listed)
}

impl Observe for Shared {
    const BACKEND: &'static str = BACKEND;

    fn observers(&self) -> &Observers {
        &self.observers
    }

    async fn closed(&self) {
        self.sessions.closed().await;
    }

    async fn follow(&self, name: &ElectionName, feed: &mut LeaderFeed) -> Result<Infallible> {
        let election = self.elections.get(name.as_str());
        let (mut views, mut failures, mut backoff) =
            (election.views(), self.elections.failures(), Backoff::default());
        loop {
            let (ticket, sent) = (feed.begin_read(), Instant::now());
            let mut failure = read(self, &election).await.err();
            if failure.is_none() {
                backoff.reset();
                // Ignore watch failures from before this read.
                failures.mark_unchanged();
            }
            while failure.is_none() {
                // A crashed leader without a successor is never removed. It counts as gone once a read, sent after its
                // TTL, has shown no renewal: silence alone could be the watch's fault.
                let view = views.borrow_and_update().clone();
                let leader = leader(&view).filter(|_| sent < view.expires);
                let has_leader = leader.is_some();
                feed.publish_read(ticket, leader)?;
                tokio::select! {
                    _ = views.changed() => {}
                    _ = failures.changed() => failure = failures.borrow().clone(),
                    () = feed.read_requested() => break,
                    () = sleep_until(view.expires), if has_leader => break,
                }
            }
            match failure {
                Some(error) if !error.is_retryable() => return Err(error),
                Some(_) => {
                    feed.disconnected(Instant::now());
                    sleep(backoff.next_delay()).await;
                }
                None => {}
            }
        }
    }
}
