//! The task that opens, renews and closes a coordinator's [`Sessions`], on any backend.

use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{self, sleep};

use super::grant::Grants;
use crate::backend::handle_store::{HandleStore, LOG_TARGET};
use crate::backend::outage::{Outage, retryable_if};
use crate::backend::session::{Phase, state};
use crate::backend::{Retry, SessionService, Sessions};
use crate::clock::rounded;
use crate::error::{Error, ErrorExt, ErrorKind, Operation, Result};
use crate::session::deadline::Loss;
use crate::util::backoff::Backoff;
use crate::util::log_throttle::should_log;
use crate::util::mutex::Mutex;
use crate::util::runtime::Process;
use crate::util::timer_slots::align_down;

/// The maximum number of ended sessions that a coordinator keeps trying to remove. Any further sessions are
/// left to expire with their TTL. Keeping the oldest is enough: in a long outage, only the first sessions
/// have records.
const MAX_UNREMOVED: usize = 8;

impl<S: SessionService> Sessions<S> {
    /// Spawns the session task on the current runtime. `timeout` is how long a campaign waits for a session.
    pub(super) fn spawn(
        service: Arc<S>,
        timeout: Duration,
        handles: HandleStore,
        grants: Arc<Grants>,
    ) -> Self {
        let (phase, phases) = watch::channel(Phase::Opening(None));
        let (closing, closed) = watch::channel(false);
        let wanted = Arc::<Notify>::default();
        let outage = Arc::<Outage>::default();
        let task = SessionTask {
            outage: outage.clone(),
            grants,
            service,
            handles,
            timeout,
            phase,
            wanted: wanted.clone(),
            closing: closed,
            cleanup: SessionCleanup::default(),
        };
        let task = tokio::spawn(task.run()).abort_handle();
        Self { phase: phases, wanted, closing, timeout, task, outage, process: Process::current() }
    }
}

/// The task that opens, renews and closes a coordinator's sessions.
struct SessionTask<S: SessionService> {
    service: Arc<S>,
    handles: HandleStore,
    timeout: Duration,
    phase: watch::Sender<Phase<S::Session>>,
    wanted: Arc<Notify>,
    closing: watch::Receiver<bool>,
    cleanup: SessionCleanup,
    grants: Arc<Grants>,
    outage: Arc<Outage>,
}

impl<S: SessionService> SessionTask<S> {
    async fn run(mut self) {
        let mut stored = None;
        while let Some(session) = self.open(stored.is_some()).await {
            let state = state::<S>(&session).clone();
            // Store the handle before any campaign can use the session.
            self.handles.store(S::handle(&session), state.timing()).await;
            stored = Some(*state.timing());
            tracing::debug!(backend = S::BACKEND, session = S::id(&session), ttl = ?state.timing().ttl, "session opened");
            self.phase.send_replace(Phase::Open(session.clone()));
            let last_answer = Mutex::new(state.clock().now().saturating_duration_since(state.opened()));
            let ended = self.maintain(&session, &last_answer).await;
            let loss = state.valid().err();
            if self.is_closing() {
                state.end(Loss::Closed);
                self.phase.send_replace(Phase::Closed(None));
                // If a leadership was lost rather than resigned, its last action may still be in progress.
                // There is no wait if all leaderships were resigned.
                self.close(session, state.handover_delay());
                break;
            }
            if let Ended::Lost = ended {
                self.outage.begin();
                let (took, ttl) = (rounded(*last_answer.lock()), state.timing().ttl);
                let advice = (took > ttl / 8).then(|| {
                    format!(
                        "; its last renewal took {took:?}: if the network or the service's disk is always that slow, \
                         raise `ttl`, which is {ttl:?}"
                    )
                });
                tracing::warn!(
                    backend = S::BACKEND,
                    reason = loss.map(tracing::field::display),
                    "the session has ended{}",
                    advice.unwrap_or_default()
                );
                self.phase.send_replace(Phase::Opening(None));
            }
            state.end(Loss::SessionExpired);
            // Closing the session lets the next candidate lead, so wait first: an action that was checked just
            // before the deadline may still be in progress.
            self.close(session, state.handover_delay().max(state.timing().margin));
            if loss == Some(Loss::Replaced) {
                // An address that alternates between two servers must not cause a busy loop.
                sleep(
                    (state.opened() + Duration::from_secs(1)).saturating_duration_since(state.clock().now()),
                )
                .await;
            }
            if let (Ended::Unused, Some(file)) = (ended, &self.handles.file) {
                file.remove(state.timing()).await;
            }
        }
        self.phase.send_replace(Phase::Closed(None));
        self.service.closing();
        // Wait longer than the close requests' own timeouts, so that their more specific errors are reported.
        let outcome = self.cleanup.finish(self.timeout * 2).await;
        if let (Ok(()), Some(file), Some(timing)) = (&outcome, &self.handles.file, stored) {
            file.remove(&timing).await;
        }
        // All leaderships have ended, and `finish` has waited for their work. Keep the lock file if any session is
        // not confirmed to have ended, so that the next coordinator can end it.
        if let Some(lock) = &self.handles.lock {
            if outcome.is_ok() && self.handles.unremoved.borrow().is_empty() {
                lock.delete();
            } else {
                lock.release();
            }
        }
        self.service.stop().await;
        self.phase.send_replace(Phase::Closed(Some(outcome)));
    }

