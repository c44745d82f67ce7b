//! Tracks the state of one election for `elect serve`.

use std::{collections::VecDeque, time::Duration};

use anyhow::{Context, Result};
use election::{Candidate, Coordinator, ElectionName, LeadershipHandle, clock, schedule::Counts};
use election_core::backend::should_log;
use futures::{FutureExt, StreamExt, TryFutureExt, TryStreamExt, future::OptionFuture};
use serde::Serialize;
use tokio::{
    sync::{oneshot, watch},
    time::Instant,
};

use super::shutdown_or;
use crate::{
    clock::Timestamp,
    shares::{Shares, find_group},
    state::{self, Leader, Queue, State},
    ticks::Ticks,
};

/// Number of leader changes that are remembered.
const CHANGES: usize = 20;

/// If this process is paused for this long, its watch may have missed changes.
const LONGEST_PAUSE: Duration = Duration::from_secs(3);

/// How often the watch loop wakes up to record that this process is not paused.
const LOOK_EVERY: Duration = Duration::from_millis(250);

/// Maximum interval between reads of a checkpoint while no tick is due, unless `--refresh` is longer.
const WHILE_IDLE: Duration = Duration::from_secs(60);

pub(super) struct Tracker {
    election: ElectionName,
    /// `None` if this process only observes.
    candidate: Option<Candidate>,
    valid_for: Duration,
    known: watch::Sender<Known>,
}

#[derive(Default)]
struct Known {
    backend: Option<&'static str>,
    /// The most recent candidate list.
    read: Queue,
    /// The time at which `read` becomes stale. The watch loop keeps moving this time forward, so it passes only
    /// if the process is paused. The clock keeps counting while the machine is suspended.
    read_expires: Option<clock::Instant>,
    /// Whether the leader has been seen alive since startup or the last outage. Until then, no leader is
    /// reported.
    is_confirmed: bool,
    /// This process's latest leadership, which may have ended.
    own: Option<LeadershipHandle>,
    /// The time at which the last of the `/leader` responses sent so far expires.
    promised_until: Option<Instant>,
    stopping: bool,
    /// Set by a non-retryable error. Cleared after a retry, once the leader has been seen alive and this
    /// process, if it campaigns, is in the queue again.
    failed: bool,
    /// Recent leader changes, newest first.
    changes: VecDeque<Change>,
    since: Option<Since>,
    ticks: Option<Ticks>,
    /// Whether a shard group has this name.
    is_group: bool,
    shares: Option<Shares>,
}

/// The full state of an election, as `/events` sends it.
#[derive(Debug, PartialEq, Serialize)]
pub(super) struct Report {
    pub(super) election: String,
    /// `None` until this process has a coordinator.
    backend: Option<&'static str>,
    #[serde(flatten)]
    pub(super) queue: Queue,
    /// Whether this process leads.
    pub(super) leading: bool,
    /// Whether the state is unknown only because the leader has not been seen alive yet.
    confirming: bool,
    /// Whether the state is unknown because of an error that is not retryable.
    failed: bool,
    /// When the current leader was first seen.
    #[serde(skip_serializing_if = "Option::is_none")]
    since: Option<Since>,
    changes: VecDeque<Change>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ticks: Option<Ticks>,
    /// For a job or a shard group: whether `elect status` would exit with 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    healthy: Option<bool>,
    /// Present if the name refers to a shard group, and `null` while its shares are unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) group: Option<Option<Shares>>,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
struct Change {
    at: Timestamp,
    #[serde(flatten)]
    state: State,
}

/// When this process first saw a leadership. The coordination services do not record when a leadership began.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
struct Since {
    at: Timestamp,
    /// False if the leadership may have begun earlier: before this process started, or during an outage.
    exact: bool,
    #[serde(skip)]
    token: election::FencingToken,
}

/// The response body of `/leader`.
#[derive(Debug, Serialize)]
pub(super) struct Answer {
    election: String,
    #[serde(flatten)]
    state: State,
    pub(super) leading: bool,
    /// How long a client may act as the leader, measured from when it sent the request.
    #[serde(skip_serializing_if = "Option::is_none")]
    valid_for_ms: Option<u128>,
}

impl Tracker {
    pub(super) fn new(election: ElectionName, candidate: Option<Candidate>, valid_for: Duration) -> Self {
        Self { election, candidate, valid_for, known: watch::Sender::default() }
    }

    pub(super) fn election(&self) -> &str {
        self.election.as_str()
    }

