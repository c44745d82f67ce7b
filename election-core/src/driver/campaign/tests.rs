use std::collections::{BTreeMap, VecDeque};
use std::future::pending;
use std::sync::Mutex;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use super::*;
use crate::backend::{LeaderFeed, Mailbox, SessionService, Sessions};
use crate::clock::{Clock, TokioClock};
use crate::session::options::SessionOptionsExt;
use crate::session::timing::TimingExt;
use crate::{
    CandidateStatus, Checkpoint, Coordinator, Elector, FencingToken, Leader, LeadershipHandle,
    SessionOptions, Timing,
};

const TTL: Duration = Duration::from_secs(600);
const TIMEOUT: Duration = Duration::from_secs(8);
const ROUND_TRIP: Duration = Duration::from_secs(1);

/// A backend that logs its requests, and fails joins and removals with a scripted list of errors.
struct Scripted {
    clock: Arc<TokioClock>,
    options: SessionOptions,
    joins: Mutex<VecDeque<ErrorKind>>,
    removals: Mutex<VecDeque<ErrorKind>>,
    log: Mutex<Vec<&'static str>>,
}

impl Scripted {
    async fn request(&self, sent: &'static str, answered: &'static str) {
        self.log.lock().unwrap().push(sent);
        sleep(ROUND_TRIP).await;
        self.log.lock().unwrap().push(answered);
    }
}

struct Session(Arc<SessionState>);

impl AsRef<Arc<SessionState>> for Session {
    fn as_ref(&self) -> &Arc<SessionState> {
        &self.0
    }
}

impl SessionService for Scripted {
    const BACKEND: &'static str = "scripted";

    type Session = Session;

    async fn open(&self) -> Result<Session> {
        Ok(Session(SessionState::new(self.clock.clone(), Timing::for_ttl(TTL), self.clock.now())))
    }

    async fn renew(&self, _: &Session) -> Result<()> {
        pending().await
    }

    async fn close(&self, _: Arc<Session>) -> Result<()> {
        Ok(())
    }

    async fn revoke(&self, _: &Self::Session, _: &str) -> Result<bool> {
        Ok(false)
    }

    fn id(_: &Session) -> String {
        String::new()
    }

    fn handle(_: &Session) -> String {
        String::new()
    }
}

impl Backend for Scripted {
    type Config = Self;
    type Record = Record;

    async fn new(config: Self) -> Result<Self> {
        Ok(config)
    }

    fn options(&self) -> &SessionOptions {
        &self.options
    }

    async fn record(
        self: &Arc<Self>,
        session: &Arc<Session>,
        _: &ElectionName,
        _: &Candidate,
    ) -> Result<Record> {
        Ok(Record(self.clone(), session.0.clone(), Mailbox::default()))
    }

    async fn list(&self, _: &Sessions<Self>, _: &ElectionName) -> Result<Vec<CandidateStatus>> {
        pending().await
    }

    async fn follow(&self, _: &Sessions<Self>, _: &ElectionName, _: &mut LeaderFeed) -> Result<()> {
        pending().await
    }

    async fn watch_queue(&self, _: &Sessions<Self>, _: &ElectionName, _: &Notify) -> Result<()> {
        pending().await
    }

    async fn leaders(&self, _: &Sessions<Self>, _: &str) -> Result<BTreeMap<ElectionName, Leader>> {
        pending().await
    }

    async fn checkpoint(&self, _: &Sessions<Self>, _: &ElectionName) -> Result<Checkpoint> {
        pending().await
    }

    async fn checkpoints(&self, _: &Sessions<Self>) -> Result<Vec<ElectionName>> {
        pending().await
    }

    async fn remove_checkpoint(&self, _: &Sessions<Self>, _: &ElectionName) -> Result<bool> {
        pending().await
    }

    async fn send(&self, _: &Sessions<Self>, _: &ElectionName, _: &str, _: &str) -> Result<()> {
        pending().await
    }

    async fn revoker(_: Self) -> Result<impl crate::backend::Revoke> {
        pending::<Result<crate::memory::Service>>().await
    }
}

struct Record(Arc<Scripted>, Arc<SessionState>, Mailbox);

impl CandidateRecord for Record {
    type Position = ();

    async fn join(&self) -> ControlFlow<Result<Joined<()>>, Error> {
        self.0.request("join", "joined").await;
        match self.0.joins.lock().unwrap().pop_front() {
            None => ControlFlow::Break(Ok(Joined::First(FencingToken::new(1)))),
            Some(ErrorKind::SessionLost) => {
                self.1.end(Loss::SessionExpired);
                ControlFlow::Break(Err(Loss::SessionExpired.into()))
            }
            Some(kind) => ControlFlow::Continue(Error::new(kind, Operation::Connect)),
        }
    }

    async fn wait(&self, (): ()) -> Result<FencingToken> {
        pending().await
    }

    fn elected(&self, _: LeadershipHandle) {}

