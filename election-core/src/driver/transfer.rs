//! The requester's side of a leadership transfer. The candidates' side, and an overview, are in
//! `yielding.rs`.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::shared::Shared;
use super::yielding::{Request, place_of, send};
use crate::backend::{Backend, CandidateRecord, leader_record};
use crate::candidate::{Candidate, ElectionName};
use crate::clock::rounded;
use crate::elector::{CandidateStatus, Elector};
use crate::error::{Error, ErrorExt, ErrorKind, Operation, Result};
use crate::leadership::Leadership;
use crate::leadership::ext::LeadershipExt;
use crate::leadership::leader::Leader;
use crate::util::backoff::Backoff;

/// Implements [`Coordinator::transfer`](crate::Coordinator::transfer). `lock` is the elector of the transfer
/// lock, a hidden election that the requester leads for the duration of the transfer.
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
        obstacle: "the transfer has not begun: the service is slow, or an earlier transfer was killed and its lock has yet to expire"
            .into(),
    };
    let attempts = async {
        loop {
            if let Some(leader) = attempt(shared, election, lock, to, &mut progress).await? {
                return Ok(leader);
            }
            // The transfer lock still names the previous target, which has left the queue. Release the lock,
            // so that the next attempt can take it for a new target.
            if let Some(lock) = progress.lock.take() {
                lock.resign().await?;
            }
        }
    };
    let outcome = timeout(limit, attempts).await;
    if let Some(lock) = progress.lock {
        // Wait for the release, so that any request to yield that is still in flight is void once this
        // function returns. If the release fails, the lock ends with the session.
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

/// The state of a transfer that survives when an attempt is repeated or times out.
struct Progress {
    lock: Option<Leadership>,
    /// The leader at the time of the first attempt.
    old: Option<Leader>,
    /// A description of what the transfer is waiting for, to be shown if it times out.
    obstacle: String,
}

/// Makes one attempt at the transfer, without a time limit. Returns `None` if the target must be chosen
/// again: either the target has rejoined the queue, or the caller named no target and the chosen candidate is
/// gone.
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
            "cannot transfer an election that the library manages itself, such as a shard of a shard group: to move this \
             leadership, stop its leader, or make the leader's health check report it as unfit",
        ));
    }
    let Some(leader) = queue.first().and_then(CandidateStatus::as_leader) else {
        if let (Some(_), Some(next)) = (&progress.old, queue.first()) {
            // The old leader is gone, but its successor does not lead yet. On PostgreSQL, the successor may
            // be waiting for a transaction of the old leader to end. On Kubernetes, the successor only
            // becomes the leader a moment later.
            if let Some(why) = &next.blocked_by {
                progress.obstacle.clone_from(why);
            }
            sleep(shared.backend.options().ttl / 20).await;
            return Ok(None);
        }
        return Err(refused(
            "the election has no leader: check its name, and that its candidates are running",
        ));
    };
    let place = match (to, &progress.old) {
        // The old leader stepped down for a candidate that has since gone, and another candidate now leads.
        // No target was named, so accept the current leader.
        (None, Some(old)) if leader.id != old.id => 0,
        // The old leader has been re-elected, or no other candidate is left.
        (None, Some(old)) if leader.token != old.token || queue.len() == 1 => {
            return Err(refused(&progress.obstacle));
        }
        _ => find_target(&queue, to)?,
    };
    progress.old.get_or_insert_with(|| leader.clone());
    // Where possible, let the target itself ask the others to yield, which proves that the target is alive.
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
            "another transfer is in progress: wait for it to finish, or for one TTL if its requester was killed",
        ));
    };
    lock.set_has_work(false);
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

/// Pings `elected` until it answers as the leader. Fails if its record disappears first.
async fn confirm<B: Backend>(
    shared: &Arc<Shared<B>>,
    election: &ElectionName,
    lock: &Leadership,
    elected: &CandidateStatus,
    obstacle: &mut String,
) -> Result<Leader> {
    let silent = format!(
        "{:?} is first in the queue, but has not confirmed that it leads: it is dead, hangs, is stopping, or lacks a \
         permission (see its log)",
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
        never = expire_dead_leaders(shared, election) => never,
    }
}

/// Repeatedly checks that the leader is alive. If the service does not expire sessions itself, a dead leader
/// stays listed until some process has timed out its session, and there may be no waiting candidate to do so.
async fn expire_dead_leaders<B: Backend>(shared: &Arc<Shared<B>>, election: &ElectionName) -> ! {
    loop {
        sleep(shared.backend.options().ttl / 10).await;
        // Ignore the result: the caller's next listing shows both a removed leader and an outage.
        let _ = shared.confirm_leader(election).await;
    }
}

/// Checks that a leader is alive when that leader cannot answer pings. The only evidence is then that the
/// service still has the leader's session.
async fn confirm_foreign<B: Backend>(
    shared: &Arc<Shared<B>>,
    election: &ElectionName,
    elected: &CandidateStatus,
    obstacle: &mut String,
) -> Result<Leader> {
    *obstacle = format!(
        "{:?} is first in the queue, but may be dead: it has not been seen to renew its session",
        elected.id
    );
    shared.confirm_leader(election).await?;
    let leader = still_first(elected, &shared.list(election).await?)?;
    tracing::warn!(
        %election, id = %leader.id,
        "cannot confirm that the leader is alive, because it takes no part in transfers: check that it is running"
    );
    Ok(leader)
}

