//! Keeps a new leader from repeating a tick whose result was lost by the service, or could not be saved
//! during an outage.

use std::mem::take;
use std::time::Duration;

use election_core::Result;
use election_core::recipe::profile;

use super::{Goal, READ_CLOCK_EVERY, Runner};
use crate::schedule::run::Run;
use crate::schedule::state::State;
use crate::schedule::store::{Store, retry};

impl Runner<'_> {
    /// Replaces `loaded` with a newer state that this process remembers, if a finished tick would otherwise run again.
    pub(super) fn restore_lost_results(&self, loaded: &mut State) {
        let (run, seen) = (self.latest.lock().clone(), self.seen.lock().clone());
        let known = run.iter().map(Run::saved_state).chain(seen).max_by_key(State::progress);
        let Some(mut known) = known.filter(|known| known.progress() > loaded.progress()) else { return };
        let finished = run.map(|run| run.tick()).filter(|tick| self.has_finished(*tick));
        let is_lost = finished.max(known.last_success).is_some_and(|tick| !loaded.is_done_with(tick));
        if is_lost && known.is_scheduled() && known.tick_in_future(self.job.clock.now()).is_none() {
            tracing::warn!(
                election = self.election,
                "the service has lost the record of finished ticks: restoring it from this process's memory"
            );
            // Keep the service's older cursor. If the service was restored from a backup, the application's
            // data may have been restored too, and the newer cursor would then skip work.
            known.cursor = take(&mut loaded.cursor);
            // That cursor may be the middle of a tick that has since finished, so no tick resumes from it.
            known.cursor_key = None;
            *loaded = known;
            loaded.doubt_until(self.job.now());
        }
    }

    /// Waits for another process that may know the result of the due tick. Returns whether this leader should
    /// resign, so that the other process can save the result.
    ///
    /// Only a leader can save a result, so a process that finished the tick during an outage of the service
    /// must first reconnect and be elected. Resigning moves this process to the back of the queue. Every
    /// process that has reconnected then leads before this process starts the tick.
    ///
    /// The other process has until one TTL after the outage to reconnect. That limit keeps the wait from
    /// delaying the failover after a later crash. If this process has seen no outage, it does not wait, but
    /// still resigns if the other process is already in the queue.
    pub(super) async fn should_yield_for_result(&self, store: &Store) -> Result<bool> {
        let (state, outage) = (store.state(), profile(self.coordinator)?.last_outage);
        let due = state.due_tick().filter(|due| !matches!(self.goal, Goal::One(tick) if tick < *due));
        let Some(tick) = due else { return Ok(false) };
        let own = self.latest.lock().as_ref().map(Run::started);
        let host = match (state.unfinished(), &state.last_run) {
            // Saves were lost, so any process may have run the tick.
            _ if tick <= state.in_doubt => None,
            (Some(last), Some(run)) if Some(last) != own && run.duration_ms.is_none() => Some(&*run.host),
            _ => return Ok(false),
        };
        let attempt = Some(state.next_attempt(tick));
        if *self.postponed.lock() == attempt {
            return Ok(false);
        }
        tracing::info!(election = self.election, %tick, host, "checking whether another process has an unsaved result for this tick");
        // If processes share a candidate id, the queue does not show which of them has reconnected.
        let is_identifiable = host.is_some_and(|host| host != self.candidate.id().as_str());
        loop {
            let ttl = store.leadership.timing().ttl;
            let left = outage.map_or(Duration::ZERO, |outage| ttl.saturating_sub(outage.elapsed()));
            let queue = retry(|| self.coordinator.candidates(self.election)).await.unwrap_or_default();
            let is_queued = queue.iter().skip(1).any(|other| host.is_none_or(|host| other.id == host));
            // Do not wait if the delay would put the tick past its maximum lateness, or if the tick will not
            // be retried anyway.
            let is_last_chance = state
                .unfinished()
                .is_some_and(|last| self.job.verdict(last, false, READ_CLOCK_EVERY * 2).is_some());
            if left.is_zero() || is_last_chance || (is_queued && is_identifiable) {
                *self.postponed.lock() = attempt;
                return Ok(is_queued);
            }
            store.leadership.sleep(left.min(READ_CLOCK_EVERY)).await?;
        }
    }
}
