//! [`LeaderWatch`]: follows an election with one stream of views, plus a linearizable read for each new observer.

use std::convert::Infallible;
use std::time::Duration;

use election_core::backend::{ErrorExt, LeaderFeed, log_due};
use election_core::clock::Instant;
use election_core::{Backoff, Error, ErrorKind, FencingToken, Leader, Operation, Result};
use futures::FutureExt;

use crate::error;
use crate::network::{ClusterClient, ClusterError, Item, Request, Response};
use crate::state_machine::View;

pub(super) struct LeaderWatch<'a> {
    pub(super) group: &'a ClusterClient,
    pub(super) election: &'a str,
    /// How long one attempt may take before observers see `Disconnected`.
    pub(super) timeout: Duration,
}

impl LeaderWatch<'_> {
    /// Reopens the stream itself after an outage, because it compares log positions across streams. All its errors end
    /// the observation.
    pub(super) async fn run(&self, feed: &mut LeaderFeed) -> Result<Infallible> {
        // Keep the delay short, so that observers learn quickly that the group is back.
        let mut backoff = Backoff::new(Duration::from_millis(2), Duration::from_millis(100));
        // The newest view given to the observers, and the log position that the stream must not fall below.
        let mut published = View { at: 0, leader: None };
        let mut streamed = 0;
        loop {
            if feed.read_requested().now_or_never().is_some() {
                self.read(feed, &mut published).await?;
            }
            // A stream is as linearizable as a read when it opens. Only later can it lag behind one.
            streamed = streamed.max(published.at);
            let request = Request::Observe { election: self.election.into() };
            match self.group.stream(request, self.timeout).await {
                Ok(mut items) => {
                    loop {
                        let item = tokio::select! {
                            item = items.next() => item,
                            () = feed.read_requested() => {
                                if self.read(feed, &mut published).await? {
                                    continue;
                                }
                                // The group is unreachable. Reopen the stream, which starts with the full state.
                                None
                            }
                        };
                        let Some(Item::View(view)) = item else { break };
                        // Even a reopened stream starts with everything committed so far. So the log position can go
                        // backwards only if the group has lost its data and was formed again.
                        if view.at < streamed {
                            let why =
                                "the group was formed again, and its tokens have restarted: observe again";
                            return Err(feed.fail(
                                Error::new(ErrorKind::Unavailable, Operation::Observe).with_message(why),
                            ));
                        }
                        streamed = view.at;
                        backoff.reset();
                        self.group.observe_position(view.at);
                        replace_if_newer(&mut published, view);
                        feed.publish(to_leader(&published))?;
                    }
                }
                Err(error) if error.is_limit() => {
                    return Err(feed.fail(error::group(&error, Operation::Observe)));
                }
                Err(error) => self.failed(feed, Instant::now(), &error)?,
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    /// Reads the current leader for new observers, because the stream may lag behind a leadership that was already
    /// granted. Returns false if the group is unreachable.
    async fn read(&self, feed: &mut LeaderFeed, published: &mut View) -> Result<bool> {
        let read = feed.begin_read();
        let started = Instant::now();
        match self.group.call(Request::Read { election: self.election.into() }, self.timeout).await {
            Ok(Response::View(view)) => {
                self.group.observe_position(view.at);
                replace_if_newer(published, view);
                feed.publish_read(read, to_leader(published)).map(|()| true)
            }
            Ok(other) => Err(error::unexpected(Operation::Observe, other)),
            Err(error) => self.failed(feed, started, &error).map(|()| false),
        }
    }

    /// Publishes `Disconnected` if the error is retryable, and returns the error otherwise.
    fn failed(&self, feed: &mut LeaderFeed, since: Instant, error: &ClusterError) -> Result<()> {
        let error = error::group(error, Operation::Observe);
        if !error.is_retryable() {
            return Err(error);
        }
        if log_due("cannot observe") {
            tracing::warn!(%error, "cannot observe: trying again");
        }
        feed.disconnected(since);
        Ok(())
    }
}

fn replace_if_newer(published: &mut View, view: View) {
    // One log entry can both remove a leader and grant the leadership, so a vacant view may carry the same log position
    // as the new leader's token. Such a view is from before the grant, and must not replace that leader.
    let before_the_grant =
        view.leader.is_none() && published.leader.as_ref().is_some_and(|leader| view.at <= leader.token);
    if view.at >= published.at && !before_the_grant {
        *published = view;
    }
}

fn to_leader(view: &View) -> Option<Leader> {
    let leader = view.leader.clone()?;
    Some(Leader::new(leader.id, leader.value, FencingToken::new(leader.token)))
}
