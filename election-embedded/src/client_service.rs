//! [`ClientService`]: answers requests of clients. All but a few are for the leader.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use election_core::{CandidateId, ElectionName};
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, stream};
use tokio::runtime::Handle;
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore};

use crate::engine::Engine;
use crate::metrics;
use crate::network::{Answer, ConnectionInfo, Failure, Item, Request, Response, SessionKey, limits};
use crate::read_index::ReadIndex;
use crate::session_auth::{opens, seal};
use crate::state_machine::{Command, MemberState, Outcome, Refusal, Replica, SessionId};

/// The most elections in one answer.
const ELECTIONS: usize = 1000;

/// What clients may ask of a member.
pub struct ClientService {
    engine: Arc<dyn Engine>,
    replica: Replica,
    reads: ReadIndex,
    /// How many more writes may be under way. A renewal needs none: it finds no more than these in front of it, however many
    /// clients there are.
    turns: Arc<Semaphore>,
    /// Held while something long is looked up.
    looks: Mutex<()>,
    /// How long a write may wait for its turn.
    patience: Duration,
}

fn forbidden<T>(why: impl Into<String>) -> Result<T, Failure> {
    Err(Failure::Forbidden { why: why.into() })
}

impl ClientService {
    /// The service of one member. A write may wait for its turn for `patience`.
    pub fn new(engine: Arc<dyn Engine>, replica: Replica, reads: ReadIndex, patience: Duration) -> Self {
        let (turns, looks) = (Arc::new(Semaphore::new(limits::MAX_PENDING_WRITES)), Mutex::default());
        Self { engine, replica, reads, turns, looks, patience }
    }

    /// Serves a request about sessions and elections.
    pub async fn serve(&self, caller: &ConnectionInfo, request: Request) -> Answer {
        self.answer(caller, request).await.unwrap_or_else(|failure| Answer::Once(Err(failure)))
    }

    async fn answer(&self, caller: &ConnectionInfo, request: Request) -> Result<Answer, Failure> {
        let response = match request {
            Request::Open { key, ttl_ms } => {
                let nonce = seal(key, &caller.principal);
                self.write(caller, Command::OpenSession { nonce, ttl_ms }).await?
            }
            Request::Write { key, command } => self.write_own(caller, key, command).await?,
            Request::Administer(command) => {
                self.require_admin(caller)?;
                match command {
                    Command::Remove { .. } | Command::CloseSession { .. } => {
                        self.write(caller, command).await?
                    }
                    _ => {
                        return forbidden("an administrator removes records and ends sessions, nothing else");
                    }
                }
            }
            Request::Renew { session, key } => {
                let nonce = self.replica.nonce(session);
                if nonce.is_some_and(|nonce| !opens(key, &caller.principal, nonce)) {
                    return forbidden("the session belongs to somebody else");
                }
                Response::Renewed(self.reads.renew(session).await?)
            }
            Request::Read { election } => {
                self.confirm_for(&election).await?;
                Response::View(self.replica.view(&election))
            }
            Request::Candidates { election, after } => {
                self.confirm_for(&election).await?;
                self.run_expensive(|| Response::Candidates(self.replica.candidates(&election, after))).await
            }
            Request::Elections { after } => {
                self.reads.confirm().await?;
                self.run_expensive(|| Response::Elections(self.replica.summaries(&after, ELECTIONS))).await
            }
            Request::WatchSession { session, key } => {
                // Of a session that this copy does not know it is only said that it has gone once a quorum has confirmed it: a
                // leader that was paused and deposed has not heard of those that were opened since, and their leaders would stop.
                self.is_own(caller, session, key).await?;
                let events = self.replica.watch_session(session).ok_or_else(|| self.not_leader())?;
                return Ok(Answer::Stream(events.map(Item::Session).boxed()));
            }
            Request::Observe { election } => {
                self.confirm_for(&election).await?;
                let views = self.replica.watch_election(&election).ok_or_else(|| self.not_leader())?;
                return Ok(Answer::Stream(changes(views).map(Item::View).boxed()));
            }
            Request::WatchMembers if self.replica.serving().is_none() => return Err(self.not_leader()),
            Request::WatchMembers => {
                return Ok(Answer::Stream(changes(self.replica.members()).map(Item::Members).boxed()));
            }
            Request::Status | Request::Confirm | Request::ChangeMembership(_) | Request::Peer(_) => {
                return forbidden("it is for members of the group only");
            }
        };
        Ok(Answer::Once(Ok(response)))
    }

    /// Writes something about a session, for its owner only.
    async fn write_own(
        &self,
        caller: &ConnectionInfo,
        key: SessionKey,
        command: Command,
    ) -> Result<Response, Failure> {
        let (session, if_gone) = match &command {
            Command::Campaign { candidacy, .. } => (candidacy.session, Outcome::NoSession),
            Command::Withdraw { candidacy, .. } | Command::SetValue { candidacy, .. } => {
                (candidacy.session, Outcome::Absent)
            }
            Command::CloseSession { session } => (*session, Outcome::Absent),
            Command::OpenSession { .. }
            | Command::ExpireSessions { .. }
            | Command::Remove { .. }
            | Command::Enroll { .. }
            | Command::RaiseEpoch { .. } => {
                return forbidden(
                    "only a campaign, its value, a withdrawal or the end of one's own session is written so",
                );
            }
        };
        if self.is_own(caller, session, key).await? {
            return self.write(caller, command).await;
        }
        // Not written: the log would apply it to a session that gets this very id meanwhile.
        Ok(Response::Written { position: 0, outcome: if_gone })
    }