    fn is_closing(&self) -> bool {
        *self.closing.borrow() || self.closing.has_changed().is_err()
    }

    /// Opens a session, retrying indefinitely. Returns `None` if the coordinator is closed.
    async fn open(&mut self, has_opened: bool) -> Option<Arc<S::Session>> {
        let mut closing = self.closing.clone();
        let closing = async move { drop(closing.wait_for(|closing| *closing).await) };
        let opening = async {
            let mut backoff = Backoff::default();
            loop {
                if matches!(*self.phase.borrow(), Phase::Idle(_)) {
                    self.wanted.notified().await;
                    self.phase.send_replace(Phase::Opening(None));
                    // Other waiting campaigns may have notified too. Consume the stored notification, which
                    // would otherwise end the next idle phase.
                    self.wanted.notified().now_or_never();
                }
                let error = match self.service.open().await {
                    Ok(mut session) if session.as_ref().valid().is_ok() => {
                        S::set_handle_store(&mut session, &self.handles);
                        return Some(Arc::new(session));
                    }
                    Ok(_) => {
                        // The service has just answered, so the next attempt need not wait for long.
                        backoff.reset();
                        Error::new(ErrorKind::Timeout, Operation::Connect)
                            .with_message("opening a session took longer than its TTL: if the service is always this slow, raise `ttl`")
                    }
                    Err(error) if error.kind() == ErrorKind::Closed => return None,
                    Err(error) => {
                        retryable_if(has_opened || self.outage.is_locked_out(&*self.service, &error), error)
                    }
                };
                if should_log(&error.reason()) {
                    tracing::warn!(backend = S::BACKEND, %error, "cannot open a session");
                }
                if error.is_retryable() {
                    self.outage.begin();
                    self.phase.send_replace(Phase::Opening(Some(error)));
                    sleep(backoff.next_delay()).await;
                } else {
                    self.phase.send_replace(Phase::Idle(Some(error)));
                }
            }
        };
        tokio::select! {
            biased;
            () = closing => None,
            session = opening => session,
        }
    }

    /// Renews the session until it ends, and stores the latency of the latest renewal in `last_answer`.
    async fn maintain(&self, session: &Arc<S::Session>, last_answer: &Mutex<Duration>) -> Ended {
        let mut closing = self.closing.clone();
        let renewals = async {
            tokio::select! {
                () = self.renew(session, last_answer) => {}
                () = self.service.watch(session) => pending().await,
                never = self.remove_ended_sessions(session) => never,
                never = self.end_dead_sessions(session) => never,
            }
        };
        let ended = async {
            loop {
                tokio::select! {
                    _ = state::<S>(session).ended() => break,
                    // Restart the deadline timer after each renewal, which is cheaper than letting the old
                    // one fire.
                    () = state::<S>(session).renewed() => {}
                }
            }
        };
        tokio::select! {
            // The branch that watches the deadline does no I/O.
            biased;
            () = ended => Ended::Lost,
            _ = closing.wait_for(|closing| *closing) => Ended::Lost,
            () = renewals => Ended::Unused,
        }
    }