    pub(super) fn is_job(&self) -> bool {
        self.known.borrow().ticks.is_some()
    }

    pub(super) fn has_failed(&self) -> bool {
        self.known.borrow().failed
    }

    /// Observes the election and campaigns in it, until `shutdown` completes or either activity fails.
    pub(super) async fn run(
        &self,
        coordinator: &Coordinator,
        refresh: Duration,
        shutdown: impl Future<Output = ()> + Send,
    ) -> Result<()> {
        self.update(|known| known.stopping = false);
        // After a failure, stop the campaign gracefully, as at shutdown. Dropping the campaign would resign
        // while `/leader` responses are still valid.
        let failed = watch::Sender::new(false);
        let fail = |_: &anyhow::Error| {
            failed.send_replace(true);
            self.update(|known| {
                known.failed = true;
                known.read = Queue::default();
                known.is_confirmed = false;
                known.shares = None;
            });
        };
        let shutdown = shutdown.boxed().shared();
        let stop = || shutdown_or(shutdown.clone(), &failed);
        let (read, campaign) = tokio::join!(
            self.follow(coordinator, refresh, stop()).inspect_err(fail),
            self.take_part(coordinator, stop()).inspect_err(fail),
        );
        read.and(campaign)
    }

    /// Watches the queue until `stop`. Also polls the job's progress and the shard owners every `refresh`.
    async fn follow(
        &self,
        coordinator: &Coordinator,
        refresh: Duration,
        stop: impl Future<Output = ()>,
    ) -> Result<()> {
        self.update(|known| known.backend = Some(coordinator.backend_name()));
        tokio::select! {
            // Check `stop` first, so that a new candidate list cannot overwrite the record of a failed
            // campaign.
            biased;
            () = stop => Ok(()),
            failed = self.watch_queue(coordinator) => failed.map(drop),
            never = self.read_ticks(coordinator, refresh) => never,
            never = self.follow_group(coordinator, refresh), if self.candidate.is_none() => never,
        }
    }

    /// Keeps `Known::read` up to date.
    ///
    /// Reports only candidate lists, never leader events. Lists are linearizable, so they arrive in order,
    /// whereas a list and an event could overtake each other. Restarting the watch produces a fresh list.
    async fn watch_queue(&self, coordinator: &Coordinator) -> Result<!> {
        let mut states = state::follow(coordinator.elector(self.election())?);
        let watch = || coordinator.observe_candidates(self.election());
        let confirm = || coordinator.live_candidates(self.election()).boxed();
        let mut lists = watch();
        let mut confirmation = None;
        // True from the check that the leader is alive until the next candidate list arrives. Only that new
        // list counts as confirmed, because an earlier list may name a leader that the check found dead.
        let mut has_confirmed = false;
        let mut expires = clock::Instant::now() + LONGEST_PAUSE;
        loop {
            self.known.send_if_modified(|known| {
                known.read_expires = Some(expires);
                false
            });
            let mut read = tokio::select! {
                listed = lists.next() => match listed.context("the watch on the candidates has ended")? {
                    Ok(candidates) => Some(Queue::from(candidates)),
                    Err(error) if error.is_retryable() => Some(Queue::default()),
                    Err(error) => return Err(error.into()),
                },
                // The leader observer may notice a lost connection first. It also detects a dead leader on
                // backends that do not expire sessions themselves.
                state = states.try_next() => (state? == Some(State::Unknown)).then(|| {
                    lists = watch();
                    Queue::default()
                }),
                Some(confirmed) = OptionFuture::from(confirmation.as_mut()) => {
                    confirmation = None;
                    has_confirmed = match confirmed {
                        Err(error) if !election::Error::is_retryable(&error) => return Err(error.into()),
                        confirmed => confirmed.is_ok(),
                    };
                    lists = watch();
                    None
                }
                () = tokio::time::sleep(LOOK_EVERY) => None,
            };
            let now = clock::Instant::now();
            if now >= expires {
                lists = watch();
                read = Some(Queue::default());
            }
            expires = now + LONGEST_PAUSE;
            let Some(read) = read else { continue };
            let is_reachable = read.state != State::Unknown;
            // After a gap in the watch, confirm the leader again, because it may have died during the gap.
            let is_confirmed = is_reachable && (has_confirmed || self.known.borrow().is_confirmed);
            has_confirmed = false;
            confirmation =
                (is_reachable && !is_confirmed).then(|| confirmation.take().unwrap_or_else(confirm));
            self.update(|known| {
                known.shares.take_if(|_| !read.is_empty());
                known.read = read;
                known.is_confirmed = is_confirmed;
                known.failed &= !(is_confirmed && self.has_joined(&known.read));
            });
        }
    }

