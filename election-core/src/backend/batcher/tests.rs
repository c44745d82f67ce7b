//! The batcher in paused time, with a service that takes one round trip for each request.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use super::*;

const ROUND_TRIP: Duration = Duration::from_millis(100);

/// A write is the number of its election, and so is its outcome.
struct Client {
    batcher: Batcher<usize, usize>,
    requests: Mutex<Vec<Vec<usize>>>,
    respond: fn(&[usize]) -> Result<BatchResponse<usize>>,
}

fn commit(writes: &[usize]) -> Result<BatchResponse<usize>> {
    Ok(BatchResponse::Outcomes(writes.iter().copied().map(Some).collect()))
}

impl Client {
    fn new(respond: fn(&[usize]) -> Result<BatchResponse<usize>>) -> Self {
        Self { batcher: Batcher::default(), requests: Mutex::default(), respond }
    }

    async fn request(&self, writes: Vec<usize>) {
        self.requests.lock().push(writes);
        sleep(ROUND_TRIP).await;
    }

    async fn write(&self, election: usize, bytes: usize) -> Result<usize> {
        let send_all = |writes: Vec<usize>| async move {
            self.request(writes.clone()).await;
            (self.respond)(&writes)
        };
        match self.batcher.send(election, bytes, election, send_all).await {
            Batched::Alone(_in_flight) => {
                self.request(vec![election]).await;
                Ok(election)
            }
            Batched::Sent(outcome) => outcome,
        }
    }

    /// Writes concurrently, and returns the requests. Each write must get its own outcome.
    async fn write_all(&self, elections: impl IntoIterator<Item = usize>, bytes: usize) -> Vec<Vec<usize>> {
        let write = async |election| assert_eq!(self.write(election, bytes).await.unwrap(), election);
        join_all(elections.into_iter().map(write)).await;
        std::mem::take(&mut self.requests.lock())
    }
}

#[tokio::test(start_paused = true)]
async fn batches_are_limited_in_writes_and_in_bytes() {
    let client = Client::new(commit);
    for (bytes, largest) in [(1, MAX_WRITES), (MAX_BYTES / 4, 4), (MAX_BYTES * 2, 1)] {
        let requests = client.write_all(0..200, bytes).await;
        assert_eq!(requests.iter().map(Vec::len).max(), Some(largest));
        assert_eq!(requests.concat(), Vec::from_iter(0..200));
    }
}

#[tokio::test(start_paused = true)]
async fn a_batch_has_one_write_for_each_election() {
    let requests = Client::new(commit).write_all([0, 1, 1, 2, 1, 2], 1).await;
    assert_eq!(requests, [&[0][..], &[1, 2], &[1, 2], &[1]], "SAFETY BROKEN");
}

#[tokio::test(start_paused = true)]
async fn refused_and_skipped_writes_are_sent_alone() {
    let requests = Client::new(|_| Ok(BatchResponse::Refused)).write_all(0..3, 1).await;
    assert_eq!(requests, [&[0][..], &[1, 2], &[1], &[2]]);
    let requests = Client::new(|_| Ok(BatchResponse::Outcomes(vec![None, Some(2)]))).write_all(0..3, 1).await;
    assert_eq!(requests, [&[0][..], &[1, 2], &[1]]);
}

#[tokio::test(start_paused = true)]
async fn batches_shrink_to_what_the_service_accepts() {
    let client =
        Client::new(|writes| if writes.len() > 5 { Ok(BatchResponse::TooLarge) } else { commit(writes) });
    for _ in 0..4 {
        client.write_all(0..65, 1).await;
    }
    assert_eq!(client.write_all(0..65, 1).await.iter().map(Vec::len).max(), Some(4));
}

#[tokio::test(start_paused = true)]
async fn after_a_lost_response_batches_are_smaller_for_a_while() {
    let client = Client::new(|_| Err(Error::new(ErrorKind::Timeout, Operation::Campaign)));
    for (pause, largest) in [(Duration::ZERO, 64), (Duration::ZERO, 32), (SMALLER_FOR, 64)] {
        sleep(pause).await;
        join_all((0..65).map(|election| client.write(election, 1))).await;
        assert_eq!(std::mem::take(&mut *client.requests.lock()).iter().map(Vec::len).max(), Some(largest));
    }
}

#[tokio::test(start_paused = true)]
async fn no_write_is_repeated_after_a_lost_response() {
    let client = Client::new(|_| Err(Error::new(ErrorKind::Timeout, Operation::Campaign)));
    let outcomes = join_all((0..3).map(|election| client.write(election, 1))).await;
    assert!(outcomes.iter().map(Result::is_ok).eq([true, false, false]));
    assert_eq!(*client.requests.lock(), [&[0][..], &[1, 2]]);
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_write_leaves_the_queue_and_a_cancelled_sender_fails_its_batch() {
    let client = Client::new(commit);
    let cancelled = |election| timeout(ROUND_TRIP / 2, client.write(election, 1));
    let late = async {
        sleep(ROUND_TRIP / 4).await;
        tokio::join!(timeout(ROUND_TRIP / 8, client.write(100, 1)), client.write(101, 1))
    };
    let others = join_all((2..20).map(|election| client.write(election, 1)));
    let (first, sender, others, (unsent, last)) =
        tokio::join!(biased; client.write(0, 1), cancelled(1), others, late);
    assert!(first.is_ok() && sender.is_err() && unsent.is_err() && last.is_ok());
    assert!(others.iter().all(|outcome| outcome.as_ref().is_err_and(Error::is_retryable)));
    assert_eq!(*client.requests.lock(), [vec![0], (1..20).collect(), vec![101]]);
}

#[tokio::test(start_paused = true)]
async fn writes_hardly_wait_for_each_other_on_a_slow_link() {
    for (writers, longest) in [(1_u32, 100), (5, 100), (16, 125), (64, 125)] {
        let (client, began) = (Client::new(commit), Instant::now());
        let write = async |election: usize| {
            for _ in 0..100 {
                // The writers return one by one, as they do from another thread.
                for _ in 0..election % 16 {
                    yield_now().await;
                }
                client.write(election, 1).await.unwrap();
            }
            began.elapsed()
        };
        let mean = join_all((0..writers as usize).map(write)).await.into_iter().sum::<Duration>() / writers;
        assert!(mean <= ROUND_TRIP * longest, "{writers} writers: {mean:?}");
        assert!(writers < 64 || client.requests.lock().len() < 64 * 100 / 4);
    }
}
