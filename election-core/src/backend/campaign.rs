//! A campaign, as it runs on every backend: take the session, join the queue, and wait to be first.
//!
//! # The rule of cancellation
//! A campaign runs on a task of the backend's runtime, so it goes on if the caller stops polling. When the caller drops
//! its future, the task stops at once, unless a [`join`](CandidateRecord::join) is in flight: a request cannot be
//! called back, so the task waits for its outcome. Only then is the record removed.

use std::convert::Infallible;
use std::future::pending;
use std::ops::ControlFlow;
use std::sync::{Arc, Weak};

use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use super::candidacy::{Candidacy, acquire};
use super::grant::Grant;
use super::responder::respond_for;
use super::shared::Shared;
use super::yielding::Negotiator;
use super::{Backend, CandidateRecord, Joined, Retry, supervisor};
use crate::candidate::{Candidate, CandidateExt, ElectionName};
use crate::error::{Error, ErrorExt, ErrorKind, Operation, Result};
use crate::leadership::tracker::TrackedCandidacy;
use crate::leadership::{LeaderRecord, Leadership};
use crate::session::deadline::{Loss, SessionState};
use crate::util::backoff::Backoff;
use crate::util::log_throttle::log_due;
use crate::util::runtime::task_stopped;

/// On how many sessions a campaign tries to join, if the service answers that they have expired.
const SESSIONS: usize = 3;

type Position<B> = <<B as Backend>::Record as CandidateRecord>::Position;

/// Implements [`Elector::campaign`](crate::Elector::campaign): a series of candidacies, each of which is withdrawn if the
/// candidate yields its place or becomes unfit.
pub(super) async fn campaign_and_yield<B: Backend>(
    shared: &Arc<Shared<B>>,
    election: &ElectionName,
    candidate: Candidate,
) -> Result<Leadership> {
    let mut since = None;
    loop {
        if let Some(health) = candidate.health()
            && let Some(reason) = health.unfit_reason()
        {
            tracing::warn!(%election, reason, "unfit to lead: not campaigning");
            shared.sessions.check_process()?;
            tokio::select! {
                () = shared.sessions.closed() => return Err(Error::new(ErrorKind::Closed, Operation::Campaign)),
                () = health.fit() => tracing::info!(%election, "fit to lead again: campaigning"),
            }
            since = None;
        }
        let (behind, is_behind) = oneshot::channel();
        let requeue = async {
            let Ok(negotiator): Result<Negotiator<B>, _> = is_behind.await else { return pending().await };
            let since = *since.get_or_insert_with(Instant::now);
            // Boxed, so that a campaign that need not wait is small.
            tokio::select! {
                biased;
                other = Box::pin(negotiator.requeue_requested(&candidate, since)) => Ok(other),
                deadlock = Box::pin(supervisor::leads(shared, election)) => Err(deadlock),
            }
        };
        tokio::select! {
            biased;
            _ = candidate.unfit() => {}
            won = campaign(shared, election, candidate.clone(), move |negotiator| _ = behind.send(negotiator)) => return won,
            other = requeue => {
                let other = other?;
                tracing::info!(%election, to = other, "yielding: going to the back of the queue");
            }
        }
    }
}

/// Runs one candidacy. Calls `behind` if the record has to wait for its turn.
pub(super) async fn campaign<B: Backend>(
    shared: &Arc<Shared<B>>,
    election: &ElectionName,
    candidate: Candidate,
    behind: impl FnOnce(Negotiator<B>) + Send + 'static,
) -> Result<Leadership> {
    shared.sessions.check_process()?;
    let (sender, outcome) = oneshot::channel();
    let tracked = shared.statuses.track(election);
    let mut abandoned = Abandoned(Arc::downgrade(&tracked));
    let campaign = Campaign { shared: shared.clone(), election: election.clone(), candidate, tracked };
    shared.runtime.spawn(Box::pin(async move {
        let mut caller = Caller(sender);
        let won = campaign.run(&mut caller, behind).await;
        // If the caller is gone, this drops the leadership, which resigns it.
        drop(caller.0.send(won));
    }));
    let grant = outcome.await.unwrap_or_else(|_| Err(task_stopped()));
    let leadership = grant.map_err(|error| shared.classify(error, Operation::Campaign))?.collect()?;
    abandoned.0 = Weak::new();
    respond_for(shared, &leadership);
    Ok(leadership)
}

/// Counts the candidacy as withdrawing as soon as its caller stops waiting for it. The campaign's task notices that only later,
/// and a worker that shuts down must not return in between.
struct Abandoned(Weak<TrackedCandidacy>);

