//! [`Member`]: one process's membership of a group, from joining until it leaves or loses its session.
//!
//! A member runs on the library's runtime. It sends each shard that it wins to the application's runtime as
//! an [`Assignment`].

use std::collections::BTreeMap;
use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use election_core::recipe::{ErrorExt, LeadershipExt, Profile, request_turn, retryable_if, should_log};
use election_core::{
    Backoff, Candidate, CandidateStatus, Elector, Error, ErrorKind, Leader, Leadership, LeadershipHandle,
    Loss, Operation, Result, StopReason,
};
use futures::future::{AbortHandle, BoxFuture, abortable};
use futures::stream::{self, FuturesUnordered};
use futures::{FutureExt, StreamExt};
use metrics::counter;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until};

use super::announcement::{Announcement, Standing};
use super::breaker::Breaker;
use super::gauges::Gauges;
use super::group::ShardGroup;
use super::membership::{keep_record, verify_shards};
use super::quarantine::Quarantine;
use super::roster::Roster;

/// The maximum number of step-down requests that a member has in flight.
const CONCURRENT_REQUESTS: usize = 32;

/// How often a member whose work fails re-evaluates its circuit breaker. The rate is limited because each
/// announced change makes every member read the queue.
const REVIEW_INTERVAL: Duration = Duration::from_secs(1);

/// Work that was told to stop is overdue after its own or the group's watchdog timeout, but no sooner than this.
const MIN_STOP_TIME: Duration = Duration::from_secs(10);

/// A shard that was won, for the application to work on.
pub(super) struct Assignment {
    pub(super) shard: u32,
    pub(super) elector: Arc<dyn Elector>,
    pub(super) leadership: Leadership,
    /// The time at which the work starts. The member owns the shard during the backoff after a failure, so
    /// that the shard does not move.
    pub(super) start: Instant,
    /// Signalled if the work returns `Ok`. The signal must be sent before the leadership is resigned.
    pub(super) succeeded: oneshot::Sender<()>,
}

/// The stages of a membership.
#[derive(Clone, Copy)]
enum Phase {
    /// The member has not seen its own record in the group's queue yet.
    Joining,
    /// The member saw its record at `joined`, and is now checking the group's number of shards.
    Verifying { joined: Instant },
    /// The member is waiting for its settling time, or has settled and has a quota.
    Active { joined: Instant },
    /// The member has no quota, and waits until `by` for other members to take over its shards.
    Leaving { by: Instant, why: StopReason },
}

/// The state of a rebalancing round. In each round, a member below its quota asks owners to step down, lists
/// the owners of all shards, campaigns, and pauses.
enum Round {
    /// No round is in progress, because the member has reached its quota.
    None,
    Listing {
        _requests: Cancel,
    },
    Pausing {
        _timer: Cancel,
        has_won: bool,
    },
}

struct Owned {
    leadership: LeadershipHandle,
    /// Receives a message if the work has returned `Ok`.
    succeeded: oneshot::Receiver<()>,
    state: Work,
}

enum Work {
    Running,
    /// The work was told to stop because another member asked for the shard. The timer fires
    /// [`Event::Overdue`].
    Moving {
        _overdue: Cancel,
    },
    /// The work was told to stop because this membership has ended.
    Stopping,
}

impl Owned {
    fn is_running(&self) -> bool {
        matches!(self.state, Work::Running)
    }

    /// Makes the work's leadership checks fail immediately, even if the work's task is not being polled.
    fn stop(&mut self, why: StopReason) {
        self.state = Work::Stopping;
        self.leadership.stop(why);
    }
}

/// The shards that the member owns or campaigns for. Their total never exceeds the member's limit.
#[derive(Default)]
struct Holdings {
    owned: BTreeMap<u32, Owned>,
    /// The number of owned shards whose work is [running](Work::Running).
    running: u32,
    waiting: BTreeMap<u32, Waiting>,
}