    /// Renews the session periodically. Returns only if it is unused and [`SessionService::CLOSES_WHEN_IDLE`] is set.
    async fn renew(&self, session: &Arc<S::Session>, last_answer: &Mutex<Duration>) {
        let state = state::<S>(session);
        let clock = state.clock();
        let timing = state.timing();
        let longest = timing.attempt_timeout.min(Duration::from_millis(500));
        let mut backoff = Backoff::new(longest / 64, longest);
        let mut sent = state.opened();
        // Do not end the session as unused before its first renewal. After a slow open, that renewal can be due before
        // the waiting campaigns have taken the session.
        let mut may_end = false;
        loop {
            let due = sent + timing.renew_every;
            sleep(align_down(due.saturating_duration_since(clock.now()))).await;
            self.grants.give_up_overdue(clock.now());
            if may_end && self.end_if_unused(session) {
                return;
            }
            may_end = S::CLOSES_WHEN_IDLE;
            let begun = clock.now();
            let renewed = self.service.renew(session).await;
            // Record a late renewal as an outage, even though this session may survive the delay. If another
            // process leads, its renewals are due at other times, so the same outage may have ended its
            // session.
            if clock.now() > due + timing.attempt_timeout / 2 {
                self.outage.seen_now();
            }
            match renewed {
                Ok(()) => {
                    sent = begun;
                    *last_answer.lock() = clock.now().saturating_duration_since(begun);
                    backoff.reset();
                    // This also repairs a session file that could not be written, or was removed or replaced.
                    self.handles.refresh(S::handle(session), timing);
                }
                Err(error) => {
                    if should_log(&error.reason())
                        && let Ok(deadline) = state.valid()
                    {
                        let left = rounded(deadline.saturating_duration_since(clock.now()));
                        tracing::warn!(%error, ?left, "a session renewal failed, retrying");
                    }
                    sleep(backoff.next_delay()).await;
                }
            }
        }
    }

    /// Removes this process's sessions that ended during an outage. When the service recovers, it gives those
    /// sessions a full new TTL. Without this removal, each candidate would wait for that TTL behind its own
    /// old record.
    async fn remove_ended_sessions(&self, current: &S::Session) -> ! {
        let mut unremoved = self.handles.unremoved.subscribe();
        while let Ok(handle) =
            unremoved.wait_for(|handles| !handles.is_empty()).await.map(|handles| handles[0].clone())
        {
            let attempt = || async {
                // Boxed, because the future is large and rarely needed.
                let revoked = Box::pin(self.service.revoke(current, &handle)).await;
                revoked
                    .map_err(|error| retryable_if(self.outage.is_locked_out(&*self.service, &error), error))
            };
            if let Err(error) = Retry::forever().retry_if(Error::is_retryable).run(attempt).await {
                tracing::debug!(%error, "cannot remove an ended session: it will expire with its TTL");
            }
            self.handles.unremoved.send_modify(|handles| handles.retain(|it| *it != handle));
        }
        pending().await
    }

    /// Ends the sessions that dead processes on this host have left in their lock files.
    async fn end_dead_sessions(&self, current: &S::Session) -> ! {
        let revoke = |handle: String| async move {
            let attempt = || self.service.revoke(current, &handle);
            let ended = Retry::forever().retry_if(Error::is_retryable).run(attempt).await;
            match &ended {
                Ok(true) => {
                    tracing::info!(target: LOG_TARGET, backend = S::BACKEND, "ended the session of a dead process on this host")
                }
                Ok(false) => {}
                Err(error) => tracing::debug!(%error, "cannot end the session of a dead process"),
            }
            ended.unwrap_or(false)
        };
        if let Some(lock) = &self.handles.lock {
            lock.end_dead_sessions(revoke).await;
        }
        pending().await
    }