    async fn set_value(&self, _: Bytes) -> Result<()> {
        pending().await
    }

    async fn load_checkpoint(&self) -> Result<Checkpoint> {
        pending().await
    }

    async fn save_checkpoint(&self, _: FencingToken, _: u64, _: Bytes) -> Result<()> {
        pending().await
    }

    fn key(&self) -> String {
        String::new()
    }

    fn mailbox(&self) -> &Mailbox {
        &self.2
    }

    async fn remove(&self) -> ControlFlow<Result<()>, Error> {
        self.0.request("remove", "removed").await;
        let failure = self.0.removals.lock().unwrap().pop_front();
        failure.map_or(ControlFlow::Break(Ok(())), |kind| {
            ControlFlow::Continue(Error::new(kind, Operation::Connect))
        })
    }
}

struct Fixture {
    coordinator: Coordinator,
    elector: Arc<dyn Elector>,
}

impl Fixture {
    fn new(joins: &[ErrorKind], removals: &[ErrorKind]) -> Self {
        let clock = Arc::new(TokioClock::new());
        let backend = Scripted {
            clock: clock.clone(),
            options: SessionOptions { lock_dir: None, ..SessionOptions::new(TTL, TIMEOUT) },
            joins: Mutex::new(joins.to_vec().into()),
            removals: Mutex::new(removals.to_vec().into()),
            log: Mutex::default(),
        };
        let coordinator = Coordinator::start(backend, clock);
        Self { elector: coordinator.elector("billing").unwrap(), coordinator }
    }

    async fn campaign(&self) -> Result<Leadership> {
        self.elector.campaign(Candidate::new("worker")?).await
    }

    /// Waits for all requests to finish, and returns their log.
    async fn log(&self) -> Vec<&'static str> {
        sleep(TTL / 2).await;
        self.coordinator.backend::<Scripted>().unwrap().log.lock().unwrap().clone()
    }
}

#[tokio::test(start_paused = true)]
async fn a_dropped_campaign_finishes_its_join_and_starts_no_other() {
    for joins in [&[][..], &[ErrorKind::Timeout]] {
        let fixture = Fixture::new(joins, &[]);
        timeout(ROUND_TRIP / 2, fixture.campaign()).await.unwrap_err();
        assert_eq!(fixture.log().await, ["join", "joined", "remove", "removed"]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_join_is_retried_until_the_timeout_and_then_withdrawn() {
    Fixture::new(&[ErrorKind::Timeout; 3], &[]).campaign().await.unwrap().resign().await.unwrap();

    let fixture = Fixture::new(&[ErrorKind::Unavailable; 100], &[]);
    let start = Instant::now();
    let error = fixture.campaign().await.unwrap_err();
    assert!(
        (TIMEOUT - ROUND_TRIP..=TIMEOUT + ROUND_TRIP).contains(&start.elapsed()),
        "{:?}",
        start.elapsed()
    );
    assert!(
        error.to_string().starts_with("scripted: campaign in election \"billing\": unavailable"),
        "{error}"
    );
    assert!(fixture.log().await.ends_with(&["joined", "remove", "removed"]));
}

#[tokio::test(start_paused = true)]
async fn a_join_that_finds_its_session_expired_uses_the_next_one_but_not_for_ever() {
    let fixture = Fixture::new(&[ErrorKind::SessionLost; SESSIONS - 1], &[]);
    assert!(fixture.campaign().await.unwrap().check().is_ok());
    let fixture = Fixture::new(&[ErrorKind::SessionLost; SESSIONS], &[]);
    assert_eq!(fixture.campaign().await.unwrap_err().kind(), ErrorKind::SessionLost);
}

#[tokio::test(start_paused = true)]
async fn a_resignation_times_out_while_the_removal_is_retried_until_it_succeeds() {
    let fixture = Fixture::new(&[], &[ErrorKind::Unavailable; 20]);
    let leadership = fixture.campaign().await.unwrap();
    let start = Instant::now();
    let error = leadership.resign().await.unwrap_err();
    assert_eq!(start.elapsed(), TIMEOUT);
    assert!(
        error.to_string().starts_with("scripted: resign in election \"billing\": unavailable"),
        "{error}"
    );
    assert_eq!(fixture.log().await.iter().filter(|request| **request == "removed").count(), 21);
}

#[tokio::test(start_paused = true)]
async fn expiry_cancels_a_removal_but_close_does_not() {
    let fixture = Fixture::new(&[], &[]);
    let resigned = fixture.campaign().await.unwrap().resign();
    fixture.coordinator.shared::<Scripted>().unwrap().sessions.get().unwrap().0.end(Loss::SessionExpired);
    resigned.await.unwrap_err();
    assert!(!fixture.log().await.contains(&"removed"));

    let fixture = Fixture::new(&[], &[]);
    let resigned = fixture.campaign().await.unwrap().resign();
    fixture.coordinator.close().await.unwrap();
    resigned.await.unwrap();
}