/// Publishes the member's announcement as the value of its record in the group's queue.
struct Announcer {
    next: Announcement,
    max_bytes: usize,
    values: watch::Sender<Bytes>,
}

impl Announcer {
    /// Publishes `next` if it differs from the last published announcement.
    fn send(&self) {
        let value = self.next.encode(self.max_bytes);
        self.values.send_if_modified(|sent| std::mem::replace(sent, value.clone()) != value);
    }
}

struct Waiting {
    _campaign: Cancel,
    /// Whether another member owned this shard when the owners were last listed. If so, the next rebalancing
    /// round asks that owner to step down.
    is_behind: bool,
    /// If this shard was failing on a member when the campaign began, this is the state of that member's
    /// circuit breaker. See [`Roster::fails_on`].
    failed_on: Option<Standing>,
}

enum Event {
    /// The pause between two rebalancing rounds is over. The field is the length of the pause.
    RoundDue(Duration),
    Listed {
        asked: Result<()>,
        owners: Result<Vec<Option<Leader>>>,
        took: Duration,
    },
    Campaigned(u32, Arc<dyn Elector>, Result<Leadership>),
    Asked(u32),
    /// The work has not returned in time after it was told to stop.
    Overdue(u32),
    Ended(u32, Loss),
}

/// Cancels the future of an [`Event`] when dropped.
struct Cancel(AbortHandle);

impl Drop for Cancel {
    fn drop(&mut self) {
        self.0.abort();
    }
}

pub(super) struct Member {
    group: Arc<ShardGroup>,
    /// The candidate with which this member campaigns for shards. The candidate's id is unique to this
    /// member.
    candidate: Candidate,
    ttl: Duration,
    /// How long work may take to stop before it is announced as overdue.
    stop_time: Duration,
    assignments: mpsc::UnboundedSender<Assignment>,

    phase: Phase,
    announcer: Announcer,
    roster: Roster,
    /// The time at which this member last saw a new member join.
    last_join: Instant,

    shards: Holdings,
    round: Round,
    /// The pauses between rounds.
    pauses: Backoff,
    breaker: Breaker,
    quarantine: Option<Quarantine>,
    /// The time of the next circuit breaker review. `None` while no work is failing.
    review_at: Option<Instant>,
    /// The pending events. A cancelled event yields `None`.
    events: FuturesUnordered<BoxFuture<'static, Option<Event>>>,
    gauges: Gauges,
}

impl Member {
    pub(super) fn new(
        group: Arc<ShardGroup>,
        candidate: Candidate,
        profile: &Profile,
        watchdog: Duration,
        assignments: mpsc::UnboundedSender<Assignment>,
    ) -> Self {
        let (ttl, max_bytes) = (profile.ttl, profile.max_waiting_value_bytes);
        let limit = group.limit.unwrap_or(profile.max_leaderships);
        let next = Announcement { shards: group.shards(), limit, ..Announcement::default() };
        let longest_pause = longest_pause(ttl);
        Self {
            candidate,
            ttl,
            stop_time: watchdog.max(MIN_STOP_TIME),
            assignments,
            phase: Phase::Joining,
            announcer: Announcer { values: watch::Sender::new(next.encode(max_bytes)), next, max_bytes },
            roster: Roster::default(),
            last_join: Instant::now(),
            shards: Holdings::default(),
            round: Round::None,
            pauses: Backoff::new(longest_pause.min(Duration::from_millis(20)), longest_pause),
            breaker: Breaker::default(),
            quarantine: None,
            review_at: None,
            events: FuturesUnordered::new(),
            gauges: Gauges::new(group.name()),
            group,
        }
    }

