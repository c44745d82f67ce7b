//! [`Member`]: one process's part in a group, from its join until it leaves or loses its session.
//!
//! It runs on the library's runtime, and hands each shard that it wins to the application's as an [`Assignment`].

use std::collections::BTreeMap;
use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{AbortHandle, BoxFuture, abortable};
use futures::stream::{self, FuturesUnordered};
use futures::{FutureExt, StreamExt};
use metrics::{Gauge, counter, gauge};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until};

use super::announcement::{Announcement, Standing};
use super::breaker::Breaker;
use super::group::ShardGroup;
use super::membership::{keep_record, verify_shards};
use super::roster::Roster;
use crate::backoff::Backoff;
use crate::candidate::Candidate;
use crate::deadline::Loss;
use crate::elector::{CandidateStatus, Elector, Profile};
use crate::error::{Error, Kind, Operation, Result};
use crate::leader::Leader;
use crate::leadership::{Leadership, LeadershipHandle};
use crate::log_throttle::log_due;

/// How many requests to step down a member has in flight.
const CONCURRENT_REQUESTS: usize = 32;

/// How often a member whose work fails reviews its standing. Each change costs every member a read of the queue.
const REVIEW_INTERVAL: Duration = Duration::from_secs(1);

/// Work that was told to stop is overdue after the group's watchdog timeout, but no sooner than this.
const MIN_STOP_TIME: Duration = Duration::from_secs(10);

/// A shard that was won, for the application to work on.
pub(super) struct Assignment {
    pub(super) shard: u32,
    pub(super) elector: Arc<dyn Elector>,
    pub(super) leadership: Leadership,
    /// When the work starts. During the pause after a failure the shard has an owner, so that it stays where it is.
    pub(super) start: Instant,
    /// Completes when the work should stop.
    pub(super) stop: oneshot::Receiver<()>,
    /// To be sent if the work returns `Ok`, before the resignation.
    pub(super) succeeded: oneshot::Sender<()>,
}

struct Owned {
    leadership: LeadershipHandle,
    /// `None` once the work was told to stop.
    stop: Option<oneshot::Sender<()>>,
    succeeded: oneshot::Receiver<()>,
    /// The timer for [`Event::Overdue`], while the shard moves.
    overdue: Option<Cancel>,
}

impl Owned {
    /// Makes the work's checks fail at once, even if its task does not get to run.
    fn stop(&mut self) {
        self.stop = None;
        self.leadership.stop();
    }
}

struct Waiting {
    _campaign: Cancel,
    /// Whether the last listing showed another owner, which is then asked to step down.
    is_behind: bool,
    /// [`Roster::fails_on`] when the campaign began.
    failed_on: Option<Standing>,
}

enum Event {
    /// A pause of this length is over.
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
    /// The candidate for shards. Its id is unique to this member.
    candidate: Candidate,
    ttl: Duration,
    /// How long work may take to stop before it is announced as overdue.
    stop_time: Duration,
    max_value_bytes: usize,
    assignments: mpsc::UnboundedSender<Assignment>,

    announcement: Announcement,
    values: watch::Sender<Bytes>,
    roster: Roster,
    /// When it first saw itself in the roster.
    joined: Option<Instant>,
    /// When it last saw a new member.
    last_join: Instant,
    /// Whether the group is known to have this number of shards. It has no quota before.
    is_verified: bool,
    /// While it is leaving: until when it waits for successors.
    leave_by: Option<Instant>,

    /// Together with `waiting`, never more than the limit.
    owned: BTreeMap<u32, Owned>,
    /// The number of owned shards that are not stopping.
    active: u32,
    waiting: BTreeMap<u32, Waiting>,
    breaker: Breaker,
    /// `None` while all is well.
    review_at: Option<Instant>,
    /// `None` is an event that was cancelled.
    events: FuturesUnordered<BoxFuture<'static, Option<Event>>>,
    /// The round in progress, or the pause before it. There are rounds only while the member is below its quota.
    round: Option<Cancel>,
    pauses: Backoff,
    /// Whether it has won a new shard since the pause began.
    has_won: bool,

