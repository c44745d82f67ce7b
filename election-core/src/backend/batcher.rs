//! [`Batcher`]: combines the concurrent joins and removals of one session into few requests.

use std::collections::VecDeque;
use std::fmt;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, oneshot};
use tokio::task::yield_now;
use tokio::time::Instant;

use crate::error::{Error, ErrorKind, Operation, Result};
use crate::util::mutex::Mutex;

/// A join is two operations of an etcd transaction, which allows 128.
const MAX_WRITES: usize = 64;

/// Far below what the servers accept in one request, and small enough not to delay a renewal that follows.
const MAX_BYTES: usize = 256 * 1024;

/// How long batches stay smaller after one has failed. A server's limit on the size or the time of a request may have been
/// the cause, but so may an outage.
const SMALLER_FOR: Duration = Duration::from_secs(60);

/// A batch leaves as soon as the writes in flight are at most this many times the waiting ones.
///
/// Batches must overlap, or each write would wait for an extra round trip. With this rule they grow with the load, and
/// at most a fifth of all writes wait, however long a round trip takes.
const MAX_IN_FLIGHT_PER_WAITING: usize = 4;

/// Combines concurrent writes of type `W` into batches. `T` is a write's share of the response.
///
/// There is no timer and no task. The caller whose write has waited longest sends the batch, and a lone write is sent
/// by its caller as an ordinary request.
///
/// **A batch has at most one write for each election.** On etcd and ZooKeeper, two joins in one transaction would get the
/// same fencing token.
pub struct Batcher<W, T>(Mutex<State<W, T>>);

struct State<W, T> {
    waiting: VecDeque<Waiting<W, T>>,
    in_flight: usize,
    /// A lower limit on the writes of a batch, and when it ends.
    smaller: Option<(usize, Instant)>,
    max_in_flight_per_waiting: usize,
}

struct Waiting<W, T> {
    /// A hash of the election. A collision only postpones a write to the next batch.
    election: u64,
    bytes: usize,
    write: W,
    /// Identifies the write, and wakes its caller to send the next batch.
    turn: Arc<Notify>,
    /// Receives `None` if the write must be sent alone.
    outcome: oneshot::Sender<Option<Result<T>>>,
}

/// The service's response to a batch.
#[derive(Debug)]
pub enum BatchResponse<T> {
    /// The outcome of each write, in order. `None` means that the write had no effect, and must be sent alone.
    Outcomes(Vec<Option<T>>),
    /// The batch had no effect, and never will.
    Refused,
    /// Like `Refused`, because of its size. The next batches are half as large, as they are after an error.
    TooLarge,
}

/// What has become of a write that was passed to [`Batcher::send`].
#[derive(Debug)]
pub enum Batched<'a, W, T> {
    /// No other write was waiting, or its batch had no effect on it. Send it alone, and keep the guard until the response.
    Alone(InFlight<'a, W, T>),
    /// The write was part of a batch. After an error, it may have taken effect, or may yet.
    Sent(Result<T>),
}

impl<W, T> Batcher<W, T> {
    /// Creates a batcher that combines only the writes that are ready at the same time, and never waits for a response.
    #[must_use]
    pub fn without_waiting() -> Self {
        let batcher = Self::default();
        batcher.0.lock().max_in_flight_per_waiting = usize::MAX;
        batcher
    }