    /// Takes part in the group until `leave` completes or an error occurs. Then tells the work of all shards
    /// to stop, and waits until their leaderships have ended.
    pub(super) async fn run(&mut self, leave: impl Future<Output = StopReason>) -> Result<()> {
        let outcome = self.take_part(leave).await;
        self.end_rounds();
        let why = if let Phase::Leaving { why, .. } = self.phase { why } else { StopReason::Ended };
        self.shards.owned.values_mut().for_each(|owned| owned.stop(why));
        self.shards.running = 0;
        self.gauges.working.set(0);
        while let Some(event) = self.events.next().await {
            match event {
                Some(Event::Asked(shard)) => self.watch(shard),
                Some(Event::Ended(shard, loss)) => self.ended(shard, loss)?,
                _ => {}
            }
        }
        outcome
    }

    /// Ends the leaderships without the application's help, because its runtime hangs. Work that has its own watchdog
    /// is only told to stop, and keeps its shard until it returns or that watchdog fires.
    pub(super) fn stall(self, timeout: Duration) {
        let leaderships = self.shards.owned.values().map(|owned| &owned.leadership);
        leaderships.filter(|it| it.own_watchdog().is_none()).for_each(|leadership| leadership.stall(timeout));
    }

    async fn take_part(&mut self, leave: impl Future<Output = StopReason>) -> Result<()> {
        let group = self.group.clone();
        let mut record = pin!(keep_record(&group, self.candidate.clone(), self.announcer.values.subscribe()));
        let mut verified = pin!(verify_shards(&group));
        let mut leave = pin!(leave);
        let mut queues = group.coordinator.observe_candidates(group.election.as_str());
        // The time at which this member's current wait ends. A new member waits to get its share of the
        // shards, and a leaving member waits for others to take over its shards.
        let mut due = None;
        while !self.has_handed_over() {
            tokio::select! {
                biased;
                Err(error) = &mut record => return Err(error),
                why = &mut leave, if !matches!(self.phase, Phase::Leaving { .. }) => self.begin_leaving(why),
                queue = queues.next() => match queue.unwrap_or_else(|| Err(Error::new(ErrorKind::Closed, Operation::Observe))) {
                    Ok(queue) => self.update_roster(queue)?,
                    Err(error) if error.is_retryable() => self.warn(&error),
                    Err(error) => return Err(error),
                },
                verified = &mut verified, if matches!(self.phase, Phase::Verifying { .. }) => {
                    verified?;
                    if let Phase::Verifying { joined } = self.phase {
                        self.phase = Phase::Active { joined };
                    }
                }
                () = until(due) => {}
                () = until(self.review_at) => self.review(),
                Some(event) = self.events.next() => self.handle(event)?,
            }
            due = match self.phase {
                Phase::Joining | Phase::Verifying { .. } => None,
                Phase::Active { joined } => self.settle(joined),
                Phase::Leaving { by, .. } => Some(by),
            };
            self.gauges.working.set(self.breaker.len().saturating_sub(self.announcer.next.failing.len()));
            if self.shards.running >= self.quota() && !self.retakes_failing_shard() {
                self.end_rounds();
            } else if let Round::None = self.round {
                self.pauses.reset();
                self.begin_round(Vec::new());
            }
        }
        Ok(())
    }

    fn id(&self) -> &str {
        self.candidate.id().as_str()
    }

    fn quota(&self) -> u32 {
        if let Phase::Active { .. } = self.phase { self.roster.quota(self.id()) } else { 0 }
    }

    /// Returns whether the member is campaigning to win back a failing shard between two attempts.
    ///
    /// A member with too many shards should give up failing shards [last](Roster::part), so it must keep this
    /// campaign. Withdrawing it would give away the failing shard instead of the shard that is meant to move.
    fn retakes_failing_shard(&self) -> bool {
        let own = &self.announcer.next;
        let stays = |shard: &u32| own.failing.contains(shard) && !own.gives_up(*shard);
        self.quota() > 0 && self.shards.waiting.keys().any(stays)
    }

    /// Returns the number of shards that are in no member's quota.
    fn left_over(&self) -> u32 {
        self.group.shards() - self.roster.assigned()
    }

