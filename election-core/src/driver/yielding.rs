//! Yielding: how candidates change the order of the queue without ever having two leaders at once.
//!
//! A candidate *yields* by stepping down as the leader, or by going to the back of the queue. A [`Request`]
//! to yield has no effect by itself, and its sender repeats it for as long as necessary. The receiver first
//! checks that the request is justified, so a late request at worst costs a candidate its place. Only
//! the candidate that would move forward sends requests, and it sends them from the application's task. So a
//! candidate that is dead, partitioned or hung displaces no other candidate.
//!
//! A transfer lasts while its requester leads the hidden election [`transfer_lock`], with the target's key as
//! its value. The transfer succeeds only when the new leader answers a [ping](Request::Ping), because the
//! record of a dead candidate can also become first in the queue.

use std::cmp::Reverse;
use std::fmt;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use tokio::time::{Instant, sleep, sleep_until};

use super::shared::Shared;
use crate::backend::{Backend, CandidateRecord, Mailbox};
use crate::candidate::{Candidate, CandidateExt, ElectionName};
use crate::elector::CandidateStatus;
use crate::error::{Error, ErrorExt, Operation, Result};
use crate::stop_reason::StepDown;
use crate::util::backoff::Backoff;
use crate::util::log_throttle::should_log;

/// How many requests to requeue a candidate has in flight.
const CONCURRENT_REQUESTS: usize = 32;

/// A request to yield. The receiver ignores requests that it cannot parse.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Request<'a> {
    /// Asks a waiting candidate to go to the back of the queue, behind the candidacy with this key and priority.
    /// The priority saves the receiver a listing of the queue.
    Requeue(&'a str, Option<u64>),
    /// Asks the leader to step down for the next candidacy, which has this key. An empty key means any
    /// successor.
    StepDown(&'a str),
    /// Tells the target of a transfer to ask the candidates ahead of it to yield.
    Advance,
    /// Tells the leader that a candidate is waiting for its turn. The leader decides when to step down.
    Turn,
    /// Asks the leader to send a `Pong` to the holder of the transfer lock, which has this key.
    Ping(&'a str),
    /// Answers a `Ping`: the application has received the leadership, which is valid and not stopping.
    Pong,
}

impl<'a> Request<'a> {
    pub(super) fn parse(text: &'a str) -> Option<Self> {
        let mut words = text.split(' ');
        match (words.next()?, words.next().unwrap_or_default()) {
            ("requeue", key) => Some(Self::Requeue(key, words.next().and_then(|word| word.parse().ok()))),
            ("step-down", key) => Some(Self::StepDown(key)),
            ("advance", _) => Some(Self::Advance),
            ("rebalance", _) => Some(Self::Turn),
            ("ping", key) => Some(Self::Ping(key)),
            ("pong", _) => Some(Self::Pong),
            _ => None,
        }
    }
}

impl fmt::Display for Request<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Requeue(key, None) => write!(f, "requeue {key}"),
            Self::Requeue(key, Some(priority)) => write!(f, "requeue {key} {priority}"),
            Self::StepDown("") => f.write_str("step-down"),
            Self::StepDown(key) => write!(f, "step-down {key}"),
            Self::Advance => f.write_str("advance"),
            Self::Turn => f.write_str("rebalance"),
            Self::Ping(key) => write!(f, "ping {key}"),
            Self::Pong => f.write_str("pong"),
        }
    }
}

/// Returns the name of the election that the requester of a transfer in `election` leads.
pub(super) fn transfer_lock(election: &ElectionName) -> ElectionName {
    election.hidden("transfer")
}

/// Sends `request`. Does nothing if the candidate `to` cannot receive requests.
pub(super) async fn send<B: Backend>(
    shared: &Arc<Shared<B>>,
    election: &ElectionName,
    to: &CandidateStatus,
    request: Request<'_>,
) -> Result<()> {
    let Some(key) = to.key.clone() else { return Ok(()) };
    send_to_key(shared, election, key, request).await
}

