//! The requester's part of a transfer. The candidates' part is in `yielding.rs`.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::candidacy::leader_record;
use super::shared::Shared;
use super::yielding::{Request, place_of, send};
use super::{Backend, CandidateRecord};
use crate::candidate::{Candidate, ElectionName};
use crate::clock::rounded;
use crate::elector::{CandidateStatus, Elector};
use crate::error::{Error, ErrorExt, ErrorKind, Operation, Result};
use crate::leadership::Leadership;
use crate::leadership::leader::Leader;
use crate::util::backoff::Backoff;

/// Implements [`Coordinator::transfer`](crate::Coordinator::transfer). `lock` is the elector of the transfer's lock.
pub(super) async fn transfer<B: Backend>(
    shared: &Arc<Shared<B>>,
    election: &ElectionName,
    lock: &dyn Elector,
    to: Option<&str>,
    limit: Duration,
) -> Result<Leader> {
    let mut progress = Progress {
        lock: None,
        old: None,
        obstacle: "it has not begun: the service is slow, or a killed requester's transfer has yet to expire"
            .into(),
    };
    let attempts = async {
        loop {
            if let Some(leader) = attempt(shared, election, lock, to, &mut progress).await? {
                return Ok(leader);
            }
            // The lock names a candidacy that is gone.
            if let Some(lock) = progress.lock.take() {
                lock.resign().await?;
            }
        }
    };
    let outcome = timeout(limit, attempts).await;
    if let Some(lock) = progress.lock {
        // Awaited, so that a request that is still on its way is void when this returns. If it fails, the lock goes with
        // the session.
        let _ = lock.resign().await;
    }
    outcome.unwrap_or_else(|_| {
        Err(Error::new(ErrorKind::Timeout, Operation::Transfer).with_message(format!(
            "not done within {:?}: {}",
            rounded(limit),
            progress.obstacle
        )))
    })
}

/// What outlives an attempt that times out.
struct Progress {
    lock: Option<Leadership>,
    /// The leader that the first attempt has found.
    old: Option<Leader>,
    /// What it waits for.
    obstacle: String,
}

/// Transfers without a time limit. Returns `None` if the target must be chosen again: it has joined the queue anew, or
/// none was named and the chosen one is gone.
async fn attempt<B: Backend>(
    shared: &Arc<Shared<B>>,
    election: &ElectionName,
    lock: &dyn Elector,
    to: Option<&str>,
    progress: &mut Progress,
) -> Result<Option<Leader>> {
    let queue = shared.list(election).await?;
    if queue.first().is_some_and(|first| first.is_managed) {
        return Err(refused(
            "the election belongs to a recipe that moves its leaderships by itself: to move this one, stop its leader or \
             make it unfit",
        ));
    }
    let Some(leader) = queue.first().and_then(CandidateStatus::as_leader) else {
        if let (Some(_), Some(next)) = (&progress.old, queue.first()) {
            // The next candidate waits for a fence, or on Kubernetes leads a moment after the last has gone.
            if let Some(why) = &next.blocked_by {
                progress.obstacle.clone_from(why);
            }
            sleep(shared.backend.options().ttl / 20).await;
            return Ok(None);
        }
        return Err(refused("the election has no leader: check its name, and that its candidates run"));
    };
    let place = match (to, &progress.old) {
        // The old leader has stepped down for a candidate that is gone by now, and another has followed that.
        (None, Some(old)) if leader.id != old.id => 0,
        // It leads again, or no other candidate is left.
        (None, Some(old)) if leader.token != old.token || queue.len() == 1 => {
            return Err(refused(&progress.obstacle));
        }
        _ => find_target(&queue, to)?,
    };
    progress.old.get_or_insert_with(|| leader.clone());
    // A successor that can ask for itself shows that it is alive.
    let is_asked = to.is_some() || queue[place].yields();
    if place > 0 {
        check_yielding(&queue, place, is_asked)?;
    } else if !queue[0].yields() {
        return confirm_foreign(shared, election, &queue[0], &mut progress.obstacle).await.map(Some);
    }
    let goal = if is_asked { Goal::Target(&queue[place]) } else { Goal::AnyBut(&queue[0]) };
    let requester = Candidate::new("transfer")?.with_value(goal.key().to_owned())?;
    let Some(lock) = lock.try_campaign(requester).await? else {
        return Err(refused(
            "another transfer is under way: wait for it, or for a TTL if its process was killed",
        ));
    };
    let lock = &*progress.lock.insert(lock);
    let obstacle = &mut progress.obstacle;
    let elect = async {
        if place == 0 {
            return confirm(shared, election, lock, &queue[0], obstacle).await;
        }
        *obstacle = goal.obstacle(&queue);
        match goal.pursue(shared, election, lock, obstacle).await? {
            elected if elected.yields() => confirm(shared, election, lock, &elected, obstacle).await,
            elected => confirm_foreign(shared, election, &elected, obstacle).await,
        }
    };
    match elect.await {
        Err(gone) if gone.kind() == ErrorKind::Refused => {
            *obstacle = gone.reason();
            let is_needed = place > 0 && (to.is_some() || queue.len() == 2);
            let has_rejoined = is_needed && rejoins(shared, election, &queue[place], &leader).await;
            if has_rejoined || to.is_none() { Ok(None) } else { Err(gone) }
        }
        outcome => outcome.map(Some),
    }
}

