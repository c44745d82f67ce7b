//! Reads the queues or the checkpoints of many elections.
//!
//! The backend reads the ordinary cases in a few requests. Every election that it leaves out is then read by itself, so
//! it gets the same result, or the same error, as from a single read.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use futures::{StreamExt, TryStreamExt, stream};

use super::Driver;
use super::shared::Shared;
use crate::backend::{Backend, ListedQueue};
use crate::candidate::ElectionName;
use crate::checkpoint::Checkpoint;
use crate::elector::CandidateStatus;
use crate::error::{Operation, Result};

/// How many single reads run concurrently. Each may wait for a leader to renew its session.
const AT_A_TIME: usize = 256;

/// How often the queues are listed again, because a leader has turned out to be dead.
const MAX_ROUNDS: usize = 3;

/// Implements [`recipe::live_candidates`](crate::recipe::live_candidates). Checks one leader of each session.
pub(super) async fn live_candidates<B: Backend>(
    shared: &Arc<Shared<B>>,
    elections: Arc<[ElectionName]>,
) -> Result<Vec<Result<Vec<CandidateStatus>>>> {
    let list = || {
        let (reader, names) = (shared.clone(), elections.clone());
        let read = async move { reader.backend.read_queues(&reader.sessions, &names).await };
        in_bulk(shared, Operation::Observe, elections.len(), read)
    };
    let mut queues = list().await?;
    let mut alive = HashSet::new();
    for _ in 0..MAX_ROUNDS {
        let unconfirmed = |(election, queue): (&ElectionName, &ListedQueue)| {
            let session = queue.leader_session.clone().filter(|session| !alive.contains(session))?;
            Some((session, election.clone()))
        };
        let samples: HashMap<String, ElectionName> = queues.iter().filter_map(unconfirmed).collect();
        if samples.is_empty() {
            break;
        }
        let confirmed =
            singly(samples.values().map(|election| shared.confirm_leader(election)).collect()).await?;
        queues = list().await?;
        for ((session, election), confirmed) in samples.into_iter().zip(confirmed) {
            let leader = queues.get(&election).and_then(|queue| queue.leader_session.as_ref());
            if matches!(confirmed, Ok(true)) && leader == Some(&session) {
                alive.insert(session);
            }
        }
    }
    queues.retain(|_, queue| queue.leader_session.as_ref().is_none_or(|session| alive.contains(session)));
    let found = queues.into_iter().map(|(election, queue)| (election, queue.candidates)).collect();
    complete(&elections, found, |election| shared.clone().live_candidates(election)).await
}

/// Implements [`recipe::checkpoints`](crate::recipe::checkpoints).
pub(super) async fn checkpoints<B: Backend>(
    shared: &Arc<Shared<B>>,
    elections: Arc<[ElectionName]>,
) -> Result<Vec<Result<Checkpoint>>> {
    let (reader, names) = (shared.clone(), elections.clone());
    let read = async move { reader.backend.read_checkpoints(&reader.sessions, &names).await };
    let found = in_bulk(shared, Operation::Checkpoint, elections.len(), read).await?;
    complete(&elections, found, |election| shared.clone().checkpoint(election)).await
}

/// Runs a read of `count` elections, unless a single read is as cheap. A refusal may concern only one election, so it
/// leaves all of them to single reads.
async fn in_bulk<B: Backend, T: Send + 'static>(
    shared: &Shared<B>,
    operation: Operation,
    count: usize,
    read: impl Future<Output = Result<HashMap<ElectionName, T>>> + Send + 'static,
) -> Result<HashMap<ElectionName, T>> {
    if count < 2 {
        return Ok(HashMap::new());
    }
    match shared.request(operation, None, read).await {
        Err(error) if !error.is_retryable() => Ok(HashMap::new()),
        found => found,
    }
}

/// Returns a result for each election, and reads those that were not `found`.
async fn complete<T, F: Future<Output = Result<T>>>(
    elections: &[ElectionName],
    mut found: HashMap<ElectionName, T>,
    read: impl Fn(ElectionName) -> F,
) -> Result<Vec<Result<T>>> {
    let found: Vec<_> = elections.iter().map(|election| found.remove(election)).collect();
    let missing = elections.iter().zip(&found).filter(|(_, found)| found.is_none());
    let reads = missing.map(|(election, _)| read(election.clone())).collect();
    let mut read = singly(reads).await?.into_iter();
    Ok(found.into_iter().filter_map(|found| found.map(Ok).or_else(|| read.next())).collect())
}

/// Runs the reads, and fails at the first retryable error, because an outage concerns all of them.
async fn singly<T, F: Future<Output = Result<T>>>(reads: Vec<F>) -> Result<Vec<Result<T>>> {
    let unless_retryable = |read: Result<T>| match read {
        Err(error) if error.is_retryable() => Err(error),
        read => Ok(read),
    };
    stream::iter(reads).buffered(AT_A_TIME).map(unless_retryable).try_collect().await
}
