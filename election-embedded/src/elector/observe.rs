//! How an election is followed: one stream of its views, and a read for each observer that begins.

use std::convert::Infallible;
use std::time::Duration;

use election_core::backend::{LeaderFeed, log_due};
use election_core::clock::Instant;
use election_core::{Backoff, Error, FencingToken, Kind, Leader, Operation, Result};
use futures::FutureExt;

use crate::error;
use crate::network::{ClusterClient, ClusterError, Item, Request, Response};
use crate::state_machine::View;

pub(super) struct Follower<'a> {
    pub(super) group: &'a ClusterClient,
    pub(super) election: &'a str,
    /// How long one attempt may take before observers are told that the group is out of reach.
    pub(super) patience: Duration,
}

impl Follower<'_> {
    pub(super) async fn follow(&self, feed: &mut LeaderFeed) -> Result<Infallible> {
        // Observers are to know soon that the group is back.
        let mut backoff = Backoff::new(Duration::from_millis(2), Duration::from_millis(100));
        let mut leader = self.group.leader_changes();
        // The newest view that was shown, and that of the stream.
        let (mut shown, mut streamed) = (View { at: 0, leader: None }, 0);
        loop {
            if feed.read_requested().now_or_never().is_some() {
                self.answer(feed, &mut shown).await?;
            }
            let request = Request::Observe { election: self.election.into() };
            match self.group.stream(request, self.patience).await {
                Ok(mut items) => {
                    leader.mark_unchanged();
                    loop {
                        let item = tokio::select! {
                            item = items.next() => item,
                            // The stream may hang on a member that was stopped or cut off.
                            _ = leader.changed() => None,
                            () = feed.read_requested() => {
                                if self.answer(feed, &mut shown).await? {
                                    continue;
                                }
                                // Out of reach: a new stream begins with the whole state.
                                None
                            }
                        };
                        let Some(Item::View(view)) = item else { break };
                        // A stream begins with all that was committed before.
                        if view.at < streamed {
                            let why =
                                "the group was founded anew, and its tokens begin anew, too: observe again";
                            return Err(Error::new(Kind::Unavailable, Operation::Observe).message(why));
                        }
                        streamed = view.at;
                        backoff.reset();
                        self.group.observe_position(view.at);
                        replace_if_newer(&mut shown, view);
                        feed.publish(to_leader(&shown))?;
                    }
                }
                Err(error) if error.is_limit() => return Err(error::group(&error, Operation::Observe)),
                Err(error) => self.failed(feed, Instant::now(), &error)?,
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    /// Reads the present state for the observers that have begun: the stream may lag behind a claim that was made before.
    /// False if the group is out of reach.
    async fn answer(&self, feed: &mut LeaderFeed, shown: &mut View) -> Result<bool> {
        let (question, asked) = (feed.begin_read(), Instant::now());
        match self.group.call(Request::Read { election: self.election.into() }, self.patience).await {
            Ok(Response::View(view)) => {
                self.group.observe_position(view.at);
                replace_if_newer(shown, view);
                feed.publish_read(question, to_leader(shown)).map(|()| true)
            }
            Ok(other) => Err(error::unexpected(Operation::Observe, other)),
            Err(error) => self.failed(feed, asked, &error).map(|()| false),
        }
    }

    /// Tells the observers that the group is out of reach, unless that will not pass.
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

fn replace_if_newer(shown: &mut View, view: View) {
    // The entry that elected the leader shows the queue without one for a moment, before that.
    let before_the_grant =
        view.leader.is_none() && shown.leader.as_ref().is_some_and(|leader| view.at <= leader.token);
    if view.at >= shown.at && !before_the_grant {
        *shown = view;
    }
}

fn to_leader(view: &View) -> Option<Leader> {
    let leader = view.leader.clone()?;
    Some(Leader { id: leader.id, value: leader.value, token: FencingToken::new(leader.token) })
}