/// Pings `elected` until it answers as the leader. Fails if its record goes first.
async fn confirm<B: Backend>(
    shared: &Arc<Shared<B>>,
    election: &ElectionName,
    lock: &Leadership,
    elected: &CandidateStatus,
    obstacle: &mut String,
) -> Result<Leader> {
    let silent = format!(
        "{:?} is first in the queue, but has not answered as the leader: it is dead, hangs, is stopping, or lacks a \
         right that its log names",
        elected.id
    );
    obstacle.clone_from(&silent);
    let (key, mailbox) = leader_record::<B>(lock).map(|record| (record.key(), record.mailbox().clone()))?;
    let ping = async {
        let mut backoff = polling();
        loop {
            if let Err(loss) = lock.check() {
                return Err(Error::from(loss));
            }
            let pause = backoff.next_delay();
            let pinged = async {
                send(shared, election, elected, Request::Ping(&key)).await?;
                sleep(pause).await;
                still_first(elected, &shared.list(election).await?)
            };
            match pinged.await {
                Ok(_) => obstacle.clone_from(&silent),
                Err(error) if error.is_retryable() => {
                    *obstacle = error.reason();
                    sleep(pause).await;
                }
                Err(error) => return Err(error),
            }
        }
    };
    let pong = async { while Request::parse(&mailbox.next().await) != Some(Request::Pong) {} };
    tokio::select! {
        biased;
        () = pong => elected.as_leader().ok_or_else(|| target_gone(elected)),
        failed = ping => failed,
        never = expire_dead_leaders(shared, election) => match never {},
    }
}

/// Where the service does not expire sessions, a dead leader stays listed until a process has timed it, and no
/// candidate may be waiting.
async fn expire_dead_leaders<B: Backend>(shared: &Arc<Shared<B>>, election: &ElectionName) -> Infallible {
    loop {
        sleep(shared.backend.options().ttl / 10).await;
        // The listing shows the outcome, and an outage.
        let _ = shared.confirm_leader(election).await;
    }
}

/// Confirms a leader that takes no requests, as far as the service can.
async fn confirm_foreign<B: Backend>(
    shared: &Arc<Shared<B>>,
    election: &ElectionName,
    elected: &CandidateStatus,
    obstacle: &mut String,
) -> Result<Leader> {
    *obstacle = format!("{:?} is first in the queue, but has not been seen to renew", elected.id);
    shared.confirm_leader(election).await?;
    let leader = still_first(elected, &shared.list(election).await?)?;
    tracing::warn!(
        %election, id = %leader.id,
        "the leader takes no part in transfers, so only its record was seen: check that it runs"
    );
    Ok(leader)
}

/// Returns `elected` as the leader, or fails if the queue has another or none.
fn still_first(elected: &CandidateStatus, queue: &[CandidateStatus]) -> Result<Leader> {
    let leader = queue.first().and_then(CandidateStatus::as_leader);
    leader.filter(|leader| Some(leader.token) == elected.token).ok_or_else(|| target_gone(elected))
}

fn target_gone(target: &CandidateStatus) -> Error {
    refused(format!(
        "candidate {:?} was not seen to lead, because it has died, hung, left, or resigned at once: see its log",
        target.id
    ))
}

/// Returns whether `target` has a new candidacy within a third of the TTL, while `leader` still leads. A candidate that
/// yields to a higher priority, or loses its session, leaves the queue for a moment.
async fn rejoins<B: Backend>(
    shared: &Arc<Shared<B>>,
    election: &ElectionName,
    target: &CandidateStatus,
    leader: &Leader,
) -> bool {
    let watch = async {
        let mut backoff = polling();
        loop {
            if let Ok(queue) = shared.list(election).await {
                // With another leader, the target may have had its turn.
                if queue.first().and_then(|first| first.token) != Some(leader.token) {
                    return false;
                }
                if queue[1..].iter().any(|other| other.id == target.id && other.key != target.key) {
                    return true;
                }
            }
            sleep(backoff.next_delay()).await;
        }
    };
    timeout(shared.backend.options().ttl / 3, watch).await.unwrap_or(false)
}

/// The pauses between two looks at the queue.
fn polling() -> Backoff {
    Backoff::new(Duration::from_millis(10), Duration::from_millis(250))
}

