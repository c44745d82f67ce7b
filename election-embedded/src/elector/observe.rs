//! [`LeaderWatch`]: follows an election's leader over one stream, and adds a linearizable read for each new
//! observer.

use std::time::Duration;

use election_core::backend::{LeaderFeed, should_log};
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
    /// Publishes the election's leaders to `feed`. Every error that this returns ends the observation.
    ///
    /// After an outage this function reopens the stream itself, rather than leave that to the caller, because
    /// it compares log positions across streams.
    pub(super) async fn run(&self, feed: &mut LeaderFeed) -> Result<!> {
        // Keep the delay short, so that observers learn quickly that the group is back.
        let mut backoff = Backoff::new(Duration::from_millis(2), Duration::from_millis(100));
        // `published` is the newest election state that the observers have received. `streamed` is the lowest
        // log position that the stream's next item may have. An item with a lower position means that the
        // group has lost its data.
        let mut published = View { at: 0, leader: None };
        let mut streamed = 0;
        loop {
            if feed.read_requested().now_or_never().is_some() {
                self.read(feed, &mut published).await?;
            }
            // The first item of a new stream is linearizable, so it cannot be older than any earlier read.
            // Raise `streamed` to the position of those reads. Do this only before opening a stream, because
            // a stream that is already open may lag behind a read.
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
                        // backwards only if the group has lost its data and was recreated.
                        if view.at < streamed {
                            let why = "the group lost its data and was recreated, so fencing tokens have restarted: observe again";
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
        if should_log("cannot observe") {
            tracing::warn!(%error, "cannot observe the election: retrying");
        }
        feed.disconnected(since);
        Ok(())
    }
}

fn replace_if_newer(published: &mut View, view: View) {
    // One log entry can remove the old leader and elect a new one. A view without a leader may therefore have
    // a log position equal to the new leader's token. Such a view describes the moment before that election,
    // and must not replace the new leader.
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
