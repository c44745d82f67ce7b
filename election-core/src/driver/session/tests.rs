use std::future::ready;
use std::sync::Mutex;

use election_conformance::assert_lost;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::*;
use crate::clock::{Clock, TokioClock};
use crate::session::deadline::SessionState;
use crate::session::timing::{Timing, TimingExt};

const TTL: Duration = Duration::from_secs(12);
const MARGIN: Duration = Duration::from_millis(250);
const TIMEOUT: Duration = Duration::from_secs(5);

/// A fake service that records its requests.
#[derive(Clone)]
struct Service {
    clock: Arc<TokioClock>,
    error: Arc<Mutex<Option<ErrorKind>>>,
    renews: bool,
    /// How long `open` takes.
    open_delay: Duration,
    /// How long `close` takes.
    close_delay: Duration,
    requests: Arc<Mutex<Vec<&'static str>>>,
}

impl Service {
    fn new() -> Self {
        let (error, requests) = (Arc::default(), Arc::default());
        let (open_delay, close_delay) = (Duration::ZERO, Duration::ZERO);
        Self { clock: Arc::new(TokioClock::new()), error, renews: true, open_delay, close_delay, requests }
    }

    fn record(&self, request: &'static str) -> Result<()> {
        self.requests.lock().unwrap().push(request);
        self.error.lock().unwrap().map_or(Ok(()), |kind| Err(Error::new(kind, Operation::Connect)))
    }

    fn count(&self, request: &str) -> usize {
        self.requests.lock().unwrap().iter().filter(|one| **one == request).count()
    }
}

struct Session(Arc<SessionState>);

impl AsRef<Arc<SessionState>> for Session {
    fn as_ref(&self) -> &Arc<SessionState> {
        &self.0
    }
}

impl SessionService for Service {
    const BACKEND: &'static str = "test";
    const CLOSES_WHEN_IDLE: bool = true;

    type Session = Session;

    async fn open(&self) -> Result<Session> {
        let sent = self.clock.now();
        sleep(self.open_delay).await;
        self.record("open")?;
        Ok(Session(SessionState::new(self.clock.clone(), Timing::for_ttl(TTL), sent)))
    }

    async fn renew(&self, session: &Session) -> Result<()> {
        let sent = self.clock.now();
        self.record("renew")?;
        if !self.renews {
            return Err(Error::new(ErrorKind::Unavailable, Operation::Renew));
        }
        session.0.prove(sent).map(drop).map_err(|loss| loss.during(Operation::Renew))
    }

    async fn close(&self, _: Arc<Session>) -> Result<()> {
        sleep(self.close_delay).await;
        self.record("close")
    }

    async fn revoke(&self, _: &Session, _: &str) -> Result<bool> {
        self.record("revoke").map(|()| true)
    }

    async fn stop(&self) {
        drop(self.record("stop"));
    }

    fn id(_: &Session) -> String {
        String::new()
    }

    fn handle(_: &Session) -> String {
        String::new()
    }
}

#[tokio::test(start_paused = true)]
async fn a_used_session_is_renewed_and_an_unused_one_is_closed() {
    let service = Service::new();
    let sessions =
        Sessions::spawn(Arc::new(service.clone()), TIMEOUT, HandleStore::default(), Arc::default());
    let held = sessions.current(Operation::Campaign).await.unwrap();
    sleep(TTL * 10).await;
    assert!(held.0.valid().is_ok() && service.count("renew") >= 29);
    drop(held);
    sleep(TTL * 10).await;
    assert!(sessions.get().is_none());
    assert_eq!((service.count("open"), service.count("close")), (1, 1));
    sessions.current(Operation::Campaign).await.unwrap();
    assert_eq!(service.count("open"), 2);
}

#[tokio::test(start_paused = true)]
async fn a_non_retryable_error_fails_fast_and_only_a_campaign_retries() {
    let service = Service::new();
    *service.error.lock().unwrap() = Some(ErrorKind::PermissionDenied);
    let sessions =
        Sessions::spawn(Arc::new(service.clone()), TIMEOUT, HandleStore::default(), Arc::default());
    assert_eq!(
        sessions.current(Operation::Connect).await.map(drop).unwrap_err().kind(),
        ErrorKind::PermissionDenied
    );
    sleep(TTL).await;
    assert_eq!(service.count("open"), 1);
    let start = Instant::now();
    let refused = sessions.current(Operation::Campaign).await.map(drop).unwrap_err();
    assert_eq!((refused.kind(), start.elapsed()), (ErrorKind::PermissionDenied, Duration::ZERO));
    *service.error.lock().unwrap() = None;
    sessions.current(Operation::Campaign).await.unwrap();
    assert_eq!(service.count("open"), 3);
}