    /// Logs and ignores a retryable error in a request about the shards. After a refusal, the member leaves and
    /// rejoins the group. If only this member is refused, the others then take its share.
    fn tolerate(&self, error: Error) -> Result<()> {
        if !error.is_retryable() {
            // The member has joined its group, but to the coordinator each shard is a new election.
            return Err(retryable_if(true, error));
        }
        self.warn(&error);
        Ok(())
    }

    fn warn(&self, error: &Error) {
        if should_log(&error.reason()) {
            tracing::warn!(group = self.group.name(), %error, "cannot balance the shards, retrying");
        }
    }

    fn update_roster(&mut self, queue: Vec<CandidateStatus>) -> Result<()> {
        // A later version that joins behind this member must itself refuse, or use the older format.
        let mut ahead = queue.iter().take_while(|member| member.id != self.id());
        ahead.try_for_each(|member| Announcement::check_format(&member.value))?;
        let before = std::mem::replace(&mut self.roster, Roster::new(self.group.shards(), queue));
        match (self.phase, self.roster.member(self.id())) {
            (Phase::Joining, Some(_)) => self.phase = Phase::Verifying { joined: Instant::now() },
            (Phase::Joining, None) | (_, Some(_)) => {}
            (_, None) => {
                return Err(Loss::Deposed.during(Operation::Campaign).with_election(&self.group.election));
            }
        }
        if self.roster.members.last().is_some_and(|last| before.member(&last.id).is_none()) {
            self.last_join = Instant::now();
        }
        self.quarantine = Quarantine::update(self.quarantine.take(), &before, &self.roster, self.id());
        let (group, wait) = (self.group.name(), self.quarantine.as_ref().map(|it| it.length));
        if std::mem::replace(&mut self.announcer.next.quarantine, wait) != wait {
            self.announcer.send();
            if let Some(wait) = wait {
                tracing::warn!(
                    group,
                    ?wait,
                    "a member left the shard group while its work was failing: new members now wait longer for shards, in \
                     case the failing process keeps restarting and rejoining"
                );
            }
        }
        if self.roster.quotas != before.quotas {
            self.round = Round::None;
            let left_over = self.left_over();
            tracing::info!(
                group,
                members = self.roster.quotas.len(),
                quota = self.roster.quota(self.id()),
                "the number of shards that each member should own has changed"
            );
            if left_over > 0 && !self.roster.quotas.is_empty() {
                tracing::warn!(
                    group,
                    left_over,
                    "some shards have no owner, because every member is at its shard limit: add members, or raise the limit"
                );
            }
        }
        if let Round::None = self.round {
            self.gauges.vacant.set(self.left_over());
        }
        Ok(())
    }

    /// Once this new member has waited long enough to get its share of the shards, announces its rank (its
    /// position in the order in which shards are shared out). Until then, returns the time when the wait ends.
    fn settle(&mut self, joined: Instant) -> Option<Instant> {
        // The roster may assign this member a different rank from the announced rank. Trust the roster only
        // once it reflects this member's latest announcement.
        let own =
            self.roster.member(self.id()).filter(|own| own.announced.rank == self.announcer.next.rank)?;
        let mut rank = own.rank;
        if rank.is_none() {
            let is_cold_start = self.roster.assigned() == 0;
            let mut due = joined.checked_add(self.group.settling_time.max(self.roster.quarantine()))?;
            if is_cold_start {
                due = due.min(self.last_join + self.group.settling_time / 10);
            }
            if Instant::now() < due {
                return Some(due);
            }
            rank = Some(self.roster.next_rank(self.id()));
            let last = self.roster.members.last().filter(|_| is_cold_start);
            self.announcer.next.last_founder = last.map(|last| last.id.clone());
        }
        if std::mem::replace(&mut self.announcer.next.rank, rank) != rank {
            self.announcer.send();
        }
        None
    }