    fn end_if_unused(&self, session: &Arc<S::Session>) -> bool {
        // Campaigns clone the session's `Arc` under the phase's lock. This closure holds that lock, so no campaign can
        // take the session between the count and the change to `Idle`.
        self.phase.send_if_modified(|phase| {
            // One reference is in the phase, and one belongs to this task.
            let unused = Arc::strong_count(session) == 2;
            if unused {
                *phase = Phase::Idle(None);
            }
            unused
        })
    }

    /// Removes an ended session from the service after the delay `after`.
    fn close(&mut self, session: Arc<S::Session>, after: Duration) {
        let service = self.service.clone();
        let timeout = self.timeout;
        let state = state::<S>(&session).clone();
        // If the server was replaced, let the session expire instead of closing it. The new server does not
        // know the session. Closing it on the old server could elect a successor there, while `elect` is
        // still waiting for its child process to stop.
        if state.valid() == Err(Loss::Replaced) {
            return;
        }
        let unremoved = self.handles.unremoved.clone();
        self.cleanup.begin(after, async move {
            // Let pending resignations be confirmed before the session is closed.
            let _ = time::timeout(timeout, state.removed()).await;
            let handle = S::handle(&session);
            let mut closing = pin!(service.close(session));
            // The next session may reach the service long before this session's connection does. So pass the removal on
            // as soon as it is slow, and not only when it has failed.
            let prompt = time::timeout(state.timing().attempt_timeout / 4, &mut closing).await;
            if !matches!(prompt, Ok(Ok(()))) {
                unremoved.send_modify(|all| all.extend((all.len() < MAX_UNREMOVED).then(|| handle.clone())));
            }
            match prompt {
                Ok(closed) => closed,
                Err(_) => {
                    closing.await.inspect(|()| unremoved.send_modify(|all| all.retain(|it| *it != handle)))
                }
            }
        });
    }
}

/// The reason a session is no longer renewed.
enum Ended {
    Lost,
    Unused,
}

/// The tasks that remove ended sessions from the service, so that waiting candidates need not wait for the TTL. They
/// keep running when this is dropped.
#[derive(Debug, Default)]
struct SessionCleanup {
    tasks: JoinSet<Result<()>>,
    /// When the last removal starts.
    last_start: Option<time::Instant>,
}

impl SessionCleanup {
    /// Starts `removal` after the delay `after`.
    fn begin(&mut self, after: Duration, removal: impl Future<Output = Result<()>> + Send + 'static) {
        // Discard the outcomes of earlier sessions, which `close` does not report.
        while self.tasks.try_join_next().is_some() {}
        self.last_start = self.last_start.max(Some(time::Instant::now() + after));
        self.tasks.spawn(async move {
            sleep(after).await;
            removal.await
        });
    }

    /// Waits for the removals, because the process may exit right after `close`. Gives up `within` after the last one
    /// has started.
    async fn finish(&mut self, within: Duration) -> Result<()> {
        let now = time::Instant::now();
        let limit = self.last_start.unwrap_or(now).max(now) + within;
        let ended = async {
            let mut outcome = Ok(());
            while let Some(ended) = self.tasks.join_next().await {
                let panicked =
                    |error| Err(Error::new(ErrorKind::Unexpected, Operation::Close).with_source(error));
                outcome = outcome.and(ended.unwrap_or_else(panicked));
            }
            outcome
        };
        time::timeout_at(limit, ended).await.unwrap_or_else(|_| {
            Err(Error::new(ErrorKind::Timeout, Operation::Close).with_message(format!(
                "closing the session was not confirmed within {within:?}: other candidates may have to wait for its TTL to expire"
            )))
        })
    }
}

impl Drop for SessionCleanup {
    fn drop(&mut self) {
        self.tasks.detach_all();
    }
}

#[cfg(test)]
mod tests;