    owned_gauge: Gauge,
    vacant_gauge: Gauge,
    working_gauge: Gauge,
    /// This member's part of that gauge.
    working: usize,
}

impl Member {
    pub(super) fn new(
        group: Arc<ShardGroup>,
        candidate: Candidate,
        profile: &Profile,
        watchdog: Duration,
        assignments: mpsc::UnboundedSender<Assignment>,
    ) -> Self {
        let (ttl, max_value_bytes) = (profile.ttl, profile.max_waiting_value_bytes);
        let limit = group.limit.unwrap_or(profile.shard_limit);
        let announcement = Announcement { shards: group.shards(), limit, ..Announcement::default() };
        let longest_pause = longest_pause(ttl);
        Self {
            candidate,
            ttl,
            stop_time: watchdog.max(MIN_STOP_TIME),
            max_value_bytes,
            assignments,
            values: watch::Sender::new(announcement.encode(max_value_bytes)),
            announcement,
            roster: Roster::default(),
            joined: None,
            last_join: Instant::now(),
            is_verified: false,
            leave_by: None,
            owned: BTreeMap::new(),
            active: 0,
            waiting: BTreeMap::new(),
            breaker: Breaker::default(),
            review_at: None,
            events: FuturesUnordered::new(),
            round: None,
            pauses: Backoff::new(longest_pause.min(Duration::from_millis(20)), longest_pause),
            has_won: false,
            owned_gauge: gauge!("election_shards_owned", "group" => group.name().to_owned()),
            vacant_gauge: gauge!("election_shards_vacant", "group" => group.name().to_owned()),
            working_gauge: gauge!("election_shards_working", "group" => group.name().to_owned()),
            working: 0,
            group,
        }
    }

    /// Is a member until `leave` completes or an error occurs. Then stops all its shards, and waits until they have ended.
    pub(super) async fn run(&mut self, leave: impl Future<Output = ()>) -> Result<()> {
        let outcome = self.take_part(leave).await;
        self.rest();
        self.owned.values_mut().for_each(Owned::stop);
        self.active = 0;
        self.set_working(0);
        while let Some(event) = self.events.next().await {
            match event {
                Some(Event::Asked(shard)) => self.watch(shard),
                Some(Event::Ended(shard, loss)) => self.ended(shard, loss)?,
                _ => {}
            }
        }
        outcome
    }

    /// Ends all leaderships without the application's help, because its runtime hangs.
    pub(super) fn stall(self, timeout: Duration) {
        self.owned.values().for_each(|owned| owned.leadership.stall(timeout));
    }