    /// Re-evaluates the circuit breaker, and announces its state and the member's failing shards.
    fn review(&mut self) {
        self.breaker.retain(
            |shard| self.shards.owned.contains_key(&shard),
            |shard| self.shards.waiting.contains_key(&shard),
        );
        let standing = self.breaker.review(&self.roster, self.candidate.id().as_str());
        let group = self.group.name();
        match (std::mem::replace(&mut self.announcer.next.standing, standing), standing) {
            (before, after) if before == after => {}
            (_, Standing::Suspended) => {
                let retry_in = self.breaker.suspension();
                tracing::warn!(
                    group,
                    ?retry_in,
                    keeps = self.breaker.keeps(),
                    "suspending this member because its work keeps failing: giving up the failing shards"
                );
            }
            (_, Standing::Probation) => {
                tracing::info!(
                    group,
                    "this member's suspension has ended: taking one more shard to test whether its work has recovered"
                );
                // Move to the end of the order in which shards are shared out. If there are more members than
                // shards, this member then takes no shard away from a healthy member.
                if self.announcer.next.rank.is_some() && !matches!(self.phase, Phase::Leaving { .. }) {
                    self.announcer.next.rank = Some(self.roster.next_rank(self.id()));
                }
            }
            (Standing::Probation, _) => {
                tracing::info!(
                    group,
                    "this member's trial period after its suspension has ended: taking its full share of shards again"
                )
            }
            _ => {}
        }
        let is_unhealthy = self.breaker.is_unhealthy();
        // Handing over its shards must not make a leaving member look healthy.
        if !self.announcer.next.is_leaving {
            self.announcer.next.is_unhealthy = is_unhealthy;
        }
        self.announcer.next.keeps = self.breaker.keeps();
        self.announcer.next.failing = self.breaker.failing();
        self.announcer.next.avoids = self.breaker.avoids();
        self.announcer.send();
        let is_restarting = self.breaker.len() > self.shards.running as usize;
        let is_well = !is_unhealthy && self.announcer.next.failing.is_empty() && !is_restarting;
        self.review_at = (!is_well).then(|| Instant::now() + REVIEW_INTERVAL);
    }

    fn begin_leaving(&mut self, why: StopReason) {
        tracing::info!(group = self.group.name(), shards = self.shards.running, "leaving the shard group");
        self.phase = Phase::Leaving { by: Instant::now() + self.ttl / 3, why };
        self.announcer.next.is_leaving = true;
        self.announcer.send();
    }

    /// Returns whether a leaving member has finished its handover. If a new member inherits the leaving
    /// member's rank (its position in the order in which shards are shared out), the new member must have
    /// announced that rank. The next owners must also have queued for the leaving member's shards, and asked
    /// it to step down, unless some shards are in no member's quota. The handover also ends at its deadline.
    fn has_handed_over(&self) -> bool {
        let Phase::Leaving { by, .. } = self.phase else { return false };
        let rank = self.announcer.next.rank;
        if rank.is_none() || Instant::now() >= by {
            return true;
        }
        let is_announced = self.roster.member(self.id()).is_some_and(|own| own.announced.is_leaving);
        let awaits_heir = self.roster.members.iter().any(|it| it.rank == rank && it.announced.rank != rank);
        is_announced && !awaits_heir && (self.shards.running == 0 || self.left_over() > 0)
    }

    /// Ends the rounds, and withdraws the waiting candidacies.
    fn end_rounds(&mut self) {
        self.shards.waiting.clear();
        if !matches!(std::mem::replace(&mut self.round, Round::None), Round::None) {
            self.gauges.vacant.set(self.left_over());
        }
    }

    fn start(&self, event: impl Future<Output = Event> + Send + 'static) -> Cancel {
        let (event, handle) = abortable(event);
        self.events.push(event.map(Result::ok).boxed());
        Cancel(handle)
    }

