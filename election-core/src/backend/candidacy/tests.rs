use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::time::{Instant, timeout};

use super::*;
use crate::clock::{Clock, TokioClock};
use crate::timing::Timing;

const TTL: Duration = Duration::from_secs(10);
const TIMEOUT: Duration = Duration::from_secs(3);

/// A record whose removal fails the given number of times.
struct FlakyRecord(Arc<AtomicUsize>);

impl CandidateRecord for FlakyRecord {
    type Position = ();

    async fn set_value(&self, _: Bytes) -> Result<()> {
        unreachable!("the tests are about removal")
    }

    async fn remove(&self) -> ControlFlow<Result<()>, Error> {
        sleep(Duration::from_secs(1)).await;
        let left = self.0.fetch_update(Ordering::SeqCst, Ordering::SeqCst, |left| left.checked_sub(1));
        match left {
            Ok(_) => ControlFlow::Continue(Error::new(Kind::Unavailable, Operation::Resign)),
            Err(_) => ControlFlow::Break(Ok(())),
        }
    }
}

fn new_candidacy(failures: usize) -> (Arc<SessionState>, Arc<AtomicUsize>, Candidacy<FlakyRecord>) {
    let clock = Arc::new(TokioClock::new());
    let now = clock.now();
    let session = SessionState::new(clock, Timing::for_ttl(TTL), now);
    let left = Arc::new(AtomicUsize::new(failures));
    (session.clone(), left.clone(), Candidacy::new(session, TIMEOUT, FlakyRecord(left)))
}

fn win(candidacy: Candidacy<FlakyRecord>) -> Leadership {
    let (election, candidate) = (ElectionName::new("e").unwrap(), Candidate::new("c").unwrap());
    candidacy.win(election, candidate, FencingToken::new(1)).unwrap()
}

#[tokio::test(start_paused = true)]
async fn removal_is_retried_until_it_succeeds() {
    let (session, left, candidacy) = new_candidacy(3);
    drop(candidacy);
    timeout(TTL, session.removed()).await.unwrap();
    assert_eq!(left.load(Ordering::SeqCst), 0);
}

#[tokio::test(start_paused = true)]
async fn resign_times_out_while_removal_continues() {
    let (session, left, candidacy) = new_candidacy(5);
    let start = Instant::now();
    let error = win(candidacy).resign().await.unwrap_err();
    assert_eq!((error.kind(), start.elapsed()), (Kind::Unavailable, TIMEOUT));
    assert_ne!(left.load(Ordering::SeqCst), 0);
    session.removed().await;
    assert_eq!(left.load(Ordering::SeqCst), 0);
}

#[tokio::test(start_paused = true)]
async fn expiry_cancels_a_removal_but_close_does_not() {
    let (session, _, candidacy) = new_candidacy(usize::MAX);
    drop(candidacy);
    session.end(Loss::SessionExpired);
    session.removed().await;

    let (session, _, candidacy) = new_candidacy(0);
    let resigned = win(candidacy).resign();
    session.end(Loss::Closed);
    resigned.await.unwrap();
}