/// Returns the place of the candidate that is to lead.
fn find_target(queue: &[CandidateStatus], to: Option<&str>) -> Result<usize> {
    let Some(id) = to else {
        let alone =
            || refused(format!("{:?} leads, and no other candidate waits: start one first", queue[0].id));
        return (queue.len() > 1).then_some(1).ok_or_else(alone);
    };
    let places: Vec<usize> = (0..queue.len()).filter(|place| queue[*place].id == id).collect();
    match places[..] {
        [place] => Ok(place),
        [] => {
            let ids: Vec<&str> = queue.iter().take(20).map(|candidate| candidate.id.as_str()).collect();
            Err(refused(format!(
                "no candidate has the id {id:?}: name one that is queued ({})",
                ids.join(", ")
            )))
        }
        _ => Err(refused(format!(
            "{} candidates have the id {id:?}: give each its own, or wait a TTL if it has just been restarted",
            places.len()
        ))),
    }
}

/// Refuses a transfer to the candidate at `place` that cannot succeed, or would not last.
fn check_yielding(queue: &[CandidateStatus], place: usize, is_asked: bool) -> Result<()> {
    let needed = if is_asked { &queue[..=place] } else { &queue[..1] };
    if let Some(CandidateStatus { id, .. }) = needed.iter().find(|candidate| !candidate.yields()) {
        return Err(refused(format!(
            "candidate {id:?} takes no part in transfers, because it is of another client, or lacks a right that \
             its log names: grant that, or stop it"
        )));
    }
    let target = &queue[place];
    match queue.iter().find(|other| other.preempts && other.priority > target.priority) {
        Some(other) => Err(refused(format!(
            "{:?} has priority {} and would preempt {:?}, which has {}: stop it, or change the priorities",
            other.id, other.priority, target.id, target.priority
        ))),
        None => Ok(()),
    }
}

/// The successor that a transfer aims at.
#[derive(Clone, Copy)]
enum Goal<'a> {
    Target(&'a CandidateStatus),
    /// Any other than this leader, because the next candidate takes no requests.
    AnyBut(&'a CandidateStatus),
}

impl<'a> Goal<'a> {
    /// The value of the lock.
    fn key(self) -> &'a str {
        match self {
            Self::Target(target) => target.key.as_deref().unwrap_or_default(),
            Self::AnyBut(_) => "",
        }
    }

    /// Repeats the request until the goal is reached.
    async fn pursue<B: Backend>(
        self,
        shared: &Arc<Shared<B>>,
        election: &ElectionName,
        lock: &Leadership,
        obstacle: &mut String,
    ) -> Result<CandidateStatus> {
        let mut backoff = polling();
        let (receiver, request) = match self {
            Self::Target(target) => (target, Request::Advance),
            Self::AnyBut(leader) => (leader, Request::StepDown("")),
        };
        loop {
            lock.check()?;
            let asked = async {
                send(shared, election, receiver, request).await?;
                sleep(backoff.next_delay()).await;
                shared.list(election).await
            };
            *obstacle = match asked.await {
                Ok(queue) => match self.reached(&queue)? {
                    Some(leader) => return Ok(leader),
                    None => self.obstacle(&queue),
                },
                Err(error) if error.is_retryable() => {
                    sleep(backoff.next_delay()).await;
                    error.reason()
                }
                Err(error) => return Err(error),
            };
        }
    }

    /// Returns the new leader's record, or `None` if there is none yet. Fails if the target is gone.
    fn reached(self, queue: &[CandidateStatus]) -> Result<Option<CandidateStatus>> {
        let leader = queue.first().filter(|first| first.token.is_some()).cloned();
        match self {
            Self::AnyBut(old) => Ok(leader.filter(|leader| leader.token != old.token)),
            Self::Target(target) => match place_of(queue, self.key()) {
                Some(place) => Ok(leader.filter(|_| place == 0)),
                // On Kubernetes, a candidate is not listed between being named and leading.
                None if leader.is_none() => Ok(None),
                None => Err(target_gone(target)),
            },
        }
    }

    /// Says what the transfer still waits for.
    fn obstacle(self, queue: &[CandidateStatus]) -> String {
        const SLOW: &str = "its work is still stopping, and the queue's order will decide who follows; or it hangs; or it \
                            is a program that ignores requests to step down";
        match (self, place_of(queue, self.key())) {
            (Self::Target(target), Some(2..)) => format!(
                "{:?}, which waits before {:?}, has not yielded: one of the two is dead or hangs",
                queue[1].id, target.id
            ),
            (Self::Target(target), Some(1)) => {
                format!("{:?} has not stepped down: {SLOW}; or {:?} is dead or hangs", queue[0].id, target.id)
            }
            (Self::AnyBut(old), _) if queue.first().is_some_and(|first| first.token == old.token) => {
                format!("{:?} has not stepped down: {SLOW}", old.id)
            }
            _ => "the election has no leader: check that its candidates run".into(),
        }
    }
}

fn refused(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::Refused, Operation::Transfer).with_message(message)
}