    /// Polls the scheduled job's progress, because a checkpoint cannot be watched. While no tick is due, the polling
    /// interval doubles up to a limit. A change of leader resets the interval.
    async fn read_ticks(&self, coordinator: &Coordinator, refresh: Duration) -> ! {
        let token = |known: &Known| known.read.state.leader().map(|leader| leader.token);
        let mut changes = self.known.subscribe();
        let mut pause = refresh;
        let mut counted = Counts::default();
        loop {
            let leader = token(&self.known.borrow());
            let read =
                Ticks::of(self.election(), coordinator.checkpoint(self.election()).await, Duration::ZERO);
            let idle = read
                .as_ref()
                .map_or(Duration::ZERO, |ticks| ticks.as_ref().map_or(WHILE_IDLE, Ticks::idle_for));
            pause = pause.min(idle).min(WHILE_IDLE).max(refresh);
            if let Ok(Some(ticks)) = &read {
                ticks.export(self.election(), &mut counted);
            }
            self.update(|known| known.ticks = read.ok().flatten());
            let changed = changes.wait_for(|known| token(known) != leader).map(drop);
            pause = match tokio::time::timeout(pause, changed).await {
                Ok(()) => refresh,
                Err(_) => pause * 2,
            };
        }
    }

    /// Looks for a shard group with this name, but only while the election has no candidates and no job. An
    /// election in use therefore costs no extra requests. After an outage or a pause, the candidates are
    /// unknown, so the search stops and the known shard owners are discarded.
    async fn follow_group(&self, coordinator: &Coordinator, refresh: Duration) -> ! {
        let mut changes = self.known.subscribe();
        loop {
            let is_unused = |known: &Known| known.read.is_empty() && known.ticks.is_none();
            changes.wait_for(is_unused).map(drop).await;
            tokio::select! {
                biased;
                () = changes.wait_for(|known| !is_unused(known)).map(drop) => {}
                never = self.read_shares(coordinator, refresh) => never,
            }
        }
    }

    /// Polls the shard owners, because watching them would need one watch per shard. Unlike `read_ticks`,
    /// this does not back off while it finds nothing, because no event in this election announces a new
    /// group.
    async fn read_shares(&self, coordinator: &Coordinator, refresh: Duration) -> ! {
        let read = async || {
            let group = find_group(coordinator, self.election()).await?;
            self.update(|known| known.is_group = group.is_some());
            OptionFuture::from(group.as_ref().map(Shares::read)).await.transpose()
        };
        loop {
            let shares = read().await.unwrap_or_else(|error| {
                if !error.is_retryable() && should_log("the shares cannot be read") {
                    tracing::warn!(%error, "cannot read the shard group, so its shard owners are not shown");
                }
                None
            });
            self.update(|known| known.shares = shares);
            tokio::time::sleep(refresh).await;
        }
    }

    /// Campaigns, if this process is a candidate. Returns after `shutdown`, once this process has resigned.
    async fn take_part(
        &self,
        coordinator: &Coordinator,
        shutdown: impl Future<Output = ()> + Send,
    ) -> Result<()> {
        let stop = async {
            shutdown.await;
            self.update(|known| known.stopping = true);
        };
        let Some(candidate) = self.candidate.clone() else {
            stop.await;
            return Ok(());
        };
        // `stop` borrows `self`, so the builder cannot own it. Relay it through a channel.
        let (running, stopped) = oneshot::channel::<()>();
        let worker = coordinator.worker(self.election()).candidate(candidate).stop_on(stopped);
        tokio::select! {
            biased;
            never = stop.map(|()| drop(running)).then(|()| std::future::pending()) => never,
            ended = worker.run(|leadership| self.lead(leadership)) => Ok(ended?),
        }
    }

    async fn lead(&self, leadership: LeadershipHandle) -> Result<(), !> {
        self.update(|known| known.own = Some(leadership.clone()));
        // Losing the leadership drops this future, so notify the subscribers on drop.
        let _ended = OnDrop(|| self.update(|_| {}));
        leadership.cancelled().await;
        if let Some(reason) = leadership.step_down_requested().now_or_never() {
            tracing::info!(event = "stopping", election = self.election(), %reason, "stepping down");
        }
        // This process is shutting down or stepping down, so `answer` no longer reports it as leading. Delay
        // the resignation until all earlier responses have expired, so that the next leader cannot overlap
        // with them.
        let promised_until = self.known.borrow().promised_until;
        if let Some(until) = promised_until {
            tokio::time::sleep_until(until).await;
        }
        Ok(())
    }