    /// Queues a write of about `bytes` to `election`. If this caller has to send a batch, it calls `send_all` with two
    /// or more writes, and polls the result before it yields.
    ///
    /// # Cancel safety
    /// A write that has not been sent leaves the queue. If this caller is sending a batch, the other writes of that batch
    /// fail as after a lost response.
    pub async fn send<F: Future<Output = Result<BatchResponse<T>>>>(
        &self,
        election: impl Hash,
        bytes: usize,
        write: W,
        send_all: impl FnOnce(Vec<W>) -> F,
    ) -> Batched<'_, W, T> {
        let (turn, mut outcome) = {
            let mut state = self.0.lock();
            if state.in_flight == 0 && state.waiting.is_empty() {
                return Batched::Alone(InFlight::new(self, &mut state, 1));
            }
            let election = BuildHasherDefault::<DefaultHasher>::new().hash_one(election);
            let (turn, (sender, outcome)) = (Arc::<Notify>::default(), oneshot::channel());
            state.waiting.push_back(Waiting { election, bytes, write, turn: turn.clone(), outcome: sender });
            state.wake_sender();
            (Turn { batcher: self, turn }, outcome)
        };
        let outcome = tokio::select! {
            biased;
            outcome = &mut outcome => outcome,
            () = turn.turn.notified() => {
                // Let the other tasks that are ready add their writes.
                yield_now().await;
                let (batch, in_flight) = self.take();
                if batch.len() == 1 {
                    return Batched::Alone(in_flight);
                }
                Box::pin(self.send_batch(batch, send_all)).await;
                outcome.await
            }
        };
        match outcome {
            Ok(Some(outcome)) => Batched::Sent(outcome),
            Ok(None) => Batched::Alone(InFlight::new(self, &mut self.0.lock(), 1)),
            Err(_) => Batched::Sent(Err(Error::new(ErrorKind::Unavailable, Operation::Campaign)
                .with_message("a batch of requests got no response"))),
        }
    }

    /// Takes the next batch, which begins with the oldest write.
    fn take(&self) -> (Vec<Waiting<W, T>>, InFlight<'_, W, T>) {
        let mut state = self.0.lock();
        let (mut batch, mut bytes, max_writes) = (Vec::<Waiting<W, T>>::new(), 0, state.max_writes());
        for next in std::mem::take(&mut state.waiting) {
            let has_room = batch.is_empty() || batch.len() < max_writes && bytes + next.bytes <= MAX_BYTES;
            if has_room && batch.iter().all(|taken| taken.election != next.election) {
                bytes += next.bytes;
                batch.push(next);
            } else {
                state.waiting.push_back(next);
            }
        }
        let in_flight = InFlight::new(self, &mut state, batch.len());
        state.wake_sender();
        (batch, in_flight)
    }

    async fn send_batch<F: Future<Output = Result<BatchResponse<T>>>>(
        &self,
        batch: Vec<Waiting<W, T>>,
        send_all: impl FnOnce(Vec<W>) -> F,
    ) {
        let (writes, callers): (Vec<_>, Vec<_>) = batch.into_iter().map(|it| (it.write, it.outcome)).unzip();
        let response = send_all(writes).await;
        if matches!(response, Ok(BatchResponse::TooLarge) | Err(_)) {
            let mut state = self.0.lock();
            state.smaller = Some((state.max_writes().min(callers.len() / 2), Instant::now() + SMALLER_FOR));
        }
        let outcomes: Vec<_> = match response {
            Ok(BatchResponse::Outcomes(outcomes)) => outcomes.into_iter().map(|it| it.map(Ok)).collect(),
            Ok(BatchResponse::Refused | BatchResponse::TooLarge) => callers.iter().map(|_| None).collect(),
            Err(error) => callers.iter().map(|_| Some(Err(error.clone()))).collect(),
        };
        callers.into_iter().zip(outcomes).for_each(|(caller, outcome)| drop(caller.send(outcome)));
    }
}

impl<W, T> State<W, T> {
    fn max_writes(&self) -> usize {
        self.smaller.filter(|(_, until)| Instant::now() < *until).map_or(MAX_WRITES, |(writes, _)| writes)
    }

    /// Wakes the caller of the oldest write, if a batch is due.
    fn wake_sender(&self) {
        if self.in_flight <= self.waiting.len().saturating_mul(self.max_in_flight_per_waiting) {
            self.waiting.front().inspect(|oldest| oldest.turn.notify_one());
        }
    }
}

/// Removes a write from the queue when its caller is dropped.
struct Turn<'a, W, T> {
    batcher: &'a Batcher<W, T>,
    turn: Arc<Notify>,
}

impl<W, T> Drop for Turn<'_, W, T> {
    fn drop(&mut self) {
        let mut state = self.batcher.0.lock();
        state.waiting.retain(|waiting| !Arc::ptr_eq(&waiting.turn, &self.turn));
        state.wake_sender();
    }
}

/// Counts writes as in flight until it is dropped.
#[derive(Debug)]
pub struct InFlight<'a, W, T> {
    batcher: &'a Batcher<W, T>,
    writes: usize,
}

impl<'a, W, T> InFlight<'a, W, T> {
    fn new(batcher: &'a Batcher<W, T>, state: &mut State<W, T>, writes: usize) -> Self {
        state.in_flight += writes;
        Self { batcher, writes }
    }
}

impl<W, T> Drop for InFlight<'_, W, T> {
    fn drop(&mut self) {
        let mut state = self.batcher.0.lock();
        state.in_flight -= self.writes;
        state.wake_sender();
    }
}

impl<W, T> Default for Batcher<W, T> {
    fn default() -> Self {
        Self(Mutex::new(State {
            waiting: VecDeque::new(),
            in_flight: 0,
            smaller: None,
            max_in_flight_per_waiting: MAX_IN_FLIGHT_PER_WAITING,
        }))
    }
}

impl<W, T> fmt::Debug for Batcher<W, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Batcher").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