pub(super) async fn send_to_key<B: Backend>(
    shared: &Arc<Shared<B>>,
    election: &ElectionName,
    key: String,
    request: Request<'_>,
) -> Result<()> {
    let sender = shared.clone();
    let name = election.clone();
    let request = request.to_string();
    let send = async move { sender.backend.send(&sender.sessions, &name, &key, &request).await };
    // A refusal is not retried even in an election that has worked, because requests need a separate permission.
    shared.request(Operation::Transfer, None, send).await.map_err(|error| error.with_election(election))
}

/// Returns the queue position of the candidacy with this key.
pub(super) fn place_of(queue: &[CandidateStatus], key: &str) -> Option<usize> {
    queue.iter().position(|candidate| candidate.key.as_deref() == Some(key))
}

/// Sends and answers the requests to yield for one candidacy of this process. Does not keep the record alive.
pub(super) struct Negotiator<B: Backend> {
    shared: Arc<Shared<B>>,
    election: ElectionName,
    pub(super) key: String,
    mailbox: Mailbox,
}

impl<B: Backend> Negotiator<B> {
    pub(super) fn new(shared: &Arc<Shared<B>>, election: &ElectionName, record: &B::Record) -> Self {
        Self {
            shared: shared.clone(),
            election: election.clone(),
            key: record.key(),
            mailbox: record.mailbox().clone(),
        }
    }

    /// Waits, as the leader, for a request to step down that the current queue justifies.
    pub(super) async fn step_down_requested(self) -> StepDown {
        loop {
            let request = self.mailbox.next().await;
            let Some(Request::StepDown(next)) = Request::parse(&request) else { continue };
            match self.reason_to_step_down(next).await {
                Ok(Some(why)) => return why,
                Ok(None) => {}
                Err(error) => warn(&error),
            }
        }
    }

    async fn reason_to_step_down(&self, key: &str) -> Result<Option<StepDown>> {
        // Read the queue after the transfer lock, so that the queue is as fresh as possible. That makes it
        // more likely that the successor is still queued once the leader's work has stopped.
        let is_transfer = self.is_transfer_to(key).await;
        let queue = self.shared.list(&self.election).await?;
        let [own, next, ..] = &queue[..] else { return Ok(None) };
        if !key.is_empty() && next.key.as_deref() != Some(key) {
            return Ok(None);
        }
        // Allow preemption even if the transfer lock could not be read: priorities need no permission on that
        // lock.
        if !key.is_empty()
            && next.preempts
            && next.priority > own.priority
            && !matches!(is_transfer, Ok(true))
        {
            return Ok(Some(StepDown::Preempted));
        }
        Ok(is_transfer?.then_some(StepDown::Transferred))
    }