/// Returns `elected` as the leader. Fails if the queue has a different leader, or no leader.
fn still_first(elected: &CandidateStatus, queue: &[CandidateStatus]) -> Result<Leader> {
    let leader = queue.first().and_then(CandidateStatus::as_leader);
    leader.filter(|leader| Some(leader.token) == elected.token).ok_or_else(|| target_gone(elected))
}

fn target_gone(target: &CandidateStatus) -> Error {
    refused(format!(
        "candidate {:?} did not take over: it died, hung, left the queue, or resigned immediately (see its log)",
        target.id
    ))
}

/// Returns whether `target` rejoins the queue within a third of the TTL, while `leader` still leads. A
/// candidate leaves the queue for a moment when it makes way for a candidate with a higher priority, or loses
/// its session.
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
                // If the leader has changed, the target may already have led and resigned.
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

/// Returns the backoff for polling the queue.
fn polling() -> Backoff {
    Backoff::new(Duration::from_millis(10), Duration::from_millis(250))
}

/// Returns the queue position of the transfer's target: the candidate with the id `to`, or else the next in
/// line.
fn find_target(queue: &[CandidateStatus], to: Option<&str>) -> Result<usize> {
    let Some(id) = to else {
        let alone = || {
            refused(format!("{:?} leads, and no other candidate is waiting: start one first", queue[0].id))
        };
        return (queue.len() > 1).then_some(1).ok_or_else(alone);
    };
    let places: Vec<usize> = (0..queue.len()).filter(|place| queue[*place].id == id).collect();
    match places[..] {
        [place] => Ok(place),
        [] => {
            let ids: Vec<&str> = queue.iter().take(20).map(|candidate| candidate.id.as_str()).collect();
            Err(refused(format!(
                "no candidate has the id {id:?}: specify one of the queued candidates ({})",
                ids.join(", ")
            )))
        }
        _ => Err(refused(format!(
            "{} candidates have the id {id:?}: use unique ids, or wait one TTL if the candidate has just restarted",
            places.len()
        ))),
    }
}

/// Refuses a transfer to the candidate at `place` if a candidate involved cannot receive requests to yield,
/// or if a candidate with a higher priority would preempt the target afterwards.
fn check_yielding(queue: &[CandidateStatus], place: usize, is_asked: bool) -> Result<()> {
    let needed = if is_asked { &queue[..=place] } else { &queue[..1] };
    if let Some(CandidateStatus { id, .. }) = needed.iter().find(|candidate| !candidate.yields()) {
        return Err(refused(format!(
            "candidate {id:?} does not support transfers, because it uses another client or lacks a permission (see its \
             log): grant the permission, or stop the candidate"
        )));
    }
    let target = &queue[place];
    match queue.iter().find(|other| other.preempts && other.priority > target.priority) {
        Some(other) => Err(refused(format!(
            "{:?} has priority {} and would preempt {:?}, which has priority {}: stop the candidate with the higher \
             priority, or change the priorities",
            other.id, other.priority, target.id, target.priority
        ))),
        None => Ok(()),
    }
}

/// The successor that a transfer is trying to elect.
#[derive(Clone, Copy)]
enum Goal<'a> {
    Target(&'a CandidateStatus),
    /// Any candidate other than this leader. Used when the next candidate cannot receive requests.
    AnyBut(&'a CandidateStatus),
}

impl<'a> Goal<'a> {
    /// Returns the value to store in the transfer lock: the target's key, or an empty string for any
    /// successor.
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
                // On Kubernetes, a candidate is not listed between being chosen as the successor and taking
                // over.
                None if leader.is_none() => Ok(None),
                None => Err(target_gone(target)),
            },
        }
    }

    /// Describes what the transfer is still waiting for.
    fn obstacle(self, queue: &[CandidateStatus]) -> String {
        const SLOW: &str = "its work is still stopping (once it stops, the next candidate in the queue leads), or it hangs, or \
                            it ignores requests to step down";
        match (self, place_of(queue, self.key())) {
            (Self::Target(target), Some(2..)) => format!(
                "{:?}, which precedes {:?} in the queue, has not moved to the back: one of the two candidates is dead or hangs, or \
                 the timeout is too short for a queue of this length",
                queue[1].id, target.id
            ),
            (Self::Target(target), Some(1)) => {
                format!("{:?} has not stepped down: {SLOW}; or {:?} is dead or hangs", queue[0].id, target.id)
            }
            (Self::AnyBut(old), _) if queue.first().is_some_and(|first| first.token == old.token) => {
                format!("{:?} has not stepped down: {SLOW}", old.id)
            }
            _ => "the election has no leader: check that its candidates are running".into(),
        }
    }
}

fn refused(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::Refused, Operation::Transfer).with_message(message)
}