    /// Builds the `/leader` response. This process will not resign until the response's `valid_for_ms` has
    /// elapsed.
    pub(super) fn answer(&self) -> Answer {
        let mut state = State::Unknown;
        let mut valid_for = None;
        self.known.send_if_modified(|known| {
            let left;
            (state, left) = known.state();
            valid_for = left.map(|left| left.min(self.valid_for));
            known.promised_until = known.promised_until.max(valid_for.map(|time| Instant::now() + time));
            false
        });
        let valid_for_ms = valid_for.map(|time| time.as_millis());
        Answer { election: self.election.to_string(), state, leading: valid_for.is_some(), valid_for_ms }
    }

    pub(super) fn report(&self) -> Report {
        let known = self.known.borrow();
        let (state, left) = known.state();
        let leader = state.leader();
        let since = known.since.filter(|since| leader.is_some_and(|leader| leader.token == since.token));
        // If the candidate list disagrees about the leader, its waiting candidates are out of date too.
        let read = known.fresh_read();
        let waiting = if state == read.state { read.waiting.clone() } else { Vec::new() };
        let blocked_by = read.blocked_by.clone().filter(|_| state == read.state);
        let is_group = known.is_group && read.state.leader().is_none() && read.waiting.is_empty();
        let ticks = known.ticks.clone().filter(|_| read.state != State::Unknown);
        let shares = known.shares.clone().filter(|_| state == State::Group);
        let is_job_healthy = ticks.as_ref().map(|ticks| ticks.is_healthy(leader.is_some()));
        Report {
            healthy: shares.as_ref().map(Shares::is_healthy).or(is_job_healthy),
            election: self.election.to_string(),
            backend: known.backend,
            confirming: state == State::Unknown && read.state.leader().is_some() && !known.is_confirmed,
            failed: known.failed,
            queue: Queue { state, waiting, blocked_by },
            leading: left.is_some(),
            since,
            changes: known.changes.clone(),
            ticks,
            group: is_group.then_some(shares),
        }
    }

    /// Returns whether this process is in `queue`. Always true for a process that only observes.
    fn has_joined(&self, queue: &Queue) -> bool {
        self.candidate.as_ref().is_none_or(|own| {
            let leader = queue.state.leader().map(|leader| &leader.candidate);
            leader.into_iter().chain(&queue.waiting).any(|queued| queued.id == own.id().as_str())
        })
    }

    /// Returns the reason why this process would be unable to lead now, or `None` if it is ready.
    pub(super) fn obstacle(&self) -> Option<&'static str> {
        let known = self.known.borrow();
        if known.failed {
            Some("failed: see the log")
        } else if known.stopping {
            Some("shutting down")
        } else if known.state().1.is_some() {
            None
        } else if known.fresh_read().state == State::Unknown {
            Some("the coordination service cannot be reached")
        } else if !self.has_joined(&known.read) {
            Some("not a candidate: this process is still joining the election, or `--health-cmd` has failed")
        } else {
            None
        }
    }

    /// Returns a stream that yields whenever the report may have changed.
    pub(super) fn updates(&self) -> impl futures::Stream<Item = ()> + Send + use<> {
        let next =
            |mut known: watch::Receiver<Known>| async { known.changed().await.ok().map(|()| ((), known)) };
        futures::stream::unfold(self.known.subscribe(), next)
    }

    fn update(&self, change: impl FnOnce(&mut Known)) {
        self.known.send_modify(|known| {
            change(known);
            known.record_change(self.election());
        });
    }
}

impl Known {
    fn fresh_read(&self) -> &Queue {
        static UNKNOWN: Queue = Queue { state: State::Unknown, waiting: Vec::new(), blocked_by: None };
        if self.read_expires.is_some_and(|expires| clock::Instant::now() < expires) {
            &self.read
        } else {
            &UNKNOWN
        }
    }