    /// False if there is no such session, or no longer; an error if it is somebody else's.
    async fn is_own(
        &self,
        caller: &ConnectionInfo,
        session: SessionId,
        key: SessionKey,
    ) -> Result<bool, Failure> {
        let look = || self.replica.nonce(session).map(|nonce| opens(key, &caller.principal, nonce));
        let known = match look() {
            // Known for good, whoever leads. One that this copy does not know may have been opened a moment ago, under another
            // leader.
            Some(known) => Some(known),
            None => {
                self.reads.confirm().await?;
                look()
            }
        };
        match known {
            Some(false) => forbidden("the session belongs to somebody else"),
            known => Ok(known.is_some()),
        }
    }

    /// Refuses callers that are no administrators. A member is one until it is removed: its key may be why it was.
    pub fn require_admin(&self, caller: &ConnectionInfo) -> Result<(), Failure> {
        if !caller.principal.is_admin() {
            return forbidden("its certificate is a client's; an administrator's, or a member's, is needed");
        }
        match caller.principal.node().map(|id| (id, self.replica.member_state(id))) {
            Some((id, Some(MemberState::Removed))) => forbidden(format!(
                "its certificate is that of node {id}, which was removed; an administrator's, or a member's, is needed"
            )),
            _ => Ok(()),
        }
    }

    /// Waits for a place among the writes under way: first among those of the same client, then among all. So a client that sends
    /// many waits behind its own, and the others find a short queue.
    async fn turn(&self, caller: &ConnectionInfo) -> Result<[OwnedSemaphorePermit; 2], Failure> {
        let closed = |_| Failure::Stopped { why: "it is shutting down".into() };
        let turn = async {
            let own = caller.shares.turns.clone().acquire_owned().await.map_err(closed)?;
            Ok([own, self.turns.clone().acquire_owned().await.map_err(closed)?])
        };
        tokio::time::timeout(self.patience, turn).await.unwrap_or_else(|_| {
            let (one, all) = (limits::TURNS_PER_ORIGIN, limits::MAX_PENDING_WRITES);
            let what = format!(
                "{} has {one} requests under way, the most it may, or all together have {all}: send fewer at once",
                caller.principal
            );
            metrics::refused("requests");
            Err(Failure::LimitExceeded { what })
        })
    }

    /// Writes to the log and waits until it is applied.
    async fn write(&self, caller: &ConnectionInfo, command: Command) -> Result<Response, Failure> {
        if let Err(refusal) = command.check().and_then(|()| well_named(&command)) {
            return Ok(Response::Written { position: 0, outcome: Outcome::Refused(refusal) });
        }
        let turn = self.turn(caller).await?;
        let (engine, shares) = (self.engine.clone(), caller.shares.clone());
        let written = async move {
            // A caller that hangs up must not get its turn back before the write is done.
            let _held = (turn, shares);
            engine.write(command).await
        };
        let (index, outcome) = Finished(Some(written.boxed())).await?;
        if let Outcome::Refused(refusal) = outcome {
            metrics::refused_by_state(refusal);
        }
        Ok(Response::Written { position: self.replica.position(index), outcome })
    }

    /// Looks up something long. One at a time, and the network comes first: else a client that asks for many would keep this
    /// member from its heartbeats.
    pub async fn run_expensive<T>(&self, look: impl FnOnce() -> T) -> T {
        let _look = self.looks.lock().await;
        // Goes on once the runtime has looked at its sockets and timers.
        tokio::task::yield_now().await;
        look()
    }

    /// Waits until this member is confirmed as leader, for the sake of `election`.
    async fn confirm_for(&self, election: &str) -> Result<(), Failure> {
        if let Err(error) = ElectionName::new(election) {
            return forbidden(error.to_string());
        }
        self.reads.confirm().await
    }

    fn not_leader(&self) -> Failure {
        Failure::NotLeader { leader: self.engine.leader() }
    }
}

/// The present value, and every later one that is not replaced before it is read.
fn changes<T: Clone + Send + Sync + 'static>(
    values: tokio::sync::watch::Receiver<T>,
) -> impl stream::Stream<Item = T> + Send {
    stream::unfold((values, true), |(mut values, first)| async move {
        if !first {
            values.changed().await.ok()?;
        }
        let value = values.borrow_and_update().clone();
        Some((value, (values, false)))
    })
}

/// Refuses names that could never be asked for again. Not where the log is applied: an earlier version may have let them in.
fn well_named(command: &Command) -> Result<(), Refusal> {
    match command {
        Command::Campaign { election, id, .. }
            if ElectionName::new(election).is_err() || CandidateId::new(id).is_err() =>
        {
            Err(Refusal::Name)
        }
        _ => Ok(()),
    }
}

/// A future that is finished on a task of its own if it is dropped before its end. (One task for each write would be simpler, and
/// costs two switches where nobody hangs up.)
struct Finished<T: Send + 'static>(Option<BoxFuture<'static, T>>);

impl<T: Send + 'static> Future for Finished<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        let future = self.0.as_mut().expect("polled after its end");
        let output = ready!(future.as_mut().poll(context));
        self.0 = None;
        Poll::Ready(output)
    }
}

impl<T: Send + 'static> Drop for Finished<T> {
    fn drop(&mut self) {
        if let (Some(rest), Ok(runtime)) = (self.0.take(), Handle::try_current()) {
            runtime.spawn(rest.map(drop).boxed());
        }
    }
}
