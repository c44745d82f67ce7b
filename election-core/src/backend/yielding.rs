//! Yielding: how candidates change the order of the queue without a moment of two leaders.
//!
//! A [`Request`] ends nothing by itself, and its sender repeats it while it is needed. The receiver first reads whether
//! the queue bears it out, so one that comes late or twice is harmless. Only the candidate that is to gain asks, and
//! from the application's task: one that is dead, cut off or hangs moves no other.
//!
//! A transfer lasts while its requester leads the hidden election [`transfer_lock`], with the target's key as its value.
//! It has succeeded when the new leader answers a [ping](Request::Ping), since the record of a dead one can be first too.

use std::cmp::Reverse;
use std::convert::Infallible;
use std::fmt;
use std::future::pending;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep, sleep_until};

use super::candidacy::leader_record;
use super::mailbox::Responder;
use super::shared::Shared;
use super::{Backend, CandidateRecord, Mailbox};
use crate::backoff::Backoff;
use crate::candidate::{Candidate, ElectionName};
use crate::elector::CandidateStatus;
use crate::error::{Error, Operation, Result};
use crate::leadership::{Leadership, LeadershipHandle};
use crate::log_throttle::log_due;
use crate::step_down::StepDown;

/// A request to yield. The receiver ignores one that it cannot parse.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Request<'a> {
    /// To a waiting candidate: go to the back, behind the candidacy with this key.
    Requeue(&'a str),
    /// To the leader: make way for the next candidacy, which has this key. Without one, for any.
    StepDown(&'a str),
    /// To the target of a transfer: ask those before you to yield.
    Advance,
    /// To the owner of a shard, or the leader of a job: a candidate waits for its turn.
    Rebalance,
    /// To the leader: answer the holder of the transfer's lock, which has this key.
    Ping(&'a str),
    /// The answer: the application has collected the leadership, which is valid and not stopping.
    Pong,
}

impl<'a> Request<'a> {
    pub(super) fn parse(text: &'a str) -> Option<Self> {
        let mut words = text.split(' ');
        match (words.next()?, words.next().unwrap_or_default()) {
            ("requeue", key) => Some(Self::Requeue(key)),
            ("step-down", key) => Some(Self::StepDown(key)),
            ("advance", _) => Some(Self::Advance),
            ("rebalance", _) => Some(Self::Rebalance),
            ("ping", key) => Some(Self::Ping(key)),
            ("pong", _) => Some(Self::Pong),
            _ => None,
        }
    }
}

impl fmt::Display for Request<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Requeue(key) => write!(f, "requeue {key}"),
            Self::StepDown("") => f.write_str("step-down"),
            Self::StepDown(key) => write!(f, "step-down {key}"),
            Self::Advance => f.write_str("advance"),
            Self::Rebalance => f.write_str("rebalance"),
            Self::Ping(key) => write!(f, "ping {key}"),
            Self::Pong => f.write_str("pong"),
        }
    }
}

/// Returns the name of the election that the requester of a transfer in `election` leads.
pub(super) fn transfer_lock(election: &ElectionName) -> ElectionName {
    election.hidden("transfer")
}

/// Sends `request`, unless its receiver takes none.
pub(super) async fn send<B: Backend>(
    shared: &Arc<Shared<B>>,
    election: &ElectionName,
    to: &CandidateStatus,
    request: Request<'_>,
) -> Result<()> {
    let Some(key) = to.key.clone() else { return Ok(()) };
    send_to_key(shared, election, key, request).await
}

async fn send_to_key<B: Backend>(
    shared: &Arc<Shared<B>>,
    election: &ElectionName,
    key: String,
    request: Request<'_>,
) -> Result<()> {
    let sender = shared.clone();
    let name = election.clone();
    let request = request.to_string();
    let send = async move { sender.backend.send(&sender.sessions, &name, &key, &request).await };
    shared.request(Operation::Transfer, send).await.map_err(|error| error.with_election(election))
}

/// Returns the place of the candidacy with this key.
pub(super) fn place_of(queue: &[CandidateStatus], key: &str) -> Option<usize> {
    queue.iter().position(|candidate| candidate.key.as_deref() == Some(key))
}

/// A candidacy of this process, as a party to requests. It does not keep the record.
pub(super) struct Party<B: Backend> {
    shared: Arc<Shared<B>>,
    election: ElectionName,
    pub(super) key: String,
    mailbox: Mailbox,
}

