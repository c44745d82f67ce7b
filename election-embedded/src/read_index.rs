//! [`ReadIndex`]: batches renewals and reads, and confirms the leadership with one quorum round per batch (Raft thesis,
//! 6.4).
//!
//! Why this proves a renewal: the round's messages are sent after every request in the batch has arrived, and a quorum
//! acknowledges them. Any later leader needs a vote from that quorum, cast after the acknowledgement. Its first commit
//! is therefore later than each arrival, and the full TTL that it then grants every session ends after the deadline
//! promised here.

use std::sync::Arc;
use std::time::Duration;

use election_core::clock::Instant;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use tokio::sync::{mpsc, oneshot};

use crate::engine::Engine;
use crate::metrics;
use crate::network::Failure;
use crate::spawn;
use crate::state_machine::{Replica, SessionId};

/// How many renewals and reads may wait for the next round.
const BACKLOG: usize = 64 * 1024;

struct Pending {
    /// The session to renew; `None` for a read.
    session: Option<SessionId>,
    /// Always before the start of the round that confirms it.
    arrival: Instant,
    answer: oneshot::Sender<Result<Confirmation, Failure>>,
}

#[derive(Clone)]
struct Confirmation {
    /// Whether the session was renewed; true if there was none to renew.
    renewed: bool,
    /// Completes when the read index is applied. Shared by all reads of the batch.
    applied: Shared<BoxFuture<'static, Result<(), Failure>>>,
}

/// A handle to the task that confirms renewals and reads.
#[derive(Clone)]
pub struct ReadIndex(mpsc::Sender<Pending>);

impl ReadIndex {
    /// Starts the task. A read waits up to `apply_timeout` for its index to be applied.
    pub fn start(engine: Arc<dyn Engine>, replica: Replica, apply_timeout: Duration) -> Self {
        let (sender, queue) = mpsc::channel(BACKLOG);
        spawn(run(engine, replica, apply_timeout, queue));
        Self(sender)
    }

    /// Renews a session. True if it now lives for at least one more TTL; false if it has ended or is expiring.
    ///
    /// It need not wait for committed entries to be applied: the owner learned of the session only after it was
    /// applied, and an expiring session is marked before its expiry is proposed.
    pub async fn renew(&self, session: SessionId) -> Result<bool, Failure> {
        self.enqueue(Some(session)).await.map(|answer| answer.renewed)
    }

    /// Confirms that this member is the leader now, and has applied everything committed before the call.
    pub async fn confirm(&self) -> Result<(), Failure> {
        self.enqueue(None).await?.applied.await
    }

    async fn enqueue(&self, session: Option<SessionId>) -> Result<Confirmation, Failure> {
        let (answer, confirmed) = oneshot::channel();
        let pending = Pending { session, arrival: Instant::now(), answer };
        let stopped = || Failure::Stopped { why: "the node is shutting down".into() };
        self.0.send(pending).await.map_err(|_| stopped())?;
        confirmed.await.map_err(|_| stopped())?
    }
}

async fn run(
    engine: Arc<dyn Engine>,
    replica: Replica,
    apply_timeout: Duration,
    mut queue: mpsc::Receiver<Pending>,
) {
    let mut batch = Vec::new();
    while queue.recv_many(&mut batch, BACKLOG).await > 0 {
        let answers = confirm(&*engine, &replica, apply_timeout, &batch).await;
        for (index, pending) in batch.drain(..).enumerate() {
            let answer = match &answers {
                Ok((renewed, applied)) => {
                    Ok(Confirmation { renewed: renewed[index], applied: applied.clone() })
                }
                Err(failure) => Err(failure.clone()),
            };
            pending.answer.send(answer).ok();
        }
    }
}

async fn confirm(
    engine: &dyn Engine,
    replica: &Replica,
    apply_timeout: Duration,
    batch: &[Pending],
) -> Result<(Vec<bool>, Shared<BoxFuture<'static, Result<(), Failure>>>), Failure> {
    let leadership = replica.serving().ok_or_else(|| Failure::NotLeader { leader: engine.leader() })?;
    let started = Instant::now();
    let index = engine.confirm().await?;
    let took = Instant::now().saturating_duration_since(started);
    metrics::record_batch(metrics::QUORUM_ROUND, took, metrics::QUORUM_BATCH, batch.len());
    // `renew` checks under the lock that the leadership is still the one from before the round, and that no session was
    // marked as expiring during it.
    let arrivals = batch.iter().map(|pending| (pending.session, pending.arrival));
    let renewed = replica.renew(leadership, arrivals).ok_or(Failure::NotLeader { leader: None })?;
    let replica = replica.clone();
    let applied = async move {
        let applied = tokio::time::timeout(apply_timeout, replica.applied(index)).await;
        applied.map_err(|_| Failure::NoQuorum)
    };
    Ok((renewed, applied.boxed().shared()))
}