    fn handle(&mut self, event: Option<Event>) -> Result<()> {
        match event {
            None => {}
            // This member won a shard during the pause, so pause again. A new round would list the owners of
            // all shards, which would only slow down the remaining campaigns.
            Some(Event::RoundDue(pause)) if matches!(self.round, Round::Pausing { has_won: true, .. }) => {
                self.pause(pause)
            }
            Some(Event::RoundDue(_)) => {
                let behind = self.shards.waiting.iter().filter(|(_, waiting)| waiting.is_behind);
                self.begin_round(behind.map(|(shard, _)| *shard).collect());
            }
            Some(Event::Listed { asked, owners, took }) => {
                // Even a permission error does not end the membership, because the owned shards are
                // unaffected.
                if let Err(error) = asked {
                    self.warn(&error);
                }
                match owners {
                    Ok(owners) => self.campaign_for_part(&owners)?,
                    Err(error) => self.tolerate(error)?,
                }
                // Pause for longer after a slow listing, which indicates a large group or a busy service.
                let pause = self.pauses.next_delay().max(took.min(self.ttl / 4));
                self.pause(pause);
            }
            Some(Event::Campaigned(shard, elector, won)) => {
                let failed_on = self.shards.waiting.remove(&shard).and_then(|waiting| waiting.failed_on);
                match won {
                    Ok(leadership) => self.assign(shard, elector, leadership, failed_on),
                    Err(error) => self.tolerate(error)?,
                }
            }
            Some(Event::Asked(shard)) => {
                if self.shards.running > self.quota() {
                    self.step_down(shard);
                }
                self.watch(shard);
            }
            Some(Event::Overdue(shard)) => {
                self.announcer.next.overdue.insert(shard);
                self.announcer.send();
            }
            Some(Event::Ended(shard, loss)) => self.ended(shard, loss)?,
        }
        Ok(())
    }

    fn pause(&mut self, pause: Duration) {
        let timer = self.start(sleep(pause).map(move |()| Event::RoundDue(pause)));
        self.round = Round::Pausing { _timer: timer, has_won: false };
    }

    /// Starts a round: asks the owners of the shards in `behind` to step down, and then lists all owners.
    fn begin_round(&mut self, behind: Vec<u32>) {
        let group = self.group.clone();
        let requests = self.start(async move {
            let ask = async |shard| request_turn(&group.coordinator, &group.election_of(shard)).await;
            let answers = stream::iter(behind).map(ask).buffer_unordered(CONCURRENT_REQUESTS);
            // Continue after a failed request, so that one owner cannot keep this member from other shards.
            let asked = answers.fold(Ok(()), async |all: Result<()>, one| all.and(one)).await;
            let began = Instant::now();
            let owners = group.owners().await;
            Event::Listed { asked, owners, took: began.elapsed() }
        });
        self.round = Round::Listing { _requests: requests };
    }

    fn campaign_for_part(&mut self, owners: &[Option<Leader>]) -> Result<()> {
        let id = self.candidate.id().clone();
        let id = id.as_str();
        let mut owners: Vec<_> = owners.iter().map(|owner| owner.as_ref().map(|owner| &*owner.id)).collect();
        // The listing may predate this member's latest wins.
        self.shards.owned.keys().for_each(|shard| owners[*shard as usize] = Some(id));
        // A shard is briefly vacant while its work is being restarted. Count such a shard as this member's.
        for shard in self.shards.waiting.keys().filter(|shard| self.breaker.contains(**shard)) {
            owners[*shard as usize].get_or_insert(id);
        }
        self.gauges.vacant.set(owners.iter().filter(|owner| owner.is_none()).count() as f64);
        let part = self.roster.part(id, &owners);
        self.shards.waiting.retain(|shard, waiting| {
            waiting.is_behind = false;
            part.contains(shard) || owners[*shard as usize] == Some(id)
        });
        for shard in part {
            let is_behind = owners[shard as usize].is_some();
            match self.shards.waiting.get_mut(&shard) {
                Some(waiting) => waiting.is_behind = is_behind,
                None => self.campaign(shard, is_behind)?,
            }
        }
        Ok(())
    }

