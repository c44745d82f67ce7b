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
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep, sleep_until};

use super::shared::Shared;
use super::{Backend, CandidateRecord, Mailbox};
use crate::candidate::{Candidate, CandidateExt, ElectionName};
use crate::elector::CandidateStatus;
use crate::error::{Error, ErrorExt, Operation, Result};
use crate::stop_reason::StepDown;
use crate::util::backoff::Backoff;
use crate::util::log_throttle::log_due;

/// A request to yield. The receiver ignores one that it cannot parse.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Request<'a> {
    /// To a waiting candidate: go to the back, behind the candidacy with this key.
    Requeue(&'a str),
    /// To the leader: make way for the next candidacy, which has this key. Without one, for any.
    StepDown(&'a str),
    /// To the target of a transfer: ask those before you to yield.
    Advance,
    /// To the leader: a candidate waits for its turn. The leader decides when to step down.
    Turn,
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
            Self::Requeue(key) => write!(f, "requeue {key}"),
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
    shared.request(Operation::Transfer, send).await.map_err(|error| error.with_election(election))
}

/// Returns the place of the candidacy with this key.
pub(super) fn place_of(queue: &[CandidateStatus], key: &str) -> Option<usize> {
    queue.iter().position(|candidate| candidate.key.as_deref() == Some(key))
}

/// Sends and answers the requests to yield for one candidacy of this process. It does not keep the record.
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

    /// The leader's part: waits for a request to step down that the queue confirms.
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

    /// The part of a candidate that has been waiting `since` that time. Returns the id of a candidate for which it should
    /// go to the back of the queue.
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
        let mut preemption = candidate.preempt_after().map_or(Preemption::Never, Preemption::After);
        if preemption == Preemption::Never {
            sleep_until(may_pass).await;
        }
        let mut backoff = Backoff::new(ttl / 100, ttl);
        loop {
            let step = async {
                let Some(ahead) = self.ahead().await? else { return Ok(()) };
                match Step::next(candidate, &ahead, preemption, Instant::now() >= may_pass) {
                    Step::Done => pending().await,
                    Step::Wait => {}
                    Step::WaitForTtl => sleep_until(may_pass).await,
                    Step::WaitAsNext(time) => {
                        sleep(time).await;
                        sleep_until(may_pass).await;
                        preemption = Preemption::After(Duration::ZERO);
                        backoff.reset();
                    }
                    Step::Pass(_) | Step::Preempt(_) if self.is_suspended().await => {}
                    Step::Pass(lower) => self.ask_to_requeue(lower).await?,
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

    /// Returns whether a transfer suspends priorities. Where no service expires it, the lock outlives its requester.
    async fn is_suspended(&self) -> bool {
        match self.transfer().await {
            Ok(None) => false,
            Ok(Some(_)) => self.shared.confirm_leader(&transfer_lock(&self.election)).await.unwrap_or(true),
            // Priorities need no right to the lock.
            Err(error) => error.is_retryable(),
        }
    }
}

/// Whether a candidate asks a leader with a lower priority to step down.
#[derive(Clone, Copy, PartialEq)]
enum Preemption {
    Never,
    /// Once it has been next for this much longer.
    After(Duration),
}

/// What a candidate with a priority does next.
enum Step<'a> {
    /// It has the place that its priority gives it.
    Done,
    /// Others with at least its priority are before it, and the leader has a lower one.
    Wait,
    /// It has not waited for a TTL yet, so its priority does not count.
    WaitForTtl,
    /// It is next, and must stay so for this long before it preempts.
    WaitAsNext(Duration),
    /// It asks these waiting candidates to go to the back.
    Pass(Vec<&'a CandidateStatus>),
    /// It asks the leader to step down.
    Preempt(&'a CandidateStatus),
}

impl<'a> Step<'a> {
    /// `ahead` is the queue before the candidate. `may_pass` is whether it has waited for a TTL.
    fn next(
        candidate: &Candidate,
        ahead: &'a [CandidateStatus],
        preemption: Preemption,
        may_pass: bool,
    ) -> Self {
        let is_lower = |other: &&CandidateStatus| other.yields() && other.priority < candidate.priority();
        let lower: Vec<_> = ahead.iter().skip(1).filter(is_lower).collect();
        if !lower.is_empty() {
            return if may_pass { Self::Pass(lower) } else { Self::WaitForTtl };
        }
        match (ahead.first().filter(is_lower), preemption) {
            (None, _) | (_, Preemption::Never) => Self::Done,
            _ if ahead.len() > 1 => Self::Wait,
            (Some(leader), Preemption::After(Duration::ZERO)) if may_pass => Self::Preempt(leader),
            (Some(_), Preemption::After(time)) => Self::WaitAsNext(time),
        }
    }
}

/// The sender repeats its request, so a failure is only logged.
pub(super) fn warn(error: &Error) {
    if log_due(&format!("yield: {}", error.reason())) {
        tracing::warn!(%error, "a request to yield was not sent or not answered");
    }
}

#[cfg(test)]
mod tests;