impl Drop for Abandoned {
    fn drop(&mut self) {
        self.0.upgrade().inspect(|tracked| tracked.withdraw());
    }
}

struct Campaign<B: Backend> {
    shared: Arc<Shared<B>>,
    election: ElectionName,
    candidate: Candidate,
    tracked: Arc<TrackedCandidacy>,
}

impl<B: Backend> Campaign<B> {
    async fn run(self, caller: &mut Caller, behind: impl FnOnce(Negotiator<B>)) -> Result<Grant> {
        let mut sessions = 0;
        let (state, candidacy, joined) = loop {
            sessions += 1;
            let session = caller.unless_gone(self.shared.sessions.current(Operation::Campaign)).await?;
            let state = B::Session::as_ref(&session).clone();
            match state.campaign(self.join(session, &state, caller)).await {
                Ok((candidacy, joined)) => break (state, candidacy, joined),
                // This process had not noticed the expiry. The candidate had no place in the queue to lose.
                Err(error)
                    if sessions < SESSIONS
                        && matches!(state.valid(), Err(Loss::SessionExpired | Loss::Replaced)) =>
                {
                    tracing::debug!(%error, "the session had expired: joining again");
                }
                Err(error) => return Err(error),
            }
        };
        let record = candidacy.record().clone();
        let token = match joined {
            Joined::First(token) => token,
            Joined::Behind(position) => {
                behind(candidacy.negotiator());
                tokio::select! {
                    biased;
                    token = caller.unless_gone(state.campaign(record.wait(position))) => token?,
                    never = follow_values(&candidacy, &self.candidate) => match never {},
                }
            }
        };
        let leadership = candidacy.win(self.candidate, token)?;
        record.elected(leadership.handle());
        Ok(self.shared.sessions.grants.offer(leadership))
    }

    async fn join(
        &self,
        session: Arc<B::Session>,
        state: &Arc<SessionState>,
        caller: &mut Caller,
    ) -> Result<(Candidacy<B>, Joined<Position<B>>)> {
        let Self { shared, election, candidate, tracked } = self;
        let timeout = shared.backend.options().timeout;
        let record =
            Arc::new(caller.unless_gone(shared.backend.record(&session, election, candidate)).await?);
        let mut permit = caller.unless_gone(acquire(&*record, Operation::Campaign, timeout)).await?;
        // Armed before the first request, so that no error, drop or panic leaves the record behind.
        let candidacy =
            Candidacy::arm(shared, state.clone(), election.clone(), record.clone(), tracked.clone());
        let mut retry = Retry::within(timeout).retry_if(|_| true);
        let joined = loop {
            match record.join().await {
                ControlFlow::Break(joined) => break joined?,
                ControlFlow::Continue(error) => {
                    // Not held during the pause: joins that keep failing would block the requests of other elections.
                    drop(permit);
                    caller.unless_gone(retry.after(error)).await?;
                    permit = caller.unless_gone(acquire(&*record, Operation::Campaign, timeout)).await?;
                }
            }
        };
        shared.sessions.outage.joined();
        if let Some(permit) = permit {
            permit.answered();
        }
        tracked.joined(state.clone());
        Ok((candidacy, joined))
    }
}

/// Writes the candidate's [changing value](crate::recipe::CandidateExt::with_values) into its waiting record.
async fn follow_values<B: Backend>(candidacy: &Candidacy<B>, candidate: &Candidate) -> Infallible {
    let Some(mut values) = candidate.values() else { return pending().await };
    // `None` after a write whose outcome is unknown.
    let mut written = Some(candidate.value().clone());
    let mut backoff = Backoff::default();
    while let Ok(value) =
        values.wait_for(|value| written.as_ref() != Some(value)).await.map(|new| new.clone())
    {
        let outcome = candidacy.set_value(value.clone()).await.inspect_err(|error| {
            if log_due(&error.reason()) {
                tracing::warn!(%error, "cannot change the value of a waiting candidate, retrying");
            }
        });
        written = outcome.ok().map(|()| value);
        match written {
            Some(_) => backoff.reset(),
            None => sleep(backoff.next_delay()).await,
        }
    }
    pending().await
}

/// The future that waits for a campaign's outcome.
struct Caller(oneshot::Sender<Result<Grant>>);

impl Caller {
    /// Runs a step of the campaign, or drops it and fails as soon as the caller is gone.
    async fn unless_gone<T>(&mut self, step: impl Future<Output = Result<T>>) -> Result<T> {
        tokio::select! {
            biased;
            () = self.0.closed() => Err(Error::new(ErrorKind::Closed, Operation::Campaign)),
            done = step => done,
        }
    }
}

#[cfg(test)]
mod tests;