impl<B: Backend> Party<B> {
    pub(super) fn new(shared: &Arc<Shared<B>>, election: &ElectionName, record: &B::Record) -> Self {
        Self {
            shared: shared.clone(),
            election: election.clone(),
            key: record.key(),
            mailbox: record.mailbox().clone(),
        }
    }

    /// The leader's part: waits for a request to step down that holds.
    pub(super) async fn step_down_requested(self) -> StepDown {
        loop {
            match Request::parse(&self.mailbox.next().await) {
                Some(Request::Rebalance) => return StepDown::Rebalanced,
                Some(Request::StepDown(next)) => match self.reason_to_step_down(next).await {
                    Ok(Some(why)) => return why,
                    Ok(None) => {}
                    Err(error) => warn(&error),
                },
                _ => {}
            }
        }
    }

    async fn reason_to_step_down(&self, key: &str) -> Result<Option<StepDown>> {
        // The queue is read last, because the successor should still be there when the work has stopped.
        let is_transfer = self.is_transfer_to(key).await;
        let queue = self.shared.list(&self.election).await?;
        let [own, next, ..] = &queue[..] else { return Ok(None) };
        if !key.is_empty() && next.key.as_deref() != Some(key) {
            return Ok(None);
        }
        // Preemption needs no right to the transfer's lock.
        if !key.is_empty()
            && next.preempts
            && next.priority > own.priority
            && !matches!(is_transfer, Ok(true))
        {
            return Ok(Some(StepDown::Preempted));
        }
        Ok(is_transfer?.then_some(StepDown::Transferred))
    }

    /// A waiting candidate's part, which has waited `since` then. Returns the id of a candidate for which it should requeue.
    pub(super) async fn requeue_requested(&self, candidate: &Candidate, since: Instant) -> String {
        let answer = async {
            loop {
                let answered = match Request::parse(&self.mailbox.next().await) {
                    Some(Request::Requeue(key)) => self.may_pass(key).await,
                    Some(Request::Advance) => self.advance_by_transfer().await.map(|()| None),
                    _ => Ok(None),
                };
                match answered {
                    Ok(Some(id)) => return id,
                    Ok(None) => {}
                    Err(error) => warn(&error),
                }
            }
        };
        tokio::select! {
            biased;
            id = answer => id,
            never = self.advance_by_priority(candidate, since), if candidate.priority() > 0 => match never {},
        }
    }

    /// Returns the id of the candidacy with this key, if it waits behind this one and has a right to pass it.
    async fn may_pass(&self, key: &str) -> Result<Option<String>> {
        let target = self.transfer().await;
        // A request for a higher priority may have been sent before the transfer to this candidacy began.
        if matches!(&target, Ok(Some(target)) if *target == self.key) && self.is_suspended().await {
            return Ok(None);
        }
        let is_transfer = target.map(|target| target.is_some_and(|target| target == key));
        let queue = self.shared.list(&self.election).await?;
        match (place_of(&queue, &self.key), place_of(&queue, key)) {
            // The first has been elected meanwhile.
            (Some(own @ 1..), Some(other)) if own < other => {
                let may_pass = queue[other].priority > queue[own].priority || is_transfer?;
                Ok(may_pass.then(|| queue[other].id.clone()))
            }
            _ => Ok(None),
        }
    }

    /// Takes one step towards the leadership, as the target of a transfer.
    async fn advance_by_transfer(&self) -> Result<()> {
        if !self.is_transfer_to(&self.key).await? {
            return Ok(());
        }
        match self.ahead().await?.as_deref() {
            None | Some([]) => Ok(()),
            Some([leader]) => self.send(leader, Request::StepDown(&self.key)).await,
            Some([_, waiting @ ..]) => self.ask_to_requeue(waiting.iter().collect()).await,
        }
    }