    fn campaign(&mut self, shard: u32, is_behind: bool) -> Result<()> {
        let elector = self.group.elector(shard)?;
        let candidate = self.candidate.clone();
        let campaign = self.start(async move {
            // Until the work starts, dropping the leadership must hand the shard over at once.
            let won = elector.campaign(candidate).await.inspect(|won| won.set_has_work(false));
            Event::Campaigned(shard, elector, won)
        });
        self.shards.waiting.insert(
            shard,
            Waiting { _campaign: campaign, is_behind, failed_on: self.roster.fails_on(shard) },
        );
        Ok(())
    }

    fn assign(
        &mut self,
        shard: u32,
        elector: Arc<dyn Elector>,
        leadership: Leadership,
        failed_on: Option<Standing>,
    ) {
        let (succeed, succeeded) = oneshot::channel();
        let owned = Owned { leadership: leadership.handle(), succeeded, state: Work::Running };
        self.shards.owned.insert(shard, owned);
        self.shards.running += 1;
        if let Round::Pausing { has_won, .. } = &mut self.round {
            // Winning a shard back after its work failed does not count as progress.
            *has_won |= !self.breaker.contains(shard);
        }
        self.gauges.owned.set(self.shards.owned.len());
        self.watch(shard);
        // If the application is gone, this drops the leadership, which resigns it.
        drop(self.assignments.send(Assignment {
            shard,
            elector,
            leadership,
            start: self.breaker.start(shard, failed_on),
            succeeded: succeed,
        }));
    }

    /// Waits for the next event of an owned shard.
    fn watch(&self, shard: u32) {
        let Some(owned) = self.shards.owned.get(&shard) else { return };
        let (claim, is_running) = (owned.leadership.ignoring_stop(), owned.is_running());
        self.events.push(Box::pin(async move {
            Some(tokio::select! {
                biased;
                loss = claim.ended() => Event::Ended(shard, loss),
                () = claim.turn_requested(), if is_running => Event::Asked(shard),
            })
        }));
    }

    fn step_down(&mut self, shard: u32) {
        let own = self.shards.owned.get(&shard).and_then(|owned| owned.leadership.own_watchdog());
        let overdue = self
            .start(sleep(self.stop_time.max(own.unwrap_or_default())).map(move |()| Event::Overdue(shard)));
        if let Some(owned) = self.shards.owned.get_mut(&shard).filter(|owned| owned.is_running()) {
            owned.state = Work::Moving { _overdue: overdue };
            owned.leadership.grant_turn();
            self.shards.running -= 1;
            self.breaker.remove(shard);
            counter!("election_shards_moved_total", "group" => self.group.name().to_owned()).increment(1);
        }
    }

    fn ended(&mut self, shard: u32, loss: Loss) -> Result<()> {
        let Some(mut owned) = self.shards.owned.remove(&shard) else { return Ok(()) };
        self.gauges.owned.set(self.shards.owned.len());
        if self.announcer.next.overdue.remove(&shard) {
            self.announcer.send();
        }
        if !owned.is_running() {
            return Ok(());
        }
        self.shards.running -= 1;
        self.review_at.get_or_insert_with(|| Instant::now() + REVIEW_INTERVAL);
        if matches!(loss, Loss::Resigned | Loss::Closed | Loss::Stalled) {
            // The work returned without being told to stop, or hung. Campaign for the shard again
            // immediately, without waiting for a listing.
            self.breaker.record(shard, owned.succeeded.try_recv().is_ok());
            self.campaign(shard, false)?;
            if let Round::None = self.round {
                self.pause(longest_pause(self.ttl));
            }
        }
        Ok(())
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.shards.owned.values_mut().for_each(|owned| owned.stop(StopReason::Ended));
    }
}

/// Returns the longest pause between two rebalancing rounds.
fn longest_pause(ttl: Duration) -> Duration {
    (ttl / 4).min(Duration::from_secs(1))
}

async fn until(instant: Option<Instant>) {
    match instant {
        Some(instant) => sleep_until(instant).await,
        None => pending().await,
    }
}
