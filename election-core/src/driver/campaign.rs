//! The backend-independent part of a campaign: get the session, join the queue, and wait to become first.
//!
//! # Cancellation
//! A campaign runs in a task on the backend's runtime, so it continues if the caller stops polling. When the
//! caller drops its future, the task stops immediately, unless a [`join`](CandidateRecord::join) is in
//! flight. A request that has been sent cannot be cancelled, so the task waits for the join's outcome before
//! it removes the record.

use std::future::pending;
use std::ops::ControlFlow;
use std::sync::{Arc, Weak};

use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use super::candidacy::{Candidacy, acquire};
use super::grant::Grant;
use super::responder::respond_for;
use super::shared::Shared;
use super::supervisor;
use super::yielding::Negotiator;
use crate::backend::{Backend, CandidateRecord, Joined, Retry};
use crate::candidate::{Candidate, CandidateExt, ElectionName};
use crate::error::{Error, ErrorExt, ErrorKind, Operation, Result};
use crate::leadership::{LeaderRecord, Leadership};
use crate::session::deadline::{Loss, SessionState};
use crate::util::backoff::Backoff;
use crate::util::log_throttle::should_log;
use crate::util::runtime::task_stopped;
use crate::worker::tracker::TrackedCandidacy;

/// The maximum number of sessions on which a campaign tries to join, if the service reports each as expired.
const SESSIONS: usize = 3;

type Position<B> = <<B as Backend>::Record as CandidateRecord>::Position;

/// Implements [`Elector::campaign`](crate::Elector::campaign). Runs one candidacy after another: a candidacy
/// is withdrawn when the candidate yields its place in the queue, or fails its health check.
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
            tracing::warn!(%election, reason, "the application reports that it is unfit to lead: not campaigning until it recovers");
            shared.sessions.check_process()?;
            tokio::select! {
                () = shared.sessions.closed() => return Err(Error::new(ErrorKind::Closed, Operation::Campaign)),
                () = health.fit() => tracing::info!(%election, "fit to lead again: campaigning"),
            }
            since = None;
        }
        let (behind, is_behind) = oneshot::channel();
        let requeue = async {
            let Ok(negotiator): Result<Negotiator<B>, _> = is_behind.await else { pending().await };
            let since = *since.get_or_insert_with(Instant::now);
            // Boxed, to keep the campaign's future small in the common case where it does not have to wait.
            tokio::select! {
                biased;
                reason = Box::pin(negotiator.requeue_requested(&candidate, since)) => Ok(reason),
                deadlock = Box::pin(supervisor::leads(shared, election)) => Err(deadlock),
            }
        };
        tokio::select! {
            biased;
            _ = candidate.unfit() => {}
            won = campaign(shared, election, candidate.clone(), move |negotiator| _ = behind.send(negotiator)) => return won,
            reason = requeue => {
                let reason = reason?;
                tracing::info!(%election, reason, "going to the back of the queue");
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
    let tracked = shared.registry.track(election);
    let mut abandoned = Abandoned(Arc::downgrade(&tracked));
    let campaign = Campaign { shared: shared.clone(), election: election.clone(), candidate, tracked };
    shared.runtime.spawn(Box::pin(async move {
        let mut caller = Caller(sender);
        let won = campaign.run(&mut caller, behind).await;
        // If the caller is gone, this drops the leadership, which resigns it.
        drop(caller.0.send(won));
    }));
    let grant = outcome.await.unwrap_or_else(|_| Err(task_stopped()));
    let leadership =
        grant.map_err(|error| shared.classify(error, Operation::Campaign, Some(election)))?.collect()?;
    abandoned.0 = Weak::new();
    respond_for(shared, &leadership);
    Ok(leadership)
}

/// A guard that marks the candidacy as withdrawing as soon as the caller drops the campaign's future. The
/// campaign's task only notices the drop later, and a worker's shutdown must not complete in the meantime.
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
                // The session had expired before this process noticed. Retrying on a new session is harmless,
                // because the candidate had no place in the queue yet.
                Err(error)
                    if sessions < SESSIONS
                        && matches!(state.valid(), Err(Loss::SessionExpired | Loss::Replaced)) =>
                {
                    tracing::debug!(%error, "the session had expired: joining the election on a new session");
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
                    never = follow_values(&candidacy, &self.candidate) => never,
                }
            }
        };
        let leadership = candidacy.win(self.candidate, token)?;
        record.elected(leadership.handle());
        Ok(self.shared.grants.offer(leadership))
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
        // Create the guard before the first request, so that no error, drop or panic leaves the record
        // behind.
        let candidacy =
            Candidacy::arm(shared, state.clone(), election.clone(), record.clone(), tracked.clone());
        let mut retry = Retry::within(timeout).retry_if(|_| true);
        let joined = loop {
            match record.join().await {
                ControlFlow::Break(joined) => break joined?,
                ControlFlow::Continue(error) => {
                    // Release the permit during the backoff. Otherwise joins that keep failing would block
                    // the requests of other elections.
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

/// Updates the record of a waiting candidate whenever its [value](crate::recipe::CandidateExt::with_values)
/// changes.
async fn follow_values<B: Backend>(candidacy: &Candidacy<B>, candidate: &Candidate) -> ! {
    let Some(mut values) = candidate.values() else { pending().await };
    // `None` after a write whose outcome is unknown.
    let mut written = Some(candidate.value().clone());
    let mut backoff = Backoff::default();
    while let Ok(value) =
        values.wait_for(|value| written.as_ref() != Some(value)).await.map(|new| new.clone())
    {
        let outcome = candidacy.set_value(value.clone()).await.inspect_err(|error| {
            if should_log(&error.reason()) {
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

/// The task's channel to the caller that awaits the campaign. It closes when the caller drops its future.
struct Caller(oneshot::Sender<Result<Grant>>);

impl Caller {
    /// Runs a step of the campaign. If the caller drops its future first, cancels the step and fails.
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