    async fn take_part(&mut self, leave: impl Future<Output = ()>) -> Result<()> {
        let group = self.group.clone();
        let mut record = pin!(keep_record(&group, self.candidate.id().clone(), self.values.subscribe()));
        let mut verified = pin!(verify_shards(&group));
        let mut leave = pin!(leave);
        let mut queues = group.coordinator.observe_candidates(group.election.as_str());
        let mut settle_at = None;
        while !self.has_handed_over() {
            tokio::select! {
                biased;
                Err(error) = &mut record => return Err(error),
                () = &mut leave, if self.leave_by.is_none() => self.begin_leaving(),
                queue = queues.next() => match queue.unwrap_or_else(|| Err(Error::new(Kind::Closed, Operation::Observe))) {
                    Ok(queue) => self.update_roster(queue)?,
                    Err(error) => self.tolerate(error)?,
                },
                verified = &mut verified, if self.joined.is_some() && !self.is_verified => {
                    verified?;
                    self.is_verified = true;
                }
                () = until(self.leave_by.or(settle_at)) => {}
                () = until(self.review_at) => self.review(),
                Some(event) = self.events.next() => self.handle(event)?,
            }
            settle_at = self.settle();
            self.set_working(self.breaker.len().saturating_sub(self.announcement.failing.len()));
            if self.active >= self.quota() {
                self.rest();
            } else if self.round.is_none() {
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
        if self.is_verified && !self.announcement.is_leaving { self.roster.quota(self.id()) } else { 0 }
    }

    fn announce(&self) {
        let value = self.announcement.encode(self.max_value_bytes);
        self.values.send_if_modified(|sent| std::mem::replace(sent, value.clone()) != value);
    }

    fn set_working(&mut self, shards: usize) {
        self.working_gauge.increment(shards as f64 - self.working as f64);
        self.working = shards;
    }

    /// Returns the number of shards that are in no member's quota.
    fn left_over(&self) -> u32 {
        self.group.shards() - self.roster.assigned()
    }

    /// Logs a retryable error, and returns any other.
    fn tolerate(&self, error: Error) -> Result<()> {
        if !error.is_retryable() {
            return Err(error);
        }
        self.warn(&error);
        Ok(())
    }

    fn warn(&self, error: &Error) {
        if log_due(&error.reason()) {
            tracing::warn!(group = self.group.name(), %error, "cannot balance the shards, retrying");
        }
    }

    fn update_roster(&mut self, queue: Vec<CandidateStatus>) -> Result<()> {
        let before = std::mem::replace(&mut self.roster, Roster::new(self.group.shards(), queue));
        if self.roster.member(self.id()).is_some() {
            self.joined.get_or_insert_with(Instant::now);
        } else if self.joined.is_some() {
            return Err(Loss::Deposed.during(Operation::Campaign).with_election(&self.group.election));
        }
        if self.roster.members.last().is_some_and(|last| before.member(&last.id).is_none()) {
            self.last_join = Instant::now();
        }
        if self.roster.quotas != before.quotas {
            self.round = None;
            let (group, left_over) = (self.group.name(), self.left_over());
            tracing::info!(
                group,
                members = self.roster.quotas.len(),
                quota = self.roster.quota(self.id()),
                "new quotas"
            );
            if left_over > 0 && !self.roster.quotas.is_empty() {
                tracing::warn!(
                    group,
                    left_over,
                    "the members' limits leave shards without an owner: add members, or raise the limit"
                );
            }
        }
        if self.round.is_none() {
            self.vacant_gauge.set(self.left_over());
        }
        Ok(())
    }

    /// Announces a rank if that is due, or returns when it will be.
    fn settle(&mut self) -> Option<Instant> {
        let joined = self.joined.filter(|_| self.is_verified && !self.announcement.is_leaving)?;
        // The roster must have seen this member's latest rank to correct it.
        let own = self.roster.member(self.id()).filter(|own| own.announced.rank == self.announcement.rank)?;
        let mut rank = own.rank;
        if rank.is_none() {
            let is_cold_start = self.roster.assigned() == 0;
            let mut due = joined.checked_add(self.group.settling_time)?;
            if is_cold_start {
                due = due.min(self.last_join + self.group.settling_time / 10);
            }
            if Instant::now() < due {
                return Some(due);
            }
            rank = Some(self.roster.next_rank(self.id()));
            let last = self.roster.members.last().filter(|_| is_cold_start);
            self.announcement.last_founder = last.map(|last| last.id.clone());
        }
        if std::mem::replace(&mut self.announcement.rank, rank) != rank {
            self.announce();
        }
        None
    }

    /// Announces which shards fail, and what follows for this member's quota.
    fn review(&mut self) {
        self.breaker
            .retain(|shard| self.owned.contains_key(&shard), |shard| self.waiting.contains_key(&shard));
        let standing = self.breaker.review(&self.roster, self.candidate.id().as_str());
        let group = self.group.name();
        match (std::mem::replace(&mut self.announcement.standing, standing), standing) {
            (before, after) if before == after => {}
            (_, Standing::Suspended) => {
                let retry_in = self.breaker.suspension();
                tracing::warn!(
                    group,
                    ?retry_in,
                    keeps = self.breaker.keeps(),
                    "the work keeps failing in this member: giving up the quota for the shards that fail"
                );
            }
            (_, Standing::Probation) => {
                tracing::info!(group, "on probation: trying the work with one more shard");
                // The last, so that it displaces no member if there are more members than shards.
                if self.announcement.rank.is_some() && !self.announcement.is_leaving {
                    self.announcement.rank = Some(self.roster.next_rank(self.id()));
                }
            }
            (Standing::Probation, _) => {
                tracing::info!(group, "taking a full quota again")
            }
            _ => {}
        }
        self.announcement.keeps = self.breaker.keeps();
        self.announcement.failing = self.breaker.failing();
        self.announcement.avoids = self.breaker.avoids();
        self.announce();
        let is_restarting = self.breaker.len() > self.active as usize;
        let is_well = standing == Standing::Good && self.announcement.failing.is_empty() && !is_restarting;
        self.review_at = (!is_well).then(|| Instant::now() + REVIEW_INTERVAL);
    }

    fn begin_leaving(&mut self) {
        tracing::info!(group = self.group.name(), shards = self.active, "leaving the shard group");
        self.leave_by = Some(Instant::now() + self.ttl / 3);
        self.announcement.is_leaving = true;
        self.announce();
    }

    /// A member that is leaving keeps its record until its heir has announced the rank, and keeps working until the
    /// successors have queued and asked.
    fn has_handed_over(&self) -> bool {
        let Some(leave_by) = self.leave_by else { return false };
        let rank = self.announcement.rank;
        if rank.is_none() || Instant::now() >= leave_by {
            return true;
        }
        let is_announced = self.roster.member(self.id()).is_some_and(|own| own.announced.is_leaving);
        let awaits_heir = self.roster.members.iter().any(|it| it.rank == rank && it.announced.rank != rank);
        is_announced && !awaits_heir && (self.active == 0 || self.left_over() > 0)
    }

    /// Ends the rounds, and withdraws the waiting candidacies.
    fn rest(&mut self) {
        self.waiting.clear();
        if self.round.take().is_some() {
            self.vacant_gauge.set(self.left_over());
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
            // A listing reads all shards, and would only slow down the campaigns that are succeeding.
            Some(Event::RoundDue(pause)) if self.has_won => self.pause(pause),
            Some(Event::RoundDue(_)) => {
                let behind = self.waiting.iter().filter(|(_, waiting)| waiting.is_behind);
                self.begin_round(behind.map(|(shard, _)| *shard).collect());
            }
            Some(Event::Listed { asked, owners, took }) => {
                // Not even a missing right ends the member: the shards that it has are unaffected.
                if let Err(error) = asked {
                    self.warn(&error);
                }
                match owners {
                    Ok(owners) => self.campaign_for_part(&owners)?,
                    Err(error) => self.tolerate(error)?,
                }
                // A slow listing means a large group or a busy service.
                let pause = self.pauses.next_delay().max(took.min(self.ttl / 4));
                self.pause(pause);
            }
            Some(Event::Campaigned(shard, elector, won)) => {
                let failed_on = self.waiting.remove(&shard).and_then(|waiting| waiting.failed_on);
                match won {
                    Ok(leadership) => self.assign(shard, elector, leadership, failed_on),
                    Err(error) => self.tolerate(error)?,
                }
            }
            Some(Event::Asked(shard)) => {
                if self.active > self.quota() {
                    self.step_down(shard);
                }
                self.watch(shard);
            }
            Some(Event::Overdue(shard)) => {
                self.announcement.overdue.insert(shard);
                self.announce();
            }
            Some(Event::Ended(shard, loss)) => self.ended(shard, loss)?,
        }
        Ok(())
    }

    fn pause(&mut self, pause: Duration) {
        self.has_won = false;
        self.round = Some(self.start(sleep(pause).map(move |()| Event::RoundDue(pause))));
    }

    /// A round asks the owners of `behind` to step down, and then lists all owners.
    fn begin_round(&mut self, behind: Vec<u32>) {
        let group = self.group.clone();
        self.round = Some(self.start(async move {
            let ask = async |shard| group.coordinator.request_rebalance(&group.election_of(shard)).await;
            let answers = stream::iter(behind).map(ask).buffer_unordered(CONCURRENT_REQUESTS);
            // An owner that cannot be asked must not keep this member from other shards.
            let asked = answers.fold(Ok(()), async |all: Result<()>, one| all.and(one)).await;
            let began = Instant::now();
            let owners = group.owners().await;
            Event::Listed { asked, owners, took: began.elapsed() }
        }));
    }

    fn campaign_for_part(&mut self, owners: &[Option<Leader>]) -> Result<()> {
        let id = self.candidate.id().clone();
        let id = id.as_str();
        let mut owners: Vec<_> = owners.iter().map(|owner| owner.as_ref().map(|owner| &*owner.id)).collect();
        // The listing may be older than a win.
        self.owned.keys().for_each(|shard| owners[*shard as usize] = Some(id));
        // A shard whose work starts again is vacant for a moment.
        for shard in self.waiting.keys().filter(|shard| self.breaker.contains(**shard)) {
            owners[*shard as usize].get_or_insert(id);
        }
        self.vacant_gauge.set(owners.iter().filter(|owner| owner.is_none()).count() as f64);
        let part = self.roster.part(id, &owners);
        self.waiting.retain(|shard, waiting| {
            waiting.is_behind = false;
            part.contains(shard) || owners[*shard as usize] == Some(id)
        });
        for shard in part {
            let is_behind = owners[shard as usize].is_some();
            match self.waiting.get_mut(&shard) {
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
            let won = elector.campaign(candidate).await;
            Event::Campaigned(shard, elector, won)
        });
        self.waiting.insert(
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
        leadership.mark_as_shard();
        let (stop, stopped) = oneshot::channel();
        let (succeed, succeeded) = oneshot::channel();
        let owned = Owned { leadership: leadership.handle(), stop: Some(stop), succeeded, overdue: None };
        self.owned.insert(shard, owned);
        self.active += 1;
        self.has_won |= !self.breaker.contains(shard);
        self.owned_gauge.increment(1);
        self.watch(shard);
        // If the application is gone, this drops the leadership, which resigns it.
        drop(self.assignments.send(Assignment {
            shard,
            elector,
            leadership,
            start: self.breaker.start(shard, failed_on),
            stop: stopped,
            succeeded: succeed,
        }));
    }

    /// Waits for the next event of an owned shard.
    fn watch(&self, shard: u32) {
        let Some(owned) = self.owned.get(&shard) else { return };
        let (leadership, is_active) = (owned.leadership.clone(), owned.stop.is_some());
        self.events.push(Box::pin(async move {
            Some(tokio::select! {
                biased;
                loss = leadership.ended() => Event::Ended(shard, loss),
                () = leadership.rebalance_requested(), if is_active => Event::Asked(shard),
            })
        }));
    }

    fn step_down(&mut self, shard: u32) {
        let overdue = self.start(sleep(self.stop_time).map(move |()| Event::Overdue(shard)));
        if let Some(owned) = self.owned.get_mut(&shard).filter(|owned| owned.stop.is_some()) {
            owned.overdue = Some(overdue);
            owned.leadership.grant_rebalance();
            owned.stop();
            self.active -= 1;
            self.breaker.remove(shard);
            counter!("election_shards_moved_total", "group" => self.group.name().to_owned()).increment(1);
        }
    }

    fn ended(&mut self, shard: u32, loss: Loss) -> Result<()> {
        let Some(mut owned) = self.owned.remove(&shard) else { return Ok(()) };
        self.owned_gauge.decrement(1);
        if self.announcement.overdue.remove(&shard) {
            self.announce();
        }
        if owned.stop.is_none() {
            return Ok(());
        }
        self.active -= 1;
        self.review_at.get_or_insert_with(|| Instant::now() + REVIEW_INTERVAL);
        if matches!(loss, Loss::Closed | Loss::Stalled) {
            // The work has returned by itself, or hung. To take the shard again needs no listing.
            self.breaker.record(shard, owned.succeeded.try_recv().is_ok());
            self.campaign(shard, false)?;
            if self.round.is_none() {
                self.pause(longest_pause(self.ttl));
            }
        }
        Ok(())
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.owned.values_mut().for_each(Owned::stop);
        self.owned_gauge.decrement(self.owned.len() as f64);
        self.vacant_gauge.set(0);
        self.set_working(0);
    }
}

/// Between two rounds.
fn longest_pause(ttl: Duration) -> Duration {
    (ttl / 4).min(Duration::from_secs(1))
}

async fn until(instant: Option<Instant>) {
    match instant {
        Some(instant) => sleep_until(instant).await,
        None => pending().await,
    }
}