    /// Returns the election's state and, if this process leads, the time until its deadline.
    ///
    /// The local leadership handle takes precedence over the candidate list, which may predate the start or
    /// the end of that leadership.
    fn state(&self) -> (State, Option<Duration>) {
        if let Some(own) = &self.own
            && let Ok(deadline) = own.valid_until()
        {
            let mut candidate = state::Candidate::new(own.candidate().id().as_str(), own.candidate().value());
            candidate.priority = own.candidate().priority();
            let left = deadline.saturating_duration_since(own.now());
            return (State::Elected(Leader { candidate, token: own.token() }), Some(left));
        }
        let ended =
            self.own.as_ref().filter(|own| own.ignoring_stop().check().is_err()).map(LeadershipHandle::token);
        match &self.fresh_read().state {
            State::Elected(leader) if !self.is_confirmed || Some(leader.token) == ended => {
                (State::Unknown, None)
            }
            State::Vacant if self.is_group && self.read.is_empty() => (State::Group, None),
            state => (state.clone(), None),
        }
    }

    fn record_change(&mut self, election: &str) {
        let (state, _) = self.state();
        let before = self.changes.front().map_or(&State::Unknown, |change| &change.state);
        let token = |state: &State| state.leader().map(|leader| leader.token);
        // A leader that changes its value stays the same leader.
        if state == *before || token(&state).is_some_and(|now| Some(now) == token(before)) {
            return;
        }
        let at = Timestamp::now();
        if let Some(leader) = state.leader()
            && self.since.is_none_or(|since| since.token != leader.token)
        {
            self.since = Some(Since { at, exact: *before != State::Unknown, token: leader.token });
            metrics::counter!("elect_leaders_total", "election" => election.to_owned()).increment(1);
        }
        match &state {
            State::Elected(Leader { candidate, token }) => {
                tracing::info!(election, leader = candidate.id, %token, "the election has a leader");
            }
            State::Vacant => tracing::info!(election, "the election has no leader"),
            State::Group => {
                tracing::info!(group = election, "the name refers to a shard group, not an election")
            }
            State::Unknown if self.stopping => {}
            State::Unknown => tracing::warn!(election, "the leader is unknown"),
        }
        self.changes.push_front(Change { at, state });
        self.changes.truncate(CHANGES);
    }
}

struct OnDrop<F: FnMut()>(F);

impl<F: FnMut()> Drop for OnDrop<F> {
    fn drop(&mut self) {
        (self.0)();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    use election::{memory::Service, schedule::Job};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_shutdown_waits_for_a_long_promise() -> Result<()> {
        let service = Service::builder().clock(election::clock::TokioClock::new()).build()?;
        let tracker = Tracker::new("e".parse()?, None, Duration::ZERO);
        let until = tokio::time::Instant::now() + Duration::from_secs(90);
        tracker.update(|known| known.promised_until = Some(until));
        let shutdown = tokio::time::sleep(Duration::from_secs(1));
        service.connect().worker("e").stop_on(shutdown).run(|it| tracker.lead(it)).await?;
        assert!(tokio::time::Instant::now() >= until);
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_job_is_read_once_a_minute() -> Result<()> {
        let service = Service::builder().clock(election::clock::TokioClock::new()).build()?;
        let coordinator = service.connect();
        let job = Job::new(&coordinator, "e", "CRON_TZ=UTC @yearly".parse()?)?;
        job.run_once(async |_| anyhow::Ok(())).await?;
        let reads = Arc::new(AtomicUsize::new(0));
        let counter = reads.clone();
        election::memory::fail_requests(&coordinator, move |operation| {
            counter.fetch_add(usize::from(operation == election_core::Operation::Checkpoint), Relaxed);
            None
        });
        let tracker = Tracker::new("e".parse()?, None, Duration::ZERO);
        let hour = tokio::time::sleep(Duration::from_hours(1));
        tracker.follow(&coordinator, Duration::from_secs(1), hour).await?;
        assert!(tracker.is_job() && (60..70).contains(&reads.load(Relaxed)), "{reads:?}");
        Ok(())
    }

    #[tokio::test]
    async fn a_read_ends_the_failure_of_an_observer_but_not_of_a_candidate() -> Result<()> {
        let service = Service::builder().build()?;
        let coordinator: Coordinator = service.connect();
        for candidate in [None, Some(Candidate::new("own")?)] {
            let tracker = Tracker::new("e".parse()?, candidate, Duration::ZERO);
            tracker.update(|known| known.failed = true);
            let mut changes = tracker.known.subscribe();
            let confirmed = changes.wait_for(|known| known.is_confirmed).map(drop);
            tracker.follow(&coordinator, Duration::from_secs(1), confirmed).await?;
            assert_eq!(tracker.has_failed(), tracker.candidate.is_some());
        }
        Ok(())
    }
}