    /// Asks those ahead with a lower priority to yield, until none is left. No new one can get ahead, so it then sends
    /// nothing more.
    async fn advance_by_priority(&self, candidate: &Candidate, since: Instant) -> Infallible {
        let ttl = self.shared.backend.options().ttl;
        // A newcomer must not displace the candidate that has timed a dead leader, and one in a crash loop moves no one.
        let may_pass = since + ttl;
        let is_lower = |other: &&CandidateStatus| other.yields() && other.priority < candidate.priority();
        // How long it has yet to be next before it preempts.
        let mut patience = candidate.preempt_after();
        if patience.is_none() {
            sleep_until(may_pass).await;
        }
        let mut backoff = Backoff::new(ttl / 100, ttl);
        loop {
            let step = async {
                let Some(ahead) = self.ahead().await? else { return Ok(()) };
                let lower: Vec<_> = ahead.iter().skip(1).filter(is_lower).collect();
                match (ahead.first().filter(is_lower), patience) {
                    _ if !lower.is_empty() && Instant::now() < may_pass => sleep_until(may_pass).await,
                    _ if !lower.is_empty() => {
                        if !self.is_suspended().await {
                            self.ask_to_requeue(lower).await?;
                        }
                    }
                    (None, _) | (_, None) => pending().await,
                    // It is not next yet.
                    _ if ahead.len() > 1 => {}
                    (Some(leader), Some(Duration::ZERO)) if Instant::now() >= may_pass => {
                        if !self.is_suspended().await {
                            self.send(leader, Request::StepDown(&self.key)).await?;
                        }
                    }
                    (Some(_), Some(after)) => {
                        sleep(after).await;
                        sleep_until(may_pass).await;
                        patience = Some(Duration::ZERO);
                        backoff.reset();
                    }
                }
                Ok(())
            };
            if let Err(error) = step.await {
                warn(&error);
            }
            sleep(backoff.next_delay()).await;
        }
    }

    /// Asks the highest priority first, so that the queue is likely to be sorted behind this candidacy too.
    async fn ask_to_requeue(&self, mut waiting: Vec<&CandidateStatus>) -> Result<()> {
        waiting.sort_by_key(|candidate| Reverse(candidate.priority));
        for candidate in waiting {
            self.send(candidate, Request::Requeue(&self.key)).await?;
        }
        Ok(())
    }

    async fn send(&self, to: &CandidateStatus, request: Request<'_>) -> Result<()> {
        send(&self.shared, &self.election, to, request).await
    }

    /// Lists the candidates before this one; `None` if it is not listed.
    async fn ahead(&self) -> Result<Option<Vec<CandidateStatus>>> {
        let mut queue = self.shared.list(&self.election).await?;
        Ok(place_of(&queue, &self.key).map(|place| queue.drain(..place).collect()))
    }

    /// Returns the key of the target of the transfer that is under way, which is empty if it has none.
    async fn transfer(&self) -> Result<Option<Bytes>> {
        let lock = self.shared.list(&transfer_lock(&self.election)).await?;
        Ok(lock.into_iter().find(|holder| holder.token.is_some()).map(|holder| holder.value))
    }

    async fn is_transfer_to(&self, key: &str) -> Result<bool> {
        Ok(self.transfer().await?.is_some_and(|target| target == key))
    }

    /// Returns whether a transfer suspends priorities. On PostgreSQL and Kubernetes the lock outlives its requester.
    async fn is_suspended(&self) -> bool {
        match self.transfer().await {
            Ok(None) => false,
            Ok(Some(_)) => self.shared.confirm_leader(&transfer_lock(&self.election)).await.unwrap_or(true),
            // Priorities need no right to the lock.
            Err(error) => error.is_retryable(),
        }
    }
}

/// Lets a leadership that the application has collected answer pings, whether or not it listens for requests to step down.
pub(super) fn answer_pings<B: Backend>(shared: &Arc<Shared<B>>, leadership: &Leadership) {
    if let Ok(record) = leader_record::<B>(leadership) {
        record.mailbox().set_responder(Box::new(PingResponder {
            shared: Arc::downgrade(shared),
            runtime: shared.runtime.clone(),
            leadership: leadership.handle(),
        }));
    }
}

struct PingResponder<B: Backend> {
    /// Weak, because the backend keeps the mailbox.
    shared: Weak<Shared<B>>,
    runtime: Handle,
    leadership: LeadershipHandle,
}

impl<B: Backend> Responder for PingResponder<B> {
    fn respond(&self, request: &str) -> bool {
        let Some(Request::Ping(key)) = Request::parse(request) else { return false };
        let key = key.to_owned();
        let shared = self.shared.clone();
        let leadership = self.leadership.clone();
        self.runtime.spawn(async move {
            let Some(shared) = shared.upgrade().filter(|_| leadership.goes_on()) else { return };
            let lock = transfer_lock(leadership.election());
            if let Err(error) = send_to_key(&shared, &lock, key, Request::Pong).await {
                warn(&error);
            }
        });
        true
    }
}

impl<B: Backend> fmt::Debug for PingResponder<B> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PingResponder").finish_non_exhaustive()
    }
}

/// The sender repeats its request, so a failure is only logged.
fn warn(error: &Error) {
    if log_due(&format!("yield: {}", error.reason())) {
        tracing::warn!(%error, "a request to yield was not sent or not answered");
    }
}

#[cfg(test)]
mod tests;