    /// Sends and answers requests for a candidate that has been waiting in the queue `since` the given time.
    /// Returns when this candidate should go to the back of the queue, with the reason.
    pub(super) async fn requeue_requested(&self, candidate: &Candidate, since: Instant) -> &'static str {
        let answer = async {
            loop {
                let answered = match Request::parse(&self.mailbox.next().await) {
                    Some(Request::Requeue(key, priority)) => {
                        self.reason_to_requeue(candidate, key, priority).await
                    }
                    Some(Request::Advance) => self.advance_by_transfer(candidate).await.map(|()| None),
                    _ => Ok(None),
                };
                match answered {
                    Ok(Some(why)) => return why,
                    Ok(None) => {}
                    Err(error) => warn(&error),
                }
            }
        };
        tokio::select! {
            biased;
            why = answer => why,
            never = self.advance_by_priority(candidate, since), if candidate.priority() > 0 => never,
        }
    }

    /// Returns why the candidacy with this key is entitled to overtake ours, if it is.
    ///
    /// The sender has seen this candidacy ahead of its own, and two candidacies never change their order. So the queue need
    /// not be listed, which would make the cost of moving many candidates quadratic.
    async fn reason_to_requeue(
        &self,
        own: &Candidate,
        key: &str,
        mut priority: Option<u64>,
    ) -> Result<Option<&'static str>> {
        let target = self.transfer().await;
        match &target {
            Ok(Some(target)) if target == key => {
                return Ok(Some("another candidate is the target of a transfer"));
            }
            // The target of a transfer does not yield. The request may come from a candidate with a higher
            // priority, and have been sent before the transfer began.
            Ok(Some(target)) if *target == self.key && self.is_suspended().await => return Ok(None),
            _ => {}
        }
        if priority.is_none() {
            let queue = self.shared.list(&self.election).await?;
            priority = place_of(&queue, key).map(|place| queue[place].priority);
        }
        // Priorities need no permission on the transfer lock, so they apply even if it could not be read.
        if priority > Some(own.priority()) {
            return Ok(Some("another candidate has a higher priority"));
        }
        target.map(|_| None)
    }

    /// If this candidacy is the target of a transfer, asks the candidates ahead to requeue or to step down.
    async fn advance_by_transfer(&self, candidate: &Candidate) -> Result<()> {
        if !self.is_transfer_to(&self.key).await? {
            return Ok(());
        }
        match self.ahead().await?.as_deref() {
            None | Some([]) => Ok(()),
            Some([leader]) => self.send(leader, Request::StepDown(&self.key)).await,
            Some([_, waiting @ ..]) => self.ask_to_requeue(candidate, waiting.iter().collect()).await,
        }
    }

    /// Asks the candidates ahead that have a lower priority to yield, until none is left. New candidates
    /// always join at the back, so no further requests are needed after that.
    async fn advance_by_priority(&self, candidate: &Candidate, since: Instant) -> ! {
        let ttl = self.shared.backend.options().ttl;
        // Priority only counts after one TTL in the queue, for two reasons. A candidate ahead may be part of
        // the way through timing out a dead leader's session, and displacing it would delay the failover. And
        // a candidate in a crash loop must not displace anyone.
        let may_pass = since + ttl;
        let mut preemption = candidate.preempt_after().map_or(Preemption::Never, Preemption::After);
        if preemption == Preemption::Never {
            sleep_until(may_pass).await;
        }
        let mut backoff = Backoff::new(ttl / 100, ttl);
        let mut may_defer = true;
        loop {
            let step = async {
                let Some(ahead) = self.ahead().await? else { return Ok(()) };
                match Step::next(candidate, &ahead, preemption, Instant::now() >= may_pass, may_defer) {
                    Step::Done => pending().await,
                    Step::Wait => {}
                    Step::WaitForTtl => sleep_until(may_pass).await,
                    Step::Defer => {
                        sleep(ttl).await;
                        may_defer = false;
                    }
                    Step::WaitAsNext(time) => {
                        sleep(time).await;
                        sleep_until(may_pass).await;
                        preemption = Preemption::After(Duration::ZERO);
                        backoff.reset();
                    }
                    Step::Pass(_) | Step::Preempt(_) if self.is_suspended().await => {}
                    Step::Pass(lower) => self.ask_to_requeue(candidate, lower).await?,
                    Step::Preempt(leader) => self.send(leader, Request::StepDown(&self.key)).await?,
                }
                Ok(())
            };
            if let Err(error) = step.await {
                warn(&error);
            }
            sleep(backoff.next_delay()).await;
        }
    }

    /// Asks the `waiting` candidates to requeue, highest priority first, so that they are likely to rejoin in
    /// priority order.
    async fn ask_to_requeue(&self, own: &Candidate, mut waiting: Vec<&CandidateStatus>) -> Result<()> {
        waiting.sort_by_key(|candidate| Reverse(candidate.priority));
        let request = Request::Requeue(&self.key, Some(own.priority()));
        for equals in waiting.chunk_by(|a, b| a.priority == b.priority) {
            let sends: Vec<_> = equals.iter().map(|candidate| self.send(candidate, request)).collect();
            stream::iter(sends).buffered(CONCURRENT_REQUESTS).try_collect::<()>().await?;
        }
        Ok(())
    }

    async fn send(&self, to: &CandidateStatus, request: Request<'_>) -> Result<()> {
        send(&self.shared, &self.election, to, request).await
    }

    /// Lists the candidates ahead of this candidacy. Returns `None` if this candidacy is not listed.
    async fn ahead(&self) -> Result<Option<Vec<CandidateStatus>>> {
        let mut queue = self.shared.list(&self.election).await?;
        Ok(place_of(&queue, &self.key).map(|place| queue.drain(..place).collect()))
    }

    /// Returns the target's key if a transfer is in progress. The key is empty if any successor will do.
    async fn transfer(&self) -> Result<Option<Bytes>> {
        let lock = self.shared.list(&transfer_lock(&self.election)).await?;
        Ok(lock.into_iter().find(|holder| holder.token.is_some()).map(|holder| holder.value))
    }

    async fn is_transfer_to(&self, key: &str) -> Result<bool> {
        Ok(self.transfer().await?.is_some_and(|target| target == key))
    }

    /// Returns whether a transfer is in progress, which suspends priorities. Also checks that the requester
    /// is alive: if the service does not expire sessions itself, the transfer lock outlives a dead requester.
    async fn is_suspended(&self) -> bool {
        match self.transfer().await {
            Ok(None) => false,
            Ok(Some(_)) => self.shared.confirm_leader(&transfer_lock(&self.election)).await.unwrap_or(true),
            // If this process is not allowed to read the lock, priorities still apply.
            Err(error) => error.is_retryable(),
        }
    }
}