#[tokio::test(start_paused = true)]
async fn a_late_rotation_is_retried_with_backoff_and_the_lost_session_is_removed_afterwards() {
    let service = Service::new();
    let sessions =
        Sessions::spawn(Arc::new(service.clone()), TIMEOUT, HandleStore::default(), Arc::default());
    let lost = sessions.current(Operation::Campaign).await.unwrap();
    sessions.outage.accepted();
    *service.error.lock().unwrap() = Some(ErrorKind::PermissionDenied);
    sleep(TTL * 2).await;
    assert!(sessions.current(Operation::Campaign).await.map(drop).unwrap_err().is_retryable());
    assert!((10..50).contains(&service.count("open")));
    assert_eq!(Arc::strong_count(&lost), 1, "only the handle may be kept");
    *service.error.lock().unwrap() = None;
    let _next = sessions.current(Operation::Campaign).await.unwrap();
    sleep(TTL).await;
    assert_eq!((service.count("close"), service.count("revoke")), (1, 1));
}

/// After an outage, the lost session's client may still be waiting to reconnect.
#[tokio::test(start_paused = true)]
async fn the_next_session_removes_a_lost_one_whose_close_is_slow() {
    for (close_delay, revocations) in [(TTL, 1), (Duration::from_millis(10), 0)] {
        let service = Service { close_delay, ..Service::new() };
        let sessions =
            Sessions::spawn(Arc::new(service.clone()), TIMEOUT, HandleStore::default(), Arc::default());
        sessions.current(Operation::Campaign).await.unwrap().0.end(Loss::Unproven);
        let _next = sessions.current(Operation::Campaign).await.unwrap();
        sleep(TTL / 4).await;
        assert_eq!(service.count("revoke"), revocations, "if closing takes {close_delay:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn connecting_tolerates_an_outage_and_recovers() {
    let service = Service::new();
    *service.error.lock().unwrap() = Some(ErrorKind::Unavailable);
    let sessions =
        Sessions::spawn(Arc::new(service.clone()), TIMEOUT, HandleStore::default(), Arc::default());
    let start = Instant::now();
    assert!(sessions.current(Operation::Connect).await.map(drop).unwrap_err().is_retryable());
    assert_eq!(start.elapsed(), TIMEOUT);
    *service.error.lock().unwrap() = None;
    sessions.current(Operation::Campaign).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_session_that_was_opened_late_is_renewed_at_once() {
    let open_delay = TTL * 9 / 10;
    let service = Service { open_delay, ..Service::new() };
    let sessions = Sessions::spawn(Arc::new(service.clone()), TTL, HandleStore::default(), Arc::default());
    let session = sessions.current(Operation::Campaign).await.unwrap();
    sleep(Duration::from_millis(1)).await;
    assert_eq!(service.count("renew"), 1);
    assert!(session.0.valid().unwrap() > session.0.opened() + TTL);
}

#[tokio::test(start_paused = true)]
async fn failed_renewals_are_retried_with_backoff_until_the_deadline() {
    let service = Service { renews: false, ..Service::new() };
    let sessions =
        Sessions::spawn(Arc::new(service.clone()), TIMEOUT, HandleStore::default(), Arc::default());
    let session = sessions.current(Operation::Campaign).await.unwrap();
    let deadline = session.0.valid().unwrap();
    assert_eq!(session.0.ended().await, Loss::Unproven);
    assert!(service.clock.now() >= deadline);
    let tries = service.count("renew");
    assert!((10..50).contains(&tries), "tried {tries} times");
    // The session is only closed after the safety margin. By then, the next session is open.
    assert_eq!(service.count("close"), 0);
    sleep(session.0.timing().margin * 2).await;
    assert_eq!((service.count("close"), service.count("open")), (1, 2));
}

#[tokio::test(start_paused = true)]
async fn close_ends_the_claims_first_and_reports_to_every_caller() {
    let service = Service::new();
    let sessions =
        Sessions::spawn(Arc::new(service.clone()), TIMEOUT, HandleStore::default(), Arc::default());
    let session = sessions.current(Operation::Campaign).await.unwrap();
    *service.error.lock().unwrap() = Some(ErrorKind::Unavailable);
    let closing = sessions.close();
    tokio::pin!(closing);
    assert!((&mut closing).now_or_never().is_none());
    assert_lost(session.0.valid(), Loss::Closed);
    assert_eq!(closing.await.unwrap_err().kind(), ErrorKind::Unavailable);
    assert_eq!(sessions.close().await.unwrap_err().kind(), ErrorKind::Unavailable);
    let refused = sessions.current(Operation::Campaign).await.map(drop).unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::Closed);
}

#[cfg(target_os = "linux")]
#[tokio::test(start_paused = true)]
async fn an_unconfirmed_close_releases_its_descriptors_after_the_margin_and_keeps_the_lock_file() {
    use std::fs;

    use crate::session::options::{SessionOptions, SessionOptionsExt};

    let lock_dir = tempfile::tempdir_in("/dev/shm").unwrap();
    let open_files = || {
        let descriptors = fs::read_dir("/proc/self/fd").unwrap().flatten();
        let paths = descriptors.filter_map(|descriptor| fs::read_link(descriptor.path()).ok());
        let lock_files = paths.filter(|path| path.extension() == Some("lock".as_ref()));
        lock_files.filter(|path| path.starts_with(lock_dir.path())).collect::<Vec<_>>()
    };
    let service = Service::new();
    let options =
        SessionOptions { lock_dir: Some(lock_dir.path().into()), ..SessionOptions::new(TTL, TIMEOUT) };
    let handles = HandleStore::new(&options, "test");
    let sessions = Sessions::spawn(Arc::new(service.clone()), TIMEOUT, handles, Arc::default());
    let session = sessions.current(Operation::Campaign).await.unwrap();
    session.0.leadership_began();
    let held = open_files();
    *service.error.lock().unwrap() = Some(ErrorKind::Unavailable);
    time::timeout(session.0.timing().margin / 2, sessions.close()).await.unwrap_err();
    assert_eq!(open_files(), held, "SAFETY BROKEN: the lock was released within the margin");
    sessions.close().await.unwrap_err();
    assert!(open_files().is_empty(), "still open: {:?}", open_files());
    assert!(held[0].exists());
}

#[tokio::test(start_paused = true)]
async fn a_dropped_coordinator_closes_its_session() {
    let service = Service::new();
    let sessions =
        Sessions::spawn(Arc::new(service.clone()), TIMEOUT, HandleStore::default(), Arc::default());
    drop(sessions.current(Operation::Campaign).await.unwrap());
    drop(sessions);
    sleep(TIMEOUT).await;
    assert_eq!(*service.requests.lock().unwrap(), ["open", "close", "stop"]);
}

fn failure() -> Result<()> {
    Err(Error::new(ErrorKind::Unavailable, Operation::Close))
}

#[tokio::test(start_paused = true)]
async fn a_removal_begins_a_margin_later_and_close_waits_for_it() {
    let (start, mut cleanup) = (Instant::now(), SessionCleanup::default());
    let (removed, receiver) = oneshot::channel();
    cleanup.begin(MARGIN, async move {
        removed.send(start.elapsed()).unwrap();
        Ok(())
    });
    cleanup.finish(TIMEOUT).await.unwrap();
    assert_eq!((receiver.await, start.elapsed()), (Ok(MARGIN), MARGIN));
}

#[tokio::test(start_paused = true)]
async fn cleanup_reports_failures_and_times_out() {
    let (start, mut cleanup) = (Instant::now(), SessionCleanup::default());
    cleanup.begin(Duration::ZERO, ready(failure()));
    sleep(TIMEOUT).await;
    assert_eq!(cleanup.finish(TIMEOUT).await.unwrap_err().kind(), ErrorKind::Unavailable);
    cleanup.begin(Duration::ZERO, pending());
    assert_eq!(cleanup.finish(TIMEOUT).await.unwrap_err().kind(), ErrorKind::Timeout);
    assert_eq!(start.elapsed(), 2 * TIMEOUT);
}

#[tokio::test(start_paused = true)]
async fn a_removal_outlives_the_session_task() {
    let (removed, receiver) = oneshot::channel();
    let mut cleanup = SessionCleanup::default();
    cleanup.begin(MARGIN, async { removed.send(()).map_err(|()| unreachable!("it is waited for")) });
    drop(cleanup);
    assert_eq!(receiver.await, Ok(()));
}