/// Whether a candidate asks a leader with a lower priority to step down.
#[derive(Clone, Copy, PartialEq)]
enum Preemption {
    Never,
    /// The candidate preempts once it has been next in line for this much longer.
    After(Duration),
}

/// The next action of a waiting candidate that has a priority.
enum Step<'a> {
    /// The candidate has reached the position that its priority entitles it to.
    Done,
    /// The leader has a lower priority, but candidates that ours cannot overtake are still ahead.
    Wait,
    /// The candidate has not been queued for one TTL yet, so its priority does not count.
    WaitForTtl,
    /// A candidate ahead is about to move the same candidates. If all asked them, the requests would grow quadratically. Ours
    /// asks only if they have not moved after a TTL.
    Defer,
    /// The candidate is next in line, and must remain so for this long before it preempts the leader.
    WaitAsNext(Duration),
    /// The candidate asks these waiting candidates to go to the back of the queue.
    Pass(Vec<&'a CandidateStatus>),
    /// The candidate asks the leader to step down.
    Preempt(&'a CandidateStatus),
}

impl<'a> Step<'a> {
    /// Chooses the next action. `ahead` is the part of the queue that precedes the candidate, and `may_pass`
    /// is whether the candidate has been queued for one TTL.
    fn next(
        candidate: &Candidate,
        ahead: &'a [CandidateStatus],
        preemption: Preemption,
        may_pass: bool,
        may_defer: bool,
    ) -> Self {
        let is_lower = |other: &&CandidateStatus| other.yields() && other.priority < candidate.priority();
        let waiting = ahead.get(1..).unwrap_or_default();
        if waiting.iter().any(|other| is_lower(&other)) {
            let is_peer = |other: &CandidateStatus| may_defer && other.priority >= candidate.priority();
            let behind_peers = waiting.rsplit(is_peer).next().unwrap_or_default();
            return match Vec::from_iter(behind_peers.iter().filter(is_lower)) {
                _ if !may_pass => Self::WaitForTtl,
                lower if lower.is_empty() => Self::Defer,
                lower => Self::Pass(lower),
            };
        }
        match (ahead.first().filter(is_lower), preemption) {
            (None, _) | (_, Preemption::Never) => Self::Done,
            _ if ahead.len() > 1 => Self::Wait,
            (Some(leader), Preemption::After(Duration::ZERO)) if may_pass => Self::Preempt(leader),
            (Some(_), Preemption::After(time)) => Self::WaitAsNext(time),
        }
    }
}

/// Logs a failure to send or handle a request. Nothing more is needed, because the sender repeats its
/// request.
pub(super) fn warn(error: &Error) {
    if should_log(&format!("yield: {}", error.reason())) {
        tracing::warn!(%error, "cannot send or answer a request to step down or requeue: transfers and priorities may take effect late");
    }
}

#[cfg(test)]
mod tests;
